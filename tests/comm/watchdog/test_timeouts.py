"""The warning of a long wait and the report at its timeout, with a fake watchdog; test_stall.py
uses real processes.
"""

import socket
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.watchdog import election, stacks, timeouts, watch
from hpcai.errors import RankFailed, StallError, UsageError
from tests.support.clock import Clock


@pytest.fixture(autouse=True)
def quiet(monkeypatch):
    monkeypatch.delenv("HPCAI_TIMEOUT_S", raising=False)
    monkeypatch.setattr(timeouts.policy, "limit_s", None)
    monkeypatch.setattr(timeouts.policy, "is_rank_failure", False)
    monkeypatch.setattr(watch, "watch", None)
    monkeypatch.setattr(stacks, "timed_out", {})


def test_set_timeout_overrides_the_variable_which_overrides_five_minutes(monkeypatch):
    assert timeouts.timeout_s() == 300
    monkeypatch.setenv("HPCAI_TIMEOUT_S", "7")
    assert timeouts.timeout_s() == 7
    for seconds in (3, 0.5, np.float32(2), np.int8(9)):
        assert timeouts.set_timeout(seconds) == timeouts.timeout_s() == seconds
        assert type(timeouts.timeout_s()) is float
    for wrong in (True, "3", None, 0, -1, float("nan"), float("inf"), 1e12):
        with pytest.raises(UsageError, match="set_timeout expected"):
            timeouts.set_timeout(wrong)
    assert timeouts.timeout_s() == 9


def member(rank, ranks=(0, 2, 4, 6), missing=None, waiting_since=0.0, calls=3, path=(1, 0)):
    """A communicator of which this is `rank`, of the world's."""
    transport = SimpleNamespace(ranks=list(ranks), rank=list(ranks).index(rank), timeout_s=8.0)
    return SimpleNamespace(
        transport=transport,
        missing=lambda: missing,
        waiting_since=waiting_since,
        calls=calls,
        path=path,
    )


def waits(comm, waited_s=3.0, timeout_s=8.0):
    """The answer of a rank that waits in this communicator."""
    call = {
        "text": "barrier (call 1)",
        "place": "p.py:1 main",
        "path": list(comm.path),
        "ranks": "ranks 0, 2",
    }
    call |= {"waited_s": waited_s, "timeout_s": timeout_s}
    return watch.RankAnswer({"calls": [call], "stacks": [], "made": 1}, True, "", PLACE)


HOST = socket.gethostname()
PLACE = SimpleNamespace(host=HOST, pid=77, port=5000)
WORKS = watch.RankAnswer(
    {"calls": [], "stacks": [["MainThread", ["p.py:9 busy"]]], "made": 1}, True, "", PLACE
)
DEAD = watch.RankAnswer(None, False, "gone", PLACE)
SILENT = watch.RankAnswer(None, False, "S", SimpleNamespace(host=HOST, pid=77, port=0))


class Watched:
    """A watch of 8 ranks of which those in `answers` say that, and the others that they wait in
    `comm`.
    """

    def __init__(self, rank, comm, answers=()):
        self.rank = rank
        self.size = 8
        self.comm = comm
        self.answers = dict(answers)
        self.asked = []
        self.processes = {rank: self.answers.get(rank, WORKS).process for rank in range(8)}
        self.layout = NodeLayout.of_sizes([8])
        self.job_ranks = ()
        self.family = [comm]

    def ask_twice(self, ranks):
        return self.ask(ranks)

    def ask(self, ranks):
        self.asked.append(list(ranks))
        return {rank: self.answers.get(rank, waits(self.comm)) for rank in ranks}


@pytest.mark.parametrize(
    "late, arrived", [([0, 2], False), ([0], True), ([6], True), (None, False)]
)
def test_shared_memory_may_show_that_a_lower_rank_waits(late, arrived):
    assert timeouts._lower_rank_arrived(SimpleNamespace(rank=4), member(4), late) is arrived


@pytest.mark.parametrize(
    "rank, answers, leads, queried",
    [
        (0, {}, True, []),
        (3, {}, False, [[2]]),
        (3, {2: WORKS}, False, [[2], [0, 1]]),
        (3, {0: WORKS, 1: SILENT, 2: DEAD}, True, [[2], [0, 1]]),
        (1, {0: waits(member(0, path=(9,)))}, False, [[0]]),
        (1, {0: waits(member(0), waited_s=2.0)}, True, [[0]]),
        (1, {0: waits(member(0), timeout_s=timeouts.ENDLESS_S)}, True, [[0]]),
    ],
)
def test_the_lowest_rank_that_times_out_soon_leads(rank, answers, leads, queried):
    watched = Watched(rank, member(0), answers)
    assert election.is_lowest(watched, timeouts._is_due) is leads
    assert watched.asked == queried


