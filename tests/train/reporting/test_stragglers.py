"""The rank that the others wait for is named, and what it cost is what it took."""

import socket
import threading

import numpy as np
import pytest

from hpcai.comm import stragglers, threads
from hpcai.comm.communicator import Communicator
from hpcai.train import loop
from hpcai.train.loop import fit
from hpcai.train.options import parser
from hpcai.train.reporting import summary

pytestmark = pytest.mark.usefixtures("clean_environment")

STEP_S = 2.0
LATE_S = 0.5
STEPS = 20


class Counted(threading.local):
    """The steps that a rank has begun."""

    steps = 0


@pytest.fixture
def late(monkeypatch):
    """By a made-up clock each step takes STEP_S, of which the other ranks wait LATE_S for rank 1."""
    inner = loop.train_step
    counted = Counted()
    waited_s = property(lambda comm: counted.steps * LATE_S * (comm.rank != 1 and not comm.path))
    monkeypatch.setattr(Communicator, "waited_s", waited_s)
    monkeypatch.setattr(stragglers, "perf_counter", lambda: counted.steps * STEP_S)

    def train_step(replica, *arguments):
        counted.steps += 1
        return inner(replica, *arguments)

    monkeypatch.setattr(loop, "train_step", train_step)


@pytest.mark.slow
@pytest.mark.parametrize("flags", ["", "--mesh dp=3", "--zero 1"])
def test_a_late_rank_is_named_with_its_cost(tmp_path, late, flags):
    chosen = parser.parse(
        [
            "--run-dir",
            str(tmp_path),
            "--steps",
            str(STEPS),
            "--hidden",
            "16",
            "--batch",
            "60",
            *flags.split(),
        ]
    )
    summary = threads.run(3, lambda comm: fit(chosen, comm))[0]["waiting"]
    lost_s = LATE_S * (STEPS - 1)  # the first step does not count
    assert summary == {
        "waited_s": [lost_s, 0.0, lost_s],
        "late_rank": 1,
        "cost_s": lost_s,
        "share": LATE_S / STEP_S,
        "host": socket.gethostname(),
        "significant": True,
    }
    assert stragglers.row({"waiting": summary})[0][1].endswith(f"1 on {socket.gethostname()}")


class Clock:
    """Seconds that pass as a test says."""

    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


def moments_of(waited_s, spent_s):
    """Return the moments of a single step."""
    values = np.array([waited_s, waited_s / (spent_s or 1)])
    return np.array([values, values**2])


class Comm:
    """A rank and what others say to `gather_object`; it has waited in the world and in one
    communicator split from it.
    """

    def __init__(self, *others):
        self.others = [
            stragglers.RankTimes(waited_s, spent_s, moments_of(waited_s, spent_s), "other")
            for waited_s, spent_s in others
        ]
        self.size = 1 + len(others)
        self.waited_s, self.family = 3.0, [self, type("Split", (), {"waited_s": 4.0})()]
        for member in self.family:
            member.transport = member

    def gather_object(self, own_times):
        return [own_times, *self.others]


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(stragglers, "perf_counter", clock)
    return clock


def make_steps(comm, clock, *steps):
    """Counted steps, each (seconds, waited in the world, waited in the other communicator), with a
    second between them.
    """
    counting = stragglers.WaitTimer(comm)
    for seconds, *waited in steps:
        with counting.timing_step():
            clock.now += seconds
            for member, more in zip(comm.family, waited, strict=True):
                member.waited_s += more
        clock.now += 1.0
        comm.waited_s += 0.125
    return counting


FIRST = (10.0, 6.0, 2.0)
SECOND = (2.0, 0.5, 0.25)
THIRD = (3.0, 0.0, 1.0)
FOURTH = (1.0, 0.125, 0.0)


