"""Fields with named channels: layouts, scales, scores and defaults, on files that xarray wrote."""

import json
from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai import nn
from hpcai.errors import CheckpointError, DataError, UsageError
from hpcai.train.reporting import field_plot
from tests.support import command
from tests.support.fields import DIMS, fit, predict, predicted_file, weather, write, xr

h5py = pytest.importorskip("h5py")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_folder")]

ON_LEVELS = "time", "level", "lat", "lon"


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def red_noise(seed, *shape):
    field = np.random.default_rng(seed).normal(size=shape)
    for time in range(1, len(field)):
        field[time] = 0.9 * field[time - 1] + 0.44 * field[time]
    return field


def atmosphere(upper=2, levels=3, surface=1, days=20):
    """Return variables whose sizes differ by many orders, also between levels."""
    variables = {}
    for i in range(upper):
        sizes = np.geomspace(1e-6, 1e-2, levels)[:, None, None] * 1e4 ** (i % 3)
        variables[f"q{i}"] = ON_LEVELS, sizes * (5 + red_noise(i, days, levels, 8, 10))
    for i in range(surface):
        variables[f"p{i}"] = DIMS, 1e5 + 100 * red_noise(99 + i, days, 8, 10), {"units": "Pa"}
    return xr.Dataset(variables, weather(days).coords)


def errors(trained):
    return {each["name"]: each["test_rmse"] for each in trained.summary["variables"]}


@pytest.mark.parametrize("model", [None, "mlp"])
@pytest.mark.parametrize(
    "upper, levels, surface", [(0, 1, 1), (0, 1, 8), (1, 13, 0), (8, 4, 0), (0, 1, 70), (5, 13, 5)]
)
def test_neither_a_unit_nor_the_order_of_variables_changes_a_relative_error(
    model, upper, levels, surface
):
    data = atmosphere(upper, levels, surface)
    first, *_ = names = [*data]
    options = {"lead": 1, "dtype": "f64"} | ({"hidden": (8,)} if model else {})
    data.to_netcdf("a.nc")
    expected = errors(fit("a.nc", model, label_column=",".join(names), **options))
    data.assign({first: 1000 * data[first]})[names[::-1]].to_netcdf("b.nc")
    backwards = {"label_column": ",".join(names[::-1]), "input_columns": names[::-1]}
    actual = errors(fit("b.nc", model, **backwards, **options))
    assert actual == pytest.approx(expected | {first: 1000 * expected[first]}, rel=1e-5)


@pytest.mark.parametrize("shape", [(8, 4, 0), (3, 13, 0), (2, 13, 2)])
def test_each_variable_and_level_is_forecast_about_as_well_as_by_persistence(shape):
    data = atmosphere(*shape, days=40)
    data["cloud"] = ON_LEVELS, (red_noise(7, *data.q0.shape) - 2).clip(0)
    data.to_netcdf("a.nc")
    fit("a.nc", lead=1, epochs=3)
    predicted = predicted_file("a.nc")
    for name in data.keys() - {"cloud"}:
        assert predicted[name].dims == data[name].dims
        error, still = (abs(x).mean(DIMS) for x in (predicted - data, data.diff("time")))
        assert (error[name] < 1.2 * still[name]).all()


@pytest.mark.parametrize("label", ["q1", "p0,q0", "q1,q0,p0"])
@pytest.mark.parametrize("surface", [0, 1])
def test_a_forecast_of_any_variables_starts_as_persistence(label, surface):
    data = atmosphere(surface=1, days=200)
    if not surface:
        data["p0"] = data.q0 * 2
    data.to_netcdf("a.nc")
    trained = fit("a.nc", lead=1, label_column=label, lr=1e-12, epochs=1)
    assert [*errors(trained)] == label.split(",")
    for variable in trained.summary["variables"]:
        assert variable["test_rmse"] == pytest.approx(variable["baseline_rmse"], rel=0.02)