@pytest.mark.parametrize(
    "lower, naps, reports", [({}, timeouts.ELECTIONS, False), ({0: WORKS, 1: WORKS}, 1, True)]
)
def test_in_a_large_job_a_rank_reports_only_if_no_lower_rank_does(
    at_limit, monkeypatch, lower, naps, reports
):
    monkeypatch.setattr(timeouts, "FEW_RANKS", 4)
    comm = member(2, missing=[2])
    watched = Watched(2, comm, lower)
    error, slept = at_limit(comm, watched)
    assert slept == [timeouts.PATIENCE_S] * naps
    assert (list(range(8)) in watched.asked) == reports
    assert (
        "for rank 4, which did not come" if reports else "a lower rank has timed out too"
    ) in str(error)


def test_the_warning_names_a_silent_rank_for_which_the_late_ranks_wait(monkeypatch, capsys):
    comm = member(0, waiting_since=100.0)
    text = warn(
        monkeypatch, capsys, comm, Watched(0, comm, {4: waits(member(4, path=(9,))), 5: DEAD})
    )
    assert text.startswith("hpcai: rank 4 kept others waiting")
    assert (
        f"main. rank 5: dead: process 77 on {HOST} has ended; rank 4: waiting 3.0 s in barrier"
        in text
    )


@pytest.mark.parametrize(
    "timeout_s, limit_s, again_s",
    [(300.0, 30.0, 5.0), (3000.0, 30.0, 5.0), (100.0, 10.0, 2.5), (5.0, 1.0, 0.25)],
)
def test_each_wait_warns_once_after_a_tenth_of_the_timeout(
    monkeypatch, timeout_s, limit_s, again_s
):
    timeouts.set_timeout(timeout_s)
    clock = SimpleNamespace(s=1000.0)
    warned = []

    class Thread:
        def __init__(self, target, args, daemon, name):
            assert name.startswith(stacks.WATCHDOG_THREADS)
            assert daemon
            self.start = lambda: warned.append(args[0])

    monkeypatch.setattr(timeouts, "time", SimpleNamespace(monotonic=lambda: clock.s))
    monkeypatch.setattr(timeouts.askers, "threading", SimpleNamespace(Thread=Thread))
    comm = member(2, waiting_since=1000.0 - limit_s)
    idle = member(2, path=())
    warnings = timeouts._Warnings(SimpleNamespace(family=[idle, comm]))
    assert warnings.look() == again_s
    assert warned == []
    clock.s += 1
    for _ in range(2):
        assert warnings.look() == again_s
        assert warned == [comm]
    comm.calls += 1
    comm.waiting_since = 0.0
    warnings.look()
    assert warned == [comm]
    comm.waiting_since = 1.0
    warnings.look()
    assert warned == [comm, comm]


def test_a_suspension_counts_as_one_second_of_waiting(monkeypatch):
    clock = SimpleNamespace(s=100.0)
    transport = SimpleNamespace(waiting_since=0.0, waited_s=3.0)
    monkeypatch.setattr(timeouts, "time", SimpleNamespace(monotonic=lambda: clock.s))
    seen = []
    with timeouts.TimedWait(transport, for_late=True) as wait:
        for pause_s in (0.25, 1.0, 500.0, 0.5, 2.0):
            clock.s += pause_s
            seen.append(wait.seconds())
        assert clock.s - transport.waiting_since == seen[-1]
        clock.s += 0.5
        wait.moved()
        clock.s += 0.25
        assert wait.seconds() == 0.25
    assert seen == [0.25, 1.25, 2.25, 2.75, 3.75]
    assert (transport.waiting_since, transport.waited_s) == (0.0, 3.0 + 4.5)


def warn(monkeypatch, capsys, comm, watched, in_call=True):
    call = (
        stacks.ActiveCall("barrier (call 1)", "p.py:1 main", comm, comm.transport)
        if in_call
        else None
    )
    monkeypatch.setattr(timeouts, "time", SimpleNamespace(monotonic=lambda: 112.3))
    warnings = timeouts._Warnings(watched)
    monkeypatch.setattr(warnings, "_call", lambda queried: {id(comm): call}[id(queried)])
    warnings._warn(comm)
    return capsys.readouterr().err


