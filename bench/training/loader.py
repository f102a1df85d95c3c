"""The loader's speed and memory, on files that the benchmark makes in FOLDER.

    mpirun -n 1 python -m bench.training.loader FOLDER PART

speed   samples a second against pyarrow, Hugging Face `datasets` and litData, if installed (1 rank)
hdf5    bytes a second against h5py, which reads the same file in order (1 rank)
start   the time to the first batch over 10,000 shards
step    the share of a training step that a cached batch takes
large   the peak memory of training on 50 GB of sparse files
fetch   samples from another node, by the loader's messages and by MPI_Get (2 nodes of 1 rank)
"""

from __future__ import annotations

import itertools
import os
import resource
import statistics
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from time import perf_counter, process_time
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.dataset
import pyarrow.parquet as pq

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from bench.harness.timing import seconds_per_call
from hpcai.comm.communicator import Communicator
from hpcai.common.integers import ceil_div

BATCH = 256
REPEATS = 3

SLOW_S = 1.5
"""A rival that needs longer for an epoch is measured for this time, after its first batch."""


def tables(rng: np.random.Generator) -> dict[str, Callable[[], pa.Table]]:
    words = np.array(
        [
            "".join(rng.choice([*"abcdefghijklmnop"], length))
            for length in rng.integers(2, 10, 5000)
        ],
        object,
    )
    return {
        "vectors": lambda: pa.table(
            {
                "x": pa.FixedSizeListArray.from_arrays(rng.random(10_000 * 256, np.float32), 256),
                "label": rng.integers(10, size=10_000),
            }
        ),
        "numbers": lambda: pa.table({f"c{i}": rng.random(100_000, np.float32) for i in range(20)}),
        "texts": lambda: pa.table(
            {"text": [" ".join(rng.choice(words, 150)) for _ in range(10_000)]}
        ),
    }


def write_shards(folder: Path, table: Callable[[], pa.Table], count: int, groups: int = 4) -> Path:
    if not folder.exists():
        folder.mkdir(parents=True)
        rows = table()
        first = folder / "00000.parquet"
        pq.write_table(rows, first, ceil_div(len(rows), groups))
        for number in range(1, count):
            (folder / f"{number:05d}.parquet").write_bytes(first.read_bytes())
    return folder


def readers(folder: Path, comm: Communicator) -> dict[str, Callable[[], Iterable[int]]]:
    """Return functions that yield the lengths of an epoch's batches."""
    paths = sorted(map(str, folder.glob("*.parquet")))

    def lengths(batches: Iterable[dict[str, Any]]) -> Iterator[int]:
        return (len(next(iter(batch.values()))) for batch in batches)

    def scan(batch: int) -> Iterator[pa.RecordBatch]:
        return iter(pa.dataset.dataset(paths).to_batches(batch_size=batch))

    def arrays(batch: pa.RecordBatch) -> dict[str, Any]:
        flat = {
            name: c.flatten() if pa.types.is_fixed_size_list(c.type) else c
            for name, c in zip(batch.schema.names, batch.columns, strict=True)
        }
        return {
            name: column.to_numpy(zero_copy_only=False).reshape(len(batch), -1)
            for name, column in flat.items()
        }

    cached = hpcai.data.loader(paths, BATCH, comm)
    sum(lengths(cached))
    sides: dict[str, Callable[[], Iterable[int]]] = {
        "hpcai in order": lambda: lengths(
            hpcai.data.loader(paths, BATCH, comm, shuffle=False, cache=False)
        ),
        "hpcai shuffled": lambda: lengths(hpcai.data.loader(paths, BATCH, comm, cache=False)),
        "hpcai cached": lambda: lengths(cached),
        "pyarrow, whole row groups": lambda: map(len, scan(1 << 20)),
        "pyarrow, batches": lambda: map(len, scan(BATCH)),
        "pyarrow, batches of numpy": lambda: lengths(map(arrays, scan(BATCH))),
    }
    if find_spec("datasets"):
        os.environ |= {
            "HF_HUB_OFFLINE": "1",
            "HF_DATASETS_OFFLINE": "1",
            "HF_DATASETS_CACHE": str(folder.parent / "cache"),
        }
        import datasets

        stream = datasets.IterableDataset.from_parquet(paths).with_format("numpy")
        sides["datasets in order"] = lambda: lengths(stream.iter(BATCH))
        sides["datasets shuffled"] = lambda: lengths(
            stream.shuffle(0, buffer_size=10_000).iter(BATCH)
        )
    if find_spec("litdata"):
        os.environ["LITDATA_DISABLE_VERSION_CHECK"] = "1"
        import litdata
        from litdata.streaming.item_loader import ParquetLoader

        litdata.index_parquet_dataset(str(folder))
        for name, shuffles in (("litData in order", False), ("litData shuffled", True)):
            dataset = litdata.StreamingDataset(
                str(folder), item_loader=ParquetLoader(low_memory=not shuffles), shuffle=shuffles
            )
            # single samples, so that no collation is counted
            sides[name] = lambda dataset=dataset: (1 for _ in dataset)  # type: ignore[misc]
    return sides


