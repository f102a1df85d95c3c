"""The same numbers in physical units are learned and predicted alike from every container."""

from pathlib import Path

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.encoding import array_scales
from hpcai.data.encoding.preprocessing import array_scale
from hpcai.errors import DataError

pd = pytest.importorskip("pandas")

pytestmark = pytest.mark.slow

Z = np.random.default_rng(0).uniform(-1, 1, (600, 3))
X = [0.96, 2.5e25, -25_000] + Z * [0.01, 1e24, 1e-3]
Y = [101_325, 300, 0.21] + np.c_[Z[:, 0] + Z[:, 1], Z[:, 1] * Z[:, 2], Z[:, 2]] * [800, 15, 1e-4]
TARGETS = ("p", "T", "ratio")

GRID = np.sin(np.linspace(0, np.pi, 9))[:, None] * np.linspace(0, 1, 8)
HEAT = 300 + 40 * GRID.T.reshape(9, 8) + 0.01 * (Z[:, :1, None] * GRID + Z[:, 1:2, None] * GRID**3)
PRESSURE = 1e5 + 1e4 * (HEAT - HEAT.mean(0)).cumsum(1)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Taken:
    def __init__(self, x, y):
        self.x = x
        self.y = y

    def __len__(self):
        return len(self.x)

    def take(self, index):
        return self.x[index], self.y[index]


def save_folder(**arrays):
    Path("data").mkdir()
    for name, array in arrays.items():
        np.save(f"data/{name}.npy", array)
    return "data"


def store(container, x, y):
    """Return the data as `fit` takes them, written by the format's own library."""
    if container == "arrays":
        return x, y
    if container == "take":
        return Taken(x[:480], y[:480]), Taken(x[480:], y[480:])
    if container == "npy":
        return save_folder(x=x, y=y)
    path = f"data.{container}"
    if container == "npz":
        np.savez(path, x=x, y=y)
        return path
    if container == "h5":
        with pytest.importorskip("h5py").File(path, "w") as file:
            file.update(x=x, y=y)
        return path
    if container == "zarr":
        pytest.importorskip("zarr").save(path, x=x, y=y)
        return path
    if container == "nc":
        with pytest.importorskip("netCDF4").Dataset(path, "w") as file:
            dims = [file.createDimension(*dim) for dim in zip("nk", x.shape, strict=True)]
            for name, array in {"x": x, "y": y}.items():
                file.createVariable(name, "f8", dims)[:] = array
        return path
    frame = pd.DataFrame(np.c_[x, y], columns=["a", "b", "c", *TARGETS])
    if container == "csv":
        frame.to_csv(path, index=False)
    elif container == "parquet":
        frame.to_parquet(path)
    else:
        path = save_folder()
        frame.to_parquet("data/all.parquet")
    return path


ARRAYS = ["arrays", "take", "npy", "npz"]
TABLES = ["csv", "parquet", "folder"]


def fit(data, ranks=1, model="mlp", **options):
    settings = {"epochs": 12, "batch": 32, "optimizer": "adamw", "lr": 0.02, "run_dir": "run"}
    if model == "mlp":
        settings["hidden"] = (32,)
    return threads.run(ranks, lambda comm: hpcai.fit(model, data, comm, **settings | options))[0]


def predict(data, **options):
    return threads.run(2, lambda comm: hpcai.predictions("run", data, comm, **options))[0]


def assert_alike(actual, expected):
    assert actual.shape == expected.shape
    assert (np.abs(actual - expected) <= 1e-3 * expected.std(0) + 1e-9 * abs(expected)).all()


def r2(y, predicted, axis=None):
    return 1 - np.square(y - predicted).sum(axis) / np.square(y - y.mean(0)).sum(axis)


