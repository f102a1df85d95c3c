"""The host of a process: its addresses, the states of its processes, and its cores."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from hpcai.comm.launch.processes import ancestors as ancestors
from hpcai.comm.launch.processes import name as name
from hpcai.comm.launch.processes import status
from hpcai.common import linux

if TYPE_CHECKING:
    from hpcai.comm.base.votes import Voters

SIOCGIFADDR = 0x8915
"""The ioctl request for the IPv4 address of a network interface (Linux)."""

_ROOT = Path("/")


class Process(NamedTuple):
    """How to reach a process.

    `pid` is valid on hosts with the same `boot` and `pids` (its pid namespace). port 0: it does not
    listen.
    """

    host: str
    boot: str
    pids: str
    pid: int
    started: str
    port: int
    addresses: tuple[str, ...]

    def seen_from(self, other: Process) -> list[str]:
        """Return the addresses at which `other` can try this process, the most likely first.

        That is loopback on the same host, and then addresses in a network that both have.
        """

        def network_of(address: str) -> str:
            return address.rsplit(".", 2)[0]

        networks = set(map(network_of, other.addresses))
        likely = sorted(self.addresses, key=lambda address: network_of(address) not in networks)
        return ["127.0.0.1", *likely] if self.boot == other.boot else likely

    def remote_endpoints(self, other: Process) -> list[tuple[str, int]]:
        """Return the addresses and the port to try from another host or network namespace.

        Addresses that `other` has too, such as bridges of containers, would lead back there.
        """
        own = (*other.addresses, "127.0.0.1")
        return [(address, self.port) for address in self.seen_from(other) if address not in own]


def this_process(port: int) -> Process:
    """Return the record of this process, which listens on `port`."""
    return Process(
        host=socket.gethostname(),
        boot=boot_id(),
        pids=namespace(),
        pid=os.getpid(),
        started=started(os.getpid()),
        port=port,
        addresses=tuple(ipv4_addresses()),
    )


def process_state(process: Process) -> str:
    """Return the kernel's letter for a process's state, "gone", or "" if it is not visible."""
    if not process.pids or (process.boot, process.pids) != (boot_id(), namespace()):
        return ""
    state, _, started = status(process.pid)
    if not state and os.path.exists(f"/proc/{process.pid}"):
        # unreadable, as without a free descriptor
        return ""
    return state if started == process.started else "gone"


def started(pid: int) -> str:
    """Return a process's start time in clock ticks since boot; empty if it does not exist."""
    return status(pid).started


def age_s() -> float | None:
    """Return the seconds since this process was created; None without /proc."""
    ticks = started(os.getpid())
    if not ticks:
        return None
    return time.clock_gettime(time.CLOCK_BOOTTIME) - int(ticks) / os.sysconf("SC_CLK_TCK")


def ipv4_addresses() -> list[str]:
    """Return this host's IPv4 addresses without loopback, the fastest first; empty if unknown."""
    return list(dict.fromkeys(ipv4_interfaces().values()))


def ipv4_interfaces() -> dict[str, str]:
    """Return `ipv4_addresses` by the names of their interfaces."""
    addresses: dict[str, str] = {}
    with contextlib.suppress(ImportError, OSError):
        import fcntl

        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            interfaces = [interface for _, interface in socket.if_nameindex()]
            for interface in sorted(interfaces, key=_speed, reverse=True):
                with contextlib.suppress(OSError):  # an interface without an address
                    # struct ifreq: the name in 16 bytes, then a sockaddr_in (address at byte 4).
                    request = struct.pack("256s", interface.encode()[:15])
                    reply = fcntl.ioctl(probe.fileno(), SIOCGIFADDR, request)
                    address = socket.inet_ntoa(reply[20:24])
                    if not address.startswith("127."):
                        addresses[interface] = address
    return addresses


def _speed(interface: str) -> int:
    """Return an interface's speed in Mbit/s; 0 if unknown, and for bridges to local guests."""
    folder = _ROOT / "sys/class/net" / interface
    speed = linux.read_number(folder / "speed")
    return speed if speed and not os.path.exists(folder / "bridge") else 0


