"""Which stored numbers are missing: in new runs, and in those that a release has stored."""

import warnings

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.errors import UsageError
from tests.support.fields import DIMS, fit, in_format, predict, xr

h5py, netcdf, zarr = map(pytest.importorskip, ("h5py", "netCDF4", "zarr"))
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_folder")]

X = np.random.default_rng(0).normal(size=(40, 8, 8)).astype("f4")
GAPS = np.random.default_rng(1).random(X.shape) < 0.1


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def hdf5(fill, has_dims=True, **attributes):
    with h5py.File("a.h5", "w") as file:
        file["time"] = np.arange(len(X))
        file["time"].make_scale("time")
        for name, values in ("x", X), ("y", np.where(GAPS, np.float32(fill), X)):
            array = file.create_dataset(name, data=values, fillvalue=fill)
            array.attrs.update(attributes)
            if has_dims:
                array.dims[0].attach_scale(file["time"])
    return "a.h5"


def store(version, fill, **attributes):
    group = zarr.open_group("a.zarr", mode="w", zarr_format=version)
    options = {"dimension_names": DIMS} if version == 3 else {}
    attributes |= {"_ARRAY_DIMENSIONS": DIMS} if version == 2 else {}
    options |= {"shape": X.shape, "dtype": "f4", "fill_value": fill, "attributes": attributes}
    for name, values in ("x", X), ("y", np.where(GAPS, fill, X)):
        group.create_array(name, **options)[:] = values
    return "a.zarr"


def packed():
    with netcdf.Dataset("a.nc", "w") as file:
        for dim, length in zip(DIMS, X.shape, strict=True):
            file.createDimension(dim, length)
        file.createVariable("x", "f4", DIMS)[:] = X
        y = file.createVariable("y", "i2", DIMS)
        y.scale_factor, y.add_offset = 0.001, 280.0
        y[:] = np.ma.masked_array(280 + X, GAPS)
    return "a.nc"


def packed_by_xarray():
    data = xr.Dataset({"x": (DIMS, X), "y": (DIMS, np.where(GAPS, np.nan, 280 + X))})
    packing = {"dtype": "u2", "scale_factor": 0.01, "add_offset": 200.0, "_FillValue": 0}
    data.to_zarr("a.zarr", zarr_format=2, encoding={"y": packing})
    return "a.zarr"


# The writer; whether its cells are missing by the rules nonzero, stated and inferred; the warning.
FILES = {
    "hdf5": (lambda: hdf5(-999), True, False, True, ""),
    "hdf5 without dims": (lambda: hdf5(-999, has_dims=False), True, True, True, ""),
    "hdf5, an ordinary number": (lambda: hdf5(0.5), True, False, True, "fill_values="),
    "hdf5, another _FillValue": (lambda: hdf5(0.5, _FillValue=-9999), True, False, False, ""),
    "zarr 3": (lambda: store(3, -999), True, False, True, ""),
    "zarr 3, ones": (lambda: store(3, 1), True, False, False, ""),
    "zarr 3, zeros": (lambda: store(3, 0), False, False, False, ""),
    "zarr 2": (lambda: store(2, -999), True, True, True, ""),
    "zarr 2, zeros": (lambda: store(2, 0), False, True, False, "fill_values="),
    "zarr 2, missing_value": (lambda: store(2, 0, missing_value=0), True, True, True, ""),
    "zarr 2, packed": (packed_by_xarray, False, True, True, ""),
    "netcdf, packed": (packed, True, False, True, "fill_values="),
}


def loader(path, **options):
    return hpcai.data.loader(path, len(X), threads.alone(), shuffle=False, **options)


def gaps_in(batches):
    return np.isnan(next(iter(batches))["y"])


def test_the_warning_comes_also_if_no_cell_has_the_fill_value():
    path = hdf5(0.5)
    with h5py.File(path, "r+") as file:
        file["y"][:] = 1
    with pytest.warns(UserWarning, match="fill_values="):
        loader(path)


def test_by_xarrays_rule_the_default_of_netcdf_in_floats_stays_missing():
    with netcdf.Dataset("a.nc", "w") as file:
        for dim, length in zip(DIMS, X.shape, strict=True):
            file.createDimension(dim, length)
        file.createVariable("y", "f4", DIMS)[:] = np.ma.masked_array(X, GAPS)
    np.testing.assert_array_equal(gaps_in(loader("a.nc", fill_values="xarray")), GAPS)


