"""The samples' dims and the scales follow from what a file states, never from a resemblance."""

import re

import numpy as np
import pytest

from hpcai import nn
from hpcai.data.encoding.channels import kind_of
from hpcai.data.loading.formats import axis_rules
from tests.support.fields import fit, give_rules, in_format, predict, write, xr

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_folder")]

LENGTHS = 12, 10, 9, 8


@pytest.fixture
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def noise(dims):
    dims = dims.split()
    return xr.DataArray(np.random.default_rng(0).normal(size=LENGTHS[: len(dims)]), dims=dims)


def sample_shape(data, model="softmax", **options):
    return fit(data, model, epochs=1, **options).data.shape


def advice_in(text):
    warnings = "\n".join(line for line in text.splitlines() if "warning" in line)
    return re.findall(r"--sample-dim ([\w,]*\w)", warnings)


@pytest.mark.parametrize(
    "name",
    [
        "num_samples",
        "reactor",
        "memory",
        "ensign",
        "timer",
        "time_series",
        "lifetime",
        "simplex",
        "variant",
        "compound",
        "depth_bins",
        "eleven_level",
        "latent",
        "long_axis",
        "x_feature",
        "eta_samples",
        "west_sites",
    ],
)
def test_a_part_of_a_name_says_nothing(name):
    assert kind_of(name, {}) == ""


@pytest.mark.parametrize(
    "names, kind",
    [
        ("time t valid_time time_counter", "time"),
        ("member number ens realization", "member"),
        ("run case trajectory simulation", "run"),
        ("level plev depth height", "level"),
        ("channel band component feature", "channel"),
        ("lat lon south_north xi_rho", "map"),
        ("x y j", "space"),
    ],
)
def test_the_names_in_the_manual_say_what_a_dim_is(names, kind):
    assert {kind_of(name, {}) for name in names.split()} == {kind}


@pytest.mark.parametrize(
    "attributes, kind",
    [
        ({"units": "days since 2000-01-01"}, "time"),
        ({"axis": "T"}, "time"),
        ({"standard_name": "realization"}, "member"),
        ({"positive": "down", "axis": "Z"}, "level"),
        ({"units": "hPa"}, "level"),
        ({"standard_name": "latitude", "axis": "Y"}, "map"),
        ({"axis": "X"}, "space"),
    ],
)
def test_attributes_say_what_a_dim_is(attributes, kind):
    assert kind_of("k", {"k": {"attributes": attributes}}) == kind


@pytest.mark.parametrize(
    "dims, lead, shape, cure, cured",
    [
        ("num_samples time", None, (10,), "time", (12,)),
        ("reactor time", None, (10,), "reactor,time", (1,)),
        ("realization time", None, (10,), "realization,time", (1,)),
        ("member time y x", None, (9, 8), "member", (10, 9, 8)),
        ("time number y x", None, (9, 8), "time", (10, 9, 8)),
        ("case time lat lon", None, (10, 9, 8), "case,time", (9, 8)),
        ("member time lat lon", None, (9, 8), "member", (10, 9, 8)),
        ("time member lat lon", None, (9, 8), "time", (10, 9, 8)),
        ("sample x y t", 1, (12, 10, 9), "sample,t", (10, 9)),
        ("time ens_index y x", 1, (10, 9, 8), "ens_index,time", (9, 8)),
        ("x_index probe_time", 1, (10,), "probe_time", (12,)),
    ],
)
def test_of_two_meanings_one_is_taken_and_the_other_is_advised(
    capsys, dims, lead, shape, cure, cured
):
    data = xr.Dataset({"a": noise(dims)} | ({} if lead else {"b": 2 * noise(dims)}))
    options = {"lead": lead} if lead else {"label_column": "b"}
    assert sample_shape(data, **options) == shape
    assert cure in advice_in(capsys.readouterr().err)
    assert sample_shape(data, sample_dim=cure, **options) == cured


