"""Parsing touches no file; the planning reads what it needs once."""

import dataclasses
import os
import pickle
import sys
import traceback

import pytest

from hpcai.checkpoint import finding
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.errors import UsageError
from hpcai.parallel.mesh import Sizes
from hpcai.train import loop
from hpcai.train.options import parser
from hpcai.train.options.options import Options
from hpcai.train.planning import files
from hpcai.train.settings import TrainingSettings
from tests.support.train import planned

pytestmark = pytest.mark.usefixtures("clean_environment")

FILE_CALLS = {
    "open",
    "stat",
    "lstat",
    "access",
    "listdir",
    "scandir",
    "readlink",
    "_path_isdir",
    "_path_isfile",
    "_path_exists",
}


def file_calls(function):
    """Return the names of the built-in functions on files that a call makes.

    Audit hooks would miss `stat`.
    """
    calls = []

    def note(frame, event, called):
        if event == "c_call" and called.__name__ in FILE_CALLS and not is_translating(frame):
            calls.append(called.__name__)

    sys.setprofile(note)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls


def is_translating(frame):
    """Return whether argparse looks for translations of its own messages."""
    return any(
        caller.f_globals["__name__"] == "gettext" for caller, _ in traceback.walk_stack(frame)
    )


def fit(folder, *flags):
    options = parser.parse(["--hidden", "4", "--run-dir", str(folder), *flags])
    return threads.run(2, lambda comm: loop.fit(options, comm))[0]


@pytest.mark.parametrize(
    "values",
    [
        {},
        {"data": "table.csv", "resume": "auto", "compress": "int8"},
        {"data": "some/folder"},
        {"data": "book", "model": "gpt"},
        {
            "data": "text:book.txt",
            "weights": "owner/model",
            "lora_rank": 4,
            "resume": "auto",
            "run_dir": "run",
        },
    ],
)
def test_parsing_touches_no_file(values):
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in values.items()]
    # which also imports all that they need
    assert parser.parse(flags) == parser.from_values(values)
    assert file_calls(lambda: (parser.parse(flags), parser.from_values(values))) == []


def test_completing_looks_at_the_path_of_the_data(tmp_path):
    pending = parser.parse(["--data", str(tmp_path / "parts.csv")])
    assert "stat" in file_calls(lambda: files.complete(pending))
    assert files.complete(pending).data == f"csv:{tmp_path}/parts.csv"
    os.mkdir(tmp_path / "parts.csv")
    complete = files.complete(dataclasses.replace(pending, seed=7))
    assert type(complete) is Options
    assert (complete.data, complete.seed, complete.run_dir) == (
        f"data-files:{tmp_path}/parts.csv",
        7,
        "runs/parts-mlp",
    )


def test_a_run_refuses_pending_options_that_do_not_work_together(tmp_path):
    with pytest.raises(UsageError, match="--lora-rank 2 needs --dtype f32 or f64"):
        fit(tmp_path / "run", "--weights", str(tmp_path), "--lora-rank", "2", "--dtype", "bf16")
    assert not (tmp_path / "run").exists()


def test_a_resumed_run_searches_its_checkpoint_once_to_plan_and_once_to_restore(
    tmp_path, monkeypatch
):
    fit(tmp_path, "--steps", "2")
    searches = []
    search = finding.search
    monkeypatch.setattr(
        finding, "search", lambda *more, **named: searches.append(named) or search(*more, **named)
    )
    assert fit(tmp_path, "--steps", "3", "--resume", "auto")["steps"] == 3
    assert searches == [{"warns": False}, {}, {}]  # rank 0 alone, and then both ranks together


def test_a_checkpoint_that_was_written_before_the_lock_was_taken_is_seen(tmp_path):
    origins = TrainingSettings.of(
        parser.parse(["--run-dir", str(tmp_path), "--resume", "auto"])
    ).origins
    assert origins.resumed is None
    for steps in (1, 2):
        fit(tmp_path, "--steps", str(steps), "--resume", "auto")
        origins.refresh()
        assert origins.resumed.step == steps
    opened = origins.resumed
    origins.refresh()
    assert origins.resumed is opened


def test_a_plan_has_resolved_values_and_reaches_a_new_rank_unchanged():
    options = parser.parse(
        [
            "--epochs",
            "2",
            "--batch",
            "100",
            "--strategy",
            "ps",
            "--servers",
            "2",
            "--elastic",
            "shrink",
        ]
    )
    plan = planned.plan_of(options, sources.digits(), ranks=4)
    assert (plan.total_steps, plan.lr, plan.axes) == (30, 1e-3, Sizes(dp=4))
    assert pickle.loads(pickle.dumps(plan)) == plan
    assert plan.for_ranks(2).servers == 1
    assert plan.for_ranks(1).is_sync
    assert plan.redundancy
    assert not plan.for_ranks(1).redundancy