def rate(lengths: Iterable[int], begin: float) -> float:
    """Return the samples per second of an epoch that started at `begin`."""
    count = 0
    first_count = 0
    first_time = 0.0
    for length in lengths:
        count += length
        if not first_count:
            first_count = count
            first_time = perf_counter()
        elapsed = perf_counter() - first_time
        if elapsed > SLOW_S:
            return (count - first_count) / elapsed
    return count / (perf_counter() - begin)


def speed(folder: Path, comm: Communicator, only: str | None) -> None:
    for name, table in tables(np.random.default_rng(0)).items():
        if only in (None, name):
            sides = readers(write_shards(folder / name, table, 30), comm)
            rates: dict[str, list[float]] = {side: [] for side in sides}
            for _ in range(REPEATS):
                for side, read in sides.items():
                    begin = perf_counter()
                    rates[side].append(rate(read(), begin))
            for side, values in rates.items():
                print_row(name, side, f"{statistics.median(values) / 1e3:,.0f}")


HDF5_LAYOUTS: dict[str, tuple[int, dict[str, Any]]] = {
    "contiguous": (32_768, {}),
    "chunked": (32_768, {"chunks": (16, 64, 64)}),
    "gzip": (4096, {"chunks": (16, 64, 64), "compression": "gzip"}),
}
"""The samples of a file, each two fields of 64 x 64, and h5py's options."""

HDF5_BATCH = 64


