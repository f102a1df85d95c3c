"""HDF5, NetCDF and Zarr give the values that their own libraries wrote."""

import fcntl
import json
import os
import sys
import warnings

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.data.loading.formats import format as formats
from hpcai.data.loading.formats.named_arrays import NamedArrays
from hpcai.errors import DataError, UsageError
from hpcai.tools.predict.cli import main as predict
from tests.data.loading import files

h5py = pytest.importorskip("h5py")
netCDF4 = pytest.importorskip("netCDF4")
xarray = pytest.importorskip("xarray")
zarr = pytest.importorskip("zarr")

pytestmark = pytest.mark.usefixtures("clean_environment")

X = np.random.default_rng(0).normal(size=(40, 3, 2)).astype(np.float32)
Y = np.arange(40, dtype=np.int32) % 3
NETCDF = {"3.nc": "NETCDF3_CLASSIC", "5.nc": "NETCDF3_64BIT_DATA", "4.nc": "NETCDF4"}
each_kind = pytest.mark.parametrize("kind", ["a.h5", *NETCDF, "2.zarr", "3.zarr"])


def write(path, **arrays):
    if path.suffix == ".h5":
        with h5py.File(path, "w") as file:
            file.update(arrays)
    elif path.suffix == ".zarr":
        group = zarr.open_group(path, mode="w", zarr_format=int(path.stem[-1]))
        for name, array in arrays.items():
            group.create_array(name, data=array)
    else:
        with netCDF4.Dataset(path, "w", format=NETCDF[path.name[-4:]]) as file:
            for length in {length for array in arrays.values() for length in array.shape}:
                file.createDimension(f"n{length}", length)
            for name, array in arrays.items():
                axes = [f"n{length}" for length in array.shape]
                file.createVariable(name, array.dtype.str[1:], axes)[...] = array
    return path


def assert_gives(source, expected, **options):
    (batch,) = files.alone(source, shuffle=False, **options)
    assert batch.keys() == expected.keys()
    for name, values in expected.items():
        np.testing.assert_array_equal(batch[name], values, strict=True)


@each_kind
def test_arrays_are_columns_and_the_rest_is_named(tmp_path, kind):
    path = write(tmp_path / kind, x=X.astype(">f4"), y=Y, dt=np.array(0.1), mesh=np.ones(999))
    with pytest.warns(UserWarning, match="left out .*: dt.* mesh$"):
        assert_gives(path, {"x": X, "y": Y})
    assert_gives(path, {"x": X}, ignore=["dt", "mesh", "y"])
    assert_gives(path, {"mesh": np.ones(999)}, columns=["mesh"])
    with pytest.raises(UsageError, match="no column 'z'"):
        files.alone(path, ignore=["z"])


@each_kind
def test_a_folder_or_a_pattern_has_one_file_for_each_case(tmp_path, kind):
    write(tmp_path / f"a{kind}", x=X[:25], y=Y[:25])
    write(tmp_path / f"b{kind}", x=X[25:], y=Y[25:])
    assert_gives(tmp_path, {"x": X, "y": Y})
    assert_gives(tmp_path / f"*{kind}", {"x": X, "y": Y})
    assert files.command("verify", tmp_path) == 0


@pytest.mark.parametrize("kind", ["a.h5", "4.nc", "3.zarr"])
@pytest.mark.parametrize(
    "train, test", [("{}_train", "{}_test"), ("{}", "{}_test"), ("train/{}", "test/{}")]
)
def test_names_mark_splits(tmp_path, kind, train, test):
    parts = {train: {"u": X[:30], "y": Y[:30]}, test: {"u": X[30:], "y": Y[30:]}}
    arrays = {form.format(name): part[name] for form, part in parts.items() for name in part}
    path = write(tmp_path / kind, **arrays)
    assert_gives(path, parts[train], split="train")
    assert_gives(path, parts[test], split="test")
    assert_gives(path, {"u": X, "y": Y}, split="all")


def test_a_grid_named_x_texts_and_links(tmp_path):
    names = np.array(["lam", "turb", "é"], object)[Y]
    write(tmp_path / "b.h5", u=X)
    link = h5py.ExternalLink("b.h5", "u")
    path = write(tmp_path / "a.h5", x=np.ones(3), u=link, p_val=Y, label=names)
    with pytest.warns(UserWarning, match="left out .*: x$"):
        assert_gives(path, {"u": X, "p_val": Y, "label": names})


