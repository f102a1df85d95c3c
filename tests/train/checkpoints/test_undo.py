"""A refused run changes no file, wherever before the end of its first step the refusal comes."""

import shutil

import pytest

import hpcai
from hpcai.errors import CheckpointError, DataError, NonFiniteError, UsageError
from hpcai.train import loop
from hpcai.train.checkpoints import undo
from hpcai.train.optional.private import budget

pytestmark = pytest.mark.usefixtures("clean_environment")

NOISE = "noise_multiplier=1,delta=1e-5"


def fit(folder, ranks=2, **options):
    values = {"model": "softmax", "batch": 360, "steps": 2, "run_dir": folder} | options
    return hpcai.run_threads(ranks, lambda comm: hpcai.fit(comm=comm, **values))[0]


def contents(folder):
    """Return all folders and files with their bytes, except the locks, which name the last process
    that took them.
    """
    return {
        path: path.is_dir() or path.read_bytes()
        for path in folder.rglob("*")
        if path.name != ".lock"
    }


def raising(error):
    def refuse(*arguments, **keywords):
        raise error

    return refuse


@pytest.fixture(scope="module")
def earlier(tmp_path_factory):
    folder = tmp_path_factory.mktemp("earlier")
    fit(folder)
    (folder / "tokenizer.json").write_text("{}")
    (folder / "previous-1").mkdir()
    (folder / "notes.txt").write_text("the user's")
    return folder


STAGES = {
    "tokenizer": ("start.outputs.write_tokenizer", UsageError("refused")),
    "buffer": ("Training.allocate", UsageError("refused")),
    "reports": ("resume.changed", UsageError("refused")),
    "later checkpoints": ("start.Job.leave_branch", CheckpointError("refused")),
    "first evaluation": ("start.before_first_step", DataError("refused")),
    "first batch": ("load_batch", DataError("refused")),
    "memory": ("train_step", MemoryError()),
}
"""What a run does between moving an earlier run aside and the end of its first step, and how each
part can refuse.
"""


@pytest.mark.slow
@pytest.mark.parametrize("stage", STAGES)
def test_a_late_refusal_leaves_the_earlier_run_in_place(earlier, tmp_path, monkeypatch, stage):
    folder = shutil.copytree(earlier, tmp_path / "run")
    before = contents(tmp_path)
    name, error = STAGES[stage]
    with monkeypatch.context() as patch, pytest.raises(undo.REFUSALS):
        patch.setattr(f"hpcai.train.loop.{name}", raising(error))
        fit(folder, weights=str(folder), metrics_file=str(tmp_path / "metrics.jsonl"))
    assert contents(tmp_path) == before
    assert fit(folder, weights=str(folder)).summary["steps"] == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout", ["new folder", "linked checkpoints", "tensorboard", "first tensorboard", "private"]
)
def test_any_folder_is_restored(tmp_path, monkeypatch, layout):
    folder = tmp_path / "run"
    options = {}
    if layout == "private":
        pytest.importorskip("dp_accounting")
        options = {"private": NOISE}
    if "tensorboard" in layout:
        pytest.importorskip("tensorboardX")
        options = {"tensorboard": True}
    if layout == "linked checkpoints":
        folder.mkdir()
        (tmp_path / "scratch").mkdir()
        (folder / "checkpoints").symlink_to(tmp_path / "scratch")
    if layout != "new folder":
        fit(folder, **({} if layout == "first tensorboard" else options))
    before = contents(tmp_path)
    monkeypatch.setattr(loop, "train_step", raising(MemoryError()))
    monkeypatch.setattr(budget, "private_step", raising(MemoryError()))
    with pytest.raises(UsageError, match="memory"):
        fit(folder, 1, **options)
    assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize(
    "options, message",
    [
        ({"private": "epsilon=1,delta=1e-5"}, "give a larger epsilon"),
        (
            {"private": "epsilon=1,delta=1e-5", "resume": "auto", "steps": 4},
            "give a larger epsilon",
        ),
        (
            {"private": "epsilon=0.01,delta=1e-12", "weights": None, "batch": 1438, "steps": 1000},
            "no noise multiplier",
        ),
        ({"private": NOISE, "model": "mlp"}, "give the options that made"),
        ({"resume": "auto"}, "was made with --private"),
    ],
)
def test_an_early_refusal_moves_nothing(tmp_path, capsys, options, message):
    pytest.importorskip("dp_accounting")
    fit(tmp_path, private=NOISE)
    before = contents(tmp_path)
    with pytest.raises(undo.REFUSALS, match=message):
        fit(tmp_path, **{"weights": str(tmp_path)} | options)
    assert contents(tmp_path) == before
    assert "moved" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "name, error", [("finish", DataError("late")), ("_step", NonFiniteError("NaN"))]
)
def test_a_run_that_fails_keeps_its_files(earlier, tmp_path, monkeypatch, name, error):
    folder = shutil.copytree(earlier, tmp_path / "run")
    monkeypatch.setattr(loop, name, raising(error))
    with pytest.raises(type(error)):
        fit(folder, 1)
    assert '"failure"' in (folder / "events.jsonl").read_text()
    assert (folder / "previous-2" / "summary.json").is_file()


def test_the_refusal_is_shown_even_if_the_folder_cannot_be_restored(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(loop, "load_batch", raising(DataError("broken sample")))
    monkeypatch.setattr(undo, "_moves_back", raising(OSError("no space")))
    with pytest.raises(DataError, match="broken sample"):
        fit(tmp_path, 1)
    assert "could not be restored: no space" in capsys.readouterr().err


def test_text_is_sampled_although_the_weights_were_moved_aside(tmp_path):
    (tmp_path / "text.txt").write_text("one two three " * 300)
    gpt = {
        "model": "gpt",
        "data": str(tmp_path / "text.txt"),
        "layers": 1,
        "width": 8,
        "heads": 1,
        "context": 8,
        "batch": 4,
    }
    first = fit(tmp_path / "run", **gpt, steps=1)
    assert (
        fit(tmp_path / "run", **gpt, weights=first.checkpoint, sample_bytes=3).summary["steps"] == 2
    )


def test_a_refused_run_leaves_a_metrics_file_of_another_name_as_it_was(tmp_path, monkeypatch):
    metrics = tmp_path / "losses.jsonl"
    fit(tmp_path / "run", metrics_file=str(metrics))
    before = metrics.read_bytes()
    monkeypatch.setattr(loop, "load_batch", raising(DataError("refused")))
    with pytest.raises(DataError):
        fit(tmp_path / "run", metrics_file=str(metrics))
    assert metrics.read_bytes() == before != b""
