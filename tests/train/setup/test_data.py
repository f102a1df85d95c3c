import json
import re

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads, work_group
from hpcai.errors import UsageError
from hpcai.train.loop import fit
from hpcai.train.planning.files import read_options
from hpcai.train.setup import data
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.nodes import on_nodes
from tests.support.train import planned

pytestmark = pytest.mark.usefixtures("clean_environment")


def wines(folder):
    kinds = ["barolo", "grignolino", "barbera"]
    rows = [
        f"{i % 7}.5,{['north', 'south'][i % 2]},{18 + i % 60},{kinds[i % 3]}" for i in range(240)
    ]
    (folder / "wines.csv").write_text("\n".join(["alcohol,region,age,kind", *rows, ""]))
    return f"csv:{folder / 'wines.csv'}"


def options(folder, *flags):
    return read_options(
        [
            "--data",
            wines(folder),
            "--run-dir",
            str(folder / "run"),
            "--steps",
            "2",
            "--hidden",
            "4",
            *flags,
        ]
    )


def test_names_of_classes_and_categories_go_into_the_summary_and_every_checkpoint(tmp_path):
    chosen = options(tmp_path, "--label-column", "kind", "--categorical-columns", "region")
    threads.run(2, lambda comm: fit(chosen, comm))
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    encoding = summary["encoding"]
    assert encoding["label"] == {
        "name": "kind",
        "kind": "classes",
        "values": ["barbera", "barolo", "grignolino"],
    }
    assert [column["name"] for column in encoding["columns"]] == ["alcohol", "age", "region"]
    assert encoding["columns"][2]["values"] == ["north", "south"]
    assert summary["options"]["categorical_columns"] == ["region"]
    manifest = json.loads((newest_checkpoint(tmp_path / "run") / "manifest.json").read_text())
    assert manifest["meta"]["encoding"] == encoding


def test_a_run_prints_the_notes_on_its_data_first(tmp_path, capsys):
    planned.prepare(
        options(tmp_path, "--label-column", "age", "--categorical-columns", "region,kind"), 1
    )
    lines = capsys.readouterr().err.splitlines()
    assert "hpcai: wines.csv: 192 rows for training, 48 for testing, 6 features" in lines
    assert "  region   category  2 values: north, south; as given" in lines
    assert (
        "  age      label     regression; --task classification takes its values as classes"
        in lines
    )


def test_the_task_is_passed_on(tmp_path):
    for task, classes in (("classification", 60), ("regression", 0)):
        assert (
            planned.load_local(
                options(
                    tmp_path,
                    "--label-column",
                    "age",
                    "--ignore-columns",
                    "region,kind",
                    "--task",
                    task,
                )
            ).classes
            == classes
        )
        np.savez(tmp_path / "a.npz", x=np.eye(20), y=np.arange(20) % 2)
        dataset = planned.load_local(
            read_options(["--data", f"npz:{tmp_path / 'a.npz'}", "--task", task])
        )
        assert (dataset.classes > 0) == (task == "classification")


def test_features_that_f16_does_not_hold_are_refused(tmp_path):
    """Among the training rows such a number would be standardized."""
    arrays = {part: np.ones((20, 3, 1), np.float32) for part in ("x_train", "x_test")} | {
        part: np.arange(20) % 2 for part in ("y_train", "y_test")
    }
    flags = ["--data", f"npz:{tmp_path / 'a.npz'}", "--run-dir", str(tmp_path / "run"), "--dtype"]
    arrays["x_test"][3, 1] = -65504
    np.savez(tmp_path / "a.npz", **arrays)
    planned.prepare(read_options([*flags, "f16"]), 1)
    arrays["x_test"][3, 1] = -65536
    np.savez(tmp_path / "a.npz", **arrays)
    planned.prepare(read_options([*flags, "bf16"]), 1)
    with pytest.raises(
        UsageError,
        match="--dtype f16 holds numbers up to 65,504, but the data have -65536; take bf16 or f32",
    ):
        planned.prepare(read_options([*flags, "f16"]), 1)