@pytest.mark.parametrize(
    "dims, positions, shape",
    [
        ("member time y x", "", (9, 8)),
        ("time number y x", "", (9, 8)),
        ("time run j i", "", (9, 8)),
        ("member time row column", "", (9, 8)),
        ("member time depth x", "", (9, 8)),
        ("member time ncells", "", (9,)),
        ("member time k", "lat lon", (9,)),
        ("member time k", "", (10, 9)),
        ("member time x", "", (10, 9)),
        ("member time station feature", "", (10, 9, 8)),
        ("run time y x", "", (10, 9, 8)),
    ],
)
def test_each_member_and_time_is_a_sample_on_any_grid_but_not_in_a_series(dims, positions, shape):
    data = xr.Dataset({"a": noise(dims), "b": noise(dims)})
    data = data.assign_coords(dict.fromkeys(positions.split(), ("k", np.arange(9.0))))
    assert sample_shape(data, label_column="b") == shape


def test_an_ensemble_on_a_projected_grid_is_learned():
    air = noise("member time y x")
    data = xr.Dataset({"air": 5 + air, "soil": 2 * air + air.roll(x=1)})
    assert fit(data, label_column="soil", epochs=20).summary["test_r2"] > 0.9


@pytest.mark.promise
def test_a_run_with_fields_on_maps_keeps_whole_members_on_a_projected_grid(monkeypatch):
    data = xr.Dataset({"a": noise("member time y x"), "b": 2 * noise("member time y x")})
    options = {"label_column": "b", "lr_schedule": "constant"}
    with monkeypatch.context() as patch:
        give_rules(patch, axis_rules.FIELDS_ON_MAPS)
        expected = fit(data, run_dir="whole", **options).summary["test_loss"]
        fit(data, epochs=1, **options)
    assert fit(data, resume="auto", **options).summary["test_loss"] == expected
    assert predict(data).rows == predict(data.rename(y="j", x="i")).rows == 12


@pytest.mark.parametrize("dim", ["num_samples", "reactor", "realization"])
def test_time_series_are_learned_whatever_their_first_dim_is_called(dim):
    forcing = np.random.default_rng(0).normal(size=(300, 24))
    data = xr.Dataset({"x": ((dim, "time"), forcing), "y": ((dim, "time"), forcing.cumsum(1) / 3)})
    assert fit(data, "mlp", epochs=10, lr=0.003).summary["test_r2"] > 0.9


@pytest.mark.parametrize(
    "dims, shape",
    [
        ("time member", (10,)),
        ("member time", (12,)),
        ("models time", (12,)),
        ("time member lat lon", (10, 9, 8)),
        ("member time lat lon", (12, 9, 8)),
    ],
)
def test_members_stay_in_one_sample_if_the_target_has_none(tmp_path, dims, shape):
    forecast = noise(dims)
    observed = forecast.mean({*dims.split()} & {"member", "models"})
    data = xr.Dataset({"forecast": forecast, "observed": observed})
    data.coords["time"] = range(data.sizes["time"])
    assert sample_shape(data, label_column="observed") == shape
    if "lat" in dims:
        apart = write(tmp_path / "apart", [data[[name]] for name in data])
        assert sample_shape(apart, label_column="observed") == shape
        assert predict(apart).rows == data.sizes["time"]


@pytest.mark.parametrize("options", [{"label_column": "b"}, {"lead": 1}])
def test_an_array_that_is_left_out_decides_nothing(options):
    field = noise("member time lat lon")
    data = xr.Dataset({"b": field, "c": field, "orography": field[0, 0]})
    assert sample_shape(data, **options)[:2] == (9, 8)


def test_followed_advice_is_not_taken_back(capsys):
    data = xr.Dataset({"x": noise("station time"), "y": noise("station time")})
    assert sample_shape(data, sample_dim="time") == (12,)
    assert not advice_in(capsys.readouterr().err)


