"""Waiting for an MPI request, with a fake clock and a fake core."""

import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hpcai.comm.transport.mpi import requests, ulfm
from hpcai.comm.transport.mpi.requests import NAP_S, OVERLAP_NAP_S, POLLS, YIELD_S, MpiRequest
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed
from tests.support.command import wait_for


class Failure(Exception):
    pass


class Transport:
    """What a request asks of its transport."""

    def __init__(self):
        self.MPI = SimpleNamespace(Exception=Failure)
        self.rank = 3
        self.ranks = range(10, 14)
        self.expected = {}
        self.timeout_s = 10.0
        self.waiting_since = 0.0
        self.waited_s = 0.0
        self.kept = []
        self.advice = ""

    def keep(self, request, key):
        self.kept.append((request, key))

    def missing(self):
        return [1]


class Late:
    """An MPI request that is complete at its test of this number, counted from 0."""

    def __init__(self, at):
        self.at = at
        self.tests = 0

    def Test(self):
        self.tests += 1
        return self.tests > self.at


@pytest.fixture
def did(monkeypatch):
    """What a wait does beside its tests, each with its effect on the clock."""
    done = []
    clock = SimpleNamespace(s=100.0)

    def sleep(s):
        done.append(s)
        clock.s += s

    def sched_yield():
        done.append("yield")
        clock.s += 0.3 * YIELD_S

    for module in (requests, timeouts):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.s, sleep=sleep))
    monkeypatch.setattr(requests, "os", SimpleNamespace(sched_yield=sched_yield))
    monkeypatch.setattr(requests.background, "computing", False)
    monkeypatch.setattr(requests.placement, "has_spare_core", lambda: False)
    return done


def test_a_short_wait_only_polls(did):
    for at in (0, 1, POLLS - 1):
        transport = Transport()
        request = Late(at)
        MpiRequest(request, transport, "a send", ("key", 1)).wait()
        assert request.tests == at + 1
        assert transport.kept == [(request, ("key", 1))]
        assert transport.waited_s == transport.waiting_since == 0
    assert did == []


def test_a_longer_wait_yields_for_a_millisecond_and_then_sleeps(did):
    MpiRequest(Late(POLLS + 7), Transport(), "a send").wait()
    assert did == ["yield"] * 4 + [NAP_S] * 3
    assert YIELD_S == 0.001
    assert NAP_S == 0.0001


@pytest.mark.parametrize("spare", [False, True])
def test_during_computation_a_wait_sleeps_increasingly_unless_there_is_a_spare_core(
    did, monkeypatch, spare
):
    monkeypatch.setattr(requests.background, "computing", True)
    monkeypatch.setattr(requests.placement, "has_spare_core", lambda: spare)
    late = Late(POLLS + 8 if spare else 8)
    MpiRequest(late, Transport(), "a send").wait()
    naps = [
        OVERLAP_NAP_S / 16,
        OVERLAP_NAP_S / 8,
        OVERLAP_NAP_S / 4,
        OVERLAP_NAP_S / 2,
        *[OVERLAP_NAP_S] * 3,
    ]
    assert did == (["yield"] * 4 + [NAP_S] * 4 if spare else naps)
    assert OVERLAP_NAP_S == 0.0004


@pytest.mark.parametrize("activity, counts", [(requests.AGREEMENT, True), ("a send", False)])
def test_only_waits_for_others_to_come_are_counted(did, activity, counts):
    transport = Transport()
    since = []
    transport.waited_s = 5.0

    class Seen(Late):
        def Test(self):
            since.append(transport.waiting_since)
            return super().Test()

    MpiRequest(Seen(POLLS + 5), transport, activity).wait()
    assert transport.waited_s == pytest.approx(5.0 + counts * (1.2 * YIELD_S + NAP_S))
    assert set(since[:POLLS]) == {0.0}
    assert set(since[POLLS:]) == {100.0}
    assert transport.waiting_since == 0


@pytest.mark.parametrize("beside", [False, True])
def test_a_wait_raises_at_the_timeout(did, monkeypatch, beside):
    monkeypatch.setattr(requests.background, "computing", beside)
    transport = Transport()
    calls = []
    transport.timeout_s = 0.004

    def error(*arguments):
        calls.append(arguments)
        return ZeroDivisionError("timed out")

    monkeypatch.setattr(timeouts, "stall_error", error)
    with pytest.raises(ZeroDivisionError):
        MpiRequest(Late(10**6), transport, "a send").wait()
    assert calls == [(transport, "a send", transport.missing)]
    assert 0.004 < sum(0.3 * YIELD_S if event == "yield" else event for event in did) < 0.006
    assert transport.waiting_since == 0


def test_expected_messages_progress_during_a_wait(did, monkeypatch):
    begun = []
    monkeypatch.setattr(requests, "start_expected", begun.append)
    transport = Transport()
    transport.expected = {"place": ["ahead"]}
    MpiRequest(Late(POLLS + 2), transport, "a send").wait()
    assert begun == [transport.expected] * (POLLS + 3)


def test_a_complete_request_is_kept_once_and_not_tested_again():
    transport = Transport()
    request = Late(1)
    pending = MpiRequest(request, transport, "a send", ("key",))
    assert [pending.done() for _ in range(4)] == [False, True, True, True]
    assert request.tests == 2
    assert transport.kept == [(request, ("key",))]
    MpiRequest(Late(0), transport, "a send").wait()
    assert len(transport.kept) == 1


@pytest.mark.parametrize("failed", [False, True])
def test_rank_failures_are_distinguished_from_other_errors(monkeypatch, failed):
    def Test():
        raise Failure("from MPI")

    monkeypatch.setattr(ulfm, "is_failure", lambda MPI, error: failed)
    with pytest.raises(
        RankFailed if failed else Failure,
        match="rank 13 waited in a send" if failed else "from MPI",
    ):
        MpiRequest(SimpleNamespace(Test=Test), Transport(), "a send").done()


def test_a_thread_advances_messages_in_turn_until_the_program_ends(monkeypatch, did):
    at_exit = []
    monkeypatch.setattr(requests.library, "end_before_finalize", at_exit.append)
    MPI = Mock(Exception=Failure, THREAD_MULTIPLE=3, Query_thread=Mock(side_effect=[2, 3, 3]))
    statuses = [Mock(), Mock(side_effect=[False, False, True]), Mock(return_value=False)]
    before = set(threading.enumerate())
    for status in statuses:
        requests.progress_in_background(
            MpiRequest(Mock(Get_status=status), Mock(MPI=MPI), "a send")
        )
    [thread] = set(threading.enumerate()) - before
    wait_for(lambda: statuses[2].called, limit=20)
    at_exit[0]()
    assert [status.call_count for status in statuses[:2]] == [0, 3]
    assert (thread.daemon, thread.is_alive(), set(did)) == (True, False, {NAP_S})