@pytest.mark.parametrize(
    "flags, words",
    [
        (
            "--label-column y",
            "--label-column y needs --data csv:PATH or data-files:PATH, got --data digits",
        ),
        (
            "--categorical-columns y --data npz:a.npz",
            "needs --data csv:PATH or data-files:PATH, got --data npz:a.npz",
        ),
        (
            "--task regression",
            "needs --data csv:PATH, npz:PATH, svmlight:PATH or data-files:PATH, got --data "
            "digits; other data have a fixed task",
        ),
        ("--label-column y --data t.npz", "got --data npz:t.npz$"),
        ("--model gpt --data t.csv", "got --data csv:t.csv$"),
        (
            "--task both --data csv:a",
            "--task: expected one of classification, regression, got 'both'",
        ),
    ],
)
def test_options_of_tables_are_for_tables(flags, words):
    with pytest.raises(UsageError, match=words):
        read_options(flags.split())


@pytest.mark.parametrize("flags, kind", [("--label-column y", "csv"), ("--model gpt", "text")])
def test_a_path_without_its_kind_is_given_it_whatever_its_ending_if_there_is_such_a_file(
    tmp_path, flags, kind
):
    (tmp_path / "values").write_text("a,y")
    with pytest.raises(
        UsageError, match=f"got --data {tmp_path}/values; write --data {kind}:{tmp_path}/values$"
    ):
        read_options([*flags.split(), "--data", f"{tmp_path}/values"])
    with pytest.raises(UsageError, match="other$"):
        read_options([*flags.split(), "--data", f"{tmp_path}/other"])


@pytest.mark.promise
@pytest.mark.slow
def test_a_run_goes_on_with_the_scale_and_classes_of_its_checkpoint(tmp_path, monkeypatch):
    rng = np.random.default_rng(0)
    (tmp_path / "codes.csv").write_text(
        "x,y\n" + "".join(f"{i},{['01', '1', '02'][i % 3]}\n" for i in range(60))
    )
    options = {"label_column": "y", "batch": 8, "validation": 0.2}
    for name, source, more in (
        ("bytes", (rng.integers(0, 9, (60, 4), np.uint8), np.arange(60) % 2), {"batch": 8}),
        ("codes", f"csv:{tmp_path / 'codes.csv'}", options),
    ):
        more = more | {"run_dir": str(tmp_path / name), "resume": "auto"}
        with monkeypatch.context() as then:
            then.setattr("hpcai.data.in_memory.arrays._largest_byte", lambda x: 255)
            then.setattr("hpcai.data.table.labels.CODE", re.compile("never"))
            before = hpcai.fit("softmax", source, steps=3, **more)
        after = hpcai.fit("softmax", source, steps=6, **more)
        assert after.summary["steps"] == 6
        assert after.data.encoding == before.data.encoding
        assert (after.data.scale, after.data.classes) == (before.data.scale, before.data.classes)
    assert after.data.encoding["label"]["values"] == [1, 2]
    assert (
        hpcai.fit("softmax", source, steps=1, **options, run_dir=str(tmp_path / "new")).data.classes
        == 3
    )


def test_sparse_rows_are_read_once_and_held_once_a_node(tmp_path, monkeypatch):
    monkeypatch.setattr(work_group, "SHARED_BYTES", 1)
    (tmp_path / "a.svm").write_text(
        "".join(f"{i % 2} {1 + i}:1 {50 + i % 2}:2\n" for i in range(40))
    )
    chosen = read_options(["--data", f"svmlight:{tmp_path / 'a.svm'}", "--model", "logistic"])
    readers = []

    def program(comm):
        return data.broadcast_dataset(
            comm, lambda: readers.append(comm.rank) or planned.load_local(chosen)
        ).samples[0]

    rows = on_nodes("abab", program)
    assert readers == [0]
    expected = planned.load_local(chosen).samples[0].take(np.arange(32))[0].tolist()
    assert [part.take(np.arange(32))[0].tolist() for part in rows] == [expected] * 4
    cells = rows[0].matrix.cells
    assert len(rows[0].frequent.heads) == 40
    assert not np.shares_memory(rows[0].matrix.cells, cells)  # the reordered cells are its own
    cells[0] = -1
    assert [part.matrix.cells[0] == -1 for part in rows[1:]] == [False, True, False]
