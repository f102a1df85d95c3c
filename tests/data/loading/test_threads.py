"""Threads that read many small files at once lose no sample, in any format."""

import collections
import gzip
import io
import json
import sys
import threading
import time
import wave

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpcai.data.loading import reading
from hpcai.data.loading.formats import arrow, table
from hpcai.data.loading.storage import Storage
from tests.data.loading import files

pytestmark = pytest.mark.usefixtures("clean_environment")

ROWS = 4
"""The samples of a file, except for images and sounds, which have one."""

WIDTH = 8

KINDS = {
    "parquet": "Parquet",
    "feather": "Arrow",
    "arrows": "Arrow",
    "jsonl": "JSON lines",
    "jsonl.gz": "JSON lines",
    "tar": "WebDataset",
    "tar.gz": "WebDataset",
    "mds": "MDS",
    "mds.zstd": "MDS",
    "png": "images",
    "wav": "sounds",
    "npy": "npy",
    "bin": "tokens",
    "h5": "HDF5/NetCDF/Zarr",
    "3.nc": "HDF5/NetCDF/Zarr",
    "4.nc": "HDF5/NetCDF/Zarr",
    "2.zarr": "HDF5/NetCDF/Zarr",
    "3.zarr": "HDF5/NetCDF/Zarr",
}
"""The format of each kind of file, by its suffix."""

OPTIONS = {"bin": {"context": WIDTH - 1, "token_dtype": "uint16"}, "png": {"image_mode": "L"}}
COLUMNS = {"bin": "tokens", "png": "image", "wav": "sound", "tar": "x.npy", "tar.gz": "x.npy"}


def samples_of(kind, number):
    """Return the samples of a file. No two of a folder are equal."""
    if kind == "png":
        return files.picture(number, (1, WIDTH))
    tokens = number * ROWS * WIDTH + np.arange(ROWS * (WIDTH - 1) + 1)
    rows = np.lib.stride_tricks.sliding_window_view(tokens, WIDTH)[:: WIDTH - 1].copy()
    return rows[:1] if kind == "wav" else rows


def write_arrays(path, kind, x):
    if kind == "h5":
        with pytest.importorskip("h5py").File(path, "w") as file:
            file["x"] = x
    elif kind.endswith("zarr"):
        group = pytest.importorskip("zarr").open_group(path, mode="w", zarr_format=int(kind[0]))
        group.create_array("x", data=x)
    else:
        version = "NETCDF4" if kind == "4.nc" else "NETCDF3_CLASSIC"
        with pytest.importorskip("netCDF4").Dataset(path, "w", format=version) as file:
            file.createDimension("sample", ROWS)
            file.createDimension("cell", WIDTH)
            file.createVariable("x", "f4", ("sample", "cell"))[...] = x


def npy_bytes(array):
    np.save(content := io.BytesIO(), array)
    return content.getvalue()


def write(path, kind, x):
    rows = pa.table({"x": x.tolist()})
    if kind == "parquet":
        pq.write_table(rows, path, row_group_size=ROWS // 2)
    elif KINDS[kind] == "Arrow":
        new = pa.ipc.new_file if kind == "feather" else pa.ipc.new_stream
        with new(path, rows.schema) as writer:
            writer.write_table(rows, max_chunksize=ROWS // 2)
    elif KINDS[kind] == "JSON lines":
        content = "".join(f"{json.dumps(row)}\n" for row in rows.to_pylist()).encode()
        path.write_bytes(gzip.compress(content) if kind.endswith("gz") else content)
    elif KINDS[kind] == "WebDataset":
        members = [(f"{row[0]}.x.npy", npy_bytes(row)) for row in x]
        files.tar(path, members, "w:gz" if kind.endswith("gz") else "w")
    elif kind == "png":
        pytest.importorskip("PIL")
        path.write_bytes(files.png(x))
    elif kind == "wav":
        pytest.importorskip("soundfile")
        with wave.open(str(path), "wb") as sound:
            sound.setparams((1, 2, 8000, WIDTH, "NONE", ""))
            sound.writeframes(x.astype("<i2").tobytes())
    elif kind == "npy":
        np.save(path, x)
    elif kind == "bin":
        np.unique(x).astype("<u2").tofile(path)
    else:
        write_arrays(path, kind, x.astype(np.float32))


def write_folder(folder, kind, count):
    """Write `count` files, and return their samples."""
    parts = [samples_of(kind, number) for number in range(count)]
    if KINDS[kind] == "MDS":
        shards = [[[row.tobytes()] for row in x] for x in parts]
        files.mds(folder, {"x": (f"ndarray:int64:{WIDTH}", 8 * WIDTH)}, shards, kind[4:] or None)
    else:
        for number, x in enumerate(parts):
            write(folder / f"x-{number:03d}.{kind}", kind, x)
    return np.concatenate(parts)


LOCKS = (type(threading.Lock()), type(threading.RLock()))


def pause_after_locks(frame, event, function):
    """A profile function that lets the other thread run whenever hpcai has released a lock."""
    is_release = event == "c_return" and function.__name__ in ("__exit__", "release")
    is_ours = is_release and frame.f_globals["__name__"].startswith("hpcai.")
    if is_ours and isinstance(function.__self__, LOCKS):
        time.sleep(0.001)


@pytest.fixture
def readers(monkeypatch, request):
    """Make the threads compete for files and caches. Gives the names of those that have read."""
    names = set()
    read_block = reading.read_block
    pauses = "many_runs" not in request.node.name  # many runs find their own orders

    def noting(index, block):
        if threading.current_thread() is not threading.main_thread():
            names.add(threading.current_thread().name)
            sys.setprofile(pause_after_locks if pauses else None)
        return read_block(index, block)

    monkeypatch.setattr(reading, "read_block", noting)
    files.divide_finely(monkeypatch)
    monkeypatch.setattr(arrow, "_footer_bytes", lambda footer: 1 << 50)  # each evicts the last
    return names


def assert_all_are_read(folder, kind, readers, count, runs):
    expected = collections.Counter(map(tuple, write_folder(folder, kind, count).tolist()))
    scale = 1 << 15 if kind == "wav" else 1
    for seed in range(runs):
        loader = files.alone(folder, 64, seed=seed, skip_broken=True, **OPTIONS.get(kind, {}))
        cells = [cell for batch in loader for cell in batch[COLUMNS.get(kind, "x")]]
        found = collections.Counter(tuple((np.ravel(cell) * scale).tolist()) for cell in cells)
        assert found == expected, f"run {seed}"
    assert {"hpcai-read_0", "hpcai-read_1"} <= readers


@pytest.mark.parametrize("cache", ["", "simplecache::", "filecache::"])
def test_two_requests_never_share_an_open_archive(tmp_path, cache):
    pytest.importorskip("fsspec")
    files.tar(tmp_path / "a.tar", [("x", b"1")])
    url = f"{cache}tar://x::{tmp_path}/a.tar"
    storage = Storage()
    # One thread stands for two, of which the later has got the identifier of the earlier.
    with storage._borrow(url) as (first, _), storage._borrow(url) as (second, _):
        assert first is not second


def test_every_format_is_tried():
    assert {*KINDS.values()} == {format.name for format in (*table.FORMATS, table.TokenFiles)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_two_threads_lose_no_sample(tmp_path, kind, readers):
    assert_all_are_read(tmp_path, kind, readers, count=12 if "zarr" in kind else 30, runs=1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_two_threads_lose_no_sample_in_many_runs(tmp_path, kind, readers):
    assert_all_are_read(tmp_path, kind, readers, count=200, runs=3 if "zarr" in kind else 20)