@pytest.mark.parametrize("kind", ["3.nc", "4.nc", "2.zarr", "3.zarr"])
def test_fills_packing_and_coordinates_are_those_of_xarray(tmp_path, kind):
    field = np.where(X[:3] > 0.5, np.nan, X[:3].round(1))
    encoding = {
        "plain": {},
        "filled": {"_FillValue": 1e20},
        "marked": {"missing_value": -999.0, "_FillValue": None},
        "packed": {"dtype": "i2", "scale_factor": 0.01, "add_offset": 3.0, "_FillValue": -1},
        "unsigned": {
            "dtype": "i1",
            "_Unsigned": "true",
            "scale_factor": 0.1,
            "add_offset": -20.0,
            "_FillValue": -1,
        },
    }
    dataset = xarray.Dataset(
        dict.fromkeys(encoding, (("time", "y", "x"), field)) | {"land": (("y", "x"), X[0])},
        {"time": [1.0, 2, 3], "y": [1.0, 2, 3], "hour": ("time", [1.0, 2, 3])},
    )
    path = tmp_path / kind
    with warnings.catch_warnings(action="ignore"):
        if kind in NETCDF:
            dataset.to_netcdf(path, format=NETCDF[kind], encoding=encoding, unlimited_dims=["time"])
        else:
            dataset.to_zarr(path, zarr_format=int(kind[0]), encoding=encoding)
    with pytest.warns(UserWarning, match="left out .*: land$"):
        (batch,) = files.alone(path, shuffle=False)
    assert batch.keys() == encoding.keys()
    for values in batch.values():
        np.testing.assert_allclose(values, field, atol=1e-5)
    assert_gives(path, {"time": np.array([1.0, 2, 3])}, columns=["time"])


@pytest.mark.parametrize("kind", NETCDF)
def test_masks_of_netcdf_are_missing_values(tmp_path, kind):
    masked = np.ma.masked_greater(X, 1)
    path = write(tmp_path / kind, x=masked, y=np.ma.masked_equal(Y, 2))
    assert_gives(path, {"x": masked.filled(np.nan)}, ignore=["y"])
    with pytest.raises(DataError, match="fill value -2147483647; state it as .* missing_value"):
        files.whole(path)
    with netCDF4.Dataset(path, "a") as file:
        file["y"].missing_value = -2147483647
    assert_gives(path, {"y": np.where(Y == 2, np.nan, Y)}, ignore=["x"])


def test_unwritten_cells_are_missing_but_white_pixels_are_not(tmp_path):
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", (2,), "f8", fillvalue=-9)[0] = 0
    assert_gives(tmp_path / "a.h5", {"x": np.array([0, np.nan])})
    pixels = np.arange(256, dtype=np.uint8)
    assert_gives(write(tmp_path / "4.nc", x=pixels), {"x": pixels})


