"""Caches and NUMA nodes, on described machines."""

import pytest

from hpcai.comm.base import domains
from hpcai.comm.launch import host, topology
from hpcai.comm.launch.topology import Location


def describe(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{text}\n")


@pytest.fixture
def two_sockets(tmp_path, monkeypatch):
    """16 cores with 2 threads each; 4 cores share a cache, 8 a NUMA node; a third NUMA node has
    only memory.
    """
    files = {
        "node/node0/cpulist": "0-7,16-23",
        "node/node1/cpulist": "8-15,24-31",
        "node/node2/cpulist": "",
    }
    for cpu in range(32):
        core = cpu % 16
        first = cpu % 16 // 4 * 4
        files |= {f"cpu/cpu{cpu}/cache/index{i}/level": level for i, level in enumerate((1, 3, 2))}
        files |= {
            f"cpu/cpu{cpu}/cache/index{i}/shared_cpu_list": f"{core},{core + 16}" for i in (0, 2)
        }
        files[f"cpu/cpu{cpu}/cache/index1/shared_cpu_list"] = (
            f"{first}-{first + 3},{first + 16}-{first + 19}"
        )
    describe(tmp_path, files)
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)


def test_a_rank_has_the_cache_and_numa_node_that_hold_all_its_cores(two_sockets):
    assert topology.location([0]) == Location(0, 0)
    assert topology.location([5, 21]) == Location(4, 0)
    assert topology.location([*range(4), *range(16, 20)]) == Location(0, 0)
    assert topology.location([*range(8), *range(16, 24)]) == Location(None, 0)
    assert topology.location([31]) == Location(12, 1)
    assert topology.location(range(8, 16)) == Location(None, 1)
    assert topology.location([7, 8]) == Location(None, None)
    assert sorted(topology.numa_nodes()) == [0, 1]


@pytest.mark.parametrize(
    "cores_of_ranks, expected",
    [
        ([{0}, {1, 17}, {8}, {31}], ((0, 1), (2, 3))),
        ([{0}, {8}, {1}, {9}, {2}], ((0, 2, 4), (1, 3))),
        ([set(range(8)), set(range(8, 16))] * 2, ((0, 2), (1, 3))),
        ([set(range(32))] * 4, ((0, 1, 2, 3),)),
        ([{0}, {1}, set(range(32))], ((0, 1), (2,))),
        ([{0}, {7, 8}, {9}], ((0, 1, 2),)),
    ],
)
def test_ranks_find_their_domains(two_sockets, monkeypatch, cores_of_ranks, expected):
    names = []
    for cores in cores_of_ranks:
        monkeypatch.setattr(topology.os, "sched_getaffinity", {0: cores}.get)
        names.append(topology.domain(len(names)))
    assert domains.named(names) == expected


def test_a_machine_that_tells_nothing_has_no_locations(tmp_path, monkeypatch):
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    assert topology.location() == Location(None, None)


def test_the_fastest_link_is_no_bridge_and_no_port_that_is_down(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    assert host.fastest_link() == (0, "")
    net = {"eth0/speed": 25000, "eth1/speed": -1, "br0/speed": 400000, "br0/bridge/id": 0}
    describe(tmp_path / "sys/class/net", net)
    assert host.fastest_link() == (25e9, "eth0")
    ports = {
        "1/state": "4: ACTIVE",
        "1/rate": "100 Gb/sec (4X EDR)",
        "2/state": "1: DOWN",
        "2/rate": "200 Gb/sec (4X HDR)",
    }
    describe(tmp_path / "sys/class/infiniband/mlx5_0/ports", ports)
    assert host.fastest_link() == (100e9, "mlx5_0")


def test_the_threads_of_the_first_bound_core_are_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    monkeypatch.setattr(topology.os, "sched_getaffinity", {0: {3, 9}}.get)
    assert topology.threads_per_core() == 1
    describe(tmp_path, {"cpu/cpu3/topology/thread_siblings_list": "3,19"})
    assert topology.threads_per_core() == 2