@pytest.mark.parametrize("container", [*ARRAYS, "h5", "nc", "zarr", *TABLES])
def test_three_targets_in_their_units(container):
    data = store(container, X, Y)
    is_table = container in TABLES
    trained = fit(data, **{"label_column": ",".join(TARGETS)} if is_table else {})
    expected = trained.predict(pd.DataFrame(X, columns=[*"abc"]) if is_table else X)
    assert r2(Y, expected, 0).min() > 0.98
    assert trained.summary["test_r2"] > 0.98
    written = predict(data if isinstance(data, str) else (X, Y), output="out.csv")
    assert_alike(np.loadtxt("out.csv", delimiter=",", skiprows=1), expected)
    errors = [output["test_mae"] for output in written.summary["outputs"]]
    assert errors == pytest.approx(np.abs(Y - expected).mean(0), rel=1e-3)


@pytest.mark.parametrize("container", ARRAYS)
def test_a_field_from_a_field_resumes_and_keeps_its_shape(container):
    data = store(container, HEAT, PRESSURE)
    first = fit(data, epochs=2, lr=0.003)
    trained = fit(data, ranks=2, epochs=6, lr=0.003, resume="auto")
    assert trained.history[:2] == first.history
    expected = trained.predict(HEAT)
    assert r2(PRESSURE, expected) > 0.98
    written = predict(data if isinstance(data, str) else (HEAT, PRESSURE), output="out.npz")
    assert_alike(np.load("out.npz")["prediction"], expected)
    assert written.summary["test_r2"] == pytest.approx(r2(PRESSURE, expected))
    assert written.summary["test_rmse"] == pytest.approx(
        np.square(PRESSURE - expected).mean() ** 0.5, rel=1e-3
    )


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_a_table_of_predictions_has_a_column_for_each_cell(suffix):
    expected = fit((X, PRESSURE), epochs=1).predict(X)
    predict(X, output=f"out.{suffix}")
    readers = {"csv": pd.read_csv, "parquet": pd.read_parquet}
    table = readers.get(suffix, lambda path: pd.read_json(path, lines=True))(f"out.{suffix}")
    assert table.shape == (600, 72)
    assert_alike(table["prediction_3_7"].to_numpy(), expected[:, 3, 7])


def test_named_fields_are_channels():
    save_folder(heat=HEAT, wind=1e-9 * PRESSURE, p=PRESSURE, t=HEAT[:, ::-1], spare=HEAT)
    trained = fit("data", label_column="t,p", ignore_columns=["spare"], lr=0.003, epochs=6)
    columns = predict("data").columns
    assert r2(PRESSURE, columns["prediction_p"]) > 0.95
    assert r2(HEAT[:, ::-1], columns["prediction_t"]) > 0.95
    by_name = trained.predict({"wind": 1e-9 * PRESSURE, "heat": HEAT})
    assert_alike(by_name[..., 1], columns["prediction_p"])
    with pytest.raises(DataError, match="expected the variables heat, wind by name"):
        trained.predict(np.stack([HEAT, 1e-9 * PRESSURE], -1))
    Path("data/spare.npy").unlink()
    tested = predict("data", rows="test").summary
    assert tested["test_loss"] == pytest.approx(trained.summary["test_loss"], rel=1e-4)
    Path("data/wind.npy").unlink()
    with pytest.raises(DataError, match="has no column 'wind'"):
        predict("data")


@pytest.mark.parametrize("container", ARRAYS)
def test_numbers_that_f32_does_not_hold(container):
    x = Z * [1e-50, 1e42, 1e-200]
    y = np.c_[(Z.sum(1) + 4) * 1e44, Z.sum(1) * 1e-6 - 25_000]
    expected = fit(store(container, x, y), epochs=3).predict(x)
    predict(x, output="out.csv")
    for values in (expected, np.loadtxt("out.csv", delimiter=",", skiprows=1)):
        assert r2(y, values, 0).min() > 0.98


@pytest.mark.parametrize("container", ARRAYS)
def test_numbers_near_one_stay_unscaled(container):
    trained = fit(store(container, Z, Z[:, :2]), epochs=1)
    assert "scales" not in trained.data.encoding
    assert np.array_equal(trained.predict(Z), trained.scores(Z))