@pytest.mark.parametrize("cache", [False, True])
def test_the_ranks_together_read_each_chunk_once(tmp_path, monkeypatch, cache):
    files.divide_finely(monkeypatch)
    monkeypatch.setattr(formats, "BLOCK_BYTES", 7 * 2 * X[0].nbytes)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        for name in ("x", "other"):
            file.create_dataset(name, data=X, chunks=(3, 2, 2), compression="gzip")
    chunks = []
    read = h5py.Dataset.__getitem__

    def counting(array, where):
        chunks.extend({(array.name, row // 3) for row in range(40)[where[0]]})
        return read(array, where)

    def epoch(comm):
        loader = hpcai.data.loader(tmp_path, 8, comm, columns=["x"], cache=cache)
        return sum(len(batch["x"]) for batch in loader)

    monkeypatch.setattr(h5py.Dataset, "__getitem__", counting)
    assert threads.run(2, epoch) == [20, 20]
    assert sorted(chunks) == [("/x", chunk) for chunk in range(14)]


def test_chunks_that_span_all_samples_are_read_in_parts(tmp_path):
    x = np.arange(20_000.0).reshape(200, 100)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_dataset("x", data=x, chunks=(200, 1))
    assert_gives(tmp_path, {"x": x}, memory=100_000)


def test_a_file_may_be_locked_or_open_in_the_program(tmp_path):
    path = write(tmp_path / "a.h5", x=X)
    with path.open() as locked:
        fcntl.flock(locked, fcntl.LOCK_EX)
        assert_gives(path, {"x": X})
    with h5py.File(path):
        assert_gives(path, {"x": X})


@each_kind
def test_a_rewritten_file_is_read_anew_and_refuses_old_states(tmp_path, kind):
    old = files.alone(write(tmp_path / kind, x=X), 4)
    next(iter(old))
    path = write(tmp_path / kind, x=-X)
    assert_gives(path, {"x": -X})
    with pytest.raises(DataError, match="the files changed after"):
        files.alone(path).from_state(old.state())


@each_kind
@pytest.mark.parametrize("kept", [0.02, 0.6])
def test_a_cut_file_gets_one_line(tmp_path, kind, kept):
    path = write(tmp_path / kind, x=X)
    victim = next(filter(os.path.isfile, [path, path / "x/0.0.0", path / "x/c/0/0/0"]))
    os.truncate(victim, int(victim.stat().st_size * kept))
    with pytest.raises(DataError, match=f"^.*{kind} is broken: .*$"):
        files.whole(path)


def test_a_broken_file_among_those_with_splits_is_not_passed_over(tmp_path):
    (tmp_path / "a.h5").write_text("no HDF5")
    write(tmp_path / "b.h5", x_train=X, x_test=X[:5])
    with pytest.raises(DataError, match="a.h5 is broken"):
        files.alone(tmp_path, split="train")
    with pytest.warns(UserWarning, match="skipped 1 file"):
        assert_gives(tmp_path, {"x": X}, split="train", skip_broken=True)


@pytest.mark.parametrize("kind, name", [("4.nc", "h5py"), ("3.nc", "netCDF4"), ("3.zarr", "zarr")])
def test_a_missing_library_is_named(tmp_path, monkeypatch, kind, name):
    path = write(tmp_path / kind, x=X)
    monkeypatch.setitem(sys.modules, name, None)
    with pytest.raises(UsageError, match=f"{kind} needs the package {name}: pip install {name}$"):
        files.alone(path, skip_broken=True)


def test_other_samples_in_a_folder_come_first(tmp_path):
    write(tmp_path / "a.h5", x=X)
    (tmp_path / "params.json").write_text('{"dt": 1}')
    with pytest.warns(UserWarning, match="params.json"):
        assert_gives(tmp_path, {"x": X})
    np.save(tmp_path / "y.npy", Y)
    with pytest.warns(UserWarning, match="a.h5"):
        assert_gives(tmp_path, {"y": Y})


def test_the_suffixes_name_the_loader():
    assert {sources.kind_by_suffix(f"a{end}") for end in NamedArrays.suffixes} == {"data-files"}


@pytest.mark.parametrize("kind", ["test.h5", "3.nc", "3.zarr"])
def test_named_arrays_train_and_are_predicted(tmp_path, kind):
    path = str(write(tmp_path / kind, u=X, drag=X.sum((1, 2)), case=Y, v=-X))
    run = str(tmp_path / "run")
    options = {"label_column": "drag", "ignore_columns": ["case", "v"], "epochs": 1, "batch": 8}
    trained = hpcai.fit("mlp", path, threads.alone(), hidden=(4,), run_dir=run, **options)
    output = tmp_path / "out.jsonl"
    assert not predict([run, "--data", path, "--output", str(output)], threads.alone())
    written = [json.loads(line)["prediction"] for line in output.read_text().splitlines()]
    np.testing.assert_allclose(written, np.ravel(trained.predict(X)), atol=1e-4)
    assert not predict([run, "--data", path, "--rows", "test"], threads.alone())


def at_stations(ids):
    air = np.random.default_rng(0).normal(size=(40, 6))
    dims = "time", "station"
    variables = {"air": (dims, air, {"units": "K"}), "soil": (dims, air + 100 * np.arange(6))}
    return xarray.Dataset(variables, {"station": ids})


@pytest.mark.promise
def test_no_station_gets_the_prediction_of_its_neighbor(tmp_path):
    ids = np.arange(10, 16)
    run, output, comm = str(tmp_path / "run"), tmp_path / "soil.nc", threads.alone()
    hpcai.fit("mlp", at_stations(ids), comm, label_column="soil", hidden=(2,), steps=1, run_dir=run)
    hpcai.predictions(run, at_stations(ids[::-1]), comm, labels=False, output=output)
    assert xarray.load_dataset(output).soil.sel(station=11).mean() == pytest.approx(100, abs=15)
    with pytest.raises(DataError, match="expected the station of training's first file"):
        hpcai.predictions(run, at_stations(ids + 1), comm, labels=False, output=output)


@pytest.mark.parametrize(
    "change, problem",
    [
        (lambda data: data.isel(station=slice(None, None, -1)), "give --ignore-columns station"),
        (lambda data: data.assign(air=data.air.assign_attrs(units="degC")), "in K, .* in degC"),
    ],
)
def test_a_loader_refuses_files_whose_cells_mean_something_else(tmp_path, change, problem):
    at_stations(range(6)).to_netcdf(tmp_path / "a.nc")
    change(at_stations(range(6))).to_netcdf(tmp_path / "b.nc")
    with pytest.raises(DataError, match=problem):
        files.alone(tmp_path)
    assert files.alone(tmp_path, ignore=["station", "air"]).samples == 80


def test_a_virtual_data_set_needs_its_sources(tmp_path):
    write(tmp_path / "source.h5", x=X)
    layout = h5py.VirtualLayout(X.shape, X.dtype)
    layout[:] = h5py.VirtualSource("source.h5", "x", X.shape)
    with h5py.File(tmp_path / "a.h5", "w") as file:
        file.create_virtual_dataset("x", layout)
    np.testing.assert_array_equal(files.whole(tmp_path / "a.h5")["x"], X)
    (tmp_path / "source.h5").unlink()
    with pytest.raises(UsageError, match="x needs the file source.h5"):
        files.alone(tmp_path / "a.h5")


def test_a_store_that_is_written_again_while_it_streams_is_refused(tmp_path):
    write(path := tmp_path / "3.zarr", x=X)
    os.utime(path, (1, 1))  # the clock of files is coarse
    loader = files.alone(path, cache=False)
    write(path, x=X[::-1])
    with pytest.raises(DataError, match="3.zarr was written again"):
        list(loader)
