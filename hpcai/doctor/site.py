"""How a site has set up each node: core binding, /dev/shm, descriptors, and the time of imports.

Each check is a function from facts to a verdict. One rank of each node gathers the facts.
"""

from __future__ import annotations

import os
import resource
import socket
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import job
from hpcai.comm.launch import host, launcher, placement, topology
from hpcai.comm.watchdog.watch import ASKERS
from hpcai.common.node_disk import file_system
from hpcai.common.text import counted, format_bytes
from hpcai.doctor import fabric
from hpcai.doctor.verdicts import Finding, Verdict, by_hosts

SHARED_MEMORY = "/dev/shm"

MIN_SHARED_BYTES = 16 << 20
"""An allowance in /dev/shm for a rank's segments of MPI.

hpcai's own shared memory normally lies elsewhere.
"""

OWN_DESCRIPTORS = 128
"""An allowance for a rank's files, and for those of MPI that do not grow with the job."""

SLOW_IMPORTS_S = 10.0

MANY_RANKS = 512
"""From this many ranks on, imports from a shared file system get advice even if they were fast."""

NETWORK_MOUNTS = (
    "lustre",
    "gpfs",
    "nfs",
    "dvs",
    "beegfs",
    "panfs",
    "ceph",
    "wekafs",
    "cifs",
    "fuse.glusterfs",
    "fuse.daos",
)
"""How the kernel's names of network file systems begin.

Other FUSE mounts may be a container's image.
"""

STAGING_ADVICE = (
    "copy the environment to the nodes' own disks: `export HPCAI_STAGE=/tmp` in slurm/site.sh, or "
    "`python -m hpcai.stage /tmp`"
)


class NodeCores(NamedTuple):
    """The processors of a node.

    Attributes:
        cpus: the logical processors that the job may use.
        threads: the logical processors of one core.
    """

    cpus: int
    threads: int
    numa_nodes: int


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield (name, description, ok) for the fabric and each check here. Collective."""
    node = comm.split_by_node()
    nodes = len(comm.layout.nodes)
    yield from fabric.findings(comm)
    masks = node.gather_object(placement.current().binding.cpus)
    checks: dict[str, Verdict | None] = dict.fromkeys(("binding", SHARED_MEMORY, "descriptors"))
    if masks is not None:
        cores = NodeCores(
            host.node_cores(), topology.threads_per_core(), len(topology.numa_nodes())
        )
        library = comm.transport.describe()
        command = placement.binding_command(library, cores.cpus, cores.threads, node.size)
        checks["binding"] = binding(masks, cores, nodes, command)
        free_bytes, memory_bytes = _shared_bytes()
        checks[SHARED_MEMORY] = shared_memory_size(free_bytes, memory_bytes, node.size)
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        checks["descriptors"] = descriptors(soft, hard, comm.layout.largest, nodes)
    for name, verdict in checks.items():
        yield from by_hosts(comm, name, verdict)
    own_imports = (job.loading_s() or 0.0, socket.gethostname(), file_system(Path(sys.prefix)))
    seconds, slowest_host, kind = comm.allreduce_object(own_imports, max)
    yield "imports", *imports(seconds, slowest_host, kind, comm.size)


def binding(masks: Sequence[frozenset[int]], cores: NodeCores, nodes: int, command: str) -> Verdict:
    """Describe how the ranks of a node are bound.

    Args:
        masks: each rank's logical processors.
        command: a launcher's command that would bind them well.
    """
    ranks = len(masks)
    used_cpus = len(frozenset[int]().union(*masks))
    advice = f"start with `{command}`"
    masks_overlap = sum(map(len, masks)) > used_cpus
    if masks_overlap and ranks > cores.cpus:
        crowd = f"{counted(ranks, 'rank')} share {counted(cores.cpus, 'processor')}"
        return f"{crowd}: start fewer ranks on a node", True
    for mask in sorted(set(masks), key=lambda mask: (len(mask), sorted(mask))):
        ranks_inside = sum(other <= mask for other in masks)
        if ranks_inside > len(mask):
            processors = counted(len(mask), "processor")
            crowd = f"{counted(ranks_inside, 'rank')} are bound to the same {processors}"
            return f"{crowd} of {cores.cpus}: {advice}", False
    if masks_overlap:
        # A rank that moves to another NUMA node leaves its memory behind.
        if min(map(len, masks)) >= cores.cpus:
            return f"ranks are not bound to cores: {advice}", nodes == 1 or cores.numa_nodes <= 1
        one_mask_per_numa_node = len(set(masks)) <= max(1, cores.numa_nodes)
        return f"the cores of ranks overlap: {advice}", nodes == 1 or one_mask_per_numa_node
    if 2 * used_cpus <= cores.cpus // cores.threads:
        return (
            f"ranks are bound to {used_cpus} of {cores.cpus} processors; to use all, {advice}",
            True,
        )
    return "each rank has cores of its own", True


def shared_memory_size(free_bytes: int, memory_bytes: int, ranks: int) -> Verdict:
    """Describe the room in /dev/shm for a node's ranks. memory_bytes: the node's memory."""
    if ranks == 1 or free_bytes >= ranks * MIN_SHARED_BYTES:
        return "has room for MPI's segments", True
    suggested_size = f"{max(1, memory_bytes // 2 >> 30)}g"
    text = (
        f"only {format_bytes(free_bytes)} are free for {counted(ranks, 'rank')}, so MPI may crash "
        "with a bus error: delete your old files there, start the container with "
        f"`--shm-size={suggested_size}`, or ask the site for "
        f"`mount -o remount,size={suggested_size} /dev/shm`"
    )
    return text, False


def _shared_bytes() -> tuple[int, int]:
    """Return the free bytes of /dev/shm, and the node's memory."""
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    try:
        space = os.statvfs(SHARED_MEMORY)
    except OSError:
        return 0, memory_bytes
    return space.f_bavail * space.f_frsize, memory_bytes


