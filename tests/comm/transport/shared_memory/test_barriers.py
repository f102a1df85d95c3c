"""Many ranks on a node: every plan of the barrier gives the same bytes and the same errors."""

import json
import threading

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.base import domains, tuning_cache
from hpcai.comm.launch import topology
from hpcai.comm.launch.topology import Location
from hpcai.comm.transport.shared_memory import barriers, staging
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.common.environment import BARRIERS
from hpcai.errors import RankMismatch, StallError
from hpcai.ops import native
from tests.support.collectives import in_place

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
            in_place(comm.allreduce, x.copy(), "mean"),
            in_place(comm.allreduce, symmetric[:n]).copy(),
            comm.reduce_scatter(x.copy()),
        ]
        arrays += [in_place(comm.allgather, x.copy()), comm.broadcast(x, comm.size - 1)]
    arrays.append(in_place(comm.alltoall, rng.standard_normal((comm.size, 3), np.float32)))
    with pytest.raises(RankMismatch):
        comm.allreduce(np.ones(1 + (comm.rank == comm.size - 2)))
    return hash(np.concatenate(arrays, axis=None).tobytes())


@pytest.mark.parametrize("size", [8, pytest.param(16, marks=pytest.mark.slow)])
def test_all_plans_give_the_same_bytes(size, here, monkeypatch):
    """Ranks take the 3 caches in turn, as under --map-by l3cache; two caches share a NUMA node."""

    def program(comm):
        here.location = Location(comm.rank % 3, comm.rank % 3 // 2)
        symmetric = comm.symmetric_empty(40_001, np.float32)
        expected = results(comm, symmetric)
        for groups, nbytes in zip(BARRIERS, (0, 512, 8192, 32), strict=True):
            comm.dispatch.memory.follow(BarrierPlan(groups, nbytes))
            assert results(comm, symmetric) == expected

    monkeypatch.setattr(topology, "domain", lambda rank: rank % 3 // 2)
    threads.run(size, program)


@pytest.mark.parametrize("late", range(6))
def test_every_group_names_a_late_leader_or_member(late, here, monkeypatch):
    monkeypatch.setenv("HPCAI_RANKS_PER_NUMA", "4")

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


def test_a_tree_has_one_root_and_each_leader_is_above_its_group():
    node = domains.grouped(rank % 11 for rank in range(300))
    for groups in BARRIERS[1:]:
        parents, led = barriers.tree(groups, node, caches=[rank % 33 for rank in range(300)])
        assert domains.order(led) == domains.order(node)
        leaders = [group[0] for group in led]
        assert parents[leaders[-1]] == domains.NO_PARENT
        for index, (leader, *members) in enumerate(led):
            assert leader == leaders[-1] or parents[leader] in leaders[index + 1 :]
            for position, member in enumerate(members):
                assert parents[member] in (leader, *members[:position])


@pytest.mark.parametrize(
    "ranks, count, groups", [(2, 1, "flat"), (16, 1, "flat"), (17, 1, "numa"), (4, 2, "numa")]
)
def test_only_few_ranks_of_one_domain_have_a_flat_barrier(ranks, count, groups):
    assert barriers.untuned(domains.in_blocks(ranks, count)).groups == groups


def test_a_tuned_plan_holds_for_its_ranks_and_domains_and_the_variable_overrides_its_groups(
    monkeypatch,
):
    def program(comm):
        memory = comm.dispatch.memory
        return memory.plan.groups, memory.native.unshared_bytes, memory.planned_by

    barriers.save(BarrierPlan("one", 256), domains.in_blocks(5))
    assert threads.run(5, program) == [("one", 256, "tuned")] * 5
    assert threads.run(4, program) == [("flat", 8192, "untuned")] * 4
    with monkeypatch.context() as patch:
        patch.setenv("HPCAI_RANKS_PER_NUMA", "3")
        assert threads.run(5, program) == [("numa", 0, "untuned")] * 5
    monkeypatch.setenv("HPCAI_BARRIER", "flat")
    assert threads.run(5, program) == [("flat", 256, "$HPCAI_BARRIER")] * 5


@pytest.mark.parametrize(
    "groups, nbytes", [("tree", 0), ([], 0), ("one", -1), ("one", 8193), ("one", "8"), ("one", 1.5)]
)
def test_a_damaged_plan_is_ignored(groups, nbytes):
    tuning_cache.cache_file(barriers.FILE).write_text(
        json.dumps({staging.key(8): {"groups": groups, "unshared_bytes": nbytes}})
    )
    assert barriers.plan(domains.in_blocks(8)) == (BarrierPlan("flat", 8192), "untuned")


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
    plans = {
        domains.in_blocks(8): BarrierPlan("one", 0),
        domains.in_blocks(8, 2): BarrierPlan("numa", 8192),
    }
    for node, plan in plans.items():
        assert barriers.save(plan, node) == str(tmp_path / "barrier.json")
    assert {node: barriers.plan(node)[0] for node in plans} == plans
