"""Asking and answering, among ranks as threads of this process: each has a watch with a port of its
own.
"""

import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.launch import host, keyed
from hpcai.comm.watchdog import askers, findings, stacks, watch
from hpcai.comm.watchdog.answers import LEFT, SILENT_HOST, UNASKED, RankAnswer
from tests.support.clock import Clock
from tests.support.command import environment, wait_for
from tests.support.nodes import on_nodes


def watching(size, program):
    """Run `program(comm, its watch)` on ranks as threads."""

    def body(comm):
        watcher = watch.Watch(comm)
        comm.barrier()
        try:
            return program(comm, watcher)
        finally:
            comm.barrier()
            watcher.close()

    return threads.run(size, body)


def called(watcher, key):
    """What a caller with this key is answered."""
    with socket.create_connection(
        ("127.0.0.1", watcher.listener.getsockname()[1]), timeout=5
    ) as peer:
        peer.settimeout(5)
        watch.Watch._send_request(SimpleNamespace(key=key), peer, {"ranks": []}, 5)
        try:
            return keyed.receive(peer, watch.ANSWER_BYTES, 5, exact=False)
        except ConnectionResetError:  # closed with the request unread
            return b""


def test_a_rank_tells_its_collectives_and_its_stack():
    def program(comm, watcher):
        comm.allreduce(np.ones(3))
        comm.barrier()
        return watcher.ask_twice([1])[1] if comm.rank == 0 else None

    answer = watching(2, program)[0]
    assert answer.reached
    assert answer.snapshot["rank"] == 1
    assert answer.snapshot["made"] >= 2
    assert any("test_watch.py" in line for _, lines in answer.snapshot["stacks"] for line in lines)


def test_a_peer_without_the_key_gets_no_answer():
    def program(comm, watcher):
        return (
            called(watcher, watcher.key),
            called(watcher, bytes(32)),
            called(watcher, watcher.key),
        )

    right, wrong, again = watching(1, program)[0]
    assert json.loads(right)["rank"] == json.loads(again)["rank"] == 0
    assert wrong == b""


def test_a_caller_that_says_nothing_holds_nobody_up():
    def program(comm, watcher):
        if comm.rank:
            return None
        with socket.create_connection(("127.0.0.1", watcher.processes[1].port)):
            return watcher.ask_twice([1])[1].snapshot["rank"]

    assert watching(2, program)[0] == 1


@pytest.mark.slow
def test_a_rank_that_answers_too_late_is_asked_once_more(monkeypatch):
    tell = stacks.snapshot
    questions = []

    def slowly(family):
        questions.append(1)
        if len(questions) == 1:
            time.sleep(watch.ANSWER_S + 0.5)
        return tell(family)

    def program(comm, watcher):
        return watcher.ask_twice([1])[1] if comm.rank == 0 else None

    monkeypatch.setattr(stacks, "snapshot", slowly)
    monkeypatch.setattr(watch, "AGAIN_S", 60.0)
    assert watching(2, program)[0].snapshot["rank"] == 1


@pytest.mark.parametrize(
    "changes, state, twice",
    [
        ({}, "R", True),
        ({}, "T", False),
        ({}, "gone", False),
        ({"reached": True}, "", True),
        ({}, "", True),
        ({}, UNASKED, True),
        ({}, SILENT_HOST, True),
        ({"process": None}, "R", False),
        ({"snapshot": {}}, "R", False),
    ],
)
def test_only_ranks_that_may_still_answer_are_asked_again(changes, state, twice):
    asking = SimpleNamespace(
        ask=lambda ranks, limit_s=0.0: questions.append(ranks) or dict.fromkeys(ranks, answer)
    )
    answer = watch.RankAnswer(None, False, state, host.this_process(1))._replace(**changes)
    questions = []
    assert watch.Watch.ask_twice(asking, [3]) == {3: answer}
    assert questions == ([[3], [3]] if twice else [[3], []])


def test_where_no_socket_can_be_opened_the_rank_is_silent(monkeypatch):
    def refuse(*arguments, **more):
        raise OSError("forbidden")

    monkeypatch.setattr(socket, "create_server", refuse)
    answer = watching(2, lambda comm, watcher: watcher.ask([1 - comm.rank]))[0][1]
    assert answer.snapshot is None
    assert not answer.process.port
    assert answer.state in ("R", "S", "D", "")