def test_snapshots_whose_first_dim_resembles_a_level_get_advice(tmp_path, capsys):
    field = noise("half_level lat lon")
    folder = write(tmp_path / "data", [xr.Dataset({"x": field + i, "y": field}) for i in range(5)])
    assert sample_shape(folder) == (10, 9)
    assert advice_in(capsys.readouterr().err) == ["file"]
    assert sample_shape(folder, sample_dim="file") == (12, 10, 9)


@pytest.mark.promise
def test_a_run_of_format_8_keeps_a_time_that_it_knew_by_a_part_of_its_name(monkeypatch):
    values = np.random.default_rng(0).normal(size=(30, 4))
    dims = "probe_time", "cell"
    data = xr.Dataset({"x": (dims, values), "y": (dims, -values)}, {dims[0]: np.arange(30)[::-1]})
    options = {"lr_schedule": "constant", "batch": 4}
    with monkeypatch.context() as patch:
        give_rules(patch, axis_rules.TIME_BY_NAME_PART, axis_rules.CELLS_BY_DIM)
        expected = fit(data, run_dir="whole", **options).summary["test_loss"]
        fit(data, epochs=1, **options)
    in_format(8, "run")
    assert fit(data, resume="auto", **options).summary["test_loss"] == expected
    assert fit(data, run_dir="new", **options).summary["test_loss"] != expected


@pytest.mark.parametrize("format", [7, None])
def test_snapshots_of_an_ensemble_keep_their_samples_in_a_resume(tmp_path, format):
    field = noise("member lat lon")[:4]
    days = [xr.Dataset({"x": field + day, "y": field * day}, {"time": day}) for day in range(5)]
    folder = write(tmp_path / "days", days)
    options = {"lr_schedule": "constant"}
    expected = fit(folder, run_dir="whole", **options)
    fit(folder, epochs=1, **options)
    if format:
        in_format(format, "run")
    resumed = fit(folder, resume="auto", **options)
    assert resumed.summary["test_loss"] == expected.summary["test_loss"]
    if format:
        in_order = expected.predict(np.concatenate([day.x for day in days]))
        np.testing.assert_allclose(predict(folder).columns["prediction"], in_order, atol=1e-5)


@pytest.mark.filterwarnings("ignore:Duplicate dimension")
def test_matrices_with_one_dim_twice_train():
    netcdf = pytest.importorskip("netCDF4")
    with netcdf.Dataset("a.nc", "w") as file:
        file.createDimension("case", 12)
        file.createDimension("atom", 9)
        for name in "xy":
            file.createVariable(name, "f4", ("case", "atom", "atom"))[:] = noise("a b c")[:, 1:]
    assert sample_shape("a.nc", None) == (9, 9)
    assert predict("a.nc").rows == 12


@pytest.mark.promise
def test_a_stored_fcn_keeps_its_layout_and_its_grid(monkeypatch):
    field = noise("time lat half_level lon")
    data = xr.Dataset({"x": field, "y": 2 * field})
    options = {"lr_schedule": "constant"}
    with monkeypatch.context() as patch:
        names = "hpcai.data.encoding.channels.DIM_NAMES"
        patch.setattr(names, {"time": "time", "level": r"\w*level", "map": "lat|lon"})
        expected = fit(data, run_dir="whole", **options).summary["test_loss"]
        stored = fit(data, epochs=1, **options).data
    resumed = fit(data, resume="auto", **options)
    assert resumed.summary["test_loss"] == expected
    assert stored.shape == resumed.data.shape != fit(data, run_dir="new").data.shape


def plumes(*dims):
    cells = np.arange(16)
    row, column = np.random.default_rng(0).normal(8, 1.5, size=(2, 60, 1, 1))
    sharp = np.exp(-((cells[:, None] - row) ** 2 + (cells - column) ** 2) / 4)
    blurred = (np.roll(sharp, 1, 1) + 2 * sharp + np.roll(sharp, -1, 1)) / 4
    return xr.Dataset({"a": (("sample", *dims), sharp), "b": (("sample", *dims), blurred)})


