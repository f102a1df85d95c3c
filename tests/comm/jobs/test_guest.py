"""hpcai on a host program's MPI communicators, within one job; test_shared_jobs.py starts and ends
such jobs.
"""

import ctypes
import gc
from types import SimpleNamespace

import numpy as np
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.comm.jobs import guest, job
from hpcai.comm.watchdog import watch
from hpcai.errors import RankMismatch, UsageError
from tests.comm.jobs import interleavings
from tests.support.collectives import in_place


@pytest.fixture
def MPI():
    return pytest.importorskip("mpi4py.MPI")


@pytest.fixture
def half(MPI):
    """The even or the odd ranks, in reverse order."""
    comm = MPI.COMM_WORLD.Split(MPI.COMM_WORLD.rank % 2, -MPI.COMM_WORLD.rank)
    yield comm
    if comm:
        comm.Free()


@pytest.mark.mpi
def test_only_the_ranks_of_the_communicator_take_part(MPI, half):
    if MPI.COMM_WORLD.rank % 2 == 0:
        comm = hpcai.init(half)
        assert (comm.rank, comm.size) == (half.rank, half.size)
        assert comm.mpi is half
        assert in_place(comm.allreduce, np.array([MPI.COMM_WORLD.rank]))[0] == sum(
            range(0, MPI.COMM_WORLD.size, 2)
        )


@pytest.mark.mpi
def test_handles_give_the_same_communicator(half):
    comm = hpcai.init(half)
    number = half.py2f()
    of_petsc = SimpleNamespace(tompi4py=lambda: half)
    handles = [
        number,
        np.int32(number),
        np.array(number, np.int32),
        ctypes.c_int(number),
        ctypes.c_void_p(half.handle),
        of_petsc,
    ]
    assert all(hpcai.init(handle) is comm for handle in (half, comm, *handles))


@pytest.mark.mpi
def test_a_duplicate_of_the_host_gets_a_communicator_of_its_own(half):
    first = hpcai.init(half)
    duplicate = half.Dup()
    second = hpcai.init(duplicate)
    duplicate.Free()
    assert second is not first
    assert (
        in_place(second.allreduce, np.ones(1))[0]
        == in_place(first.allreduce, np.ones(1))[0]
        == half.size
    )


@pytest.mark.mpi
def test_the_host_keeps_its_error_handler(MPI, half):
    half.Set_errhandler(MPI.ERRORS_ARE_FATAL)
    hpcai.init(half)
    assert half.Get_errhandler() == MPI.ERRORS_ARE_FATAL


@pytest.mark.mpi
def test_values_that_are_no_communicator_are_refused(MPI):
    for value, words in (
        (MPI.COMM_NULL, "got MPI_COMM_NULL"),
        (123456, "got 123456, which is not a communicator"),
        (1 << 50, "pass ctypes.c_void_p"),
        (ctypes.c_void_p(), "not a communicator|MPI_COMM_NULL"),
        ("learner", "write hpcai.init.program='learner'"),
        (True, "comm is bool"),
        (MPI.COMM_WORLD.group, "comm is Group"),
    ):
        with pytest.raises(UsageError, match=words):
            hpcai.init(value)
    with pytest.raises(UsageError, match="comm or program, got both"):
        hpcai.init(MPI.COMM_WORLD, program="learner")


@pytest.mark.mpi(min_size=2)
def test_an_intercommunicator_is_refused_and_its_merge_is_taken(MPI, half):
    world = MPI.COMM_WORLD
    inter = half.Create_intercomm(half.size - 1, world, 1 - world.rank % 2)
    with pytest.raises(UsageError, match=r"pass comm\.Merge"):
        hpcai.init(inter)
    merged = inter.Merge()
    assert in_place(hpcai.init(merged).allreduce, np.ones(1))[0] == world.size
    merged.Free()
    inter.Free()


@pytest.mark.mpi
def test_messages_on_comm_mpi_never_meet_hpcais(MPI):
    comm = hpcai.init()
    assert comm.mpi is MPI.COMM_WORLD
    reverse = comm.split(0, -comm.rank)
    mpi = reverse.mpi
    assert (mpi.rank, mpi.size, reverse.mpi) == (reverse.rank, reverse.size, mpi)
    request = mpi.Irecv(got := np.zeros(100), MPI.ANY_SOURCE, MPI.ANY_TAG)
    assert in_place(reverse.allreduce, np.ones(10), algorithm="ring")[0] == comm.size
    mpi.Send(np.full(100, 5.0), mpi.rank)
    request.Wait()
    assert (got == 5).all()
    mpi.Free()


@pytest.mark.mpi(min_size=2)
def test_the_first_use_of_comm_mpi_on_one_rank_is_an_error_and_no_hang(comm):
    group = comm.split(0)
    with pytest.raises(RankMismatch, match=rf"rank {comm.size - 1}: the first use of comm\.mpi"):
        group.barrier() if group.rank else group.mpi


def test_threads_have_no_mpi_communicator():
    with pytest.raises(UsageError, match="got threads"):
        threads.run(1, lambda comm: comm.mpi)


@pytest.mark.mpi
def test_communicators_that_the_host_has_freed_leave_nothing_behind(MPI):
    def counts():
        host = MPI.COMM_WORLD.Dup()
        comm = hpcai.init(host)
        handle = comm.split(0).transport.comm
        assert job.is_guest(comm)
        host.Free()
        del comm
        gc.collect()
        return handle, (len(guest.guest_families), len(watch.guests))

    counts(), counts()
    (first, before), (second, _), (_, after) = counts(), counts(), counts()
    assert after == before
    assert first == second == MPI.COMM_NULL


@pytest.mark.mpi
@pytest.mark.slow
def test_random_interleavings_with_the_hosts_calls():
    interleavings.run(range(12))


@pytest.mark.mpi
@pytest.mark.slow
def test_fit_and_predictions_take_the_hosts_communicator(MPI, half, tmp_path):
    if MPI.COMM_WORLD.rank % 2 == 0:
        folder = half.bcast(str(tmp_path / "run"))
        trained = hpcai.fit(comm=half, steps=3, run_dir=folder)
        assert trained.comm.size == half.size
        assert hpcai.predictions(trained.checkpoint, "digits", comm=half.py2f()) is not None
        with pytest.raises(UsageError, match="elastic='shrink' is for all ranks"):
            hpcai.fit(comm=half, steps=3, run_dir=folder, elastic="shrink")
