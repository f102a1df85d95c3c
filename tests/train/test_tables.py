"""Training on tables and predicting for them, in every format."""

import json
import shlex

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data.table.apply import Table
from hpcai.errors import DataError, UsageError
from hpcai.tools.inference import columns, scores
from hpcai.tools.inference.model import restore
from hpcai.tools.predict.predictions import predictions
from hpcai.train.options import parser
from hpcai.train.reporting.overfitting import describe_overfitting
from tests.support.train.loop import train

pd = pytest.importorskip("pandas")
pytest.importorskip("python_calamine")
pytest.importorskip("xlsxwriter")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("clean_environment"),
    pytest.mark.filterwarnings("ignore:The default load_merged_cells:DeprecationWarning:pandas"),
]

ROWS = 120


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def homes():
    rng = np.random.default_rng(0)
    area = rng.uniform(30, 2000, ROWS).round(2)
    city = rng.choice(["Bern", "Genève", "Zug", None], ROWS)
    return pd.DataFrame(
        {
            "id": np.arange(ROWS) + 1,
            "area": np.where(np.arange(ROWS) % 9 == 0, np.nan, area),
            "city": city,
            "new": rng.random(ROWS) < 0.5,
            "sold": pd.Timestamp("2020-01-01") + pd.to_timedelta(rng.integers(0, 900, ROWS), "D"),
            "zip": rng.choice([8001, 3000, 1200], ROWS),
            "price": (area * 1000 + (city == "Zug") * 5e5).round(1),
        }
    )


def fit(data, **options):
    return hpcai.fit(
        "mlp",
        data,
        threads.alone(),
        **{"epochs": 2, "hidden": (8,), "run_dir": "run", "checkpoint_steps": 0} | options,
    )


def predict(data, run="run", **options):
    return predictions(run, data, threads.alone(), **options)


WRITERS = {
    "t.csv": lambda frame, path: frame.to_csv(path),
    "german.csv": lambda frame, path: frame.to_csv(
        path, sep=";", decimal=",", encoding="utf-8-sig", date_format="%d.%m.%Y", index=False
    ),
    "t.xlsx": lambda frame, path: frame.to_excel(
        path, index=False, startrow=2, startcol=1, engine="xlsxwriter"
    ),
    "t.parquet": lambda frame, path: (
        frame.sample(frac=1, random_state=0).sort_values("id").to_parquet(path, row_group_size=50)
    ),
    "t.feather": lambda frame, path: frame.to_feather(path),
    "t.jsonl.gz": lambda frame, path: frame.to_json(
        path, orient="records", lines=True, date_format="iso"
    ),
    "t.json": lambda frame, path: frame.to_json(path, date_format="iso"),
    "t.dta": lambda frame, path: frame.fillna({"city": ""}).to_stata(path, version=118),
}
READING = {"impute": "mean", "columns": {"zip": "category"}}


@pytest.mark.parametrize("name", WRITERS)
def test_every_format_gives_the_model_and_the_predictions_of_the_frame(homes, name):
    WRITERS[name](homes, name)
    expected = fit((homes, "price"), **READING)
    trained = fit(name, label_column="price", run_dir="file", **READING)
    assert [column["name"] for column in trained.data.encoding["columns"]] == [
        *("area", "new", "sold:year", "sold:month", "sold:weekday", "sold:days", "city", "zip")
    ]
    for key, array in expected.parameters.items():
        np.testing.assert_array_equal(trained.parameters[key], array)
    for run, data in (("run", name), ("file", homes), ("file", name)):
        np.testing.assert_allclose(
            predict(data, run).columns["prediction"], expected.predict(homes), rtol=1e-6
        )


def test_an_arrow_table_gives_the_model_of_the_frame(homes):
    table = pytest.importorskip("pyarrow").Table.from_pandas(homes, preserve_index=False)
    expected = fit((homes, "price"), **READING).parameters
    np.testing.assert_equal(fit((table, "price"), **READING).parameters, expected)


