"""The arguments of a channel and the declarations of a solver, against an MPI whose other end is
scripted.
"""

import atexit
import struct
from types import SimpleNamespace
from unittest.mock import MagicMock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.launch import identity
from hpcai.comm.transport.mpi import library
from hpcai.comm.watchdog import timeouts
from hpcai.coupling import channel, protocol
from hpcai.coupling.protocol import ACTION, OBSERVATION, VERSION
from hpcai.coupling.solver import Solver
from hpcai.errors import StallError, UsageError


@pytest.fixture(autouse=True)
def mpi(monkeypatch):
    """A job of 5 ranks that no MPI_Comm_spawn has started."""
    mpi = MagicMock()
    mpi.COMM_WORLD.rank = 0
    mpi.COMM_WORLD.size = 5
    mpi.Comm.Get_parent.return_value = mpi.COMM_NULL
    monkeypatch.setattr(library, "load", lambda: mpi)
    monkeypatch.setattr(atexit, "register", lambda function: function)
    monkeypatch.setattr(channel.ulfm, "enabled", lambda: False)
    return mpi


def invited(mpi, version=VERSION):
    """Return a solver of group 0, whose learner answers each message with STOP."""

    def invite(buffer, *source):
        buffer.view(np.int64)[:] = [version, 0, 0, 1]

    def stop(buffer, *source):
        struct.pack_into("qq", buffer.data, 0, protocol.STOP, 0)
        return SimpleNamespace(Test=lambda: True)

    mpi.Status().Get_count.return_value = 4 * 8
    mpi.COMM_WORLD.Recv = invite
    mpi.COMM_WORLD.Create_group().Irecv = stop
    return Solver()


@pytest.mark.smoke
def test_a_channel_refuses_groups_that_the_job_does_not_have():
    for options, message in (
        ({"solvers": [0, 1]}, "distinct ranks of MPI_COMM_WORLD outside the learner"),
        ({"solvers": [1, 1]}, "distinct ranks"),
        ({"solvers": [5]}, "distinct ranks"),
        ({"solvers": 1}, "distinct ranks"),
        ({"solvers": []}, "expected solver ranks in the job, got none"),
        ({"solvers": [], "count": 2}, "or give command and count"),
        ({"group_size": 3}, "a multiple of group_size=3, got 4 solver ranks"),
        ({"group_size": 2, "count": 4}, "count: expected the job's 2 groups, got 4"),
        ({"spares": 1, "count": 4}, "count: expected the job's 3 groups, got 4"),
        ({"spares": 4}, "expected 5 solver groups for each of 1 learner rank, got 4 in all"),
        ({"command": "./solver"}, "command: expected a list"),
        ({"command": []}, "command: expected a list"),
        ({"command": ["./solver", 3]}, "command: expected a list"),
        ({"command": ["./absent-solver"]}, "expected an executable program, got './absent-solver'"),
    ):
        with pytest.raises(UsageError, match=message):
            channel.Channel(threads.alone(), **options)


def test_a_channel_needs_the_ranks_of_a_learner_that_agree():
    def program(comm):
        with pytest.raises(
            UsageError,
            match="group_size: expected the same on all ranks, got 1 on rank 0 and 2 on rank 1",
        ):
            channel.Channel(comm, group_size=1 + comm.rank)

    threads.run(2, program)
    with pytest.raises(UsageError, match=r"hpcai\.init\(program='learner'\), got NoneType"):
        channel.Channel(None)


def test_neither_end_connects_in_a_job_that_encrypts(monkeypatch):
    comm = threads.alone()
    monkeypatch.setattr(identity, "encrypts", lambda: True)
    with pytest.raises(UsageError, match="the channel to solvers would send data unencrypted"):
        channel.Channel(comm)
    with pytest.raises(UsageError, match="a solver's channel would send data unencrypted"):
        Solver()


def test_a_solver_needs_a_learner_of_its_version(mpi, monkeypatch):
    with pytest.raises(UsageError, match=f"a learner with protocol {VERSION}, got {VERSION + 1}"):
        invited(mpi, VERSION + 1)
    mpi.COMM_WORLD.Iprobe.return_value = False
    monkeypatch.setattr(timeouts, "timeout_s", lambda: 0.001)
    with pytest.raises(StallError, match=r"no learner has made a channel within 0\.001 s"):
        Solver()
    mpi.COMM_WORLD.size = 1
    with pytest.raises(UsageError, match="got a job of one rank"):
        Solver()


def test_wrong_declarations_are_refused(mpi):
    solver = invited(mpi)
    block = np.zeros(4)
    solver.array("u", OBSERVATION, block, [8], [4])
    for arguments, message in (
        (("", OBSERVATION, block), "a name of 1 to 31 bytes"),
        (("é" * 16, OBSERVATION, block), "a name of 1 to 31 bytes"),
        (("v", 2, block), "OBSERVATION or ACTION"),
        (("v", OBSERVATION, [0.0]), "got list"),
        (("v", OBSERVATION, np.zeros(4, np.float16)), r"got float16 \(4,\)"),
        (("v", OBSERVATION, np.zeros(())), "with 1 to 6 dims"),
        (("v", OBSERVATION, np.zeros((1,) * 7)), "with 1 to 6 dims"),
        (("v", ACTION, np.broadcast_to(block, 4)), "a writeable array for an action"),
        (("v", OBSERVATION, block, [8], [5]), "a block within the shape"),
        (("v", OBSERVATION, block, [8], [-1]), "a block within the shape"),
        (("v", OBSERVATION, block, [8, 8]), "a block within the shape"),
        (("v", OBSERVATION, block, [8.0]), "a block within the shape"),
        (("u", OBSERVATION, block, [8], [0]), "of its first declaration"),
        (("u", ACTION, block, [8], [4]), "of its first declaration"),
    ):
        with pytest.raises(UsageError, match=message):
            solver.array(*arguments)


def test_a_block_outside_a_shape_that_is_an_array_is_refused(mpi):
    with pytest.raises(UsageError, match="a block within the shape"):
        invited(mpi).array("u", OBSERVATION, np.zeros((4, 4)), np.array([8, 8]), np.array([5, 0]))


def test_a_solver_has_32_arrays_of_6_dims_with_names_of_31_bytes(mpi):
    solver = invited(mpi)
    block = np.zeros((1,) * 6)
    for number in range(32):
        solver.array(f"{number:031d}", ACTION, block)
    solver.array("0" * 31, ACTION, block.copy())  # moving a block takes no further place
    with pytest.raises(UsageError, match="at most 32 arrays"):
        solver.array("more", ACTION, block)


def test_after_a_stop_a_solver_sends_nothing_more(mpi):
    solver = invited(mpi)
    with pytest.raises(UsageError, match="RUNNING, TRUNCATED, TERMINATED or DIVERGED"):
        solver.exchange(0.0, protocol.GONE)
    assert [solver.exchange(), solver.exchange()] == [protocol.STOP] * 2
    link = mpi.COMM_WORLD.Create_group()
    assert (link.Isend.call_count, link.Send.call_count, link.Free.call_count) == (1, 1, 1)
