"""From field to field, on files that xarray and h5py wrote."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import DataError, UsageError
from tests.support import command, device
from tests.support.fields import DIMS, fit, predict, predicted_file, weather, write, xr

h5py = pytest.importorskip("h5py")
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def by_variable(data):
    cuts = {"air": 7, "wind": 20, "soil": 1}
    return [
        data[[name]].isel(time=part) for name, cut in cuts.items() for part in np.s_[:cut, cut:]
    ]


LAYOUTS = {
    "south first": lambda data: [data.sortby("lat")],
    "lon first": lambda data: [data.transpose("time", "lon", "lat")],
    "time last": lambda data: [data.transpose("lon", "lat", "time")],
    "one variable turned": lambda data: [data.assign(wind=data.wind.T)],
    "backwards in time": lambda data: [data.sortby("time", ascending=False)],
    "a flipped year": lambda data: [data.sel(time="2002"), data.sel(time="2001").sortby("lat")],
    "a year from 180 W": lambda data: [
        data.sel(time="2001"),
        data.sel(time="2002").assign_coords(lon=(data.lon + 180) % 360 - 180).sortby("lon"),
    ],
    "snapshots": lambda data: [data.isel(time=day) for day in range(30)],
    "by variable": by_variable,
}


@pytest.mark.parametrize("lead", [None, 2])
def test_any_layout_of_the_same_data_gives_the_same_losses_and_predictions(tmp_path, capsys, lead):
    options = {"label_column": "soil", "lead": lead, "dtype": "f64"}
    weather().to_netcdf("a.nc")
    plain = fit("a.nc", **options)
    assert plain.options.model == "fcn"
    assert "warning" not in capsys.readouterr().err.replace("warning: the default model fcn", "")
    expected = predicted_file("a.nc")
    for name, layout in LAYOUTS.items():
        folder = write(tmp_path / name, layout(weather()))
        xr.testing.assert_identical(predicted_file(folder).sortby("time"), expected)
        other = fit(folder, run_dir="other", ranks=2, **options)
        assert other.summary["test_loss"] == pytest.approx(plain.summary["test_loss"], 1e-5), name
        again = predicted_file("a.nc", "other").transpose(*DIMS).reindex_like(expected)
        xr.testing.assert_allclose(again, expected, rtol=1e-7)


def test_a_difference_that_cannot_be_turned_is_named(tmp_path):
    data = weather()
    data.to_netcdf("a.nc")
    fit("a.nc", label_column="soil")
    data.assign(air=data.air.assign_attrs(units="degC")).to_netcdf("celsius.nc")
    with pytest.raises(DataError, match=r"air: expected the units K, .* got degC"):
        predict("celsius.nc")
    with pytest.raises(DataError, match=r"expected wind \(20 samples\) at the same values of time"):
        predict(write(tmp_path / "gap", by_variable(data)[:3]))
    data.assign_coords(lat=data.lat + 5).to_netcdf("shifted.nc")
    with pytest.raises(DataError, match="expected the lat of training's first file"):
        predict("shifted.nc")  # the model has the mean of each cell
    with pytest.raises(UsageError, match="time, lat, lon, file as --sample-dim, got day"):
        fit("a.nc", label_column="soil", sample_dim="day")
    assert fit("a.nc", label_column="soil", sample_dim="lon").data.shape == (30, 8, 2)


def test_a_forecast_tests_on_the_last_times_and_is_written_with_the_times_it_is_valid_for(capsys):
    data = weather().drop_isel(time=10)
    data.to_netcdf("a.nc")
    trained = fit("a.nc", lead=2, plot=True)
    assert "left out 4 samples without a target 2 steps later" in capsys.readouterr().err
    test = predicted_file("a.nc", rows="test", plot="field.png")
    xr.testing.assert_identical(test.coords, data.isel(time=slice(-5, None)).coords)
    assert (test.wind.dims, test.wind.units) == (DIMS, "m s-1")
    assert float(abs(test - data).to_array().mean()) == pytest.approx(
        trained.summary["test_mae"], 1e-4
    )
    assert (
        Path("field.png").read_bytes()[:4] == Path("run/field.png").read_bytes()[:4] == b"\x89PNG"
    )
    data.isel(time=-1).to_netcdf("now.nc")
    assert predicted_file("now.nc").time.values == data.time.values[-1] + np.timedelta64(2, "D")
    with pytest.raises(UsageError, match="--lead: expected 2, as in the resumed run, got 1"):
        fit("a.nc", lead=1, resume="auto")


@pytest.mark.parametrize("first", [{}, {"model": "mlp"}])
def test_a_resumed_run_keeps_its_model_and_its_bits(first):
    weather().to_netcdf("a.nc")
    options = {"label_column": "soil", "lr_schedule": "constant"}
    whole = fit("a.nc", run_dir="whole", **options, **first)
    fit("a.nc", epochs=1, **options, **first)
    assert fit("a.nc", resume="auto", **options).summary["test_loss"] == whole.summary["test_loss"]


def test_a_number_for_each_sample_becomes_a_channel():
    data = weather(100)[["wind"]].assign(viscosity=("time", np.linspace(1, 9, 100)))
    data.assign(y=data.wind + data.viscosity).to_netcdf("a.nc")
    trained = fit("a.nc", epochs=15)
    assert trained.data.shape == (8, 10, 2)
    assert predict("a.nc").summary["test_r2"] > 0.98
    assert fit("a.nc", hidden=(4,)).options.model == "mlp"


@pytest.mark.parametrize(
    "shape, target", [((3, 8, 9), np.s_[:, 1:]), ((2, 8, 9, 2), np.s_[..., 1]), ((16,), ...)]
)
def test_the_model_finds_the_grid_among_channels(shape, target):
    x = np.random.default_rng(0).normal(size=(200, *shape))
    assert fit((x, -x[target]), "fcn", epochs=6).summary["test_r2"] > 0.95


def own_model(data):
    return nn.sequential(
        "own",
        nn.conv2d("a", outputs=1),
        nn.flatten(),
        inputs=data.shape,
        loss=nn.mean_squared_error(),
    )


def torch_model(data):
    layers = pytest.importorskip("torch").nn
    return layers.Sequential(layers.Flatten(), layers.Linear(160, 80))


@pytest.mark.parametrize("model", [None, "softmax", own_model, torch_model])
def test_masked_cells_count_in_no_loss_and_no_metric(model):
    data = weather()
    data["soil"][:, :, :6] = np.nan  # land
    data["soil"][::3, :4] = np.nan  # clouds
    data.to_netcdf("a.nc")
    trained = fit("a.nc", model, label_column="soil", impute="mean")
    given = {"model": model} if callable(model) else {}
    soil = predicted_file("a.nc", rows="test", **given).soil
    assert (soil.isnull() == (data.lon < 200)).all()
    errors = soil - data.soil
    assert trained.summary["test_mae"] == pytest.approx(float(abs(errors).mean()), 1e-4)
    loss = float(((errors / trained.data.target_unit) ** 2).sum() / soil.count())
    again = predict("a.nc", rows="test", output="out.jsonl", **given)
    assert trained.summary["test_loss"] == pytest.approx(loss, 1e-4) == again.summary["test_loss"]
    assert json.loads(Path("out.jsonl").read_text().splitlines()[0])["prediction_0_0"] is None


def test_onnx_has_the_cells_means_and_the_mask():
    runtime = pytest.importorskip("onnxruntime")
    data = weather().where(lambda data: data.lon > 50)
    x = np.stack([data.air, data.wind], -1).astype(np.float32)
    trained = fit((x, data.soil.values), impute="mean")
    code, _, stderr = command.run(
        1, "run", "--to", "onnx", "--output", "a.onnx", program=("-m", "hpcai.export")
    )
    assert code == 0, stderr
    (y,) = runtime.InferenceSession("a.onnx").run(None, {"input": x})
    np.testing.assert_allclose(y, trained.predict(x), rtol=1e-6)


@device.needs_gpu
def test_a_gpu_gives_the_loss_of_the_cpu():
    device.library("cupy")
    weather(10).where(lambda data: data.lon > 50).to_netcdf("a.nc")
    options = {"label_column": "soil", "impute": "mean", "channels": (4,)}
    on_gpu, on_cpu = (fit("a.nc", device=name, **options).summary for name in ("cuda", "cpu"))
    assert on_gpu["test_loss"] == pytest.approx(on_cpu["test_loss"], 1e-3)


@pytest.mark.parametrize("side", [16, 142])
def test_a_climate_is_taken_out_at_any_size(side):
    x = np.random.default_rng(0).normal(size=(60, 1))
    y = np.linspace(250, 300, side)[:, None] + x[:, None] * np.ones((side, side))
    assert fit((x, y), "softmax", epochs=20, batch=12, lr=0.1).summary["test_r2"] > 0.99


def test_an_own_model_learns_from_a_file_as_from_arrays():
    x = np.random.default_rng(0).normal(size=(40, 8, 8)).astype("f4")
    with h5py.File("a.h5", "w") as file:
        file.update(x=x, y=293 + 5 * x)
    of_arrays = fit((x, 293 + 5 * x), own_model).summary["test_r2"]
    assert fit("a.h5", own_model).summary["test_r2"] == pytest.approx(of_arrays, abs=1e-3)


def test_sound_files_are_not_called_broken():
    plugin = pytest.importorskip("hdf5plugin")
    plugin.register()
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=np.ones((200, 8)), **plugin.Blosc())
        file["x"].attrs["missing_value"] = "none"
        file.update(
            y=np.arange(200.0), raw=h5py.ExternalLink("absent.h5", "/a"), b=h5py.SoftLink("/c")
        )
    read = "import os; os.environ.pop('HDF5_PLUGIN_PATH', 0); "  # netCDF4 sets it
    read += "import hpcai.data; print(len(next(iter(hpcai.data.loader('a.h5', 7)))['x']))"
    code, out, stderr = command.run(1, program=("-c", read))
    assert (code, out) == (0, "7\n"), stderr
    assert "b, raw" in stderr
    hidden = "import sys; sys.modules['hdf5plugin'] = None; "
    assert "pip install hdf5plugin" in command.run(1, program=("-c", hidden + read))[2]


@pytest.mark.parametrize("chunk, warns", [((1, 64, 64), False), ((300, 8, 8), True)])
def test_chunks_that_are_unpacked_often_are_named(recwarn, chunk, warns):
    with h5py.File("a.h5", "w") as file:
        file.create_dataset("x", data=np.ones((300, 64, 64)), chunks=chunk)
    hpcai.data.loader("a.h5", 4, comm=threads.alone(), memory="8MB")
    assert any("its chunks span" in str(each.message) for each in recwarn) == warns


@pytest.mark.parametrize("suffix", ["dat", "txt", "csv"])
def test_a_pattern_picks_tables(suffix):
    for case in "ab":
        Path(case).mkdir()
        Path(case, f"forces.{suffix}").write_text("m,y\n" + "1.5,2.5\n2.5,0.5\n" * 5)
        Path(case, f"residuals.{suffix}").write_text("u\n1\n")
    assert sources.load(sources.with_kind(f"*/forces.{suffix}")).train_samples == 16
    fit(f"*/forces.{suffix}")
    assert predict(f"*/forces.{suffix}", rows="test").rows == 4


def test_an_own_convolution_gets_the_pattern_that_its_inputs_bring():
    rng = np.random.default_rng(0)
    x = rng.normal(size=(10, 10)) + rng.normal(size=(200, 10, 10)) / 2
    with h5py.File("a.h5", "w") as file:
        file.update(x=x, y=10 * x)
    assert fit("a.h5", own_model, epochs=5, batch=8, lr=0.05).summary["test_r2"] > 0.99


@pytest.mark.parametrize("dims", [("depth", "band"), ("x", "y")])
def test_the_rows_of_a_single_table_are_samples_whatever_their_name(dims):
    x = np.random.default_rng(0).normal(size=(60, 5))
    xr.Dataset({"a": (dims, x), "b": (dims[0], x.sum(1))}).to_netcdf("a.nc")
    assert fit("a.nc", label_column="b").data.shape == (5,)
    assert predict("a.nc").rows == 60


def test_predictions_lie_where_their_inputs_do():
    data = weather()
    data.to_netcdf("a.nc")
    fit("a.nc", label_column="soil")
    expected = predicted_file("a.nc")
    data.wind.attrs["units"] = "meters/second"
    data.soil.attrs["units"] = "degC"
    other = data.sortby("lat").transpose(..., "lat").rename(lat="Latitude", lon="Longitude")
    other.to_netcdf("b.nc")
    xr.testing.assert_identical(predicted_file("b.nc", labels=False), expected)
    data.assign_coords(lat=data.lat - 80).to_netcdf("c.nc")
    south = predicted_file("c.nc", labels=False, ignore_columns="lat")
    assert (south.lat.values == data.lat.values - 80).all()


def test_only_an_fcn_fits_another_place_and_only_with_the_same_spacing():
    data = weather()[["wind"]].assign(y=lambda data: 2 * data.wind)
    south = data.assign_coords(lat=data.lat - 80)
    trained = fit(data)
    np.testing.assert_array_equal(trained.predict(south), trained.predict(data))
    assert (predicted_file(south).lat.values == south.lat.values).all()
    with pytest.raises(DataError, match="expected the lat of"):
        predict(data.assign_coords(lat=data.lat / 2))
    with pytest.raises(DataError, match="expected the lat of"):
        fit(data, "mlp").predict(south)


def like_wrf(data):
    data = data.assign_coords(XTIME=data.time).drop_vars(DIMS).rename(time="Time")
    return [data.isel(Time=[day]) for day in range(30)]


def like_cmip(data):
    orography = data.air.isel(time=0, drop=True).rename("orog")
    return [orography, data.assign(time_bnds=(("time", "two"), np.zeros((30, 2))))]


@pytest.mark.parametrize("layout", [like_wrf, like_cmip])
def test_published_layouts_give_forecasts_with_their_times(tmp_path, layout):
    folder = write(tmp_path / "data", layout(weather()))
    fit(folder, lead=1)
    air = predicted_file(folder).air
    assert (air[air.dims[0]].values == weather().time.values[1:]).all()


def test_times_are_compared_only_on_one_clock(tmp_path):
    runs = [weather().assign_coords(time=np.arange(30) + shift) for shift in (0, 0.3)]
    folder = write(tmp_path / "runs", runs)
    fit(folder, lead=1)
    assert predicted_file(folder).time.values[:2].tolist() == [1, 2]
    decades = [
        weather()[[name]].assign_coords(time=("time", range(30), {"units": f"months since {year}"}))
        for name, year in (("air", 1960), ("soil", 1980))
    ]
    with pytest.raises(DataError, match="at the same values of time"):
        fit(write(tmp_path / "decades", decades), label_column="soil")


def test_a_curvilinear_grid_is_turned_by_its_latitudes_and_longitudes():
    data = weather()
    data = data.assign_coords(nav_lat=data.lat + data.lon / 99, nav_lon=data.lat / 9 + data.lon)
    data = data.drop_vars(["lat", "lon"]).rename(lat="y", lon="x")
    data.to_netcdf("a.nc")
    data.isel(x=np.s_[::-1], y=np.s_[::-1]).transpose("time", "x", "y").to_netcdf("b.nc")
    fit("a.nc", label_column="soil")
    xr.testing.assert_identical(predicted_file("b.nc"), predicted_file("a.nc"))


@pytest.mark.parametrize(
    "given, expected", [({"micro_batches": 16}, (32, 16)), ({"batch": 10}, (10, 5))]
)
def test_the_default_batch_and_micro_batches_fit_those_that_are_given(monkeypatch, given, expected):
    monkeypatch.setattr("hpcai.train.planning.field_defaults.CELLS_PER_RANK", 128)
    x = np.random.default_rng(0).normal(size=(50, 8, 8))
    options = fit((x, -x), ranks=2, **given).options
    assert (options.batch, options.micro_batches) == expected