@pytest.mark.parametrize("outlived, end", [(False, "The job ends"), (True, "It counts as failed")])
@pytest.mark.parametrize("missing", [[2, 3], None])
def test_the_warning_says_who_keeps_whom_waiting(monkeypatch, capsys, outlived, end, missing):
    monkeypatch.setattr(timeouts.policy, "is_rank_failure", outlived)
    comm = member(0, missing=missing, waiting_since=100.0)
    watched = Watched(0, comm, {4: WORKS, 6: DEAD})
    assert warn(monkeypatch, capsys, comm, watched) == (
        "hpcai: ranks 4, 6 kept others waiting for 12 s in barrier (call 1) at p.py:1 main. "
        f"rank 6: dead: process 77 on {HOST} has ended; rank 4: alive and at work at p.py:9 busy. "
        f"{end} when a wait reaches 8 s.\n"
    )
    assert watched.asked == ([[4, 6]] if missing else [[0, 2, 4, 6]])


@pytest.mark.parametrize(
    "why",
    [
        "another leads",
        "they came",
        "the wait ended",
        "the call ended",
        "only those that cannot say",
    ],
)
def test_no_warning_without_a_late_rank(monkeypatch, capsys, why):
    rank = 2 if why == "another leads" else 0
    answers = (
        {} if why == "they came" else {4: SILENT if why == "only those that cannot say" else WORKS}
    )
    comm = member(rank, waiting_since=0.0 if why == "the wait ended" else 100.0)
    assert (
        warn(monkeypatch, capsys, comm, Watched(rank, comm, answers), why != "the call ended") == ""
    )


def test_the_call_is_that_of_the_thread_that_waits_in_this_communicator(monkeypatch):
    comm = member(0)
    other = member(2)
    calls = [
        None,
        stacks.ActiveCall("x", "", other, other.transport),
        stacks.ActiveCall("y", "", comm, comm.transport),
    ]
    monkeypatch.setattr(stacks, "copy_stacks", lambda: dict(enumerate(range(3))))
    monkeypatch.setattr(timeouts.stacks, "current", lambda frame, family: calls[frame])
    assert timeouts._Warnings(None)._call(comm) is calls[2]
    assert timeouts._Warnings(None)._call(member(4)) is None


@pytest.fixture
def at_limit(monkeypatch):
    """An error at the limit of a wait, of this call, as the watch has it; and for how long it left
    the report to others.
    """

    def error(comm, watched, peer=None, missing=lambda: [1], in_call=True):
        naps = []
        call = (
            stacks.ActiveCall("barrier (call 1)", "p.py:1 main", comm, comm.transport, peer)
            if in_call
            else None
        )
        monkeypatch.setattr(timeouts.watch, "watch", watched)
        monkeypatch.setattr(timeouts.stacks, "current", lambda frame, family: call)
        monkeypatch.setattr(timeouts, "time", SimpleNamespace(sleep=naps.append))
        return timeouts.stall_error(comm.transport, "a wait", missing), naps

    return error


@pytest.mark.parametrize(
    "rank, missing, answers, late, naps",
    [
        (0, [1], {2: WORKS}, "rank 2", []),
        (2, [2], {4: WORKS}, "rank 4", [timeouts.PATIENCE_S]),
        (0, None, {4: WORKS, 6: DEAD, 7: DEAD}, "ranks 4, 6", []),
        (2, None, {4: WORKS}, "rank 4", [timeouts.PATIENCE_S]),
    ],
)
def test_at_the_timeout_the_lowest_waiting_rank_asks_first(
    at_limit, rank, missing, answers, late, naps
):
    comm = member(rank, missing=missing)
    watched = Watched(rank, comm, answers)
    error, slept = at_limit(comm, watched)
    lines = str(error).splitlines()
    assert type(error) is StallError
    assert (
        lines[0]
        == f"rank {rank} waited 8 s in barrier (call 1) at p.py:1 main for {late}, which did not come"
    )
    assert any("alive and at work (collectives called so far: 1)" in line for line in lines)
    assert "wait longer than 8 s" in lines[-1]
    assert watched.asked[-1] == list(range(8))
    assert slept == naps
    assert stacks.timed_out[threading.get_ident()][1]["waited_s"] == 8.0


