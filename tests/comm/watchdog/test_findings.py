"""The text of a stall report: every state of a silent rank, and every kind of answer."""

from types import SimpleNamespace

import pytest

from hpcai.comm.launch.host import Process
from hpcai.comm.watchdog import findings
from hpcai.comm.watchdog.answers import SILENT_HOST, UNASKED, RankAnswer, packed

REMOTE = Process("node7", "boot", "pids", 4711, "99", 5000, ("10.0.0.7",))
SILENT = REMOTE._replace(port=0)
STACK = [f"program.py:{line} busy" for line in (10, 20)]


def doing(text="allreduce of float64[3] (call 2)", ranks="ranks 0, 1", waited_s=0.0, path=()):
    return {
        "text": text,
        "place": "program.py:9 main",
        "path": list(path),
        "ranks": ranks,
        "waited_s": waited_s,
    }


def answered(*calls, stacks=(("MainThread", STACK),), count=0):
    return RankAnswer(
        {"calls": list(calls), "stacks": [list(stack) for stack in stacks], "made": count},
        True,
        "",
        REMOTE,
    )


@pytest.mark.parametrize(
    "answer, words",
    [
        (
            RankAnswer(None, False, "T", REMOTE),
            "frozen: process 4711 on node7 is stopped (state T, as by SIGSTOP)",
        ),
        (
            RankAnswer(None, True, "t", REMOTE),
            "frozen: process 4711 on node7 is stopped (state t, as by SIGSTOP)",
        ),
        (
            RankAnswer(None, False, "T", SILENT),
            "frozen: process 4711 on node7 is stopped (state T, as by SIGSTOP)",
        ),
        (RankAnswer(None, False, "gone", REMOTE), "dead: process 4711 on node7 has ended"),
        (RankAnswer(None, True, "Z", SILENT), "dead: process 4711 on node7 has ended"),
        (RankAnswer(None, False, "X", REMOTE), "dead: process 4711 on node7 has ended"),
        (
            RankAnswer(None, True, "D", REMOTE),
            "frozen in I/O: process 4711 on node7 waits for a device (state D)",
        ),
        (
            RankAnswer(None, False, "D", SILENT),
            "frozen in I/O: process 4711 on node7 waits for a device (state D)",
        ),
        (
            RankAnswer(None, False, "S", SILENT),
            "silent: it could open no socket by which to answer; process 4711 on node7 is in "
            "state S",
        ),
        (RankAnswer(None, False, "", SILENT), "silent: it could open no socket by which to answer"),
        (
            RankAnswer(None, True, "R", REMOTE),
            "silent: process 4711 on node7 lives (state R) but does not answer; native code may "
            "keep Python's lock",
        ),
        (
            RankAnswer(None, False, "S"),
            "silent: its process lives (state S) but does not answer; native code may keep "
            "Python's lock",
        ),
        (
            RankAnswer(None, True, "", REMOTE),
            "frozen or overloaded: node7 takes calls, but process 4711 on node7 does not answer",
        ),
        (
            RankAnswer(None, True),
            "frozen or overloaded: its host takes calls, but its process does not answer",
        ),
        (
            RankAnswer(None, False, "", REMOTE),
            "dead or unreachable: no connection to process 4711 on node7",
        ),
        (
            RankAnswer(None, False, UNASKED, REMOTE),
            "not asked: the report ran out of time or descriptors",
        ),
        (
            RankAnswer(None, False, SILENT_HOST, SILENT),
            "silent: it could open no socket by which to answer",
        ),
        (RankAnswer(None), "dead or unreachable: no connection to its process"),
    ],
)
def test_a_rank_that_gave_no_answer(answer, words):
    for short in (False, True):
        assert findings.grouped({3: answer}, [3], short) == [(words, [3])]


@pytest.mark.parametrize(
    "answer, long, short",
    [
        (
            answered(doing(waited_s=2.04)),
            "waiting 2.0 s in allreduce of float64[3] (call 2) of ranks 0, 1 at program.py:9 main",
            None,
        ),
        (
            answered(doing("split (call 1)"), doing(waited_s=0.5)),
            "waiting 0.5 s in allreduce of float64[3] (call 2) of ranks 0, 1 at program.py:9 main",
            None,
        ),
        (
            answered(
                doing(waited_s=1.0, ranks="ranks 4-6"),
                doing("barrier (call 9)", waited_s=3.0),
                stacks=(),
            ),
            "waiting 1.0 s in allreduce of float64[3] (call 2) of ranks 4-6 at program.py:9 main",
            None,
        ),
        (
            answered(doing(), doing("barrier (call 9)"), count=1234),
            "alive and at work (collectives called so far: 1,234)\n"
            "  in MainThread: program.py:10 busy\n    called by program.py:20 busy",
            "alive, in allreduce of float64[3] (call 2) of ranks 0, 1 at program.py:9 main",
        ),
        (
            answered(stacks=[("MainThread", STACK), ("other", STACK[1:])]),
            "alive and at work (collectives called so far: 0)\n"
            "  in MainThread: program.py:10 busy\n"
            "    called by program.py:20 busy\n"
            "  in other: program.py:20 busy",
            "alive and at work at program.py:10 busy",
        ),
        (
            answered(stacks=[("MainThread", [])]),
            "alive and at work (collectives called so far: 0)\n  in MainThread: ",
            "alive and at work at an unknown place",
        ),
        (
            answered(stacks=()),
            "alive and at work (collectives called so far: 0)",
            "alive and at work at an unknown place",
        ),
    ],
)
def test_a_rank_that_answered(answer, long, short):
    assert findings.grouped({0: answer}, [0]) == [(long, [0])]
    assert findings.grouped({0: answer}, [0], short=True) == [(short or long, [0])]


