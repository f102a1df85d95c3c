"""Horovod's queries of ranks, and process sets."""

import pytest

torch = pytest.importorskip("torch")
pytestmark = [pytest.mark.promise, pytest.mark.mpi, pytest.mark.usefixtures("horovod")]

import hpcai.torch.horovod as hvd  # noqa: E402


def test_groups_of_ranks():
    size = hvd.size()
    rank = hvd.rank()
    if size == 1:
        return
    part = hvd.add_process_set(range(size - 1, 0, -1))
    assert part.included() == (rank > 0)
    if part.included():
        for _ in range(3):
            assert hvd.allreduce(torch.ones(1), op=hvd.Sum, process_set=part).item() == part.size()
        assert hvd.broadcast(torch.tensor(rank), size - 1, process_set=part).item() == size - 1
    else:
        with pytest.raises(ValueError, match="does not belong"):
            hvd.allreduce(torch.ones(1), process_set=part)
    with pytest.raises(ValueError, match="new ranks"):
        hvd.add_process_set(part.ranks)
    assert hvd.remove_process_set(part)
    assert not hvd.remove_process_set(part)


def test_some_ranks_alone():
    """`init` with ranks, as numbers or as a communicator of mpi4py, which only these ranks call."""
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    last = world.rank == world.size - 1
    for comm in (world.Split(last), [world.size - 1] if last else [*range(world.size - 1)], world):
        hvd.shutdown()
        hvd.init(comm, process_sets="dynamic")
        size = world.size if comm is world else 1 if last else world.size - 1
        assert hvd.allreduce(torch.ones(1), op=hvd.Sum).item() == hvd.size() == size
        assert hvd.allgather_object(hvd.rank()) == list(range(size))
        assert hvd.local_rank() < hvd.local_size() <= size


def test_names_lie_where_programs_look_for_them():
    from hpcai.torch.horovod.compression import Compression
    from hpcai.torch.horovod.elastic.sampler import ElasticSampler
    from hpcai.torch.horovod.functions import broadcast_object
    from hpcai.torch.horovod.mpi_ops import Sum, allreduce_async_

    assert hvd.mpi_ops.Sum == Sum == hvd.Sum
    assert (allreduce_async_, broadcast_object) == (hvd.allreduce_async_, hvd.broadcast_object)
    assert (Compression, ElasticSampler) == (hvd.Compression, hvd.elastic.ElasticSampler)
    assert hvd.mpi_built()
    assert not hvd.nccl_built() > 0


def test_local_and_cross_ranks():
    assert (hvd.rank(), hvd.size()) == (
        hvd.global_process_set.rank(),
        hvd.global_process_set.size(),
    )
    assert hvd.size() == hvd.local_size() * hvd.cross_size() if hvd.is_homogeneous() else True
    by_rank = hvd.allgather_object((hvd.cross_rank(), hvd.local_rank()))
    assert len(set(by_rank)) == hvd.size()


def test_sets_from_communicators_of_mpi4py():
    from mpi4py import MPI

    size = hvd.size()
    rank = hvd.rank()
    halves = hvd.ProcessSet(MPI.COMM_WORLD.Split(rank % 2))
    whole = hvd.ProcessSet(MPI.COMM_WORLD)
    last = hvd.ProcessSet(MPI.COMM_WORLD.Split(0 if rank == size - 1 else MPI.UNDEFINED))
    hvd.init(process_sets=[halves, whole, last])
    assert halves.ranks == list(range(rank % 2, size, 2))
    assert hvd.allreduce(torch.tensor(rank), op=hvd.Sum, process_set=halves).item() == sum(
        halves.ranks
    )
    assert hvd.allreduce(torch.tensor(1), op=hvd.Sum, process_set=whole).item() == size
    assert (last.ranks, last.included()) == ([size - 1], rank == size - 1)
    with pytest.raises(ValueError, match="COMM_NULL on all"):
        hvd.add_process_set(hvd.ProcessSet(MPI.COMM_NULL))


@pytest.mark.parametrize("options", [{}, {"compression": "int8"}, {"op": hvd.Adasum}], ids=str)
@pytest.mark.parametrize("with_closure", [False, True])
def test_an_optimizer_steps_with_its_own_gradients_outside_its_set(options, with_closure):
    if hvd.size() == 1:
        return
    others = hvd.add_process_set(range(1, hvd.size()))
    weight = torch.zeros(1, requires_grad=True)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD([weight], 1.0), process_set=others, **options
    )

    def closure():
        loss = weight.sum() * (3 if hvd.rank() else 7)
        loss.backward()
        return loss

    optimizer.step(closure) if with_closure else (closure(), optimizer.step())
    assert weight.item() == (-3 if hvd.rank() else -7)


def test_in_a_job_of_one_rank_an_unused_parameter_keeps_no_gradient():
    used = torch.ones(1, requires_grad=True)
    unused = torch.ones(1, requires_grad=True)
    rank = hvd.rank()
    hvd.shutdown()
    hvd.init([rank])
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([used, unused], 0.5, weight_decay=1.0))
    optimizer.step()
    used.sum().backward()
    optimizer.step()
    assert (used.item(), unused.item(), unused.grad) == (0.0, 1.0, None)


def test_a_set_has_ranks_of_the_world_only():
    for ranks in ([hvd.size()], [-1, 0]):
        with pytest.raises(ValueError, match=f"expected ranks from 0 to {hvd.size() - 1}"):
            hvd.add_process_set(ranks)


def test_programs_are_told_that_mpi_is_in_use():
    assert hvd.mpi_enabled()
