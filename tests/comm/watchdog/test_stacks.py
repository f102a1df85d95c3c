"""A rank's report of its threads, from made-up stacks."""

import os
import sys
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.watchdog import stacks
from hpcai.comm.watchdog.stacks import copy_stacks  # which the fixture `running` replaces

PROGRAM = "/home/someone/program.py"
COMMUNICATOR = os.path.join(stacks.COMM, "communicator.py")
TRANSPORT = os.path.join(stacks.COMM, "transport", "mpi", "requests.py")


def copied(frame):
    """Return the copy of the stack that ends in this frame."""
    with patch.object(sys, "_current_frames", lambda: {1: frame}):
        return copy_stacks()[1]


def standing(*frames, **names):
    """The copy of a stack that is as said, from the outermost frame on: (file, name,
    self or None).
    """
    names = dict(names)
    inner = "sys._getframe()"
    for i, (file, name, this) in reversed(list(enumerate(frames))):
        names[f"self{i}"] = this
        head = f"def {name}(self):" if this is not None else f"def {name}(this):"
        space = {**names, "sys": sys}
        exec(compile(f"{head}\n return {inner}", file, "exec"), space)
        if file == COMMUNICATOR and this is not None:
            stacks._methods.add(space[name].__code__)
        if file == TRANSPORT and name == "wait":
            stacks._waits.add(space[name].__code__)
        names[f"call{i}"] = space[name]
        inner = f"call{i}(self{i})"
    return copied(names["call0"](names["self0"]))


def comm(ranks=(0, 1, 2), transport=None, **more):
    transport = transport or SimpleNamespace(ranks=list(ranks), waiting_since=0.0, timeout_s=7.0)
    return SimpleNamespace(transport=transport, calls=5, path=(1, 0), waiting_since=0.0, **more)


def request(transport, activity="a send", key=("a send", 0, 0, 2, 0)):
    return SimpleNamespace(transport=transport, activity=activity, key=key)


WHERE = "/home/someone/program.py:2 main"
MAIN = (PROGRAM, "main", None)
MESSAGE = os.path.join(stacks.COMM, "message.py")
MPI = os.path.join(stacks.COMM, "mpi.py")


def test_a_thread_in_no_call():
    assert stacks.current([], []) is None
    assert stacks.current(standing(MAIN), []) is None
    assert stacks.current(standing(MAIN, (MESSAGE, "wait", "a message")), []) is None
    assert stacks.current(standing(MAIN, (COMMUNICATOR, "split_by_node", comm())), []) is not None
    assert stacks.current(standing(MAIN, (COMMUNICATOR, "send", comm())), []) is None
    assert stacks.current(standing(MAIN, (COMMUNICATOR, "allreduce", None)), []) is None


@pytest.mark.parametrize("kind", ["allreduce", "barrier", "split", "split_by_node", "leave"])
def test_a_collective_is_named_as_its_program_called_it(kind):
    outer = comm()
    call = stacks.current(
        standing(MAIN, (COMMUNICATOR, kind, outer), (COMMUNICATOR, "_collective", outer)), []
    )
    expected = (
        "left (its program ended)" if kind == "leave" else f"{kind.removesuffix('_each')} (call 5)"
    )
    assert call == stacks.ActiveCall(expected, WHERE, outer, outer.transport, number=5)


@pytest.mark.parametrize(
    "kind, more",
    [("allreduce", ", now among ranks 1, 2 of them"), ("split", ""), ("split_by_node", "")],
)
def test_a_nested_collective_reports_the_inner_communicator(kind, more):
    outer = comm()
    inner = comm([1, 2])
    stack = standing(
        MAIN,
        (COMMUNICATOR, kind, outer),
        (MPI, "anything", None),
        (COMMUNICATOR, "allgather", inner),
        (MPI, "agree", None),
    )
    call = stacks.current(stack, [])
    assert call == stacks.ActiveCall(
        f"{kind} (call 5){more}", WHERE, inner, inner.transport, number=5
    )


def test_a_collectives_arguments_are_read_from_its_frame(monkeypatch):
    seen = []

    def allreduce(self, x, op="sum", root=0):
        seen.append(sys._getframe())

    monkeypatch.setattr(stacks, "_methods", {allreduce.__code__})
    for x, text in (
        (np.zeros((2, 3), "f4"), "allreduce of float32[2, 3] op max root 1 (call 5)"),
        ([1.0], "op max root 1"),
    ):
        allreduce(comm(), x, "max", 1)
        frame = copied(seen[-1])[0]
        assert text in stacks._describe_call(frame, frame.variables["self"])