@pytest.mark.parametrize("dims", ["height width", "depth x", "level lat", "row layer"])
def test_the_rows_of_a_section_share_a_scale_under_any_name(dims):
    expected, actual = (
        fit(plumes(*names.split()), label_column="b").summary["test_rmse"]
        for names in ("y x", dims)
    )
    assert actual == pytest.approx(expected, 1e-3)


def test_a_long_dim_of_channels_is_named_with_its_cure(capsys):
    for dim, warns in ("band", True), ("row", False):
        fit(plumes(dim, "x"), label_column="b", epochs=1)
        assert ("band is treated as channels" in capsys.readouterr().err) == warns


def test_each_level_of_a_profile_has_its_own_scale():
    profiles = plumes("depth", "x").isel(x=8)
    trained = fit(profiles.assign(c=profiles.a**2), label_column="b", epochs=1)
    assert trained.data.encoding["scale_shape"] == [16, 2]


def test_a_few_features_along_a_dim_called_x_have_their_own_scales():
    features = np.random.default_rng(0).normal(size=(200, 3)) * [1e4, 1, 1e-4]
    data = xr.Dataset({"a": (("case", "x"), features), "b": ("case", 1e4 * features[:, 2])})
    assert fit(data, "softmax", label_column="b", epochs=30, lr=0.05).summary["test_r2"] > 0.9


def dense(data):
    layers = nn.linear("hidden", outputs=16), nn.gelu(), nn.linear("out", outputs=data.outputs)
    return nn.sequential("dense", *layers, inputs=data.shape, loss=nn.mean_squared_error())


@pytest.mark.parametrize("mean, deviation", [(1, 0.01), (0.3, 0.1), (0, 5), (300, 5)])
def test_no_seed_costs_an_ordinary_model_its_standardized_targets(capsys, mean, deviation):
    x = np.random.default_rng(0).normal(size=(100, 4))
    for seed in range(6):
        fit((x, mean + deviation * x[:, :2]), dense, epochs=1, seed=seed)
        assert "y are standardized" in capsys.readouterr().err


def test_an_ordinary_model_learns_targets_near_1():
    x = np.random.default_rng(0).normal(size=(600, 4))
    assert fit((x, 1 + 0.01 * x[:, :2]), dense, lr=0.01, epochs=10).summary["test_r2"] > 0.9


@pytest.mark.parametrize("kind", ["residual", "restoring", "bias", "gain"])
def test_a_module_that_is_made_for_the_targets_units_gets_them(capsys, kind):
    torch = pytest.importorskip("torch")
    x = np.random.default_rng(0).normal(size=(50, 3))

    class Module(torch.nn.Linear):
        def forward(self, x):
            y = super().forward(x)
            return {"residual": x + y, "restoring": 1 + 0.01 * y}.get(kind, y)

    module = Module(3, 3)
    if kind == "bias":
        torch.nn.init.constant_(module.bias, 290)
    if kind == "gain":
        torch.nn.init.eye_(module.weight)
    data = {
        "residual": (1 + 0.01 * x, 1 + 0.011 * x),
        "restoring": (x, 1 + 0.01 * x),
        "bias": (x, 290 + x),
        "gain": (50 * x, 55 * x),
    }
    before = module.weight.detach().clone()
    trained = fit(data[kind], module, epochs=1, lr=1e-12)
    assert "gets them unscaled" in capsys.readouterr().err
    np.testing.assert_allclose(trained.parameters["module.weight"], before, atol=1e-6)


def test_an_ignored_target_scale_names_its_cause(capsys):
    x = np.random.default_rng(0).normal(size=(60, 3))
    fit((x, 300 + x), "mlp", run_dir="parent")
    for y, options, cause in [
        (300 + x, {"target_scale": "none", "weights": "parent"}, "scaling of its checkpoint"),
        (300 + x[:, 0], {"target_scale": "none"}, "a single target column"),
        (x.argmax(1), {"target_scale": "standard"}, "only for regression"),
    ]:
        fit((x, y), "mlp", **options)
        assert cause in capsys.readouterr().err
