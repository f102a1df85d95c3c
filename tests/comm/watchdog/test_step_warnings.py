"""Which ranks a warning names, when it comes, and that one rank gives it."""

from types import SimpleNamespace
from unittest import mock

import pytest

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.watchdog import stacks, step_warnings
from hpcai.comm.watchdog.answers import RankAnswer


def answer(step=None, **collectives):
    details = {"step": step, "collectives": collectives or None}
    return RankAnswer({"calls": [], "stacks": [], "made": 0, "details": details}, True)


def warnings_of(answers, rank=0):
    """Return what a rank of one node logs, and the ranks that it asks."""
    asked = []

    def ask(ranks):
        asked.extend(ranks)
        return {rank: answers[rank] for rank in ranks}

    layout = NodeLayout.of_sizes([len(answers)])
    watcher = SimpleNamespace(layout=layout, rank=rank, size=len(answers), ask=ask, ask_twice=ask)
    with mock.patch.object(step_warnings.log, "warn") as warn:
        step_warnings.StepWarnings(watcher)._warn(answers[rank].snapshot["details"]["step"], 300)
    return [call.args[0].splitlines()[0] for call in warn.call_args_list], asked


@pytest.mark.parametrize(
    "answers, headline",
    [
        ([answer(5), answer(5)], "step 5 has lasted 300 s"),
        (
            [answer(5), answer(4), answer(5)],
            "step 5 has lasted 300 s, with rank 1 behind the others",
        ),
        ([answer(world=7), answer(world=7)], None),
        ([answer(world=7), RankAnswer(None)], "with rank 1 behind the others"),
        (
            # A mesh of 2 x 2, in which rank 2 waits for rank 3, and rank 0 for rank 2.
            [
                answer(tp0=9, dp0=4),
                answer(tp0=9, dp1=4),
                answer(tp1=9, dp0=3),
                answer(tp1=8, dp1=3),
            ],
            "no collective for 300 s, with rank 3 behind the others",
        ),
    ],
)
def test_the_warning_names_the_ranks_that_others_wait_for(answers, headline):
    warnings, _ = warnings_of(answers)
    assert [warning[-len(headline) :] for warning in warnings] == ([headline] if headline else [])


def test_a_higher_rank_asks_one_neighbor_and_is_silent():
    assert warnings_of([answer(5)] * 128, rank=100) == ([], [99])


def test_warnings_come_at_doubling_times_and_start_anew_in_each_step(monkeypatch):
    warnings = step_warnings.StepWarnings(None)
    started = []
    monkeypatch.setattr(stacks, "details", {"step": lambda: second // 50})
    thread = SimpleNamespace(start=lambda: started.append(second))
    monkeypatch.setattr(
        step_warnings.askers, "threading", SimpleNamespace(Thread=lambda **_: thread)
    )
    for second in range(70):  # noqa: B007
        warnings.look(1.0, timeout_s=10)
    assert started == [11, 21, 41, 61]