@pytest.mark.parametrize(
    "steps, waited_s, spent_s",
    [
        ([], 0.0, 0.0),
        ([FIRST], 0.0, 0.0),
        ([FIRST, SECOND], 0.75, 2.0),
        ([FIRST, SECOND, THIRD], 1.75, 5.0),
        ([FIRST, SECOND, THIRD, FOURTH], 1.875, 6.0),
    ],
)
def test_every_step_but_the_first_is_counted_and_nothing_between_them(
    clock, steps, waited_s, spent_s
):
    counting = make_steps(Comm(), clock, *steps)
    assert (counting.waited_s, counting.spent_s, counting.steps) == (waited_s, spent_s, len(steps))


def test_a_step_that_failed_is_not_counted(clock):
    comm = Comm()
    counting = make_steps(comm, clock, FIRST, SECOND)
    with pytest.raises(KeyError), counting.timing_step():
        clock.now += 50
        comm.waited_s += 20
        raise KeyError
    assert (counting.waited_s, counting.spent_s, counting.steps) == (0.75, 2.0, 2)


def test_the_share_is_of_the_slowest_ranks_time(clock):
    """Three ranks waited 0.75, 0.25 and 1.75 s: the others 1 s more on average than rank 1, in up
    to 4 s of steps.
    """
    counting = make_steps(Comm((0.25, 4.0), (1.75, 3.0)), clock, FIRST, SECOND)
    counting.settle()
    assert counting.summary == {
        "waited_s": [0.75, 0.25, 1.75],
        "late_rank": 1,
        "cost_s": 1.0,
        "share": 0.25,
        "host": "other",
        "significant": False,
    }
    two = make_steps(Comm((1.0, 2.5)), clock, FIRST, SECOND)
    two.settle()
    assert two.summary == {
        "waited_s": [0.75, 1.0],
        "late_rank": 0,
        "cost_s": 0.25,
        "share": 0.1,
        "host": socket.gethostname(),
        "significant": False,
    }


@pytest.mark.parametrize(
    "others, steps",
    [([], [FIRST, SECOND]), ([(0.0, 0.0)], [FIRST]), ([(1.0, 0.0)], [FIRST, SECOND])],
)
def test_one_rank_or_one_step_leaves_nothing_to_say(clock, others, steps):
    counting = make_steps(Comm(*others), clock, *steps)
    counting.settle()
    assert counting.summary is None


def test_ranks_that_wait_alike_cost_nothing_and_the_lowest_is_named():
    assert stragglers.find_straggler([2.0, 2.0, 2.0], 10.0) == {
        "waited_s": [2.0] * 3,
        "late_rank": 0,
        "cost_s": 0.0,
        "share": 0.0,
    }
    assert stragglers.find_straggler([0.0, 0.0], 10.0)["cost_s"] == 0.0
    tied = stragglers.find_straggler([4.0, 1.0, 1.0], 10.0)
    assert (tied["late_rank"], tied["cost_s"], tied["share"]) == (1, 1.5, 0.15)


def test_one_rank_waits_for_nobody(tmp_path):
    chosen = parser.parse(["--run-dir", str(tmp_path), "--steps", "3", "--hidden", "16"])
    run_summary = threads.run(1, lambda comm: fit(chosen, comm))[0]
    assert "waiting" not in run_summary
    assert "waiting" not in summary.table(run_summary, [])


def test_only_significant_waiting_is_shown():
    def row(waited_s, spent_s, is_significant=True):
        found = stragglers.find_straggler(waited_s, spent_s)
        return stragglers.row({"waiting": found | {"host": "ash", "significant": is_significant}})

    assert row([0.5, 0.4], 100.0, is_significant=False) == []
    assert stragglers.row({}) == []
    assert row([30.0, 0.4], 100.0) == [
        ("waiting", "ranks waited 29.6 s (30% of the steps' time) for rank 1 on ash")
    ]
    assert row([0.008, 0.0], 0.1) == [
        ("waiting", "ranks waited 8 ms (8% of the steps' time) for rank 1 on ash")
    ]