def test_the_state_of_processes_of_this_host_is_known():
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(1000)"])
    try:
        place = host.this_process(1)._replace(pid=child.pid, started=host.started(child.pid))
        if not place.pids:
            pytest.skip("there is no /proc")
        child.send_signal(signal.SIGSTOP)
        wait_for(lambda: host.process_state(place) == "T")
    finally:
        child.kill()
    child.wait()
    assert host.process_state(place) == "gone"
    # another process by that number
    assert host.process_state(place._replace(pid=os.getpid())) == "gone"
    assert host.process_state(place._replace(boot="elsewhere")) == ""


def test_only_processes_that_stay_stopped_are_killed(monkeypatch, capsys):
    """One goes on between the two looks, as where a whole job was stopped; one of another machine
    cannot be known to be frozen.
    """
    children = [subprocess.Popen(["sleep", "1000"]) for _ in range(3)]

    def sleep(seconds):
        if seconds == watch.RECHECK_S:
            children[0].send_signal(signal.SIGCONT)
            wait_for(lambda: host.process_state(places[0]) not in watch.STOPPED)

    try:
        places = [
            host.this_process(1)._replace(pid=child.pid, started=host.started(child.pid))
            for child in children
        ]
        if not places[0].pids:
            pytest.skip("there is no /proc")
        places[2] = places[2]._replace(boot="elsewhere")
        monkeypatch.setattr(watch, "watch", None)
        monkeypatch.setattr(watch, "spare_processes", places)
        monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=time.monotonic, sleep=sleep))
        assert watch.kill_frozen("a try") == []
        for child in children:
            child.send_signal(signal.SIGSTOP)
        wait_for(lambda: len(watch.frozen()) == 2)
        assert watch.kill_frozen("a try") == [places[1]]
        assert children[1].wait(60) == -signal.SIGKILL
        assert [child.poll() for child in (children[0], children[2])] == [None, None]
        assert capsys.readouterr().err.count("is frozen and keeps others waiting in a try") == 1
    finally:
        for child in children:
            child.kill()
            child.wait()


@pytest.mark.parametrize("lasts_s, waited_s", [(0.0, 0.0), (0.5, 0.5), (100.0, 2.0)])
def test_kill_frozen_waits_for_the_killed_processes(monkeypatch, lasts_s, waited_s):
    clock = SimpleNamespace(s=64.0)
    killed = []

    def sleep(s):
        clock.s += s

    def state(place):
        return "gone" if killed and clock.s >= killed[0] + lasts_s else "T"

    place = host.this_process(1)._replace(pid=4711)
    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=lambda: clock.s, sleep=sleep))
    monkeypatch.setattr(watch, "process_state", state)
    monkeypatch.setattr(watch, "watch", None)
    monkeypatch.setattr(watch, "spare_processes", [place])
    monkeypatch.setattr(watch.os, "kill", lambda pid, how: killed.append(clock.s))
    assert watch.kill_frozen("a try") == [place]
    assert killed == [64.0 + watch.RECHECK_S]
    assert clock.s == pytest.approx(65.0 + waited_s, abs=0.01)


def test_a_process_that_was_stopped_with_the_whole_job_is_not_killed(monkeypatch):
    """This process has seen another one stopped, and is stopped a moment later.

    It goes on before the other does.
    """
    clock = SimpleNamespace(s=64.0, stopped_s=500.0)
    place = host.this_process(1)._replace(pid=4711)

    def sleep(s):
        clock.s += s + clock.stopped_s
        clock.stopped_s = 0.0

    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=lambda: clock.s, sleep=sleep))
    monkeypatch.setattr(watch, "process_state", lambda place: "T" if clock.s < 565.5 else "R")
    monkeypatch.setattr(watch, "watch", None)
    monkeypatch.setattr(watch, "spare_processes", [place])
    monkeypatch.setattr(watch.os, "kill", None)
    assert watch.kill_frozen("a try") == []


def test_a_frozen_process_that_has_already_ended_is_no_error(monkeypatch):
    def kill(pid, how):
        raise ProcessLookupError

    states = iter("TT")
    place = host.this_process(1)
    monkeypatch.setattr(
        watch, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda s: None)
    )
    monkeypatch.setattr(watch, "process_state", lambda place: next(states, "gone"))
    monkeypatch.setattr(watch, "watch", SimpleNamespace(processes={1: place}))
    monkeypatch.setattr(watch, "spare_processes", [])
    monkeypatch.setattr(watch.os, "kill", kill)
    assert watch.kill_frozen("a try") == [place]


