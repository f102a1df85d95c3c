"""Which rank reports missing ranks, when, and with what advice."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from hpcai.comm.jobs import arrival
from hpcai.comm.launch.launcher import Launch
from hpcai.comm.launch.programs import Program

ALL = Program("", range(9))
TWO = [Program("solver", range(3)), Program("", range(3, 9))]


@pytest.fixture
def limits(monkeypatch, ends):
    """A function that returns a deadline's seconds until its warning and its end, and its error."""
    fakes = MagicMock()
    monkeypatch.setattr(arrival, "threading", fakes)
    monkeypatch.setattr(arrival.deadlines, "deadline", fakes.deadline)
    monkeypatch.setattr(arrival.timeouts, "timeout_s", lambda: 100)
    monkeypatch.setattr(arrival.timeouts, "warning_s", lambda: 30)
    monkeypatch.setattr(arrival, "launch", lambda: Launch("srun", 1, 9, 9, local_rank=1))

    def enter(deadline, rank, *arguments):
        world = SimpleNamespace(rank=rank, size=9, Get_attr=lambda key: int(rank in TWO[1].ranks))
        with deadline(SimpleNamespace(COMM_WORLD=world, APPNUM=0), *arguments):
            timer = fakes.Timer.return_value
        assert timer.cancel.called
        assert timer.daemon
        limit_s, code, error = fakes.deadline.call_args.args
        assert code == 1
        return fakes.Timer.call_args.args[0] if timer.start.called else None, limit_s, error

    return enter


@pytest.mark.parametrize(
    "programs, rank, seconds, advice",
    [
        (None, 0, [30, 100], "If they run another program"),
        ([ALL], 1, [30, 101], "If they run another program"),
        ([ALL], 5, [None, 105], "If they run another program"),
        ([ALL], 6, [None, 110], "If they run another program"),
        (TWO, 1, [5, 101], "The job has 2 programs"),
        (TWO, 2, [None, 102], "If they run another program"),
        (TWO, 3, [5, 100], "ranks 3-8: a program"),
    ],
)
def test_the_first_ranks_of_each_program_warn(monkeypatch, limits, programs, rank, seconds, advice):
    monkeypatch.setattr("hpcai.comm.transport.mpi.programs.visible", lambda MPI: programs)
    *got, error = limits(arrival.of_job, rank)
    assert got == seconds
    assert advice in error


@pytest.mark.parametrize(
    "arguments, seconds, words",
    [
        ((arrival.of_program, 4, TWO[1], "a"), [30, 101], "6 ranks of this program"),
        ((arrival.of_program, 1, ALL, "a"), [5, 101], "srun does not tell programs apart"),
        ((arrival.of_programs, 0), [5, 100], "set HPCAI_PROGRAM_SIZES"),
        ((arrival.of_communicator, 7, SimpleNamespace(rank=0, size=2)), [30, 100], "[rank 7]"),
    ],
)
def test_ranks_report_in_their_order_among_the_awaited(limits, arguments, seconds, words):
    *got, error = limits(*arguments)
    assert got == seconds
    assert words in error