@pytest.mark.parametrize(
    "activity, key, text, peer",
    [
        ("a send", ("a send", 0, 0, 2, 0), "a send to rank 12", 2),
        ("a receive", ("a receive", 0, 0, 1, 0), "a receive from rank 11", 1),
        ("an exchange", None, "an exchange", None),
    ],
)
def test_a_message_is_reported_with_its_peer_and_its_communicator(activity, key, text, peer):
    own_comm = comm([10, 11, 12])
    other = comm()
    stack = standing(
        MAIN,
        (MESSAGE, "wait", "a message"),
        (TRANSPORT, "wait", request(own_comm.transport, activity, key)),
    )
    assert stacks.current(stack, [other, own_comm]) == stacks.ActiveCall(
        text, WHERE, own_comm, own_comm.transport, peer
    )
    assert stacks.current(stack, [other]) == stacks.ActiveCall(
        text, WHERE, None, own_comm.transport, peer
    )


def test_polling_a_request_is_not_a_wait():
    own_comm = comm()
    assert (
        stacks.current(standing(MAIN, (TRANSPORT, "done", request(own_comm.transport))), [own_comm])
        is None
    )
    assert stacks.current(standing(MAIN, (MPI, "wait", None)), [own_comm]) is None


def test_a_wait_within_a_collective_is_the_collectives():
    outer = comm()
    stack = standing(
        MAIN, (COMMUNICATOR, "allreduce", outer), (TRANSPORT, "wait", request(outer.transport))
    )
    assert stacks.current(stack, [outer]) == stacks.ActiveCall(
        "allreduce (call 5)", WHERE, outer, outer.transport, number=5
    )


def test_a_call_outside_the_programs_innermost_frame_does_not_count():
    """As a collective whose array's finalizer runs, which is the program's again."""
    outer = comm()
    assert stacks.current(standing(MAIN, (COMMUNICATOR, "allreduce", outer), MAIN), [outer]) is None


@pytest.mark.parametrize(
    "file, short",
    [
        (f"{stacks.PACKAGE}hpcai/comm/algorithms/ring.py", "hpcai/comm/algorithms/ring.py"),
        (f"{stacks.LIBRARY}queue.py", "queue.py"),
        ("/x/lib/site-packages/torch/nn.py", "torch/nn.py"),
        ("/elsewhere/program.py", "/elsewhere/program.py"),
    ],
)
def test_files_are_named_as_a_person_would_look_for_them(file, short):
    assert stacks._short_path(file) == short


