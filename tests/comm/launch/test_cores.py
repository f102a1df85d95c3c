"""A rank's share of the cores, on a made-up machine with 64 of them."""

import os

import pytest

from hpcai.comm.launch import host, placement, topology
from hpcai.comm.launch.placement import Binding, place

V2 = "0::/pod/app"
V1 = "4:cpu,cpuacct:/docker/a\n3:cpuset:/docker/a\n0::/"
# /proc/self/cgroup, files below /sys/fs/cgroup, cores of the binding, ranks on the node, share
CASES = {
    "a quota": ("0::/", {"cpu.max": "800000 100000"}, 64, 4, 2),
    "no quota": (V2, {"pod/app/cpu.max": "max 100000"}, 64, 4, 16),
    "the parent's is smaller": (
        V2,
        {"pod/app/cpu.max": "800000 100000", "pod/cpu.max": "150000 50000"},
        64,
        1,
        3,
    ),
    "a fraction": (V2, {"cpu.max": "250000 100000"}, 64, 1, 2),
    "less than a core": (V2, {"cpu.max": "50000 100000"}, 64, 2, 1),
    "version 1 in a container": (
        V1,
        {"cpu/cpu.cfs_quota_us": "400000", "cpu/cpu.cfs_period_us": "100000"},
        64,
        2,
        2,
    ),
    "version 1 without quota": (
        V1,
        {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"},
        64,
        2,
        32,
    ),
    "a shared cpuset": (V2, {"pod/cpuset.cpus.effective": "0-6,9"}, 8, 4, 2),
    "a shared cpuset, version 1": (V1, {"cpuset/docker/a/cpuset.effective_cpus": "8-15"}, 8, 2, 4),
    "bound within a cpuset": (V2, {"pod/cpuset.cpus.effective": "0-15"}, 4, 4, 4),
    "bound to own cores": ("", {}, 2, 4, 2),
    "bound to a shared socket": ("", {}, 32, 8, 8),
    "bound to a socket, beside ranks that cannot be seen": ("", {}, 24, 48, 1),
    "a learner beside a solver that has the other cores": ("", {}, 16, 49, 16),
    "bound by a launcher that does not count": ("", {}, 16, None, 16),
    "not bound by such a launcher": ("", {}, 64, None, 2),
    "damaged files": (
        f"x\n{V2}",
        {"cpu.max": "1 0", "pod/cpu.max": "x", "cpuset.cpus.effective": ""},
        64,
        1,
        64,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_share_respects_quota_cpuset_and_binding(monkeypatch, tmp_path, case):
    groups, files, bound, ranks, share = CASES[case]
    for name, text in (
        {"proc/self/cgroup": groups}
        | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    ).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(bound)))
    for name, value in {"RANK": 0, "SIZE": 32, "LOCAL_SIZE": ranks}.items():
        monkeypatch.setenv(f"OMPI_COMM_WORLD_{name}", str(value))
    if ranks is None:
        monkeypatch.delenv("OMPI_COMM_WORLD_LOCAL_SIZE")
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    monkeypatch.setattr(placement, "_placement", None)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    seen = [set(range(bound))] * 4 if case == "bound to a shared socket" else []
    monkeypatch.setattr(placement, "_masks_of_launched", lambda: seen)
    assert placement.cores_per_rank() == share
    assert placement.has_spare_core() == (share >= 2)
    assert host.node_cores() >= share


def rank(cpus, cores=None, asked=0):
    return Binding(frozenset(cpus), frozenset(cores or cpus), asked)


# The ranks of a node, the job's processors there, each rank's threads, and whether one is crowded.
NODES = {
    "unbound": ([rank(range(16))] * 4, 16, [4] * 4, False),
    "two threads a core": ([rank(range(16), range(8))] * 4, 16, [2] * 4, False),
    "each on one thread of all cores": (
        [rank(range(8)), rank(range(8, 16), range(8))],
        16,
        [4, 4],
        False,
    ),
    "bound to sockets": (
        [rank(range(8)), rank(range(8, 16)), rank(range(8))],
        16,
        [4, 8, 4],
        False,
    ),
    "one wide rank among narrow ones": (
        [rank(range(16)), *(rank([cpu]) for cpu in range(16, 128))],
        128,
        [16, *[1] * 112],
        False,
    ),
    "a quota": ([rank(range(64), range(32))] * 2, 4, [2, 2], False),
    "asked for": ([rank(range(16), range(8), asked=8)] * 2, 16, [8, 8], False),
    "more ranks than cores": ([rank(range(2))] * 3, 2, [1] * 3, True),
    "too many threads": ([rank(range(8), asked=8)] * 2, 8, [8, 8], True),
    "bound to the same core": ([rank([0]), rank([0]), rank([1, 2])], 3, [1, 1, 2], True),
}


@pytest.mark.parametrize("case", NODES)
def test_ranks_divide_the_physical_cores_that_they_share(case):
    ranks, cpus, threads, is_crowded = NODES[case]
    placed = [place(ranks, index, cpus) for index in range(len(ranks))]
    assert [each.threads for each in placed] == threads
    assert any(each.is_crowded for each in placed) == is_crowded
    assert {each.node.threads for each in placed} == {sum(threads)}


@pytest.mark.parametrize("asked, cores", [(0, 1), (16, 16), (128, 16)])
def test_an_unbound_learner_can_ask_for_the_cores_that_a_solver_leaves(asked, cores):
    assert place([rank(range(128), asked=asked)], 0, 128, 112, 112).cores == cores


def test_hardware_threads_are_one_core(monkeypatch, tmp_path):
    for cpu in range(8):
        path = tmp_path / f"cpu/cpu{cpu}/topology/thread_siblings_list"
        path.parent.mkdir(parents=True)
        path.write_text(f"{cpu % 4},{cpu % 4 + 4}\n")
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    assert topology.physical_cores([1, 5, 6]) == {1, 2}


def test_the_processors_that_srun_was_asked_for_limit_the_threads(monkeypatch):
    monkeypatch.setattr(host, "node_cores", lambda: 64)
    monkeypatch.setattr(placement, "_placement", None)
    step = {
        "SLURM_PROCID": "0",
        "SLURM_STEP_NUM_TASKS": "4",
        "SLURM_STEP_TASKS_PER_NODE": "2(x2)",
        "SLURM_CPUS_PER_TASK": "3",
    }
    for name, text in step.items():
        monkeypatch.setenv(name, text)
    assert placement.decide([rank(range(64))] * 2, 1).threads == 3
