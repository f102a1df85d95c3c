"""How an MPI request is waited for, by a clock and a core of the test's own."""

from types import SimpleNamespace

import pytest

from hpcai.comm.transport.mpi import requests, ulfm
from hpcai.comm.transport.mpi.requests import NAP_S, OVERLAP_NAP_S, POLLS, YIELD_S, MpiRequest
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RankFailed


class Failure(Exception):
    pass


class Transport:
    """What a request asks of its transport."""

    def __init__(self):
        self.MPI = SimpleNamespace(Exception=Failure)
        self.rank, self.expected, self.timeout_s, self.waiting_since, self.waited_s = 3, {}, 10.0, 0.0, 0.0
        self.kept, self.advice = [], ""

    def keep(self, request, key):
        self.kept.append((request, key))

    def missing(self):
        return [1]


class Late:
    """An MPI request that is complete at its test of this number, counted from 0."""

    def __init__(self, at):
        self.at, self.tests = at, 0

    def Test(self):
        self.tests += 1
        return self.tests > self.at


@pytest.fixture
def did(monkeypatch):
    """What a wait does beside its tests, each with its effect on the clock."""
    done, clock = [], SimpleNamespace(s=100.0)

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
    monkeypatch.setattr(requests.host, "has_spare_core", lambda: False)
    return done


def test_what_is_soon_complete_is_polled_for(did):
    for at in (0, 1, POLLS - 1):
        transport, request = Transport(), Late(at)
        MpiRequest(request, transport, "a send", ("key", 1)).wait()
        assert request.tests == at + 1
        assert transport.kept == [(request, ("key", 1))]
        assert transport.waited_s == transport.waiting_since == 0
    assert did == []


def test_then_the_core_is_yielded_for_a_millisecond_and_then_slept_on(did):
    MpiRequest(Late(POLLS + 7), Transport(), "a send").wait()
    assert did == ["yield"] * 4 + [NAP_S] * 3
    assert YIELD_S == 0.001
    assert NAP_S == 0.0001


@pytest.mark.parametrize("spare", [False, True])
def test_beside_computation_it_naps_from_the_start_longer_each_time_unless_there_is_a_core_for_both(did, monkeypatch, spare):
    monkeypatch.setattr(requests.background, "computing", True)
    monkeypatch.setattr(requests.host, "has_spare_core", lambda: spare)
    late = Late(POLLS + 8 if spare else 8)
    MpiRequest(late, Transport(), "a send").wait()
    naps = [OVERLAP_NAP_S / 16, OVERLAP_NAP_S / 8, OVERLAP_NAP_S / 4, OVERLAP_NAP_S / 2, *[OVERLAP_NAP_S] * 3]
    assert did == (["yield"] * 4 + [NAP_S] * 4 if spare else naps)
    assert OVERLAP_NAP_S == 0.0004


@pytest.mark.parametrize("what, counts", [(requests.AGREEMENT, True), ("a send", False)])
def test_only_waits_for_others_to_come_are_counted(did, what, counts):
    transport, since = Transport(), []
    transport.waited_s = 5.0

    class Seen(Late):
        def Test(self):
            since.append(transport.waiting_since)
            return super().Test()

    MpiRequest(Seen(POLLS + 5), transport, what).wait()
    assert transport.waited_s == pytest.approx(5.0 + counts * (1.2 * YIELD_S + NAP_S))
    assert set(since[:POLLS]) == {0.0}
    assert set(since[POLLS:]) == {100.0}
    assert transport.waiting_since == 0


@pytest.mark.parametrize("beside", [False, True])
def test_after_the_time_limit_it_is_an_error(did, monkeypatch, beside):
    monkeypatch.setattr(requests.background, "computing", beside)
    transport, asked = Transport(), []
    transport.timeout_s = 0.004

    def error(*arguments):
        asked.append(arguments)
        return ZeroDivisionError("in vain")

    monkeypatch.setattr(timeouts, "stall_error", error)
    with pytest.raises(ZeroDivisionError):
        MpiRequest(Late(10**6), transport, "a send").wait()
    assert asked == [(transport, "a send", transport.missing)]
    assert 0.004 < sum(0.3 * YIELD_S if one == "yield" else one for one in did) < 0.006
    assert transport.waiting_since == 0


def test_while_it_waits_messages_that_are_expected_go_on(did, monkeypatch):
    begun = []
    monkeypatch.setattr(requests, "start_expected", begun.append)
    transport = Transport()
    transport.expected = {"place": ["ahead"]}
    MpiRequest(Late(POLLS + 2), transport, "a send").wait()
    assert begun == [transport.expected] * (POLLS + 3)


def test_a_complete_request_is_put_by_once_and_tested_no_more():
    transport, request = Transport(), Late(1)
    one = MpiRequest(request, transport, "a send", ("key",))
    assert [one.done() for _ in range(4)] == [False, True, True, True]
    assert request.tests == 2
    assert transport.kept == [(request, ("key",))]
    MpiRequest(Late(0), transport, "a send").wait()
    assert len(transport.kept) == 1


@pytest.mark.parametrize("failed", [False, True])
def test_errors_of_failed_ranks_are_told_from_others(monkeypatch, failed):
    def Test():
        raise Failure("from MPI")

    monkeypatch.setattr(ulfm, "is_failure", lambda MPI, error: failed)
    with pytest.raises(RankFailed if failed else Failure, match="rank 3 waited in a send" if failed else "from MPI"):
        MpiRequest(SimpleNamespace(Test=Test), Transport(), "a send").done()