@pytest.fixture
def serving(monkeypatch):
    """A watch whose thread's work is done here, by a clock and a listener of the test's own."""
    watcher = watch.Watch.__new__(watch.Watch)
    watcher.clock = 64.0
    watcher.naps = []
    watcher.limits = []
    watcher.looks = []
    watcher.answered = []

    def wait(s):
        watcher.naps.append((watcher.clock, s))
        watcher.clock += s

    watcher.closed = SimpleNamespace(is_set=lambda: len(watcher.looks) == 3, wait=wait)
    monkeypatch.setattr(watch, "time", SimpleNamespace(monotonic=lambda: watcher.clock))
    monkeypatch.setattr(watcher, "_answer", watcher.answered.append, raising=False)

    def look():
        watcher.looks.append(watcher.clock)
        return 2.0

    watcher.look = look
    return watcher


@pytest.mark.parametrize("fails, pause_s", [(False, 2.0), (True, 5.0)])
def test_the_watchdog_checks_waits_even_without_a_socket(serving, fails, pause_s):
    inner = serving.look

    def look():
        inner()
        if fails:
            raise RuntimeError("a rank that is being taken down")
        return 2.0

    serving.look = look
    serving.listener = None
    serving._serve()
    assert serving.looks == [64.0, 64.0 + pause_s, 64.0 + 2 * pause_s]
    assert serving.naps == [(at, pause_s) for at in serving.looks]


def test_between_checks_the_watchdog_answers_and_survives_errors(serving):
    def accept(after_s, action):
        serving.clock += after_s
        if isinstance(action, Exception):
            raise action
        return action, "address"

    good = "good"
    bad = "bad"
    came = iter(
        [
            (0.5, good),
            (0.25, OSError("no more descriptors")),
            (0.25, bad),
            (5.0, TimeoutError()),
            (2.0, good),
            (9.0, good),
        ]
    )

    def answer(peer):
        serving.answered.append(peer)
        if peer is bad:
            raise ValueError("not a question")

    serving._answer = answer
    serving.listener = SimpleNamespace(
        settimeout=serving.limits.append, accept=lambda: accept(*next(came))
    )
    serving._serve()
    assert serving.answered == [good, bad, good]
    assert serving.limits == pytest.approx([2.0, 1.5, 1.15, 0.9, 2.0])
    assert serving.looks == pytest.approx([64.0, 70.1, 72.1])
    assert serving.naps == [(64.75, 0.1)]


@pytest.mark.parametrize("hosts", ["aaaaabbbbbccccc", "abcabcabcabcabc"])
def test_other_nodes_are_asked_through_a_contact_that_answers(hosts):
    """Of node b the first contact has gone, of node c all three.

    Its other ranks would answer, but their ports are unknown.
    """
    a, b, c = ([rank for rank, letter in enumerate(hosts) if letter == node] for node in "abc")
    gone = [b[0], c[0], c[2], c[4]]

    def program(comm):
        watcher = watch.Watch(comm, comm.layout)
        if comm.rank in gone:
            watcher.close()
        comm.barrier()
        answers = watcher.ask_twice(range(comm.size)) if comm.rank == a[1] else None
        comm.barrier()
        watcher.close()
        return answers, set(watcher.processes), watcher.key

    answers, known, keys = zip(*on_nodes(hosts, program), strict=True)
    assert len(set(keys)) == 1
    for rank in a:
        assert known[rank] == {*a, *b[::2], *c[::2], (rank - 1) % 15, rank + 1}
    found = answers[a[1]]
    assert sorted(rank for rank, answer in found.items() if answer.snapshot) == sorted([*a, *b[1:]])
    assert found[b[0]].state in ("R", "S")  # its neighbor has seen the process
    assert {found[rank].state for rank in c} == {SILENT_HOST}


def test_a_rank_for_which_no_time_is_left_is_not_taken_for_dead(monkeypatch):
    monkeypatch.setattr(watch, "SURVEY_S", 0.0)
    answers = watching(3, lambda comm, watcher: watcher.ask_twice(range(3)))[0]
    assert [answer.state for answer in answers.values()] == [UNASKED] * 3
    assert not any(map(findings.seems_ended, answers.values()))