@pytest.mark.parametrize("options", [{"ranks": 2}, {"ranks": 2, "mesh": "pp=2", "hidden": (4,)}])
def test_each_variable_is_scored_in_its_unit_beside_persistence(options, capsys):
    data = atmosphere(upper=1, days=60)
    data.to_netcdf("a.nc")
    trained = fit("a.nc", lead=1, **options)
    table = capsys.readouterr().out
    again = predict("a.nc", rows="test", output="out.nc").summary["variables"]
    test = xr.load_dataset("out.nc")
    for scores in (*trained.summary["variables"], *again):
        name = scores["name"]
        still = data[name].diff("time").sel(time=test.time)
        expected = [float((x**2).mean()) ** 0.5 for x in (test[name] - data[name], still)]
        assert [scores["test_rmse"], scores["baseline_rmse"]] == pytest.approx(expected, 1e-4)
    (row,) = (line for line in table.splitlines() if "test p0" in line)
    assert " Pa   (of persistence " in row
    assert ("worse than persistence" in row) == (again[0]["test_rmse"] > again[0]["baseline_rmse"])
    assert "constant predictor" not in table


def test_the_scores_of_a_large_field_add_up_over_the_parts_of_a_file(monkeypatch):
    monkeypatch.setattr("hpcai.data.loading.formats.format.BLOCK_BYTES", 1 << 16)
    monkeypatch.setattr("hpcai.tools.inference.rows.MAX_PART_VALUES", 1 << 12)
    data = atmosphere(levels=13)
    data.to_netcdf("a.nc")
    fit("a.nc", lead=1)
    summary = predict("a.nc", output="out.nc").summary
    assert summary == predict("a.nc").summary
    error = xr.load_dataset("out.nc").p0 - data.p0
    assert summary["variables"][0]["test_mae"] == pytest.approx(float(abs(error).mean()), 1e-4)


def test_without_a_lead_the_trivial_rule_is_the_training_mean():
    data = weather(100)
    data.to_netcdf("a.nc")
    (soil,) = fit("a.nc", label_column="soil").summary["variables"]
    test = data.soil.sel(time=predicted_file("a.nc", rows="test").time)
    error = test - data.soil.drop_sel(time=test.time).mean("time")
    assert (soil["baseline"], soil["units"]) == ("mean", "K")
    assert soil["baseline_rmse"] == pytest.approx(float(np.sqrt((error**2).mean())), 1e-4)


def ensemble(members=4, times=10):
    u = np.random.default_rng(0).normal(size=(members, times, 8, 8))
    for time in range(1, times):
        u[:, time] = np.roll(u[:, time - 1], 1, -1) + 0.1 * u[:, time]
    dims = "member", *DIMS
    return xr.Dataset({"u": (dims, u)}, {"member": 10 + np.arange(members), "time": range(times)})


@pytest.mark.parametrize("order", [("member", "time"), ("time", "member")])
def test_members_in_one_file_train_as_in_a_file_each(tmp_path, capsys, order):
    data = ensemble()
    apart = write(tmp_path / "apart", [data.isel(member=i, drop=True) for i in range(4)])
    expected = fit(apart, lead=1).summary["test_loss"]
    capsys.readouterr()
    data.transpose(*order, ...).to_netcdf("a.nc")
    assert predicted_file("a.nc").u.shape == (4, 9, 8, 8)
    assert fit("a.nc", lead=1).summary["test_loss"] == pytest.approx(expected, 1e-6)
    assert "along member,time (--sample-dim)" in capsys.readouterr().err
    predicted = predicted_file("a.nc").u
    assert predicted.dims == data.u.dims
    alone = predicted_file(f"{apart}/2.nc").u
    np.testing.assert_allclose(predicted.sel(member=12), alone, rtol=1e-6)
    assert predicted_file("a.nc", rows="test").member.values.tolist() == [13]


@pytest.mark.parametrize("order", [("member", "time"), ("time", "member")])
def test_members_are_samples_without_a_lead_too_and_keep_their_order(order):
    data = ensemble().transpose(*order, ...)
    trained = fit(data.assign(y=2 * data.u), epochs=10)
    assert trained.data.shape == (8, 8)
    np.testing.assert_allclose(trained.predict(data).reshape(data.u.shape), 2 * data.u, atol=0.7)