@pytest.mark.parametrize("container", ARRAYS)
def test_missing_values_are_refused_or_filled(container):
    x, y = HEAT.copy(), PRESSURE.copy()
    x[::50, 4, 4] = x[:, 0, 0] = y[:, 8, 0] = np.nan
    is_masked = container in ("arrays", "take")
    data = store(container, *(np.ma.fix_invalid(a) if is_masked else a for a in (x, y)))
    with pytest.raises(DataError, match="--impute mean"):
        fit(data)
    expected = fit(data, impute="mean", epochs=6, lr=0.003).predict(x)
    assert r2(y[:, :8], expected[:, :8]) > 0.97
    assert (np.isnan(expected) == np.isnan(y)).all()
    assert_alike(predict((x, y)).columns["prediction"][:, :8], expected[:, :8])


@pytest.mark.parametrize("container", ARRAYS)
def test_an_undeclared_fill_value_is_named(container):
    x = Z.copy()
    x[::10, 0] = 9.96921e36
    [warning] = fit(store(container, x, Y), epochs=1).data.warnings
    assert warning.startswith("x: 9.96921e+36 lies far from all other numbers")


@pytest.mark.parametrize("container", ARRAYS)
def test_weights_keep_their_scales_on_other_rows(container):
    first = fit((X[::2], Y[::2]), epochs=2, run_dir="first")
    second = fit(store(container, X, Y), weights="first", epochs=1, lr=1e-12)
    assert_alike(second.predict(X), first.predict(X))


@pytest.mark.parametrize("shape, grid", [((90, 90, 3), [1, 1, 3]), ((20_001,), [1])])
def test_large_samples_have_scales_by_channel(shape, grid):
    units = np.array([1e5, 1e-5, 1])[: grid[-1]]
    x = np.random.default_rng(1).normal(7, 1, (20, *shape)) * units
    trained = fit((x, x), epochs=1, hidden=(2,), lr=1e-6)
    for fields in (trained.data.encoding, trained.data.encoding["label"]):
        assert fields["scale_shape"] == grid
        assert [scale["mean"] for scale in fields["scales"]] == pytest.approx(7 * units, rel=0.01)
    np.testing.assert_allclose(predict(x).columns["prediction"], trained.predict(x), rtol=1e-4)


@pytest.mark.parametrize(
    "x, is_far",
    [
        (Z + 1.5, False),
        (1 + Z / 50, True),
        (Z / 30, True),
        (np.tile(Z, 200) / 30, False),  # an embedding
        (1 - (Z > 0.99) / 16, False),  # pixels that are rarely set
        (np.ones((9, 2)), False),
        (HEAT / 300, True),
    ],
)
def test_the_spread_decides(x, is_far):
    assert array_scales.far_features(x).any() == is_far


@pytest.mark.parametrize("container", ARRAYS)
def test_no_target_is_invented(container):
    y = Y.copy()
    y[::2, 1] = np.nan
    assert r2(Y, fit(store(container, X, y), impute="mean").predict(X), 0).min() > 0.95


@pytest.mark.parametrize("container", ARRAYS)
def test_weights_for_targets_in_another_unit_get_a_warning(container):
    fit((Z, Z), epochs=1, run_dir="first")
    trained = fit(store(container, Z, Y), weights="first", epochs=1)
    assert "give y in their unit" in str(trained.data.warnings)


def test_an_object_that_standardizes_its_samples_is_not_scaled_again():
    fit((X, Y[:, 0]), epochs=3, run_dir="first")
    x, y = ((a - a.mean(0)) / a.std(0) for a in (X, Y[:, :1]))
    assert fit(store("take", x, y), weights="first", epochs=1, lr=1e-9).summary["test_r2"] > 0.95