def hdf5(folder: Path, comm: Communicator, _: str | None) -> None:
    import h5py

    def by_h5py(path: Path) -> Iterator[dict[str, Any]]:
        with h5py.File(path) as file:
            arrays = dict(file)
            for first in range(0, len(file["x"]), HDF5_BATCH):
                yield {name: array[first : first + HDF5_BATCH] for name, array in arrays.items()}

    streamed = partial(hpcai.data.loader, batch=HDF5_BATCH, comm=comm, cache=False)
    sides: dict[str, Callable[[Path], Iterable[dict[str, Any]]]] = {
        "h5py": by_h5py,
        "hpcai in order": partial(streamed, shuffle=False),
        "hpcai shuffled": streamed,
    }
    folder.mkdir(parents=True, exist_ok=True)
    fields = np.random.default_rng(0).random((1024, 64, 64), np.float32).round(3)
    print_header("layout", "from", "reader", "MB/s", "of h5py", "of h5py, by CPU time")
    for layout, origin in itertools.product(HDF5_LAYOUTS, ("disk", "page cache")):
        samples, options = HDF5_LAYOUTS[layout]
        path = folder / f"{layout}.h5"
        if not path.exists():
            with h5py.File(path, "w") as file:
                for name in "xy":
                    file.create_dataset(name, data=np.resize(fields, (samples, 64, 64)), **options)
        seconds: dict[str, list[Any]] = {side: [] for side in sides}
        for _round in range(1 + REPEATS):
            for side, read in sides.items():
                if origin == "disk":
                    with path.open() as cached:
                        os.fsync(cached)
                        os.posix_fadvise(cached.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                begin = (perf_counter(), process_time())
                size = sum(batch["x"].nbytes + batch["y"].nbytes for batch in read(path))
                seconds[side].append(np.subtract((perf_counter(), process_time()), begin))
        medians = {side: np.median(values[1:], 0) for side, values in seconds.items()}
        for side, median in medians.items():
            ratios = (f"{ratio:.2f}" for ratio in medians["h5py"] / median)
            print_row(layout, origin, side, f"{size / median[0] / 1e6:,.0f}", *ratios)


def start(folder: Path, comm: Communicator, _: str | None) -> None:
    def table() -> pa.Table:
        return pa.table({"id": np.arange(100), "text": ["a"] * 100})

    source = comm.on_root(lambda: write_shards(folder / "many", table, 10_000, 1))
    begin = perf_counter()
    loader = hpcai.data.loader(source, BATCH, comm, shuffle=10_000, cache=False)
    opened = perf_counter()
    next(iter(loader))
    if comm.rank == 0:
        print(
            f"{comm.size} ranks: the index after {opened - begin:.2f} s, the first batch after "
            f"{perf_counter() - begin:.2f} s"
        )


def sparse(folder: Path, shards: dict[str, tuple[int, int]], width: int) -> Path:
    """Make files of zeros that take no disk, with random labels.

    shards: by split, the files and the rows of each.
    """
    folder.mkdir(parents=True, exist_ok=True)
    for split, (count, rows) in shards.items():
        for number in range(count):
            np.lib.format.open_memmap(
                folder / f"{split}-x-{number:03d}.npy", "w+", np.float32, (rows, width)
            )
            np.save(
                folder / f"{split}-y-{number:03d}.npy",
                np.random.default_rng(number).integers(10, size=rows),
            )
    return folder


def step(folder: Path, comm: Communicator, _: str | None) -> None:
    source = comm.on_root(
        lambda: sparse(folder / "step", {"train": (4, 15_000), "test": (1, 100)}, 784)
    )
    loader = hpcai.data.loader(source, 128, comm, split="train")
    seconds = []
    for _epoch in range(4):
        seconds.append(seconds_per_call(lambda: sum(1 for _ in loader)) / len(loader))
    trained = hpcai.fit(
        "mlp", str(source), comm, hidden=(1024, 1024), steps=150, run_dir=str(folder / "run")
    )
    if comm.rank == 0:
        batch_s = statistics.median(seconds[1:])
        step_s = 128 / trained.summary["samples_per_s"]
        print(
            f"{comm.size} ranks: a batch {batch_s * 1e6:.0f} us, a step {step_s * 1e3:.1f} ms, "
            f"{batch_s / step_s:.2%}"
        )


def large(folder: Path, comm: Communicator, _: str | None) -> None:
    source = comm.on_root(
        lambda: sparse(folder / "large", {"train": (50, 61_036), "test": (1, 100)}, 4096)
    )
    begin = perf_counter()
    hpcai.fit(
        "softmax",
        str(source),
        comm,
        batch=512,
        epochs=1,
        data_memory="2GB",
        run_dir=str(folder / "run"),
    )
    peak = max(comm.allgather_object(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024))
    if comm.rank == 0:
        print(
            f"{comm.size} ranks: an epoch of 50 GB in {perf_counter() - begin:.0f} s, at most "
            f"{peak / 1e9:.2f} GB a rank"
        )


def fetch(folder: Path, comm: Communicator, _: str | None) -> None:
    from mpi4py import MPI

    rows = 30_000
    width = 784
    source = comm.on_root(lambda: sparse(folder / "fetch", {"train": (comm.size, rows)}, width))
    loader = hpcai.data.loader(source, 128, comm, columns=["x"])
    share = np.empty((128 // comm.size, width), np.float32)
    window = MPI.Win.Allocate(rows * width * 4, width * 4, comm=comm.mpi)
    window.Lock_all()

    def one_sided() -> None:
        ids = np.random.default_rng(comm.rank).integers(
            rows * comm.size, size=(len(loader), len(share))
        )
        for batch in ids.tolist():
            for row, sample in zip(share, batch, strict=True):
                window.Get(row, sample // rows, sample % rows)
            window.Flush_all()

    seconds: dict[str, list[float]] = {"messages": [], "MPI_Get": []}
    for _round in range(1 + REPEATS):
        for name, epoch in zip(seconds, (lambda: sum(1 for _ in loader), one_sided), strict=True):
            begin = perf_counter()
            epoch()
            comm.mpi.Barrier()
            seconds[name].append((perf_counter() - begin) / len(loader))
    window.Unlock_all()
    window.Free()
    if comm.rank == 0:
        print(
            *(
                f"{name}: {statistics.median(values[1:]) * 1e6:.0f} us a batch"
                for name, values in seconds.items()
            ),
            sep=", ",
        )


PARTS = {"speed": speed, "hdf5": hdf5, "start": start, "step": step, "large": large, "fetch": fetch}


def main() -> None:
    parser = new_parser("training.loader", __doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument(
        "--only", choices=("vectors", "numbers", "texts"), help="speed: only these files"
    )
    arguments = parser.parse_args()
    PARTS[arguments.part](arguments.folder.absolute(), hpcai.init(), arguments.only)


if __name__ == "__main__":
    main()
