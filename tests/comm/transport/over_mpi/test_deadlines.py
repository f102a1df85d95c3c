"""Deadlines of blocking MPI calls, with fakes of the launcher and of the process's exit."""

import threading
from types import SimpleNamespace

import pytest

from hpcai.comm.transport.mpi import deadlines
from hpcai.comm.watchdog import timeouts
from hpcai.errors import RanksLost
from tests.support.comm.ending import Ended


def running_out(ends, limit_s, code, monkeypatch, activity="the vote to end", start_s=0.4):
    """Stay within `limited` until it has ended the process."""
    over = threading.Event()
    monkeypatch.setattr(deadlines, "MIN_START_TIMEOUT_S", start_s)
    monkeypatch.setattr(
        deadlines.os, "_exit", lambda code: (ends.append(("exit", code)), over.set())
    )
    with deadlines.collective_deadline(activity, code, limit_s):
        assert over.wait(20)


@pytest.mark.parametrize("start_s, whole", [(0.4, "0.6"), (0.1, "0.4")])
def test_a_collective_deadline_kills_frozen_ranks_and_then_exits(
    ends, monkeypatch, capsys, start_s, whole
):
    running_out(ends, 0.2, 9, monkeypatch, start_s=start_s)
    assert ends == [("end frozen", "the vote to end"), "last resort", ("exit", 9)]
    err = capsys.readouterr().err
    assert err.startswith(
        f"StallError: the vote to end did not end within {whole} s; a rank may be frozen"
    )
    assert err.count(" called by ") == deadlines.SHOWN_FRAMES - 1 == 3
    assert "test_deadlines.py" in err
    assert "--resume auto" not in err


def test_the_restart_exit_code_comes_with_advice(ends, monkeypatch, capsys):
    running_out(ends, 0.01, RanksLost.exit_code, monkeypatch, start_s=0)
    assert "start again with --resume auto" in capsys.readouterr().err


@pytest.mark.parametrize("argument, seconds", [(None, 3.0), (0.5, 0.5)])
def test_the_deadline_defaults_to_twice_the_timeout(ends, monkeypatch, argument, seconds):
    class Event:
        """One that says for how long it is waited for, and is never set."""

        def __init__(self):
            self.seconds = []

        def wait(self, s):
            self.seconds.append(s)
            return False

        def set(self):
            pass

    class Thread:
        def __init__(self, target, **more):
            self.start = target

    event = Event()
    monkeypatch.setattr(timeouts, "timeout_s", lambda: 3.0)
    monkeypatch.setattr(deadlines, "MIN_START_TIMEOUT_S", 2.0)
    monkeypatch.setattr(
        deadlines,
        "threading",
        SimpleNamespace(Event=lambda: event, Thread=Thread, get_ident=threading.get_ident),
    )
    with pytest.raises(Ended), deadlines.collective_deadline("all", 5, argument):
        pass
    assert event.seconds == [seconds, max(seconds, 2.0)]
    assert ends[-1] == ("exit", 5)


@pytest.mark.parametrize("in_time", ["before the limit", "before the whole"])
def test_a_body_that_meets_its_deadline_continues(ends, monkeypatch, in_time):
    monkeypatch.setattr(deadlines, "MIN_START_TIMEOUT_S", 20.0)
    looked = threading.Event()
    monkeypatch.setattr(deadlines.watch, "kill_frozen", lambda activity: looked.set())
    with deadlines.collective_deadline("all", 5, 20.0 if in_time == "before the limit" else 0.01):
        if in_time == "before the whole":
            assert looked.wait(20)
    for thread in threading.enumerate():
        if thread.name == "hpcai limit":
            thread.join(20)
            assert not thread.is_alive()
    assert ends == []
    assert looked.is_set() == (in_time == "before the whole")


@pytest.mark.parametrize(
    "launcher, library, starts",
    [
        ("prterun", "Open MPI v5", True),
        ("prted", "Open MPI v5", True),
        ("mpirun", "Open MPI v5", True),
        ("mpiexec", "Open MPI v5", True),
        ("mpirun", "MPICH 5", False),
        ("bash", "Open MPI v5", False),
    ],
)
def test_only_open_mpis_launcher_is_ended_where_it_does_not_end_the_job(
    monkeypatch, launcher, library, starts
):
    started = []
    monkeypatch.setattr(deadlines.os, "getppid", lambda: 4711)
    monkeypatch.setattr(deadlines.host, "name", lambda pid: {4711: launcher}[pid])
    monkeypatch.setattr(deadlines.host, "started", lambda pid: {4711: "99"}[pid])
    monkeypatch.setattr(deadlines.library, "name", lambda: library)
    monkeypatch.setenv("PMIX_SERVER_TMPDIR", "folder of the job")
    monkeypatch.setattr(
        deadlines.subprocess, "Popen", lambda command, **more: started.append((command, more))
    )
    deadlines.kill_launcher_later()
    assert len(started) == starts
    for command, more in started:
        assert command[:2] == ["sh", "-c"]
        assert command[3:] == [
            "sh",
            "4711",
            "99",
            str(5 * deadlines.LAUNCHER_GRACE_S),
            "folder of the job",
        ]
        assert more["start_new_session"] is True
    assert deadlines.LAUNCHER_GRACE_S == 10


def test_failing_to_start_the_launcher_killer_is_no_error(monkeypatch):
    def refuse(*arguments, **more):
        raise OSError("no more processes")

    monkeypatch.setattr(deadlines.host, "name", lambda pid: "prterun")
    monkeypatch.setattr(deadlines.host, "started", lambda pid: "99")
    monkeypatch.setattr(deadlines.library, "name", lambda: "Open MPI v5")
    monkeypatch.setattr(deadlines.subprocess, "Popen", refuse)
    deadlines.kill_launcher_later()


@pytest.mark.parametrize("built", [True, False])
def test_a_deadline_uses_the_kernels_if_built_and_is_canceled(monkeypatch, built):
    did = []

    class Deadline:
        def __init__(self, *arguments):
            did.append(arguments)

        def call_off(self):
            did.append("off")

    monkeypatch.setattr(
        deadlines.native, "kernels", lambda: SimpleNamespace(Deadline=Deadline) if built else None
    )
    later = SimpleNamespace(
        dump_traceback_later=lambda limit_s, exit: did.append((limit_s, exit)),
        cancel_dump_traceback_later=lambda: did.append("off"),
    )
    monkeypatch.setattr(deadlines, "faulthandler", later)
    monkeypatch.setenv("PMI_FD", "9")
    with pytest.raises(ZeroDivisionError), deadlines.deadline(60.0, 3, "words"):
        raise ZeroDivisionError
    assert did == [(60.0, 3, "words", 9) if built else (60.0, True), "off"]