def descriptors(soft: int, hard: int, ranks: int, nodes: int) -> Verdict:
    """Describe whether a rank may open enough files, with `ranks` on each of `nodes`.

    MPI may have two descriptors for each rank of the node and, over TCP, for each node; a stall
    report adds its connections.
    """
    needed = OWN_DESCRIPTORS + 2 * (ranks + nodes) + min(ASKERS, ranks + nodes)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return f"a rank may open enough files (it needs up to about {needed:,})", True
    text = f"a rank may open {counted(soft, 'file')}, and needs up to about {needed:,}"
    if hard != resource.RLIM_INFINITY and hard < needed:
        return f"{text}; the hard limit is {hard:,}: ask the site to raise `nofile`", False
    suggested = 4 * needed if hard == resource.RLIM_INFINITY else min(hard, 4 * needed)
    command = f"ulimit -n {suggested}"
    if launcher.launch().name == launcher.SRUN.name:
        return f"{text}: run `{command}`, and start with `srun --propagate=NOFILE`", False
    return f"{text}: have the launcher start `sh -c '{command}; exec python ...'`", False


def imports(seconds: float, slowest_host: str, kind: str, ranks: int) -> Verdict:
    """Describe the time before MPI started on the slowest rank.

    kind: the file system of its Python environment.
    """
    took = "were not timed"
    if seconds:
        took = f"took {seconds:.1f} s on the slowest rank ({slowest_host})"
    text = f"{took}, from {kind or 'an unknown file system'}"
    if kind.startswith(NETWORK_MOUNTS) and (seconds >= SLOW_IMPORTS_S or ranks >= MANY_RANKS):
        return f"{text}; {STAGING_ADVICE}", seconds < SLOW_IMPORTS_S
    if seconds >= SLOW_IMPORTS_S:
        return (
            f"{text}; if that lies on a shared file system, as a container's image may, "
            f"{STAGING_ADVICE}",
            True,
        )
    return text, True
