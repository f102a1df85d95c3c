"""The loader's peak memory against its limit, on files that the benchmark makes in FOLDER.

    python -m bench.training.loader_memory FOLDER

Each case runs in a fresh process: first on a tiny set of its format, so that all libraries are
loaded, and then on the real one. The result is the growth of the peak resident set (VmHWM). It
exits with 1 if that passes a limit by more than 100 MB.
"""

from __future__ import annotations

import argparse
import gzip
import io
import itertools
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

import hpcai
from bench.harness.cli import new_parser
from bench.harness.output import print_header, print_row
from bench.harness.processes import python_module
from hpcai.comm import threads
from hpcai.common import strict_json
from hpcai.data import __main__ as commands

ALLOWANCE_MB = 100
CELL_BYTES = 8000
"""Of a cell in tar and MDS files."""

RNG = np.random.default_rng(0)


def numbers(columns: int, rows: int) -> pa.Table:
    return pa.table({f"c{i}": RNG.random(rows) for i in range(columns)})


def parquet(stem: Path, columns: int, rows: int, group: int | None = None) -> None:
    pq.write_table(numbers(columns, rows), f"{stem}.parquet", group)


def repeated_texts(stem: Path, columns: int, rows: int) -> None:
    """Write a row group of short texts, then two that repeat one dictionary-encoded 5 kB text."""
    with pq.ParquetWriter(f"{stem}.parquet", pa.schema({"text": pa.string()})) as writer:
        for length in (1, 5000, 5000):
            writer.write_table(pa.table({"text": ["x" * length] * (rows // 3)}))


def padded_tokens(stem: Path, columns: int, rows: int) -> None:
    tokens = pa.ListArray.from_arrays(np.arange(rows + 1) * 512, np.ones(rows * 512, np.int32))
    pq.write_table(pa.table({"tokens": tokens}), f"{stem}.parquet")


def arrow(stem: Path, columns: int, rows: int, new: Any = pa.ipc.new_file) -> None:
    table = numbers(columns, rows)
    with new(f"{stem}.arrow", table.schema) as writer:
        # as `datasets` and Feather do
        writer.write_table(table, 1000 if new is pa.ipc.new_stream else 1 << 16)


def arrow_texts(stem: Path, columns: int, rows: int) -> None:
    table = pa.table({"text": ["x" * 500] * rows})
    with pa.ipc.new_stream(f"{stem}.arrow", table.schema) as writer:
        writer.write_table(table, 1000)


def json_lines(stem: Path, columns: int, rows: int, compressed: bool = False) -> None:
    line = strict_json.dumps({f"c{i}": "x" * 70 for i in range(columns)}) + "\n"
    content = line.encode() * rows
    if compressed:
        Path(f"{stem}.jsonl.gz").write_bytes(gzip.compress(content, 1))
    else:
        Path(f"{stem}.jsonl").write_bytes(content)


def tar(stem: Path, columns: int, rows: int) -> None:
    with tarfile.open(f"{stem}.tar", "w") as archive:
        for row, column in itertools.product(range(rows), range(columns)):
            member = tarfile.TarInfo(f"{row}.c{column}")
            member.size = CELL_BYTES
            archive.addfile(member, io.BytesIO(bytes(CELL_BYTES)))


def mds(stem: Path, columns: int, rows: int) -> None:
    offsets = 4 * (rows + 2) + np.arange(rows + 1) * columns * CELL_BYTES
    Path(f"{stem}.mds").write_bytes(
        np.array([rows, *offsets], "<u4").tobytes() + bytes(rows * columns * CELL_BYTES)
    )


def mds_index(folder: Path, columns: int, rows: int) -> None:
    shard = {
        "column_names": [f"c{i}" for i in range(columns)],
        "column_encodings": ["bytes"] * columns,
        "column_sizes": [CELL_BYTES] * columns,
        "samples": rows,
        "zip_data": None,
    }
    shards = [
        shard | {"raw_data": {"basename": path.name, "bytes": path.stat().st_size}}
        for path in sorted(folder.iterdir())
    ]
    (folder / "index.json").write_text(strict_json.dumps({"version": 2, "shards": shards}))


def npy(stem: Path, columns: int, rows: int) -> None:
    np.save(stem, RNG.random((rows, columns)))


def hdf5(stem: Path, columns: int, rows: int, **options: Any) -> None:
    import h5py

    with h5py.File(f"{stem}.h5", "w") as file:
        file.create_dataset("x", data=RNG.random((rows, columns), np.float32), **options)
        file["y"] = RNG.random(rows)


def tokens(stem: Path, columns: int, rows: int) -> None:
    np.save(stem, RNG.integers(50_000, size=rows * columns + 1, dtype=np.uint16))


def image(stem: Path, columns: int, rows: int) -> None:
    from PIL import Image

    Image.fromarray(RNG.integers(256, size=(rows, columns, 3), dtype=np.uint8)).save(f"{stem}.png")


def sound(stem: Path, columns: int, rows: int) -> None:
    import soundfile

    soundfile.write(f"{stem}.wav", RNG.random((rows, columns)), 16_000)


class MemoryCase(NamedTuple):
    """write: makes a file with these columns and rows.

    action: "epoch", "resume", "one column", "train", or one of `hpcai data`.
    """

    write: Callable[[Path, int, int], None]
    files: int
    columns: int
    rows: int
    limit_mb: int = 100
    action: str = "epoch"


USUAL = {
    "Parquet": MemoryCase(parquet, 60, 20, 2000, 50),
    "Arrow file": MemoryCase(arrow, 60, 20, 2000, 50),
    "Arrow stream": MemoryCase(partial(arrow, new=pa.ipc.new_stream), 60, 20, 2000, 50),
    "JSON lines": MemoryCase(json_lines, 60, 20, 200, 50),
    "tar": MemoryCase(tar, 60, 2, 20, 50),
    "MDS": MemoryCase(mds, 60, 2, 20, 50),
    "npy": MemoryCase(npy, 60, 20, 2000, 50),
    "tokens": MemoryCase(tokens, 60, 512, 300, 50),
    "images": MemoryCase(image, 1600, 64, 64, 50),
    "sounds": MemoryCase(sound, 1600, 1, 6000, 50),
}

CASES = {
    f"{name}, 10 x {side}": case._replace(**{side: 10 * getattr(case, side)})
    for name, case in USUAL.items()
    for side in ("files", "columns", "rows")
} | {
    "Parquet: 200 row groups a file": MemoryCase(
        partial(parquet, group=2), 8, 300, 400, 20, "inspect"
    ),
    "Parquet: 20 row groups a file": MemoryCase(
        partial(parquet, group=2), 30, 300, 40, 20, "one column"
    ),
    "Parquet: 3,000 columns": MemoryCase(parquet, 30, 3000, 200),
    "Parquet: row groups of 160 MB": MemoryCase(parquet, 1, 20, 1_000_000),
    "Parquet: repeated texts": MemoryCase(repeated_texts, 2, 1, 60_000),
    "Parquet: padded tokens": MemoryCase(padded_tokens, 3, 1, 50_000),
    "Parquet: a full cache": MemoryCase(parquet, 120, 200, 2000, 500),
    "Parquet: large windows": MemoryCase(parquet, 200, 20, 20_000, 500),
    "Parquet: the order of a cache": MemoryCase(parquet, 100, 20, 20_000, 100, "resume"),
    "Parquet: verify": MemoryCase(parquet, 100, 20, 20_000, 20, "verify"),
    "Parquet: shard, streamed": MemoryCase(parquet, 50, 20, 20_000, 100, "shard"),
    "Parquet: shard, cached": MemoryCase(parquet, 120, 20, 20_000, 500, "shard"),
    "Arrow stream: one column": MemoryCase(
        partial(arrow, new=pa.ipc.new_stream), 100, 200, 2000, 20, "one column"
    ),
    "Arrow stream: 400 MB of texts": MemoryCase(arrow_texts, 1, 1, 800_000, 20),
    "Arrow file: batches of 47 MB": MemoryCase(arrow, 6, 90, 1 << 16),
    "JSON lines: gzip of 160 MB": MemoryCase(
        partial(json_lines, compressed=True), 2, 20, 100_000, 400
    ),
    "npy: a full cache": MemoryCase(npy, 120, 20, 20_000, 500),
    "npy: narrow rows": MemoryCase(npy, 4, 1, 3_000_000),
    "HDF5: 1 GB, contiguous": MemoryCase(hdf5, 1, 4096, 62_000, 100, "train"),
    "HDF5: 2 GB, contiguous": MemoryCase(hdf5, 1, 4096, 124_000, 200, "train"),
    "HDF5: 2 GB, h5py's chunks": MemoryCase(
        partial(hdf5, chunks=True), 1, 4096, 124_000, 200, "train"
    ),
    "HDF5: 1 GB, h5py's chunks": MemoryCase(
        partial(hdf5, chunks=True), 1, 4096, 62_000, 100, "train"
    ),
}


def make(folder: Path, case: MemoryCase) -> None:
    folder.mkdir()
    case.write(folder / "00000", case.columns, case.rows)
    (first,) = folder.iterdir()
    for number in range(1, case.files):
        shutil.copyfile(first, folder / first.name.replace("00000", f"{number:05d}"))
    if case.write is mds:
        mds_index(folder, case.columns, case.rows)


def use(folder: Path, case: MemoryCase) -> None:
    memory = f"{case.limit_mb}MB"
    if case.action in commands.ACTIONS:
        target = [f"{folder}-shards"] if case.action == "shard" else []
        if commands.main([case.action, str(folder), *target, "--memory", memory], threads.alone()):
            sys.exit(1)
        return
    if case.action == "train":
        hpcai.fit(
            "mlp",
            str(folder),
            threads.alone(),
            hidden=(8,),
            epochs=1,
            data_memory=memory,
            run_dir=f"{folder}-run",
        )
        return
    columns = ["c0"] if case.action == "one column" else None
    batch = 64 if case.write in (tar, mds, image, sound) else 512
    context = case.columns if case.write is tokens else None
    loader = hpcai.data.loader(
        folder, batch, threads.alone(), memory=memory, columns=columns, context=context
    )
    if case.action == "resume":
        loader.from_state(loader.state() | {"window": loader.samples})
    assert sum(len(next(iter(share.values()))) for share in loader) == loader.samples


def status_mb(field: str) -> float:
    kib = re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0]
    return int(kib) * 1024 / 1e6


def growth_mb(folder: Path, case: MemoryCase) -> float:
    warnings.simplefilter("ignore")  # the files are copies of each other
    use(folder / "tiny", case)
    before = status_mb("VmRSS")
    use(folder / "real", case)
    return status_mb("VmHWM") - before


def in_fresh_process(parent: Path, name: str) -> float:
    case = CASES[name]
    with tempfile.TemporaryDirectory(dir=parent) as folder:
        make(
            Path(folder, "tiny"), case._replace(files=1, rows=200 if case.action == "train" else 3)
        )
        make(Path(folder, "real"), case)
        command = python_module("bench.training.loader_memory", folder, "--child", name)
        return float(subprocess.check_output(command, text=True).split()[-1])


def main() -> None:
    parser = new_parser("training.loader_memory", __doc__)
    parser.add_argument("folder", type=Path, help="with 2 GB of room")
    parser.add_argument("--only", default="", metavar="REGEX", help="the names of the cases to run")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.child:
        print(growth_mb(arguments.folder, CASES[arguments.child]))
        return
    print_header("case", "files", "columns", "rows a file", "action", "limit, MB", "growth, MB")
    excess = 0.0
    for name, case in CASES.items():
        if re.search(arguments.only, name):
            growth = in_fresh_process(arguments.folder, name)
            excess = max(excess, growth - case.limit_mb)
            shape = [f"{case.files:,}", f"{case.columns:,}", f"{case.rows:,}"]
            print_row(name, *shape, case.action, case.limit_mb, f"{growth:.0f}")
    sys.exit(excess > ALLOWANCE_MB)


if __name__ == "__main__":
    main()
