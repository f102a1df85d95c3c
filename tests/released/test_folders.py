"""Stored states and runs keep their files and the order of these (see folders.py)."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.work_group import WorkGroup
from hpcai.data.loading import listing
from hpcai.data.loading.formats.format import ALPHABETICAL, UNFILTERED
from hpcai.errors import DataError, UsageError
from hpcai.run.tracked.kinds import loader_position
from hpcai.tools.predict.predictions import predictions
from tests.released import folders

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

# As folders.py has printed them. The fingerprint of Parquet files depends on the version of pyarrow.
READ = [
    (UNFILTERED, "link", [0, 1, 1], "8c40e56802c1ee68"),
    (UNFILTERED, "packed", [0, 1], "e64b8bc72bf33132"),
    (UNFILTERED, "json", [0], "cc547d7005021089"),
    (UNFILTERED, "underscore", [1, 0], None),
    (UNFILTERED, "no suffix", [0], None),
    (UNFILTERED, "metadata", [0, 1], None),
    (UNFILTERED, "part", [0, 1], "f9ad9169c74eb880"),
    (UNFILTERED, "two series", [0, 1, 2], "9786655c314fd0a0"),
    (ALPHABETICAL, "link", [0, 1], "82b4f23294d97087"),
    (ALPHABETICAL, "months", [0, 1, 3, 4, 2], None),
    (ALPHABETICAL, "npy", [0, 1, 3, 4, 2], "97b7c6739b47778d"),
]


def fit(data, run, steps=2, **options):
    options |= {"run_dir": str(run), "resume": "auto", "comm": threads.alone()}
    return hpcai.fit("mlp", data, hidden=(4,), batch=4, steps=steps, **options)


def order(loader):
    return [int(batch["y"][0]) // 4 for batch in loader]


@pytest.mark.parametrize("rule, kind, files, fingerprint", READ)
def test_a_state_keeps_its_files(tmp_path, rule, kind, files, fingerprint):
    source = folders.make(tmp_path, kind)
    if kind in ("metadata", "part", "two series"):
        with pytest.raises(DataError):
            hpcai.data.loader(source, 4, threads.alone())
        source = [tmp_path / name for name in folders.FOLDERS[kind]]

    def resume(comm):
        loader, tracked = (hpcai.data.loader(source, 4, comm) for _ in range(2))
        state = {"format": 1, "seed": 0, "epoch": 0, "position": 0, "window": 0}
        state["samples"] = 4 * len(files)
        state["files"] = fingerprint or loader.index_by(WorkGroup(), listing=rule).fingerprint
        tracked.go_to(loader_position(tracked, loader.from_state(state).state()))
        assert order(loader) == order(tracked) == files

    threads.run(2, resume)


@pytest.mark.parametrize(
    "kind, name, rule",
    [
        ("csv", "r{}.csv", ALPHABETICAL),
        ("data-files", "x_{}.npy", ALPHABETICAL),
        ("data-files", "r{}.parquet", UNFILTERED),
    ],
)
def test_a_run_keeps_its_rows_and_predictions_follow_the_numbers(
    tmp_path, monkeypatch, kind, name, rule
):
    data = f"{kind}:{folders.write(tmp_path / 'data', map(name.format, range(12)))}"
    if rule == UNFILTERED:
        (tmp_path / "data/link.parquet").symlink_to("r0.parquet")
    options = {"task": "regression", "lr_schedule": "constant"}
    with monkeypatch.context() as patch:
        patch.setattr(listing, "listing_like", lambda encoding: rule)
        fit(data, tmp_path / "old", **options)
        expected = fit(data, tmp_path / "whole", 4, **options).summary["test_loss"]
    assert fit(data, tmp_path / "old", 4, **options).summary["test_loss"] == expected
    new = fit(data, tmp_path / "new", 4, **options)
    assert new.summary["test_loss"] != expected
    for run, loss in ("old", expected), ("new", new.summary["test_loss"]):
        found = predictions(str(tmp_path / run), data, rows="test").summary
        assert found["test_loss"] == pytest.approx(loss, rel=1e-5)

    y = np.arange(48.0)
    x = {"a": y / 16, "b": y % 3}
    predictions(str(tmp_path / "new"), data, output=str(tmp_path / "out.parquet"))
    written = pq.read_table(tmp_path / "out.parquet")["prediction"].to_pylist()
    rows = x if kind == "csv" else np.stack([*x.values()], 1)
    assert written == pytest.approx(new.predict(rows), abs=1e-4)


@pytest.mark.parametrize("names", ["t0.25 t0.5 t2 t10", "c2/r9 c2/r10 c10/r1"])
def test_files_follow_their_numbers_unless_they_are_listed(tmp_path, names):
    names = [f"{name}.jsonl" for name in names.split()]
    loader = hpcai.data.loader(folders.write(tmp_path, names), 4, shuffle=False)
    assert order(loader) == [*range(len(names))]
    backward = hpcai.data.loader([tmp_path / name for name in names[::-1]], 4, shuffle=False)
    assert order(backward) == order(loader)[::-1]


def test_numbered_columns_keep_their_order(tmp_path):
    for name in "x2", "x10":
        np.save(tmp_path / name, np.zeros(2))
    assert [*hpcai.data.loader(tmp_path, 2).columns] == ["x10", "x2"]


ROW = np.arange(60)
NUMBERS = {"a": 500 + 90 * np.sin(1.7 * ROW), "b": np.cos(0.3 * ROW)}
X = np.stack([*NUMBERS.values()], 1)
DAYS = ROW.astype("datetime64[D]")


def fit_with(tmp_path, columns, **options):
    """Train on NUMBERS and further columns."""
    table = pa.table(NUMBERS | {"target": np.sin(ROW)} | columns)
    for part, split in enumerate(["train", "train", "test"]):
        folder = tmp_path / "data" / split
        folder.mkdir(parents=True, exist_ok=True)
        pq.write_table(table.slice(20 * part, 20), folder / f"{part}.parquet")
    return fit(f"data-files:{tmp_path}/data", tmp_path / "run", **options)


def test_an_array_that_lacks_a_column_of_the_files_is_refused(tmp_path):
    trained = fit_with(tmp_path, {"site": ["u", "v"] * 30})
    with pytest.raises(DataError, match="expected the table.s columns by name"):
        trained.predict(X)


@pytest.mark.parametrize(
    "name, cells",
    [
        ("day", pa.array(DAYS, mask=ROW == 3)),
        ("day", pa.array(DAYS, mask=ROW == 55)),
        ("labels", ["u", "v"] * 30),
    ],
)
def test_a_further_column_is_refused_before_training_until_it_is_ignored(tmp_path, name, cells):
    with pytest.raises((DataError, UsageError), match=name):
        fit_with(tmp_path, {name: cells})
    assert not [*tmp_path.glob("run/checkpoints/step-*")]
    encoding = fit_with(tmp_path, {name: cells}, ignore_columns=[name]).data.encoding
    assert (encoding["input_columns"], encoding["label"]["name"]) == (["a", "b"], "target")