@pytest.mark.filterwarnings("ignore:.*fill value")
@pytest.mark.parametrize("name", FILES)
def test_a_loader_masks_by_each_rule(name):
    write, if_nonzero, if_stated, by_default, advice = FILES[name]
    path = write()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        batches = loader(path)
    texts = [str(each.message) for each in caught if "fill value" in str(each.message)]
    assert [advice in text for text in texts] == ([True] if advice else [])
    np.testing.assert_array_equal(gaps_in(batches), GAPS & by_default)
    for rule, is_masked in ("nonzero", if_nonzero), ("stated", if_stated):
        batches = loader(path)
        batches.take_fill_rule(rule)
        np.testing.assert_array_equal(gaps_in(batches), GAPS & is_masked)
    np.testing.assert_array_equal(gaps_in(loader(path, fill_values="xarray")), GAPS & if_stated)


def test_the_option_masks_as_xarray_does_and_stays_with_the_run(capsys):
    path = store(2, 0)
    options = {"impute": "mean", "lr_schedule": "constant"}
    assert fit(path, **options).summary["test_rmse"] > 0.2
    assert "train with --fill-values xarray" in capsys.readouterr().err
    with pytest.raises(UsageError, match="--fill-values: expected none, as in the resumed run"):
        fit(path, resume="auto", fill_values="xarray", **options)
    fit(path, fill_values="xarray", **options)
    assert fit(path, resume="auto", epochs=3, **options).summary["test_rmse"] < 0.1
    assert fit(path, weights="run", run_dir="on", **options).summary["test_rmse"] < 0.1
    assert predict(path).summary["test_rmse"] < 0.1
    assert "fill value" not in capsys.readouterr().err
    masked = xr.load_dataset(path, engine="zarr", consolidated=False).y.isnull()
    np.testing.assert_array_equal(masked, GAPS)
    with pytest.raises(UsageError, match="--fill-values are for HDF5"):
        fit((X, X), fill_values="xarray")


def test_a_missing_value_that_integers_cannot_hold_marks_none():
    with netcdf.Dataset(packed(), "a") as file:
        file["y"].set_auto_maskandscale(False)
        file["y"][:] = 0
        file["y"].setncatts({"missing_value": np.float32(1e20)})
    assert not gaps_in(loader("a.nc")).any()


@pytest.mark.parametrize("name", ["hdf5", "zarr 3", "netcdf, packed"])
def test_gaps_count_in_no_loss(name):
    assert fit(FILES[name][0](), impute="mean").summary["test_rmse"] < 0.2


@pytest.mark.promise
@pytest.mark.filterwarnings("ignore:.*fill value")
@pytest.mark.parametrize(
    "format, rule, name, with_loaders",
    [
        (7, "nonzero", "zarr 3, ones", False),
        (8, "stated", "hdf5", False),
        (8, "stated", "hdf5", True),
    ],
)
def test_a_stored_run_resumes_and_predicts_by_its_rule(
    monkeypatch, capsys, format, rule, name, with_loaders
):
    path = FILES[name][0]()
    options = {"impute": "mean", "lr_schedule": "constant"}

    def train(**more):
        data = (loader(path), loader(path)) if with_loaders else path
        return hpcai.fit("fcn", data, threads.alone(), **options, **more).summary["test_loss"]

    with monkeypatch.context() as patch:
        patch.setattr("hpcai.train.setup.data_files._fill_rule", lambda *_: rule)
        expected = train(epochs=3, run_dir="whole")
        train(epochs=1, run_dir="run")
    in_format(format, "run")
    assert train(epochs=2, run_dir="run", resume="auto") != expected
    assert train(epochs=3, run_dir="run", resume="auto") == expected
    if not with_loaders:
        assert "as when this run began" in capsys.readouterr().err
        assert predict(path, rows="test").summary["test_loss"] == pytest.approx(expected, 1e-5)
    assert train(epochs=3, run_dir="new") != pytest.approx(expected, 0.01)


def in_batches(run, epochs):
    return run.batches(loader("a.h5"), epochs=epochs)


def in_epochs(run, epochs):
    for _ in run.epochs(epochs):
        yield from run.batches(loader("a.h5"))


def in_steps(run, epochs):
    batches = run.track(batches=loader("a.h5"))
    return (batch for _, batch in zip(run.steps(epochs), batches.endless(), strict=False))


@pytest.mark.promise
@pytest.mark.parametrize("loop", [in_batches, in_epochs, in_steps])
@pytest.mark.parametrize("format, is_masked", [(7, True), (8, False)])
def test_the_loaders_of_a_stored_loop_keep_its_rule(capsys, loop, format, is_masked):
    hdf5(-999)

    def gaps(epochs):
        with hpcai.Run("run", threads.alone(), resume="auto") as run:
            found = [np.isnan(batch["y"]).any() for batch in loop(run, epochs)]
            return [
                *found,
                run.evaluate(loader("a.h5"), lambda b: np.isnan(b["y"]).any((1, 2))) > 0,
            ]

    assert gaps(1) == [True, True]
    in_format(format, "run")
    assert gaps(3) == gaps(5) == 3 * [is_masked]
    assert ("as when this run began" in capsys.readouterr().err) == (format == 8)
