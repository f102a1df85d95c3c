"""How a command ends: an error of all ranks is one line and an exit code, and an error of some
ranks is raised.
"""

import pytest

from hpcai.comm import command, job, threads
from hpcai.errors import DataError, HpcaiError, RankFailed, RankMismatch, StallError


def raising(error):
    def work():
        raise error

    return work


@pytest.fixture(autouse=True)
def no_recovery(monkeypatch):
    monkeypatch.setattr(job, "survives_failures", lambda: False)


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
    monkeypatch.setattr(job, "survives_failures", lambda: True)
    comm = threads.alone()
    monkeypatch.setattr(type(comm), "leave", lambda self: pytest.fail("the other ranks were asked"))
    assert command.run_command("tool", raising(OSError("no space")), comm) == 1
    assert capsys.readouterr().err == "tool: error: no space\n"