@pytest.mark.parametrize("dims", [("lat", "level", "lon"), ("member", "lon", "lat")])
def test_an_own_model_gets_samples_and_targets_as_they_are_stored(dims):
    def model(data):
        assert (data.shape, data.target_unit.shape) == ((8, 3, 9), (9, 3, 8))
        layers = nn.flatten(), nn.linear("a", outputs=data.outputs)
        return nn.sequential("own", *layers, inputs=data.shape, loss=nn.mean_squared_error())

    x = xr.DataArray(red_noise(0, 20, 8, 3, 9), dims=("time", *dims))
    trained = fit(xr.Dataset({"x": x, "y": x.transpose("time", *dims[::-1])}), model)
    assert trained.predict(x.values).shape == (20, 9, 3, 8)


def test_a_mask_is_forecast_as_its_multiple_is():
    ice = (atmosphere(upper=0, days=60).p0 > 1e5).astype("f4")
    plain, percent = (errors(fit((size * ice).to_dataset(), lead=1)) for size in (1, 100))
    assert 100 * plain["p0"] == pytest.approx(percent["p0"], 1e-3)


@pytest.mark.parametrize("grid", [("y", "x"), ("row", "col")])
def test_a_volume_trains_with_a_surface(grid):
    data = atmosphere(upper=1).drop_vars(DIMS[1:]).rename(level="z", lat=grid[0], lon=grid[1])
    if "row" in grid:
        data = data.rename(z="depth")
    assert fit(data, lead=1).data.shape == (8, 10, 4)
    assert predicted_file(data, rows="test").q0.dims == data.q0.dims


def test_a_dim_that_may_hold_trajectories_is_named(capsys):
    with h5py.File("a.h5", "w") as file:
        file["u"] = ensemble().u.values
    fit("a.h5", lead=1, sample_dim="dim_1")
    assert "give --sample-dim dim_0,dim_1" in capsys.readouterr().err
    assert fit("a.h5", lead=1, sample_dim="dim_0,dim_1").data.shape == (8, 8)
    assert predict("a.h5").rows == 36


def test_members_are_channels_of_a_target_that_has_none(capsys):
    data = ensemble().transpose("time", ...)
    data.assign(y=data.u.mean("member")).to_netcdf("a.nc")
    assert fit("a.nc").data.shape == (4, 8, 8)
    assert "give --sample-dim member,time" in capsys.readouterr().err


@pytest.mark.parametrize(
    "dims, units, samples", [("iyx", "", 60), ("ayx", "degree", 60), ("zyx", "", 3)]
)
def test_samples_lie_along_the_first_dim_or_a_warning_names_it(
    tmp_path, capsys, dims, units, samples
):
    u = np.random.default_rng(0).normal(size=(3, 20, 8, 12))
    coords = {dims[0]: (dims[0], np.arange(20.0), {"units": units})}
    parts = [xr.Dataset({"u": ([*dims], x), "p": ([*dims], -x)}, coords) for x in u]
    folder = write(tmp_path / "data", parts)
    fit(folder, label_column="p", hidden=(4,))
    assert ("give --sample-dim z" in capsys.readouterr().err) == (samples == 3)
    assert predict(folder).rows == samples


@pytest.mark.parametrize("model", ["softmax", "fcn"])
def test_predictions_are_laid_out_as_the_targets_were(model):
    runtime = pytest.importorskip("onnxruntime")
    data = weather(400)[["wind"]]
    data = data.assign(a=2 * data.wind.transpose("time", "lon", "lat"), b=-data.wind)
    data.to_netcdf("a.nc")
    for label, expected in (("a", data.a), ("b,a", np.stack([data.b, 2 * data.wind], -1))):
        options = {"label_column": label, "input_columns": ["wind"], "epochs": 20, "batch": 8}
        trained = fit("a.nc", model, lr=0.02, lr_schedule="cosine", **options)
        x = data.wind.values.astype("f4")
        np.testing.assert_allclose(trained.predict(x), expected, atol=0.4)
        assert predict((x, np.asarray(expected))).summary["test_r2"] > 0.99
        a = predicted_file("a.nc").a
        assert a.dims == data.a.dims
        np.testing.assert_allclose(a, data.a, atol=0.4)
    arguments = "run", "--to", "onnx", "--output", "a.onnx"
    code, _, stderr = command.run(1, *arguments, program=("-m", "hpcai.export"))
    assert code == 0, stderr
    (y,) = runtime.InferenceSession("a.onnx").run(None, {"input": x})
    np.testing.assert_allclose(y, trained.predict(x), atol=1e-4)