def test_the_peer_of_a_message_is_the_late_rank(at_limit):
    comm = member(2, missing=[])
    error, _ = at_limit(comm, Watched(2, comm), peer=3)
    assert "for rank 6, which did not come" in str(error)


def test_if_all_ranks_wait_the_report_blames_a_message(at_limit):
    comm = member(0)
    error, _ = at_limit(comm, Watched(0, comm))
    assert "at p.py:1 main for a message, though all ranks wait" in str(error)


def test_if_no_rank_can_be_asked_the_transport_names_the_missing_ranks(at_limit):
    comm = member(0, missing=[3])
    watched = Watched(0, comm, dict.fromkeys(range(1, 8), SILENT))
    error, _ = at_limit(comm, watched, missing=lambda: [1, 2])
    assert "for ranks 2, 4, which did not come" in str(error)
    watched.answers[5] = WORKS
    assert "for rank 6, which did not come" in str(at_limit(comm, watched)[0])


@pytest.mark.parametrize("lacks", ["watch", "call"])
def test_without_a_watchdog_or_a_call_the_transport_names_the_missing_ranks(at_limit, lacks):
    comm = member(2)
    watched = None if lacks == "watch" else Watched(2, comm)
    error, naps = at_limit(comm, watched, missing=lambda: [0, 3], in_call=lacks != "call")
    where = "a wait" if lacks == "call" else "barrier (call 1) at p.py:1 main"
    assert str(error) == f"rank 2 waited 8 s in {where} for ranks 0, 6, which did not come"
    assert naps == []


def test_for_a_message_without_a_communicator_the_transport_names_the_missing_ranks(
    at_limit, monkeypatch
):
    comm = member(2)
    at_limit(comm, Watched(2, comm))
    call = stacks.ActiveCall("a send", "p.py:1 main", None, comm.transport, 1)
    monkeypatch.setattr(timeouts.stacks, "current", lambda frame, family: call)
    error = timeouts.stall_error(comm.transport, "a wait", lambda: [0])
    assert str(error) == "rank 2 waited 8 s in a send at p.py:1 main for rank 0, which did not come"


@pytest.mark.parametrize(
    "in_call, where", [(True, "barrier (call 1) at p.py:1 main"), (False, "a wait")]
)
def test_an_elastic_timeout_kills_frozen_ranks_and_is_a_rank_failure(
    at_limit, monkeypatch, in_call, where
):
    ended = []
    monkeypatch.setattr(timeouts.watch, "kill_frozen", ended.append)
    timeouts.survive_timeouts()
    error, _ = at_limit(member(2), None, in_call=in_call)
    assert type(error) is RankFailed
    assert str(error) == f"rank 2 timed out after 8 s in {where}"
    assert ended == [where]


def test_a_world_of_one_is_not_watched(monkeypatch):
    did = []
    monkeypatch.setattr(timeouts.watch, "stop", lambda: did.append("stop"))
    monkeypatch.setattr(timeouts.watch, "start", lambda world: did.append("start") or watched)
    watched = SimpleNamespace(look=None)
    timeouts.start_watchdog(SimpleNamespace(size=1))
    assert did == ["stop"]
    timeouts.start_watchdog(SimpleNamespace(size=2))
    assert did == ["stop", "start"]
    assert watched.look.__self__.watcher is watched
    assert watched.look.__func__ is timeouts._Warnings.look


@pytest.mark.parametrize("outlived", [False, True])
def test_elastic_ranks_fail_together_if_the_watchdog_cannot_start(monkeypatch, outlived):
    def start(world):
        raise RankFailed("rank 0 timed out after 8 s")

    revoked = []
    monkeypatch.setattr(timeouts.watch, "start", start)
    if outlived:
        timeouts.survive_timeouts()
    timeouts.start_watchdog(
        SimpleNamespace(size=2, transport=SimpleNamespace(revoke=lambda: revoked.append(True)))
    )
    assert bool(revoked) == outlived


@pytest.mark.parametrize("ended, naps", [(0, [10]), (4, [])])
def test_a_rank_delays_its_report_if_a_lower_rank_has_ended(at_limit, ended, naps):
    """That rank may have reported the same stall, and the job may be about to end."""
    comm = member(2)
    _, slept = at_limit(comm, Watched(2, comm, {0: WORKS, 1: WORKS} | {ended: DEAD}))
    assert slept == naps


