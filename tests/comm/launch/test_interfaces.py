"""The interfaces that own connections may use, and the signs of a fabric."""

import resource

import pytest

from hpcai.comm.launch import host, interfaces, mismatch
from tests.support.command import needs_mpirun, run

ADDRESSES = {"ib0": "10.94.0.1", "eth0": "10.93.0.1", "eth1": "192.168.7.1"}


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, None),
        (
            {
                "UCX_NET_DEVICES": "all",
                "HPCAI_INTERFACE": "",
                "MPIR_CVAR_CH3_INTERFACE_HOSTNAME": "node7",
            },
            None,
        ),
        ({"OMPI_MCA_btl_tcp_if_include": "eth1,ib0"}, "ib0 eth1"),
        ({"OMPI_MCA_btl_tcp_if_include": "10.93.0.0/16"}, "eth0"),
        ({"OMPI_MCA_btl_tcp_if_exclude": "lo,eth0,192.168.0.0/16"}, "ib0"),
        ({"UCX_NET_DEVICES": "^eth0"}, "ib0 eth1"),
        ({"UCX_NET_DEVICES": "mlx5_0:1"}, ""),
        ({"UCX_NET_DEVICES": "ib0,eth0", "FI_TCP_IFACE": "eth0"}, "eth0"),
        ({"FI_TCP_IFACE": "ib0", "I_MPI_HYDRA_IFACE": "eth0"}, "ib0"),
        ({"I_MPI_HYDRA_IFACE": "eth0"}, "eth0"),
        ({"MPIR_CVAR_CH3_INTERFACE_HOSTNAME": "192.168.7.1"}, "eth1"),
        ({"HYDRA_IFACE": "eth"}, ""),
        ({"MPIR_CVAR_CH3_INTERFACE_HOSTNAME": "10.94.0.1"}, "ib0"),
        ({"HPCAI_INTERFACE": "eth1", "UCX_NET_DEVICES": "ib0"}, "eth1"),
    ],
)
def test_the_variables_limit_the_interfaces(environment, expected, monkeypatch):
    monkeypatch.setattr(host, "ipv4_interfaces", lambda: ADDRESSES)
    allowed = interfaces.allowed(environment)
    assert allowed == (
        None if expected is None else {name: ADDRESSES[name] for name in expected.split()}
    )


@pytest.mark.parametrize(
    ("path", "text", "expected"),
    [
        ("net/eth0/speed", "10000", False),
        ("infiniband/mlx5_0/ports/1/state", "1: DOWN", False),
        ("infiniband/mlx5_0/ports/1/state", "4: ACTIVE", True),
        ("cxi/cxi0/dev", "", True),
    ],
)
def test_only_an_active_port_counts_as_rdma(path, text, expected, tmp_path, monkeypatch):
    file = tmp_path / "sys/class" / path
    file.parent.mkdir(parents=True)
    file.write_text(text)
    monkeypatch.setattr(host, "_ROOT", tmp_path)
    assert host.has_rdma() == expected


@pytest.mark.parametrize(
    ("limit", "has_rdma", "is_low"),
    [
        (0, True, True),
        (8 << 20, True, True),
        (8 << 20, False, False),
        (4 << 30, True, False),
        (resource.RLIM_INFINITY, True, False),
    ],
)
def test_locked_memory_matters_only_with_rdma(limit, has_rdma, is_low, monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (limit, limit))
    monkeypatch.setattr(host, "has_rdma", lambda: has_rdma)
    assert bool(mismatch.low_locked_memory()) == is_low


WITH_LOW_LIMIT = """
import resource, sys, hpcai
from hpcai.comm.launch import host
host.has_rdma = lambda: "mpi4py.MPI" not in sys.modules
resource.setrlimit(resource.RLIMIT_MEMLOCK, (65536, 65536))
hpcai.init()
"""


@pytest.mark.slow
@needs_mpirun
def test_one_rank_of_a_node_names_a_low_limit_before_mpi_starts():
    code, _, errors = run(2, program=("-c", WITH_LOW_LIMIT))
    assert code == 0, errors
    assert errors.count("may lock only 64 KiB") == 1
