"""The interfaces that own connections may use, and the signs of a fabric."""

import pytest

from hpcai.comm.launch import host, interfaces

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