def test_an_object_of_xarray_is_treated_as_its_file():
    data = weather()
    data.to_netcdf("a.nc")
    expected = fit("a.nc", label_column="soil").summary["test_loss"]
    trained = fit(data, label_column="soil", ranks=2)
    assert trained.summary["test_loss"] == pytest.approx(expected, 1e-5)
    turned = data.sortby("lat").transpose("lon", "time", "lat").assign_attrs(odd=None)
    of_file = predicted_file("a.nc")
    xr.testing.assert_identical(predicted_file(turned), of_file)
    as_given = of_file.soil.sortby("lat").transpose("time", "lon", "lat")
    np.testing.assert_allclose(trained.predict(turned), as_given, rtol=1e-6)
    with pytest.raises(DataError, match="expected the units K"):
        trained.predict(data.assign(air=data.air.assign_attrs(units="degC")))
    np.testing.assert_allclose(trained.predict(dict(turned)), as_given, rtol=1e-6)
    days = [9, 2, 5]
    np.testing.assert_allclose(trained.predict(data.isel(time=days)), of_file.soil[days], 1e-6)
    assert predict((turned, turned.soil)).summary == predict("a.nc").summary
    packed = (data.air * 100).round().astype("i4").assign_attrs(scale_factor=0.01)
    np.testing.assert_allclose(trained.predict(data.assign(air=packed)), of_file.soil, atol=0.05)
    single = fit("a.nc", label_column="soil", input_columns=["air"])
    in_training = single.predict(data.air.values)
    np.testing.assert_array_equal(single.predict(turned.air), in_training[:, ::-1].swapaxes(1, 2))


def test_tiles_never_get_the_coordinates_of_another(tmp_path):
    data = weather()
    south = data.assign_coords(lat=data.lat - 80)
    folder = write(tmp_path / "tiles", [data, south])
    fit(folder, label_column="soil", ignore_columns=["lat"])
    for rows in ("all", "test"):
        assert {*predicted_file(folder, rows=rows).coords} == {"time", "lon"}
    assert (predicted_file(f"{folder}/1.nc").lat.values == south.lat.values).all()


def test_an_option_names_the_inputs():
    data = atmosphere().assign(x=lambda data: data.p0, other=(("time", "cell"), np.ones((20, 3))))
    data.to_netcdf("a.nc")
    trained = fit("a.nc", label_column="p0", input_columns=["x", "q0"], lr_schedule="constant")
    assert trained.data.shape == (8, 10, 4)
    fit("a.nc", label_column="p0", resume="auto", epochs=3, lr_schedule="constant")
    assert predict("a.nc").rows == 20
    assert fit("a.nc", label_column="p0", weights="run", run_dir="on").data.shape == (8, 10, 4)
    with pytest.raises(UsageError, match=r"--input-columns: .* got q9"):
        fit("a.nc", label_column="p0", input_columns=["q0", "q9"])
    with pytest.raises(UsageError, match="expected variables on one grid"):
        fit("a.nc", label_column="p0", ignore_columns=["x"])


@pytest.mark.parametrize("climate", [0, 30])
def test_clouds_become_no_land_and_no_pattern(monkeypatch, climate):
    monkeypatch.setattr("hpcai.data.encoding.array_scales.INSPECTED_CELLS", 1 << 14)
    rng = np.random.default_rng(0)
    air = 285 + np.linspace(0, climate, 64)[:, None] + rng.normal(size=(80, 64, 64))
    sst = np.where(rng.random(air.shape) < 0.1, air + 1, np.nan)
    sst[:, :, :5] = np.nan
    xr.Dataset({"air": (DIMS, air), "y": (DIMS, sst)}).to_netcdf("a.nc")
    predicted = fit("a.nc", impute="mean", batch=2, ranks=2).predict(air[:2])
    assert np.isnan(predicted[..., :5]).all()
    assert np.isnan(predicted[..., 5:]).mean() < 0.005
    assert np.nanmean(np.abs(predicted - air[:2] - 1)) < 0.2


