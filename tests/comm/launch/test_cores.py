"""A rank's share of the cores, on a made-up machine with 64 of them."""

import os

import pytest

from hpcai.comm.launch import host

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
    assert host.cores_per_rank() == share
    assert host.has_spare_core.__wrapped__() == (share >= 2)
    assert host.node_cores() >= share