def test_a_frame_may_come_beside_its_labels_and_with_its_own_test_rows(homes):
    x = homes.drop(columns="price")
    y = homes["price"]
    expected = fit((homes, "price"), **READING).parameters
    for data, more in (((x, y), {}), ((x, y.to_numpy()), {}), (homes, {"label_column": "price"})):
        assert all(
            (array == expected[key]).all()
            for key, array in fit(data, **READING, **more).parameters.items()
        )
    trained = fit((x[:100], y[:100], x[100:][x.columns[::-1]], y[100:]), **READING)
    assert trained.summary["test_mae"] == pytest.approx(
        np.abs(trained.predict(x[100:]) - y[100:]).mean(), rel=1e-4
    )
    with pytest.raises(UsageError, match="--decimal is for tables"):
        fit((np.eye(20), np.arange(20) % 2), decimal=",")


def test_a_table_that_a_program_saved_again_predicts_the_same(tmp_path):
    rows = [
        f'{i % 3:03};{["TRUE", "FALSE", "maybe"][i % 3]};{["NA", "x"][i % 2]};{i},5%;"1.{100 + i},25 '
        f'€";{i % 2}'
        for i in range(40)
    ]
    (tmp_path / "t.csv").write_text("\n".join(["code;flag;mark;share;cost;y", *rows]))
    fit("t.csv", label_column="y", categorical_columns="code")
    again = [
        f"{i % 3}.0,{['True', 'False', 'maybe'][i % 3]},{['', 'x'][i % 2]},{10 * i + 5}e-3,{1100 + i}.25"
        for i in range(40)
    ]
    (tmp_path / "again.csv").write_text("\n".join(["code,flag,mark,share,cost", *again]))
    first, second = (predict(name, top=1) for name in ("t.csv", "again.csv"))
    assert second.unseen == {}
    np.testing.assert_array_equal(first.columns["probability_1"], second.columns["probability_1"])
    (tmp_path / "open.csv").write_text("code,flag,mark,share,cost\n1,True,x,1,1.234\n")
    with pytest.raises(DataError, match=r"'cost': '1.234' may have decimals or a separator"):
        predict("open.csv")
    assert predict("open.csv", decimal=".").rows == 1


@pytest.mark.parametrize(
    "trained, options, again, words",
    [
        ("a,y\n{}.187,{}", {}, "a\tb\n7,187\t1", "may have decimals or a separator"),
        ("a;y\n{}.187;{}", {"decimal": ","}, 'a,b\n"7,187",1', "may have decimals or a separator"),
        ("a,y\n{}%,{}", {}, "a,b\n46,1", "expected a percentage, got 46; write 46% or 0.46"),
    ],
)
def test_a_number_that_may_be_off_by_a_factor_is_not_predicted(
    tmp_path, trained, options, again, words
):
    header, row = trained.split("\n")
    (tmp_path / "t.csv").write_text(
        "\n".join([header, *(row.format(1 + i % 9, i % 2) for i in range(30))])
    )
    fit("t.csv", label_column="y", **options)
    assert predict("t.csv").rows == 30
    (tmp_path / "again.csv").write_text(again)
    with pytest.raises(DataError, match=words):
        predict("again.csv")