def test_cells_are_arrays_of_the_checkpoint_and_equal_on_any_ranks():
    data = weather(2000).where(lambda data: data.lon > 50)  # several blocks
    data.to_netcdf("a.nc")
    options = {"label_column": "soil", "impute": "mean", "epochs": 1, "batch": 200}
    alone, trained = (fit("a.nc", ranks=ranks, **options) for ranks in (1, 3))
    for key in ("scales", "cell_means", "label"):
        assert trained.data.encoding[key] == alone.data.encoding[key]
    saved = hpcai.load("run").encoding
    assert len(json.dumps(saved["cell_means"])) < 50
    assert saved["label"]["mask"].values.sum() == 16
    x = {"air": data.air.values, "wind": data.wind.values}
    code, _, stderr = command.run(
        1, "run", "--quantize", "int8", "--data", "a.nc", "--output", "small",
        program=("-m", "hpcai.shrink"),
    )  # fmt: skip
    assert code == 0, stderr
    small = predict(x, "small").columns["prediction"]
    np.testing.assert_allclose(small, trained.predict(x), atol=0.2)

    (shard,) = Path(trained.checkpoint).glob("shard-*")
    means = saved["cell_means"].values.tobytes()
    shard.write_bytes(shard.read_bytes().replace(means, bytes(len(means))))
    with pytest.raises(CheckpointError, match=r"checksum, in cells\.input_means"):
        predict(x)


def test_times_of_both_splits_get_a_warning(tmp_path, capsys):
    for split, days in (("train", np.s_[:20]), ("test", np.s_[17:])):
        write(tmp_path / split, [weather().isel(time=days)])
    fit("t*/0.nc", label_column="soil")
    assert "3 test samples of 13 have the same time" in capsys.readouterr().err
    ensemble().to_netcdf("a.nc")
    fit("a.nc", lead=1)
    assert "have the same time" not in capsys.readouterr().err


def test_a_plot_has_north_up_and_colors_for_the_prediction_too(monkeypatch):
    figures = []
    figure = pytest.importorskip("matplotlib.figure").Figure
    monkeypatch.setattr(
        figure, "savefig", lambda self, path, **_: figures.append(self) or path.touch()
    )
    fields = np.arange(2 * 10 * 20 * 8.0).reshape(2, 10, 20, 8)
    variable = {"dims": ["lon", "level", "lat"], "attributes": {}}
    coordinates = {"lat": {"values": np.linspace(70, 0, 8)}}
    field_plot._draw(fields, "t", variable, coordinates, Path("a.png"))
    axes = figures[0].axes[0]
    assert (axes.get_xlabel(), axes.get_ylabel(), axes.yaxis_inverted()) == ("lon", "lat", False)
    assert axes.collections[0].get_clim() == (0, fields[:, :, 0].max())


@pytest.mark.parametrize(
    "options",
    [
        {"prune": 0.5},
        {"quantize": "int8"},
        {"lora_rank": 2},
        {"mesh": "pp=2", "ranks": 2},
    ],
    ids=lambda options: next(iter(options)),
)
def test_a_command_that_builds_on_an_fcn_keeps_it_and_learns(options):
    weather(100).to_netcdf("a.nc")
    first = fit("a.nc", label_column="soil", run_dir="first", epochs=1).summary["test_loss"]
    trained = fit("a.nc", label_column="soil", weights="first", epochs=5, **options)
    assert trained.options.model == "fcn"
    assert trained.summary["test_loss"] < first
    again = predict("a.nc", rows="test").summary["test_loss"]
    assert again == pytest.approx(trained.summary["test_loss"], 0.05)
    if "lora_rank" not in options:
        fresh = fit("a.nc", label_column="soil", resume="auto", run_dir="new", **options)
        assert fresh.options.model == "mlp"