def test_a_rank_that_hangs_up_on_a_late_question_is_not_taken_for_dead(monkeypatch):
    def program(comm, watcher):
        # as on another host, its state is unknown
        watcher.processes[1] = watcher.processes[1]._replace(pids="")
        return watcher.ask([1])[1] if comm.rank == 0 else None

    monkeypatch.setattr(
        watch.Watch,
        "_answer_question",
        lambda watcher, peer: peer.sendall(bytes(keyed.DIGEST_BYTES)),
    )
    answer = watching(2, program)[0]
    assert (answer.snapshot, answer.reached, findings.seems_ended(answer)) == (None, True, False)


def test_a_rank_without_free_descriptors_takes_nobody_for_dead(monkeypatch):
    def refuse(*arguments):
        raise OSError(errno.EMFILE, "Too many open files")

    def program(comm):
        watcher = watch.Watch(comm, comm.layout)
        answers = watcher.ask_twice(range(comm.size))
        watcher.close()
        return [answer.state for answer in answers.values()]

    monkeypatch.setattr(socket, "create_connection", refuse)
    assert on_nodes("aabb", program)[0] == ["", UNASKED, UNASKED, UNASKED]


def test_questions_run_together_on_a_limited_number_of_threads():
    together = threading.Barrier(4, timeout=60)

    def question():
        together.wait()
        return threading.current_thread()

    used = askers.run([question] * 12, 4, 60)
    assert (len(used), len(set(used))) == (12, 4)