def test_every_last_row_that_can_be_predicted_is(homes):
    homes["city"] = ["min", "max"] * (ROWS // 2)
    homes = homes[["city", "area", "zip", "price"]]
    fit((homes, "price"), **READING)
    for last in ("mean,1,3000", "other,,"):
        homes.drop(columns="price").to_csv("t.csv", index=False)
        with open("t.csv", "a") as file:
            print(last, file=file)
        assert predict("t.csv").rows == ROWS + 1


def test_fine_tuning_keeps_the_scales_and_the_marks_of_the_checkpoint(homes):
    homes["area"] = homes["area"].fillna(-200)
    first = fit((homes, "price"), **READING, missing_values=[-200], group_column="id")
    tuned = fit(
        (homes[homes["price"] > 9e5], "price"),
        impute="mean",
        weights="run",
        run_dir="tuned",
        lr=1e-12,
    )
    np.testing.assert_allclose(tuned.predict(homes), first.predict(homes), rtol=1e-6)
    assert tuned.data.encoding["split"] == first.data.encoding["split"]


def test_an_exported_model_knows_the_numbers_that_are_missing(homes):
    runtime = pytest.importorskip("onnxruntime")
    from hpcai.tools.export.cli import main as export

    homes = homes[["area", "price"]].fillna(-200)
    trained = fit((homes, "price"), impute="mean", missing_values=[-200])
    assert export(["run", "--to", "onnx", "--output", "m.onnx"]) == 0
    (predicted,) = runtime.InferenceSession("m.onnx").run(None, {"area": homes["area"].to_numpy()})
    np.testing.assert_allclose(predicted, trained.predict(homes), rtol=1e-5)


def test_a_frame_of_numbers_with_an_identifier_is_a_table(homes):
    assert fit((homes[["id", "zip"]], homes["price"])).data.shape == (1,)
    assert fit((pd.DataFrame(homes[["zip", "price"]].to_numpy()), 1)).data.target_name == "1"


def test_columns_of_pandas_own_types_are_those_of_their_csv_file(homes):
    more = {
        "bin": pd.cut(homes["price"], 3),
        "wait": homes["sold"] - homes["sold"].min(),
        "month": homes["sold"].dt.to_period("M"),
    }
    homes = homes.assign(
        **more, quarter=homes["sold"].dt.to_period("Q"), day=homes["sold"].astype("category")
    )
    trained = fit((homes, "price"), **READING)
    homes.to_csv("t.csv")
    np.testing.assert_allclose(
        predict("t.csv").columns["prediction"], trained.predict(homes), rtol=1e-6
    )


def test_the_server_and_onnx_read_cells_as_a_file_does(homes):
    trained = fit((homes, "price"), **READING)
    restored = restore("run")
    read, inputs = columns.input_reader(restored.encoding)
    assert {entry["name"]: entry["datatype"] for entry in inputs} == {
        "area": "FP64", "new": "FP64", "sold": "BYTES", "city": "BYTES", "zip": "BYTES"
    }  # fmt: skip
    request = {name: homes[name].to_numpy() for name in ("area", "new", "zip")}
    request["sold"] = homes["sold"].dt.strftime("%b %d, %Y").to_numpy(object)
    request["city"] = homes["city"].fillna("NA").replace("Genève", " Gene\u0300ve").to_numpy(object)
    assert columns.unseen_categories(restored.encoding, request) == {}
    np.testing.assert_allclose(
        scores.scores(restored, read(request)), trained.scores(homes), atol=1e-6
    )
    with pytest.raises(DataError, match="column 'sold', row 1: expected a date"):
        read(request | {"sold": np.full(ROWS, "01/02/2020", object)})


@pytest.mark.parametrize("kind", ["dates", "targets", "arrays"])
def test_new_encodings_are_exported(homes, kind):
    pytest.importorskip("onnxruntime")
    from hpcai.tools.export.cli import main as export

    x = homes[["zip", "id"]].to_numpy(float)
    data = {
        "dates": (homes, "price"),
        "targets": (homes[["zip", "new", "price"]], ["price", "zip"]),
        "arrays": (x, x[:, 1] > 50),
    }
    fit(data[kind], **(READING if kind == "dates" else {}))
    # which compares the file's outputs with hpcai's
    assert export(["run", "--to", "onnx", "--output", "m.onnx"]) == 0


READERS = {".csv": "read_csv", ".parquet": "read_parquet", ".feather": "read_feather"}


@pytest.mark.parametrize("suffix", [".csv", ".jsonl", ".parquet", ".feather", ".xlsx"])
def test_predictions_stand_beside_their_rows(homes, suffix, monkeypatch):
    monkeypatch.setattr("hpcai.data.table.formats.BLOCK_ROWS", 50)
    homes["note, 100%"] = [f'say "{i}"\nagain' for i in range(ROWS)]
    homes.to_parquet("t.parquet")
    trained = fit("t.parquet", label_column="price", **READING)
    predict("t.parquet", output=f"out{suffix}", keep_columns="note, 100%,id,a*")
    readers = {
        ".jsonl": lambda path: pd.read_json(path, lines=True),
        ".xlsx": lambda path: pd.read_excel(path, engine="calamine"),
    }
    written = (readers.get(suffix) or getattr(pd, READERS[suffix]))(f"out{suffix}")
    assert [*written] == ["note, 100%", "id", "area", "prediction"]
    pd.testing.assert_frame_equal(written.iloc[:, :3], homes[[*written][:3]])
    np.testing.assert_allclose(written["prediction"], trained.predict(homes), rtol=1e-6)


def test_kept_columns_keep_the_style_of_their_file_and_stay_text(homes, tmp_path):
    homes["prediction"] = ["=HYPERLINK(1)", *map(str, range(1, ROWS))]
    WRITERS["german.csv"](homes, "t.csv")
    fit("t.csv", label_column="price", ignore_columns="prediction", **READING)
    predict("t.csv", output="out.csv", keep_columns="*")
    lines, written = (
        (tmp_path / name).read_text("utf-8-sig").splitlines() for name in ("t.csv", "out.csv")
    )
    assert written[0] == f"{lines[0]};prediction.1"
    assert [line.rpartition(";")[0] for line in written[1:]] == [
        lines[1].replace("=H", "'=H"),
        *lines[2:],
    ]
    assert "," in written[1].rpartition(";")[2]
    predict("t.csv", output="out.xlsx", keep_columns="prediction")
    assert pd.read_excel("out.xlsx", engine="calamine")["prediction"][0] == "=HYPERLINK(1)"
    with pytest.raises(UsageError, match="--keep-columns needs a table as --output"):
        predict("t.csv", output="out.npz", keep_columns="id")
    with pytest.raises(DataError, match="no column 'size' to keep"):
        predict("t.csv", output="out.csv", keep_columns="size")


@pytest.mark.parametrize("split", [{}, {"group_column": "area"}, {"time_column": "sold"}])
def test_the_test_rows_of_training_are_found_again(homes, split):
    homes["area"] = homes["area"].fillna(1) // 100
    homes.loc[::10, "price"] = np.nan
    homes.to_csv("t.csv", index=False)
    trained = fit("t.csv", label_column="price", **READING, **split)
    assert predict("t.csv", rows="test").summary["test_mae"] == pytest.approx(
        trained.summary["test_mae"], rel=1e-5
    )


def test_several_targets_are_learnt_and_predicted_in_their_units(homes):
    homes = homes.dropna().assign(tax=lambda frame: frame["area"] / 1000 - 5)
    trained = fit((homes[["area", "city", "price", "tax"]], ["price", "tax"]), epochs=60, lr=0.02)
    assert all(output["test_r2"] > 0.95 for output in trained.summary["outputs"])
    assert (
        trained.summary["outputs"][0]["test_mae"]
        > 1000
        > 0.1
        > trained.summary["outputs"][1]["test_mae"]
    )
    predicted = predict(homes)
    np.testing.assert_allclose(
        predicted.columns["prediction_tax"], trained.predict(homes)[:, 1], rtol=1e-5
    )
    assert predicted.summary["outputs"][1]["test_mae"] == pytest.approx(
        np.abs(predicted.columns["prediction_tax"] - homes["tax"]).mean()
    )


@pytest.mark.parametrize("task", ["classification", "regression"])
@pytest.mark.parametrize("ranks, more", [(1, ""), (3, ""), (2, "--mesh pp=2 --micro-batches 2")])
def test_sample_weights_count_as_repeated_rows(tmp_path, task, ranks, more):
    """The best constant is the weighted mean of the labels, or their weighted frequency."""
    rows = "".join(f"1,{i % 2},{[1, 3][i % 2]}\n" for i in range(200))
    (tmp_path / "t.csv").write_text(f"x,y,w\n{rows}")
    options = (
        f"--data t.csv --label-column y --weight-column w --task {task} --hidden 2 --batch 160 "
        "--steps 120 --lr 0.03 --run-dir run"
    )
    train(ranks, parser.parse([*options.split(), *more.split(), "--checkpoint-steps", "0"]))
    y = hpcai.data.dataset.hold_out(200)[0] % 2
    predicted = predict("t.csv", top=1 * (task == "classification")).columns
    assert predicted.get("probability_1", predicted["prediction"])[0] == pytest.approx(
        np.average(y, weights=1 + 2 * y), abs=0.01
    )


def test_arrays_far_from_1_are_standardized_in_training_and_in_predictions():
    x = np.random.default_rng(0).normal([5000, 0], [300, 1e-3], (300, 2))
    y = (x[:, 0] - 5000) / 300 + x[:, 1] * 1e3 > 0
    trained = fit((x, y), epochs=15, lr=0.02)
    assert (trained.predict(x) == y).mean() > 0.95
    np.testing.assert_array_equal(predict(x).columns["prediction"], trained.predict(x))
    np.testing.assert_allclose(scores.scores(restore("run"), x), trained.scores(x), atol=1e-6)
    tuned = fit((x[:100] + 100, y[:100]), weights="run", run_dir="tuned")
    assert tuned.data.encoding["scales"] == trained.data.encoding["scales"]


@pytest.mark.parametrize("rows, hidden", [(10_000, [128]), (10_001, [512, 256])])
def test_a_table_is_small_up_to_10000_rows(rows, hidden):
    values = np.random.default_rng(0).normal(size=(rows, 2))
    pd.DataFrame(values, columns=["area", "price"]).to_csv("t.csv", index=False)
    command = "--data t.csv --label-column price --run-dir run --steps 1"
    assert train(1, parser.parse(command.split()))["options"]["hidden"] == hidden


def test_patience_overrides_only_its_own_default(homes):
    homes["price"] = np.random.default_rng(1).normal(size=ROWS)
    homes.to_csv("t.csv", index=False)
    command = "--data t.csv --label-column price --impute mean --run-dir run --patience 1"
    options = train(1, parser.parse(command.split()))["options"]
    assert (options["patience"], options["epochs"], options["validation"]) == (1, 500, 0.1)
    assert options["weight_decay"] == 0.052


def test_a_small_table_gets_other_defaults_and_resumes_with_them(homes, capsys):
    homes["price"] = np.random.default_rng(1).normal(size=ROWS)
    homes.to_csv("t.csv", index=False)
    command = "--data t.csv --label-column price --impute mean --run-dir run --checkpoint-steps 0"
    first = train(2, parser.parse(command.split()))
    chosen = "--hidden 128 --weight-decay 0.052 --validation 0.1 --patience 60 --epochs 500"
    assert f"the defaults are {chosen}" in capsys.readouterr().err
    assert "stopped_early" in first
    more = train(
        1,
        parser.parse(
            [*command.split(), "--resume", "auto", "--epochs", str(len(first["epoch_losses"]) + 2)]
        ),
    )
    assert (more["steps"], more["options"]["hidden"]) == (first["steps"] + 2, [128])
    assert train(
        1,
        parser.parse([*command.split(), "--weights", "run", "--run-dir", "tuned", "--steps", "1"]),
    )["options"]["hidden"] == [128]
    # as the line on overfitting advises
    best = train(1, parser.parse([*command.split(), "--keep-best", "validation_loss"]))
    assert (best["steps"], best["best"]["step"]) == (first["steps"], first["best"]["step"])
    for given, hidden in (
        ("--hidden 512,256", [512, 256]),
        ("--auto-options ''", [512, 256]),
        ("", [128]),
    ):
        options = train(1, parser.parse([*command.split(), *shlex.split(given), "--steps", "1"]))[
            "options"
        ]
        assert (options["hidden"], options["validation"], options["weight_decay"]) == (
            hidden,
            None,
            None,
        )


def test_a_run_says_when_an_earlier_epoch_was_better():
    history = [{"test_loss": loss} for loss in (0.5, 0.4, 0.41, 0.6)]
    assert describe_overfitting(history).startswith(
        "epoch 2 was better: test loss 0.4000, now 0.6000. The model may be overfitting. To keep "
        "the best epoch's checkpoint, train again with --validation"
    )
    assert describe_overfitting(history, first_epoch=101).startswith("epoch 102 was better")
    assert describe_overfitting(history[:3]) == ""


def test_a_run_goes_on_with_the_columns_of_its_checkpoint(homes):
    """The run has learned from the index, and taken NA for a category of its own."""
    homes["city"] = ["NA", "", "Bern"] * 40
    homes[["id", "zip", "city", "price"]].to_csv("t.csv", index=False)
    first = fit("t.csv", label_column="price", columns="id=number", missing_values="")
    resumed = fit("t.csv", label_column="price", resume="auto", epochs=3)
    assert resumed.data.encoding["columns"] == first.data.encoding["columns"]
    assert first.data.encoding["columns"][2]["values"] == ["", "Bern", "NA"]
    x = next(Table(homes, json.loads(json.dumps(first.data.encoding))).parts())().take(
        np.arange(3)
    )[0]
    assert x[:, 2:].tolist() == [[0, 0, 1], [1, 0, 0], [0, 1, 0]]
