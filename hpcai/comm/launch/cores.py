"""The number of cores of a rank."""

from __future__ import annotations

import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from hpcai.comm.launch.launcher import knows_local_size, launch

_ROOT = Path("/")


def core_share() -> int:
    """Return this rank's equal share of `node_cores`: at least 1, and at most the cores that the rank is bound to."""
    bound = len(os.sched_getaffinity(0))
    # Without the number of ranks on the node, a binding is the only sign of this rank's share.
    ranks = launch().local_size if knows_local_size() or bound >= (os.cpu_count() or 1) else 1
    return max(1, min(bound, node_cores() // ranks))


def node_cores() -> int:
    """Return the cores that the ranks of this node can use together: the machine's, limited by cgroup cpuset and CPU quota."""
    return max(1, min([os.cpu_count() or 1, *_cpusets(), *_quotas()]))


def _quotas() -> Iterator[int]:
    """Yield each CPU quota in cores. It is rounded down, since the kernel pauses all threads of a cgroup that exceeds it."""
    for group in _cgroups("cpu"):
        text = _read(group / "cpu.max") or f"{_read(group / 'cpu.cfs_quota_us')} {_read(group / 'cpu.cfs_period_us')}"
        if found := re.fullmatch(r"([0-9]+) ([1-9][0-9]*)", text):  # no quota is "max" in version 2 and -1 in version 1
            yield int(found[1]) // int(found[2])


def _cpusets() -> Iterator[int]:
    """Yield the number of cores in each cpuset, which is a list such as 0-3,8."""
    for group in _cgroups("cpuset"):
        text = _read(group / "cpuset.cpus.effective") or _read(group / "cpuset.effective_cpus")
        if ranges := re.findall(r"([0-9]+)(?:-([0-9]+))?", text):
            yield sum(int(last or first) - int(first) + 1 for first, last in ranges)


def _cgroups(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and its ancestors, in cgroup versions 1 and 2.

    Some may not exist: a container can have its own cgroup mounted at the top while /proc shows the host's path.
    """
    for controllers, path in re.findall(r"^[0-9]+:([^:\n]*):/+(.*)$", _read(_ROOT / "proc/self/cgroup"), re.MULTILINE):
        if not controllers or controller in controllers.split(","):
            top = _ROOT / "sys/fs/cgroup" / (controller if controllers else "")
            yield from (top / group for group in (Path(path), *Path(path).parents))


def _read(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes()).strip()
    except OSError:
        return ""


@functools.cache
def spare_core() -> bool:
    """True if one thread can compute while another waits."""
    return core_share() > 1