def test_files_below_here_are_named_from_here(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert stacks._short_path(f"{os.getcwd()}/a/program.py") == "a/program.py"


def test_only_the_innermost_frames_are_told_without_pythons_own_and_no_longer_than_a_line():
    frames = [(f"/{i}.py", "f", None) for i in range(20)]
    expected = [f"/{i}.py:2 f" for i in range(19, 11, -1)]
    assert stacks.lines(standing(*frames)) == expected
    assert stacks.lines(standing(*frames, ("<frozen importlib>", "g", None))) == expected
    assert [len(line) for line in stacks.lines(standing(("/" + "x" * 300, "f", None)))[:1]] == [200]
    assert stacks.lines([]) == []
    assert stacks.location(None) == ""


@pytest.fixture
def running(monkeypatch):
    """Threads by name, with the stack of each."""

    def those(**frames):
        numbered = dict(enumerate(frames.items(), 1))
        alive = [
            SimpleNamespace(ident=i, name=name.replace("_", " "))
            for i, (name, _) in numbered.items()
            if name != "ended"
        ]
        monkeypatch.setattr(stacks.threading, "enumerate", lambda: alive)
        copies = {i: stack for i, (_, stack) in numbered.items()}
        monkeypatch.setattr(stacks, "copy_stacks", lambda *arguments: copies)

    monkeypatch.setattr(stacks, "timed_out", {})
    monkeypatch.setattr(stacks, "SETTLING_PAUSE_S", 0)
    return those


def test_the_main_thread_comes_first_then_those_in_collectives(running):
    own_comm = comm()
    waits = standing(MAIN, (COMMUNICATOR, "allreduce", own_comm))
    idle = standing(MAIN)
    running(
        b=idle,
        MainThread=idle,
        hpcai_watch=idle,
        hpcai_ask_3=idle,
        hpcai_warn=idle,
        ended=idle,
        a=idle,
        z=waits,
        y=idle,
    )
    snapshot = stacks.snapshot([own_comm, comm()])
    assert [name for name, _ in snapshot["stacks"]] == ["MainThread", "z", "a", "a thread"]
    assert snapshot["stacks"][0][1][0] == WHERE
    call = {
        "text": "allreduce (call 5)",
        "place": WHERE,
        "path": [1, 0],
        "ranks": "ranks 0-2",
        "waited_s": 0.0,
        "timeout_s": 7.0,
        "number": 5,
    }
    assert snapshot["calls"] == [call]
    assert snapshot["made"] == 10


def test_the_duration_of_a_wait_is_reported(running):
    own_comm = comm(range(100))
    now = time.monotonic()
    own_comm.waiting_since = now - 5
    running(MainThread=standing(MAIN, (COMMUNICATOR, "allreduce", own_comm)))
    snapshot = stacks.snapshot([])["calls"][0]
    assert 5 <= snapshot["waited_s"] < 60
    assert snapshot["ranks"] == "ranks 0-99"
    own_comm.transport.waiting_since = now - 1000
    running(MainThread=standing(MAIN, (TRANSPORT, "wait", request(own_comm.transport))))
    snapshot = stacks.snapshot([])["calls"][0]
    assert 1000 <= snapshot["waited_s"] < 1060
    assert snapshot["path"] is None


@pytest.mark.parametrize("ago_s, timed_out", [(0.0, True), (19.0, True), (21.0, False)])
def test_a_timed_out_call_is_reported_for_some_seconds(running, monkeypatch, ago_s, timed_out):
    own_comm = comm()
    stacks.record_timeout(
        stacks.ActiveCall("barrier (call 1)", WHERE, own_comm, own_comm.transport)
    )
    ((since, snapshot),) = stacks.timed_out.values()
    assert list(stacks.timed_out) == [threading.get_ident()]
    assert 0 <= time.monotonic() - since < 60
    stacks.timed_out = {1: (time.monotonic() - ago_s, snapshot)}
    idle = standing(MAIN)
    waits = standing(MAIN, (COMMUNICATOR, "allreduce", own_comm))
    for frame, expected in ((idle, []), (waits, ["allreduce (call 5)"])):
        running(MainThread=frame)
        calls = stacks.snapshot([])["calls"]
        assert [entry["text"] for entry in calls] == (
            ["barrier (call 1)"] if timed_out else expected
        )
        assert not timed_out or calls[0]["waited_s"] == 7.0


@pytest.mark.parametrize("times_out", [True, False])
def test_a_rank_between_the_end_of_its_wait_and_its_timeout_is_not_taken_for_late(
    times_out, monkeypatch
):
    alone = threads.alone()
    entered = threading.Event()
    may_end = threading.Event()
    thread = threading.Thread(target=alone.on_root, args=(lambda: entered.set() or may_end.wait(),))
    call = stacks.ActiveCall("barrier", "program.py:1 main", alone, alone.transport)
    pauses = []

    def pause(seconds):
        pauses.append(seconds)
        if times_out and len(pauses) == 3:
            stacks.timed_out[thread.ident] = (time.monotonic(), stacks._as_json(call, 3.0))

    monkeypatch.setattr(stacks, "timed_out", {})
    monkeypatch.setattr(stacks, "time", SimpleNamespace(sleep=pause, monotonic=time.monotonic))
    thread.start()
    entered.wait()
    try:
        waits = [call["waited_s"] for call in stacks.snapshot([alone])["calls"]]
    finally:
        may_end.set()
        thread.join()
    assert (waits, len(pauses)) == (([3.0], 3) if times_out else ([], stacks.SETTLING_LOOKS))

    pauses.clear()
    assert stacks.snapshot([alone])["calls"] == []
    assert not pauses


@pytest.mark.parametrize(
    "file, name, is_calling",
    [
        ("message.py", "wait", True),
        ("threads.py", "body", False),
        ("communicator.py", "on_all", False),
    ],
)
def test_frames_that_run_the_programs_own_code_are_no_call(running, file, name, is_calling):
    running(worker=standing(MAIN, (stacks.COMM + file, name, None), MAIN))
    assert stacks.is_calling(Mock(ident=1)) is is_calling


@pytest.mark.parametrize("module, is_blocked", [("concurrent.futures", True), ("program", False)])
def test_a_thread_is_blocked_if_it_waits_for_threads_or_has_ended(running, module, is_blocked):
    running(worker=standing(MAIN, __name__=module))
    assert stacks.is_blocked(Mock(ident=1)) is is_blocked
    assert stacks.is_blocked(Mock(ident=1, is_alive=lambda: False))


def test_a_thread_that_starts_another_is_not_blocked(running):
    starting = Mock(code=threading.Thread.start.__code__, module="threading")
    running(worker=[Mock(module="threading"), starting])
    assert not stacks.is_blocked(Mock(ident=1))