def test_a_resumed_run_takes_its_samples_from_the_checkpoint():
    ensemble().rename(member="copy").to_netcdf("a.nc")
    options = {"lr_schedule": "constant"}
    first = {"lead": 2, "sample_dim": "copy,time"} | options
    whole = fit("a.nc", run_dir="whole", **first)
    fit("a.nc", epochs=1, **first)
    assert fit("a.nc", resume="auto", **options).summary["test_loss"] == whole.summary["test_loss"]


def test_a_default_fcn_that_fits_poorly_names_the_mlp(capsys):
    x = np.random.default_rng(0).normal(size=(100, 16, 16))
    for model, y, warns in ((None, x[:, ::-1], True), ("fcn", x[:, ::-1], False), (None, x, False)):
        fit((x, y), model)
        assert ("sees only 3 cells far" in capsys.readouterr().err) == warns
    assert fit((x, x), optimizer="muon").options.model == "mlp"


def laplacian(x):
    return sum(np.roll(x, shift, axis) for shift in (-1, 1) for axis in (1, 2)) - 4 * x


class Step:
    """Returns its input plus a correction, in the input's unit."""

    def __init__(self):
        self.parameters = {"diffusivity": np.zeros(1)}

    def predict(self, p, x):
        return (x + p["diffusivity"] * laplacian(x)).reshape(len(x), -1)

    def loss_and_gradients(self, p, x, target):
        error = self.predict(p, x) - target
        slope = error * laplacian(x).reshape(error.shape)
        return (error**2).mean() / 2, {"diffusivity": slope.mean().reshape(1)}


def torch_step():
    torch = pytest.importorskip("torch")

    class Module(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.diffusivity = torch.nn.Parameter(torch.zeros(1))

        def forward(self, x):
            return x + self.diffusivity * torch.from_numpy(laplacian(x.numpy()))

    return Module()


@pytest.mark.parametrize("model", [Step, torch_step])
@pytest.mark.parametrize("in_file, base, size", [(True, 293, 1), (False, 293, 1), (True, 0, 50)])
def test_an_own_model_that_predicts_in_the_targets_units_gets_them_unscaled(
    capsys, model, in_file, base, size
):
    x = base + size * np.random.default_rng(0).normal(size=(100, 8, 8))
    data = x, x + 0.2 * laplacian(x)
    if in_file:
        with h5py.File("a.h5", "w") as file:
            file["x"], file["y"] = data
        data = "a.h5"
    options = {"optimizer": "sgd", "lr": 0.01 / size**2, "batch": 8, "lr_schedule": "constant"}
    fit(data, model(), **options)
    assert "gets them unscaled" in capsys.readouterr().err
    assert fit(data, model(), resume="auto", epochs=4, **options).summary["test_r2"] > 0.99
    assert fit(data, model(), target_scale="standard", **options).summary["test_r2"] < 0


def test_the_targets_scale_is_printed_and_has_an_option(capsys):
    def model(data):
        return nn.sequential(
            "own", nn.flatten(), nn.linear("a", outputs=80), inputs=data.shape,
            loss=nn.mean_squared_error(),
        )  # fmt: skip

    weather().to_netcdf("a.nc")
    for scale, text in ((None, "y are standardized"), ("none", "y are not scaled")):
        trained = fit(
            "a.nc", model, label_column="soil", input_columns=["wind"], target_scale=scale
        )
        assert text in capsys.readouterr().err
        assert (trained.summary["test_mae"] < 5) == (scale is None)


@pytest.mark.parametrize("engine", ["NETCDF4", "NETCDF3_64BIT"])
def test_files_without_a_suffix_and_arrays_without_their_dims_train(engine):
    data = weather()[["air"]].rename(time="Time", lat="south_north", lon="west_east")
    data.to_netcdf(name := "wrfout_d01_2020-01-01_00:00:00", format=engine)
    assert fit(name, lead=1).data.shape == (8, 10)
    assert predict(name).rows == 29
    data.to_netcdf("a.nc")
    with h5py.File("a.nc") as source, h5py.File("copied.h5", "w") as copy:
        source.copy("air", copy)
    assert fit("copied.h5", lead=1).data.shape == (8, 10)