def fastest_link() -> tuple[float, str]:
    """Return the bits per second and the name of this host's fastest link; 0 if none is known."""
    links = [(1e6 * _speed(folder.name), folder.name) for folder in _ROOT.glob("sys/class/net/*")]
    for port in _active_ports():
        rate = re.match(r"([0-9]+(?:\.[0-9]+)?) Gb", linux.read(port / "rate"))
        if rate:
            links.append((1e9 * float(rate[1]), port.parents[1].name))
    return max(links, default=(0.0, ""))


class FabricAdapter(NamedTuple):
    """An adapter for remote memory access. kind: Slingshot, Omni-Path, EFA, InfiniBand or RoCE."""

    kind: str
    device: str


def fabrics() -> list[FabricAdapter]:
    """Return this host's Slingshot adapters, then others with an active port, with RoCE last."""
    found = [
        FabricAdapter("Slingshot", folder.name) for folder in sorted(_ROOT.glob("sys/class/cxi/*"))
    ]
    found += [FabricAdapter(_kind_of(port), port.parents[1].name) for port in _active_ports()]
    return sorted(dict.fromkeys(found), key=lambda fabric: fabric.kind == "RoCE")


def _active_ports() -> list[Path]:
    ports = sorted(_ROOT.glob("sys/class/infiniband/*/ports/*"))
    return [port for port in ports if "ACTIVE" in linux.read(port / "state")]


def _kind_of(port: Path) -> str:
    """Return the kind of fabric of a port's folder in /sys/class/infiniband."""
    device = port.parents[1]
    driver = (device / "device/driver").resolve().name
    if driver == "hfi1" or device.name.startswith("hfi1"):
        return "Omni-Path"
    if driver == "efa" or device.name.startswith("efa"):
        return "EFA"
    return "RoCE" if linux.read(port / "link_layer") == "Ethernet" else "InfiniBand"


def has_rdma() -> bool:
    """Return whether this host has an active InfiniBand, RoCE, Omni-Path, EFA or Slingshot port."""
    return bool(fabrics())


def mapped_files() -> set[str]:
    """Return the paths of the libraries and devices that this process has mapped."""
    return set(
        re.findall(r"^(?:\S+ +){5}(/.*)$", linux.read(_ROOT / "proc/self/maps"), re.MULTILINE)
    )


def network_id() -> str:
    """Return an identifier that is equal for the processes of one machine and network namespace."""
    return f"{boot_id()} {namespace('net')}".rstrip()


def shares_loopback(ranks: Voters) -> bool:
    """Return whether all ranks reach each other by loopback. Collective.

    Their nodes do not tell: containers on one node may each have a network of their own.
    """
    return bool(ranks.allreduce_object(network_id(), lambda a, b: a if a == b else ""))


def boot_id() -> str:
    """Return an identifier that differs between machines, and between boots of one machine."""
    return linux.read("/proc/sys/kernel/random/boot_id") or socket.gethostname()


def namespace(kind: str = "pid") -> str:
    """Return this process's namespace of this kind; "" without /proc."""
    try:
        return os.readlink(f"/proc/self/ns/{kind}")
    except OSError:
        return ""


def node_cores() -> int:
    """Return the logical processors of this node, within the cgroup's cpuset and CPU quota."""
    return max(1, min([os.cpu_count() or 1, *_cpusets(), *_quotas()]))


def _quotas() -> Iterator[int]:
    """Yield each CPU quota in cores.

    It is rounded down, since the kernel pauses all threads of a cgroup that exceeds it.
    """
    for group in linux.cgroups(_ROOT, "cpu"):
        text = (
            linux.read(group / "cpu.max")
            or f"{linux.read(group / 'cpu.cfs_quota_us')} {linux.read(group / 'cpu.cfs_period_us')}"
        )
        if match := re.fullmatch(r"([0-9]+) ([1-9][0-9]*)", text):
            # no quota is "max" in version 2 and -1 in version 1
            yield int(match[1]) // int(match[2])


def _cpusets() -> Iterator[int]:
    """Yield the number of cores in each cpuset."""
    for group in linux.cgroups(_ROOT, "cpuset"):
        for file in ("cpuset.cpus.effective", "cpuset.effective_cpus"):
            if cores := linux.read_cores(group / file):
                yield len(cores)
