"""The interfaces that hpcai's TCP connections may use: those named, else those allowed to MPI."""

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
    """Return the IPv4 address of each allowed interface, the fastest first; None without limits."""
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
        # This variable is a limit only if it holds an address, not a host name.
        hostname_variable = OF_LAUNCHERS[-1]
        if not _is_network(limits.get(hostname_variable, "")):
            limits.pop(hostname_variable, None)
        if limits:
            return limits
    return {}


def _permits(variable: str, value: str, name: str, address: str) -> bool:
    """Return whether a variable's value allows the interface with this name and address.

    value: names, addresses and networks such as 10.1.0.0/16, with commas. A leading ^ negates it.
    """
    entries = [entry.strip() for entry in value.removeprefix("^").split(",")]
    networks = [
        ipaddress.IPv4Network(entry, strict=False) for entry in entries if _is_network(entry)
    ]
    is_in_network = any(ipaddress.IPv4Address(address) in network for network in networks)
    is_listed = name in entries or is_in_network
    excludes = variable == EXCLUDING or value.startswith("^")
    return is_listed != excludes


def _is_network(text: str) -> bool:
    with contextlib.suppress(ValueError):
        ipaddress.IPv4Network(text, strict=False)
        return True
    return False
