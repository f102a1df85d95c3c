"""Waits for slow work. tests/data/test_slow_loading.py has them in the loading of data."""

import contextlib
import sys
import threading
import time
from types import SimpleNamespace

import pytest

from hpcai.comm import threads
from hpcai.comm.watchdog import heartbeat
from hpcai.comm.watchdog.heartbeat import SlowWork
from hpcai.common import progress
from hpcai.errors import RankFailed, StallError
from tests.support.clock import Clock


@pytest.fixture
def clock(monkeypatch):
    """A clock by which no thread uses the processor."""
    clock = Clock(monkeypatch, heartbeat, progress)
    clock.pthread_getcpuclockid = time.pthread_getcpuclockid
    clock.clock_gettime_ns = lambda clock_id: 7
    return clock


@pytest.fixture(params=["here", "on a thread"])
def run(request, monkeypatch):
    """A function that runs work in one of the two ways, and returns it."""
    monkeypatch.setattr(heartbeat, "HEARTBEAT_S", 0.001)

    def run(comm, work, activity="loading"):
        slow = SlowWork(comm, work, 300, activity)
        if request.param == "here":
            slow.run_here(contextlib.nullcontext())
        else:
            slow.run_on_thread()
        return slow

    return run


def work_until(condition):
    assert heartbeat.is_working()
    while not condition():
        progress.advance()
        time.sleep(0.001)
    return "finished"


@pytest.mark.parametrize("activity", ["loading", ""])
def test_an_error_cancels_only_named_work_of_other_ranks(run, activity):
    def program(comm):
        def work():
            return 1 / 0 if comm.rank else work_until(lambda: not activity and comm.calls > 8)

        slow = run(comm, work, activity)
        assert slow.failure[0] == 1
        assert not heartbeat.is_working()
        with contextlib.suppress(ZeroDivisionError):
            return slow.result()

    assert threads.run(3, program) == [None if activity else "finished", None, None]
    assert not progress.canceled
    assert not heartbeat._scheduler.running


def test_a_failed_meeting_cancels_the_work(run):
    ended = threading.Event()

    def meet(value, combine):
        raise RankFailed("gone")

    def work():
        try:
            work_until(lambda: False)
        finally:
            ended.set()

    with pytest.raises(RankFailed, match="gone"):
        run(SimpleNamespace(rank=0, size=2, allreduce_object=meet), work)
    assert ended.wait(60)


@pytest.mark.parametrize("calls", [0, 2])
def test_an_exit_within_the_work_is_raised_without_asking_for_the_result(run, calls):
    comm = threads.alone()
    with pytest.raises(SystemExit, match="finished"):
        run(comm, lambda: sys.exit(work_until(lambda: comm.calls >= calls)))


def meetings(clock, slow, events):
    """Run the heartbeat alone, with one event after each meeting; the work ends with the last."""
    slow._done.is_set = lambda: not events
    slow._done.wait = lambda seconds: (clock.sleep(seconds), events.pop(0)())
    slow._meet_until_done()


@pytest.mark.parametrize(
    "timeout_s, event, stalled_after_s",
    [
        (10, lambda clock: None, 10.5),
        (60, lambda clock: None, 61),
        (60, lambda clock: progress.advance(1), 5 + 61),
        (60, lambda clock: setattr(clock, "clock_gettime_ns", lambda clock_id: 8), 5 + 61),
        (60, lambda clock: clock.sleep(500), 499 + 61),
    ],
    ids=["short timeout", "idle", "reads", "computes", "suspended"],
)
def test_work_stalls_a_timeout_after_its_last_progress(clock, timeout_s, event, stalled_after_s):
    ranks = SimpleNamespace(rank=1, size=2, allreduce_object=lambda value, combine: value)
    events = [int] * 100
    events[4] = lambda: event(clock)
    with pytest.raises(StallError, match=r"rank 1 on .* no progress in loading .*test_patience"):
        meetings(clock, SlowWork(ranks, int, timeout_s, "loading"), events)
    assert sum(clock.naps) == stalled_after_s


def test_a_single_rank_only_reports_its_stall(clock, capsys):
    meetings(clock, SlowWork(threads.alone(), int, 10, "loading"), [int] * 41)
    assert capsys.readouterr().err.splitlines() == [
        "hpcai: loading for 5 s: 1 rank at work",
        "hpcai: loading for 10 s: 1 rank at work",
        "hpcai: loading for 20 s: 1 rank at work, no progress for 20 s",
    ]


@pytest.mark.parametrize("rank", [0, 1])
def test_rank_0_reports_the_progress_of_all(clock, capsys, rank):
    def with_a_twin(value, combine):
        return combine(value, value)

    progress.advance(1000)
    ranks = SimpleNamespace(rank=rank, size=2, allreduce_object=with_a_twin)
    slow = SlowWork(ranks, int, 10, "loading")
    progress.advance(100)
    with progress.waiting_for("the hub"), progress.waiting_for("more"):
        meetings(clock, slow, [int] * 41)
    line = "2 ranks at work, 200 B read, rank 0 waits for the hub\n"
    assert capsys.readouterr().err.count(line) == (0 if rank else 3)


def test_short_work_costs_one_vote_and_no_heartbeat(clock):
    comm = threads.alone()
    slow = SlowWork(comm, lambda: (clock.sleep(0.9), slow.start_heartbeat_if_due()), 300)
    slow.run_here(contextlib.nullcontext())
    assert (comm.calls, slow._heartbeat) == (1, None)


@pytest.mark.parametrize("rank, until_s, warnings", [(0, 59, 0), (0, 61, 1), (1, 61, 0)])
def test_a_wait_pauses_ever_longer_and_warns_once(clock, capsys, rank, until_s, warnings):
    comm = SimpleNamespace(rank=rank, allreduce_object=lambda *vote: sum(clock.naps) > until_s)
    heartbeat.wait(comm, lambda seconds: bool(rank) or clock.sleep(seconds), "still writing")
    assert clock.naps[:9] == [0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.05, 0.05]
    assert capsys.readouterr().err.count("still writing, 60 s later") == warnings