def test_ranks_that_say_the_same_stand_together_with_the_longest_wait():
    answers = {
        0: answered(doing(waited_s=1.0)),
        1: answered(doing("barrier (call 1)", waited_s=9.0)),
        2: answered(doing(waited_s=3.0)),
        3: answered(doing(waited_s=2.0)),
    }
    place = "of ranks 0, 1 at program.py:9 main"
    assert findings.grouped(answers, [3, 2, 1, 0]) == [
        (f"waiting 3.0 s in allreduce of float64[3] (call 2) {place}", [3, 2, 0]),
        (f"waiting 9.0 s in barrier (call 1) {place}", [1]),
    ]
    assert findings.grouped(answers, []) == []


def test_late_ranks_are_the_members_that_do_not_wait_in_this_communicator():
    waits = {"waited_s": 1.0, "path": (1, 0)}
    answers = {
        9: answered(),
        6: RankAnswer(None, False, UNASKED),
        5: answered(doing(**waits)),
        4: answered(doing(path=(1, 0))),
        3: answered(doing(waited_s=1.0)),
        2: RankAnswer(None),
        1: answered(doing(path=(1, 0)), doing(waited_s=1.0), doing(**waits)),
        0: answered(),
    }
    comm = SimpleNamespace(path=(1, 0), transport=SimpleNamespace(ranks=range(1, 7)))
    assert findings.late(answers, comm) == [2, 3, 4]


def test_the_report_begins_with_the_likely_causes_and_ends_with_advice(monkeypatch):
    monkeypatch.setattr(findings.socket, "gethostname", lambda: "node7")
    answers = {
        0: answered(doing(waited_s=1.0)),
        1: answered(stacks=()),
        2: RankAnswer(None),
        3: answered(stacks=()),
    }
    waiting = "waiting 1.0 s in allreduce of float64[3] (call 2) of ranks 0, 1 at program.py:9 main"
    work = "alive and at work (collectives called so far: 0)"
    dead = "dead or unreachable: no connection to its process"
    advice = (
        "if only slow, wait longer than 2.5 s: --stall-timeout of hpcai.train, or $HPCAI_TIMEOUT_S"
    )
    assert findings.report(answers, [1, 2, 3], 2.5) == [
        f"rank 2: {dead}",
        f"ranks 1, 3: {work}",
        f"rank 0: {waiting}",
        f"ranks 1, 3 answered, so they are alive; {advice}",
    ]
    assert findings.report(answers, [2], 2.5) == [
        f"rank 2: {dead}",
        f"ranks 1, 3: {work}",
        f"rank 0: {waiting}",
    ]
    assert findings.report(answers, [3], 2.5)[-1] == f"rank 3 answered, so it is alive; {advice}"


@pytest.mark.parametrize("more", [0, 1, 2])
def test_only_so_many_different_answers_are_shown(more):
    answers = {rank: answered(count=rank) for rank in range(16 + more)}
    lines = findings.report(answers, [], 1.0)
    assert len([line for line in lines if ": alive and at work" in line]) == 16
    assert lines[16:] == ([f"and {more} other answers, not shown"] if more else [])


@pytest.mark.parametrize(
    "answer, ended",
    [
        (answered(), False),
        (RankAnswer(None, False, "gone", REMOTE), True),
        (RankAnswer(None, True, "Z", REMOTE), True),
        (RankAnswer(None, False, "T", REMOTE), False),
        (RankAnswer(None, True, "", REMOTE), False),
        (RankAnswer(None, False, "", REMOTE), True),
        (RankAnswer(None, False, "", SILENT), False),
        (RankAnswer(None), False),
        (RankAnswer(None, False, UNASKED, REMOTE), False),
        (RankAnswer(None, False, SILENT_HOST, REMOTE), False),
    ],
)
def test_which_ranks_seem_to_have_ended(answer, ended):
    assert findings.seems_ended(answer) == ended


def test_a_contact_relays_equal_answers_once_with_the_longest_wait():
    waiting = [answered(doing(waited_s=seconds), count=seconds) for seconds in (1, 3)]
    working = [answered(), answered(count=1), answered()]
    others = [RankAnswer(None), RankAnswer(None), answered(doing("barrier", waited_s=2))]
    entries = packed(dict(enumerate([*waiting, *working, *others])))
    assert [entry["ranks"] for entry in entries] == [[1, 0], [7], [2, 4], [3], [5], [6]]
    assert entries[0]["snapshot"] == waiting[1].snapshot


@pytest.mark.parametrize(
    "reached, unreached, state, is_cut_off",
    [
        ("a", "bc", "", True),
        ("a", "ab", "", False),
        ("ad", "bc", "", False),
        ("a", "bc", "gone", False),
    ],
)
def test_a_firewall_is_suspected_if_several_hosts_and_all_others_are_unreached(
    reached, unreached, state, is_cut_off
):
    answers = [RankAnswer(None, True, "", REMOTE._replace(host=name)) for name in reached]
    answers += [RankAnswer(None, False, state, REMOTE._replace(host=name)) for name in unreached]
    assert ("firewall" in findings.report(dict(enumerate(answers)), [], 1)[-1]) == is_cut_off


def test_two_silent_hosts_share_a_line():
    answers = {
        rank: RankAnswer(None, True, "", REMOTE._replace(host=f"n{rank}")) for rank in (0, 1)
    }
    assert findings.report(answers, [], 1) == [
        "ranks 0, 1 on 2 hosts (n[0-1]): frozen or overloaded: each host takes calls, but each "
        "rank's process does not answer"
    ]
