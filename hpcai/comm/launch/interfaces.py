"""The network interfaces that hpcai's own connections may use: the given ones, else those to which
MPI was limited.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
from collections.abc import Mapping

from hpcai.comm.launch import host

GIVEN = "HPCAI_INTERFACE"

EXCLUDING = "OMPI_MCA_btl_tcp_if_exclude"

OF_MESSAGES = (
    "OMPI_MCA_btl_tcp_if_include",
    EXCLUDING,
    "UCX_NET_DEVICES",
    "FI_TCP_IFACE",
    "FI_SOCKETS_IFACE",
    "I_MPI_TCP_NETMASK",
    "MPIR_CVAR_NEMESIS_TCP_NETWORK_IFACE",
)
"""The variables that limit MPI's messages.

It is unknown which of them the library reads, so an interface must satisfy all.
"""

OF_LAUNCHERS = ("I_MPI_HYDRA_IFACE", "HYDRA_IFACE", "MPIR_CVAR_CH3_INTERFACE_HOSTNAME")
"""The variables that name the launcher's interface.

Hydra's -iface sets the last one to an address, else it is a host name.
"""


def allowed(environment: Mapping[str, str] = os.environ) -> dict[str, str] | None:
    """Return the IPv4 address of each interface that may be used, the fastest first; None if no
    variable limits them.
    """
    limits = _limits(environment)
    if not limits:
        return None
    return {
        name: address
        for name, address in host.ipv4_interfaces().items()
        if all(_permits(variable, value, name, address) for variable, value in limits.items())
    }


def _limits(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are set in the first group that has any."""
    for group in ((GIVEN,), OF_MESSAGES, OF_LAUNCHERS):
        limits = {
            variable: environment[variable]
            for variable in group
            if environment.get(variable, "") not in ("", "all")
        }
        if not _is_network(limits.get(OF_LAUNCHERS[-1], "")):
            limits.pop(OF_LAUNCHERS[-1], None)
        if limits:
            return limits
    return {}


def _permits(variable: str, value: str, name: str, address: str) -> bool:
    """value: names, addresses and networks such as 10.1.0.0/16, with commas.

    After a ^ they are excluded.
    """
    entries = [entry.strip() for entry in value.removeprefix("^").split(",")]
    networks = [
        ipaddress.IPv4Network(entry, strict=False) for entry in entries if _is_network(entry)
    ]
    is_listed = name in entries or any(
        ipaddress.IPv4Address(address) in network for network in networks
    )
    excludes = variable == EXCLUDING or value.startswith("^")
    return is_listed != excludes


def _is_network(text: str) -> bool:
    with contextlib.suppress(ValueError):
        ipaddress.IPv4Network(text, strict=False)
        return True
    return False
