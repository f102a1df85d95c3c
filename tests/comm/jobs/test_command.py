"""How a command ends: an error of all ranks is one line and an exit code, and an error of some
ranks is raised.
"""

import signal
import sys
from unittest.mock import Mock

import pytest

from hpcai.comm import threads
from hpcai.comm.jobs import command, ending, job
from hpcai.comm.launch.launcher import Launch
from hpcai.errors import (
    DataError,
    HpcaiError,
    Preempted,
    RankFailed,
    RankMismatch,
    StallError,
    UsageError,
)


def raising(error):
    def work():
        raise error

    return work


@pytest.fixture(autouse=True)
def no_recovery(monkeypatch):
    monkeypatch.setattr(ending, "survives_failures", lambda: False)


def test_an_error_of_all_ranks_is_printed_once(capsys):
    codes = threads.run(
        2, lambda comm: command.run_command("tool", raising(OSError("no space")), comm)
    )
    assert codes == [1, 1]
    assert capsys.readouterr().err == "tool: error: no space\n"


@pytest.mark.parametrize("kind", [StallError, RankFailed])
def test_a_stall_or_a_failed_rank_is_raised_although_all_ranks_have_it(kind, capsys):
    with pytest.raises(kind, match="rank 1 is gone"):
        command.run_command("tool", raising(kind("rank 1 is gone")), threads.alone())
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    "error, kind", [(DataError("too long"), DataError), (MemoryError("too long"), HpcaiError)]
)
def test_a_rank_that_fails_alone_raises_its_own_error_and_not_the_mismatch(error, kind, capsys):
    def program(comm):
        if comm.rank == 0:
            with pytest.raises(RankMismatch):
                comm.barrier()
            return None
        with pytest.raises(HpcaiError, match="too long") as caught:
            command.run_command("tool", raising(error), comm)
        return type(caught.value)

    assert threads.run(2, program) == [None, kind]
    assert capsys.readouterr().err == ""


def test_ranks_that_survive_failures_are_not_asked_before_the_end(monkeypatch, capsys):
    monkeypatch.setattr(ending, "survives_failures", lambda: True)
    comm = threads.alone()
    monkeypatch.setattr(type(comm), "leave", lambda self: pytest.fail("the other ranks were asked"))
    assert command.run_command("tool", raising(OSError("no space")), comm) == 1
    assert capsys.readouterr().err == "tool: error: no space\n"


@pytest.mark.parametrize(
    "error, code, failed", [(None, 0, False), (Preempted("", 85), 85, False), (OSError(), 1, True)]
)
def test_a_command_ends_its_job_and_ignores_late_signals(monkeypatch, error, code, failed):
    monkeypatch.setattr(job, "init", threads.alone)
    monkeypatch.setattr(ending, "end", lambda *arguments: arguments)
    assert command.run_command("tool", Mock(side_effect=error)) == (code, failed)
    assert signal.getsignal(signal.SIGTERM) == signal.getsignal(signal.SIGUSR1) == signal.SIG_IGN


@pytest.mark.parametrize("rank", [0, 1])
def test_one_rank_prints_the_help_or_the_error_of_the_start(monkeypatch, capsys, rank):
    monkeypatch.setattr(command, "launch", lambda: Launch("srun", rank, 2, 2))
    monkeypatch.setattr(
        command.mismatch, "takes_turn", lambda _, everywhere: everywhere or not rank
    )
    monkeypatch.setattr(job, "default", Mock(side_effect=UsageError("no")))
    monkeypatch.setattr(sys, "argv", ["tool", "-h"])
    assert [command.run_main("tool", argv, None, print) for argv in (None, [])] == [0, 2]
    assert capsys.readouterr() == (("", "") if rank else ("['-h']\n", "tool: error: no\n"))
