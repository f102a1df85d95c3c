"""Many ranks on a node: every plan of the barrier gives the same bytes and the same errors."""

import json
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base import tuning_cache
from hpcai.comm.launch import topology
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import barriers, staging
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.core.environment import BARRIERS
from hpcai.errors import RankMismatch, StallError
from hpcai.ops import native

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    """Each thread's made-up location, and an empty cache."""
    local = threading.local()
    monkeypatch.setenv("HPCAI_CACHE", str(tmp_path))
    monkeypatch.delenv("HPCAI_BARRIER", raising=False)
    monkeypatch.setattr(
        topology, "location", lambda: getattr(local, "location", Location(None, None))
    )
    return local


def results(comm, symmetric):
    """Return a digest of the results of all collectives, on arrays whose sums depend on the order."""
    rng = np.random.default_rng(comm.rank)
    arrays = []
    for n in (1, 8, 9, 129, 2048, 2049, 40_001):
        symmetric[:n] = x = rng.standard_normal(n, np.float32)
        arrays += [
            comm.allreduce(x.copy(), "mean"),
            comm.allreduce(symmetric[:n]).copy(),
            comm.reduce_scatter(x.copy()),
        ]
        arrays += [comm.allgather(x.copy()), comm.broadcast(x, comm.size - 1)]
    arrays.append(comm.alltoall(rng.standard_normal((comm.size, 3), np.float32)))
    with pytest.raises(RankMismatch):
        comm.allreduce(np.ones(1 + (comm.rank == comm.size - 2)))
    return hash(np.concatenate(arrays, axis=None).tobytes())


@pytest.mark.parametrize("size", [8, pytest.param(16, marks=pytest.mark.slow)])
def test_all_plans_give_the_same_bytes(size, here):
    """Ranks take the 3 caches in turn, as under --map-by l3cache; two caches share a NUMA node."""

    def program(comm):
        here.location = Location(comm.rank % 3, comm.rank % 3 // 2)
        symmetric = comm.symmetric_empty(40_001, np.float32)
        expected = results(comm, symmetric)
        leaders = []
        for groups, nbytes in zip(BARRIERS, (0, 512, 8192, 32), strict=True):
            comm.dispatch.memory.follow(BarrierPlan(groups, nbytes))
            assert results(comm, symmetric) == expected
            leaders.append(comm.dispatch.memory.native.leader)
        return leaders

    assert threads.run(size, program) == [
        [-1, rank % 3, rank % 3 // 2 * 2, 0] for rank in range(size)
    ]


@pytest.mark.parametrize("late", [2, 3])
def test_every_group_names_a_late_leader_or_member(late, here):
    def program(comm):
        here.location = Location(comm.rank // 2, 0)
        group = comm.split(0)
        group._memory.follow(BarrierPlan("cache", 0))
        group._memory.native.timeout_s = 0.05
        if comm.rank != late:
            with pytest.raises(StallError):
                group.allreduce(np.ones(3))
            assert late in group._memory.native.missing()
            assert len(group._memory.native.missing()) == 1
        comm.barrier()

    threads.run(6, program)


def test_ranks_that_are_not_bound_keep_the_untuned_barrier():
    assert barriers.leaders("cache", [Location(0, 0), Location(None, 0)]) == [-1, -1]
    assert barriers.leaders("numa", [Location(None, 1), Location(None, 0), Location(None, 1)]) == [
        0,
        1,
        0,
    ]
    assert barriers.leaders("numa", [Location(None, None)] * 33) == [0] * 33


@pytest.mark.parametrize("size", [2, 32, 33])
def test_the_untuned_plan_is_that_of_the_kernels(size):
    memory = threads.run(1, lambda comm: comm.transport.shared(size * native.slot_bytes()))[0]
    kernels = native.node(1, size, memory, 1.0, True)
    plan = barriers.untuned(size)
    assert (kernels.leader, kernels.unshared_bytes) == (
        barriers.leaders(plan.groups, [None] * size)[1],
        plan.unshared_bytes,
    )
    with pytest.raises(ValueError, match="expected a rank"):
        kernels.leader = size


def test_a_tuned_plan_holds_for_its_number_of_ranks_and_the_variable_overrides_its_groups(
    monkeypatch,
):
    def program(comm):
        return (
            comm.dispatch.memory.native.leader,
            comm.dispatch.memory.native.unshared_bytes,
            comm.dispatch.memory.planned_by,
        )

    barriers.save(BarrierPlan("one", 256), 5)
    assert threads.run(5, program) == [(0, 256, "tuned")] * 5
    assert threads.run(4, program) == [(-1, 8192, "untuned")] * 4
    monkeypatch.setenv("HPCAI_BARRIER", "flat")
    assert threads.run(5, program) == [(-1, 256, "$HPCAI_BARRIER")] * 5


@pytest.mark.parametrize(
    "groups, nbytes", [("tree", 0), ([], 0), ("one", -1), ("one", 8193), ("one", "8"), ("one", 1.5)]
)
def test_a_damaged_plan_is_ignored(groups, nbytes):
    tuning_cache.cache_file(barriers.FILE).write_text(
        json.dumps({staging.key(8): {"groups": groups, "unshared_bytes": nbytes}})
    )
    assert barriers.plan(8) == (barriers.untuned(8), "untuned")


@pytest.mark.mpi
def test_processes_meet_in_groups(comm, here):
    here.location = Location(comm.rank // 2, 0)
    group = comm.split(0)
    if not group.shares_memory:
        pytest.skip("the ranks share no memory")
    symmetric = group.symmetric_empty(40_001, np.float32)
    expected = results(group, symmetric)
    group._memory.follow(BarrierPlan("cache", 64))
    assert results(group, symmetric) == expected
    assert group._memory.numa_node() in (-1, *topology.numa_nodes())


def test_plans_at_both_limits_are_saved_beside_each_other(tmp_path):
    plans = {4: BarrierPlan("one", 0), 8: BarrierPlan("numa", 8192)}
    for ranks, plan in plans.items():
        assert barriers.save(plan, ranks) == str(tmp_path / "barrier.json")
    assert {ranks: barriers.plan(ranks)[0] for ranks in plans} == plans