def test_without_threads_the_caller_asks(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    assert askers.run([lambda: 1, lambda: 2], 4, 60) == [1, 2]


FORKING = """
import os, socket
from hpcai.comm import threads
from hpcai.comm.watchdog import watch
from hpcai.comm.launch import keyed
def program(comm):
    watch.start(comm)
    pid = os.fork()
    if pid == 0:
        os._exit(0 if watch.watch is None else 1)
    assert os.waitpid(pid, 0)[1] == 0
    with socket.create_connection(("127.0.0.1", watch.watch.processes[0].port), timeout=20) as peer:
        watch.watch._send_request(peer, {"ranks": []}, 5)
        assert keyed.receive(peer, watch.ANSWER_BYTES, 5, exact=False)
threads.run(1, program)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
def test_a_forked_child_has_no_watch_and_takes_none_away():
    subprocess.run(
        [sys.executable, "-W", "ignore", "-c", FORKING], check=True, env=environment(), timeout=60
    )


def test_a_closed_watch_leaves_no_thread():
    before = threading.active_count()
    watching(2, lambda comm, watcher: None)
    wait_for(lambda: threading.active_count() <= before)


@pytest.fixture
def dial(monkeypatch):
    """Stands in for socket.create_connection."""
    fake = MagicMock()
    fake.return_value.__enter__.return_value = fake.return_value
    monkeypatch.setattr(socket, "create_connection", fake)
    return fake


@pytest.fixture
def asking(dial):
    """The watch of rank 0, without a thread. Ranks 1 to 5 are on a host with 6 addresses."""
    watcher = watch.Watch.__new__(watch.Watch)
    vars(watcher).update(rank=0, size=6, layout=NodeLayout("abbbbb"), left={}, key=b"", family=[])
    remote = host.Process("b", "b", "", 1, "", 0, ("127.0.0.1",) * 6)
    watcher.processes = {rank: remote._replace(port=rank) for rank in range(6)}
    return watcher


def test_addresses_are_dialed_for_two_thirds_of_the_limit(asking, dial, monkeypatch):
    def time_out(endpoint, limit_s):
        clock.sleep(limit_s)
        raise TimeoutError

    clock = Clock(monkeypatch, watch)
    dial.side_effect = time_out
    assert asking._question(1, watch.REPORT_S)[:3] == (None, False, "")
    assert clock.naps == [0.5] * 5


@pytest.mark.parametrize(
    "first, snapshot", [(TimeoutError, None), (ValueError, {"rank": 1}), ({"rank": 2}, {"rank": 1})]
)
def test_the_next_address_is_tried_unless_the_rank_is_too_slow(asking, first, snapshot):
    asking._converse = Mock(side_effect=[first, {"rank": 1}])
    assert asking._question(1, 300)[:2] == (snapshot, True)


@pytest.mark.parametrize("relayed, reply_s", [(0, 20), (128, 120), (129, 180)])
def test_a_contact_gets_time_for_each_round_of_its_questions(
    asking, dial, monkeypatch, relayed, reply_s
):
    monkeypatch.setattr(keyed, "receive", Mock(return_value=b'{"rank": 1}'))
    asking._question(1, 60, range(relayed))
    assert [call.args[2] for call in keyed.receive.call_args_list] == [20, reply_s]
    dial.return_value.settimeout.assert_called_with(reply_s)


@pytest.mark.parametrize("state", ["T", "gone", ""])
def test_a_rank_that_is_stopped_or_has_left_is_not_dialed(asking, monkeypatch, state):
    monkeypatch.setattr(watch, "process_state", lambda process: state)
    asking.left[1] = {}
    assert asking._question(1, 3)[:3] == (None, False, state or LEFT)


def test_silent_contacts_stand_for_their_host_only_if_further_ranks_are_asked(asking):
    asking._question = lambda rank, *more: RankAnswer(None, False, "T" if rank == 3 else "")
    assert [answer.state for answer in asking.ask([1, 3, 5]).values()] == ["", "T", ""]
    assert asking.ask([2]) == {2: (None, True, SILENT_HOST, asking.processes[1])}


@pytest.mark.parametrize("ranks, room", [([0], []), ([0, 2], [4])])
def test_several_questions_get_two_descriptors_each(asking, monkeypatch, ranks, room):
    made = []
    monkeypatch.setattr(watch.descriptors, "make_room", made.append)
    monkeypatch.setattr(askers, "run", lambda *arguments: [])
    expected = [(None, False, UNASKED, asking.processes[node]) for node in range(len(ranks))]
    assert (list(asking.ask(ranks).values()), made) == (expected, room)


@pytest.mark.parametrize(
    "first, second, kept",
    [("R", "T", "T"), ("R", UNASKED, "R"), (UNASKED, SILENT_HOST, SILENT_HOST)],
)
def test_of_two_empty_answers_the_one_that_says_more_is_kept(asking, first, second, kept):
    answers = [
        {1: RankAnswer(None, False, state, asking.processes[1])} for state in (first, second)
    ]
    asking.ask = Mock(side_effect=answers)
    assert asking.ask_twice([1])[1].state == kept


@pytest.mark.parametrize("error, left, ports", [(None, [], [1, 5]), (OSError, [1], [1, 1, 5, 5])])
def test_an_ending_rank_tries_two_addresses_of_each_neighbor(asking, dial, error, left, ports):
    dial.side_effect = error
    dial.return_value.recv = bytes
    asking.left = dict.fromkeys(left)
    asking.tell_end()
    assert sorted(call.args[0][1] for call in dial.call_args_list) == ports


@pytest.mark.parametrize(
    "ranks, calls, is_hopeless", [([0, 1, 5], 4, True), ([0, 1, 5], 3, False), ([0, 5], 4, False)]
)
def test_a_wait_is_hopeless_if_a_member_ended_before_that_call(asking, ranks, calls, is_hopeless):
    asking.left = {1: {(): 3}, 5: {}}
    comm = Mock(path=(), calls=calls, transport=Mock(ranks=ranks))
    assert asking.waits_for_ended(comm) is is_hopeless


def test_watches_are_closed_when_they_are_replaced_or_without_communicators(monkeypatch):
    monkeypatch.setattr(watch, "Watch", lambda world, layout: Mock(family=[Mock(), world]))
    monkeypatch.setattr(watch, "atexit", Mock())
    monkeypatch.setattr(watch, "watch", None)
    monkeypatch.setattr(watch, "guests", [unused := Mock(family=[])])
    replaced, current = watch.start(Mock()), watch.start(Mock())
    watch.atexit.unregister.assert_called_once_with(replaced.close)
    watch.atexit.register.assert_called_with(current.close)
    guests = [watch.start_guest(Mock(transport=name)) for name in "ab"]
    assert [watch.of(name) for name in "abc"] == [*guests, current]
    watch.end_guests()
    watches = [unused, replaced, current, *guests]
    assert [each.close.call_count for each in watches] == [1, 1, 0, 1, 1]


def test_ranks_on_one_host_listen_on_loopback_only():
    def program(comm):
        with contextlib.closing(watch.Watch(comm)) as watcher:
            return watcher.listener.getsockname()[0]

    assert threads.run(2, program) == ["127.0.0.1"] * 2


@pytest.mark.parametrize("networks", ["aab", "aba", "abb", "abba"])
def test_ranks_in_several_networks_do_not_share_loopback(monkeypatch, networks):
    monkeypatch.setattr(host, "network_id", iter(networks).__next__)
    assert not any(threads.run(len(networks), host.shares_loopback))