def test_an_object_may_have_integers_and_rare_values():
    counts = (5 * Z).astype(int)
    assert fit(store("take", counts, 100 * counts), epochs=3).summary["test_r2"] > 0.95
    x = Z * [1, 1, 1e-6]
    x[7::200, 2] = 1
    assert fit(store("take", x, Z[:, :1]), epochs=3).summary["test_r2"] > 0.95


def test_many_channels_are_told_from_a_fading_field():
    rng = np.random.default_rng(2)
    units = 10.0 ** np.arange(8)
    scale = array_scale(array_scales.fit_scales(rng.normal(size=(200, 12, 8)) * units))
    assert scale.unit[0] == pytest.approx(units, rel=0.1)
    bell = np.exp(-np.square(np.arange(16) - rng.normal(8, 1, (200, 1))))
    scale = array_scale(
        array_scales.fit_scales(bell[:, None] * bell[..., None]) | {"shape": [16, 16]}
    )
    assert np.ptp(scale.unit) == 0


def test_a_transposed_field_is_refused():
    fit((X, PRESSURE), epochs=1)
    with pytest.raises(DataError, match=r"expected targets of the shape \(9, 8\), got \(8, 9\)"):
        predict((X, PRESSURE.transpose(0, 2, 1)))


@pytest.mark.parametrize("x, y", [(X, Y), (HEAT, PRESSURE)], ids=["numbers", "field"])
def test_onnx_gives_the_same_units_and_shape(x, y):
    runtime = pytest.importorskip("onnxruntime")
    from hpcai.tools.export.cli import main

    expected = fit((x, y), epochs=1).predict(x)
    assert main(["run", "--to", "onnx", "--output", "model.onnx"]) == 0
    [actual] = runtime.InferenceSession("model.onnx").run(None, {"input": x})
    assert_alike(actual, expected)


@pytest.mark.parametrize("container", ["arrays", "npy", "take"])
def test_a_module_and_its_loss_see_the_field(container):
    torch = pytest.importorskip("torch")
    from hpcai.torch import model

    def loss(y, target):
        assert y.shape == target.shape
        return ((y - target) ** 2).mean()

    x = (HEAT - HEAT.mean(0)) * 100
    built = model(torch.nn.Linear(8, 8), loss)
    expected = fit(store(container, x, 2 * x), model=built, epochs=1).predict(x)
    assert expected.size == x.size
    [written] = threads.run(1, lambda comm: hpcai.predictions("run", x, comm, model=built))
    np.testing.assert_allclose(written.columns["prediction"], expected, atol=1e-5)


@pytest.mark.parametrize("by_blocks", [False, True])
def test_the_test_rows_are_found_beside_ignored_npy_files(by_blocks, monkeypatch):
    if by_blocks:
        monkeypatch.setattr("hpcai.data.loading.held_out.MAX_SHUFFLED", 0)
        monkeypatch.setattr("hpcai.data.loading.formats.format.BLOCK_BYTES", 1000)
    data = save_folder(x=X, y=Y, id=np.arange(1, 601), grid=GRID)
    run = fit(data, epochs=1, ignore_columns="id,grid")
    plain = predict(data, rows="test")
    kept = predict(data, rows="test", keep_columns="I*")
    for predicted in (plain, kept):
        assert predicted.summary["test_loss"] == pytest.approx(run.summary["test_loss"], rel=1e-5)
        np.testing.assert_array_equal(predicted.columns["row"], kept.columns["id"])
    assert predict(data, keep_columns="id").columns["id"].tolist() == [*range(1, 601)]


def test_only_rank_0_takes_samples_for_the_scales():
    sizes = []

    class Counted(Taken):
        def take(self, index):
            sizes.append(len(index))
            return super().take(index)

    run = fit((Counted(X, Y), Taken(X, Y)), ranks=3, epochs=1)
    assert sizes.count(len(X)) == 1
    alone = fit((Taken(X, Y), Taken(X, Y)), epochs=1, run_dir="alone")
    assert run.summary["test_loss"] == pytest.approx(alone.summary["test_loss"], rel=1e-3)