@pytest.mark.parametrize(
    "hosts, rank, rounds",
    [
        ("aaa", 2, [[1], [0]]),
        ("abababa", 3, [[1], [0, 2]]),
        ("aab", 1, [[0]]),
        (range(12), 11, [[10], [*range(2, 10)], [0, 1]]),
    ],
)
def test_lower_ranks_are_asked_nearest_first_and_in_growing_rounds(hosts, rank, rounds):
    assert list(election._lower_ranks(NodeLayout(hosts), rank)) == rounds


@pytest.mark.parametrize("size, takes_over, waited_s", [(32, True, 10), (33, False, 90)])
def test_up_to_32_ranks_each_make_their_own_report(monkeypatch, size, takes_over, waited_s):
    clock = Clock(monkeypatch, timeouts)
    watched = Watched(2, member(2))
    watched.size = size
    assert (timeouts._takes_over(watched), sum(clock.naps)) == (takes_over, waited_s)


@pytest.mark.parametrize(
    "path, waited_s, timeout_s, warns",
    [
        ([1, 0], 1, 300, True),
        ([1, 0], 99, timeouts.ENDLESS_S, False),
        ([], 15, 300, False),
        ([], 16, 300, True),
    ],
)
def test_a_lower_rank_warns_of_the_same_wait_or_of_one_half_as_long(
    path, waited_s, timeout_s, warns
):
    call = {"path": path, "waited_s": waited_s, "timeout_s": timeout_s}
    assert timeouts._would_warn(member(2), call) is warns


def test_a_guests_wait_for_an_ended_rank_times_out_within_a_second(monkeypatch):
    Clock(monkeypatch, timeouts)
    limits = []
    family = [member(2, waiting_since=since) for since in (97.5, 50)]
    for comm in family:
        comm.limit_waits = limits.append
    monkeypatch.setattr(watch, "guests", [Mock(family=family)])
    timeouts._Warnings(watch.guests[0]).look()
    assert limits == [3, 8]


@pytest.mark.parametrize(
    "paused_s, timeout_s, warns",
    [(6, 300, True), (6.5, 300, False), (0, timeouts.ENDLESS_S, False)],
)
def test_neither_a_suspension_nor_an_endless_wait_is_warned_of(
    monkeypatch, paused_s, timeout_s, warns
):
    clock = Clock(monkeypatch, timeouts)
    monkeypatch.setattr(timeouts.askers, "threading", Mock())
    comm = member(2, waiting_since=1.0)
    comm.transport.timeout_s = timeout_s
    warnings = timeouts._Warnings(Mock(family=[comm]))
    clock.sleep(paused_s)
    assert (warnings.look(), timeouts.askers.threading.Thread.called) == (5, warns)


def test_the_warning_names_hosts_if_there_are_two(monkeypatch, capsys):
    comm = member(0, waiting_since=100.0)
    watched = Watched(0, comm, {4: WORKS._replace(process=Mock(host="n7"))})
    assert "rank 4 on n7: alive" in warn(monkeypatch, capsys, comm, watched)


def test_a_rank_counts_as_waiting_for_as_long_as_it_reports(at_limit, monkeypatch):
    def since(*arguments):
        return stacks.timed_out[threading.get_ident()][0]

    clock = Clock(monkeypatch, stacks)
    monkeypatch.setattr(timeouts, "_report", since)
    error, _ = at_limit(member(0), Watched(0, member(0)))
    assert (str(error), since()) == ("inf", clock.now)


@pytest.mark.parametrize("job_ranks, noted", [([3], None), ([0, 1], ()), ([1, 0], [1, 0])])
def test_a_guest_notes_its_ranks_in_the_job_if_they_differ(monkeypatch, job_ranks, noted):
    watcher = Mock(job_ranks=None)
    monkeypatch.setattr(watch, "start_guest", lambda world: watcher)
    timeouts.start_guest_watchdog(Mock(size=len(job_ranks)), job_ranks)
    assert watcher.job_ranks == noted


def test_two_waits_on_one_transport_keep_their_own_times(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr(timeouts, "time", clock)
    transport = SimpleNamespace(waiting_since=0.0)
    now = 1000.0
    with timeouts.TimedWait(transport) as for_message:
        now += 0.25
        with timeouts.TimedWait(transport) as for_collective:
            now += 0.25
            assert (for_message.seconds(), for_collective.seconds()) == (0.5, 0.25)
        assert (for_message.seconds(), transport.waiting_since) == (0.5, 1000)
    assert transport.waiting_since == 0
