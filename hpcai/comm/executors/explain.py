"""The lines of HPCAI_LOG=info about a communicator: placement, transports and algorithms.

No function here is collective, since the log may be on for only some ranks.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Callable, Hashable
from typing import Any

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.protocols import Transport
from hpcai.comm.launch import naming, placement, topology
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.shared_memory import node
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.text import counted, format_size
from hpcai.common.version import __version__
from hpcai.ops import native, threads

LOGGER = "hpcai.comm"

SPEAKING_RANKS = 16
"""Only groups whose first rank is below this one speak, since a large job has thousands."""


class CommLog:
    """Logs for one communicator, on its first rank.

    Attributes:
        was_on: whether this rank logged when the communicator was made. Calls that have no plan
            test only this.
    """

    def __init__(self, transport: Transport):
        self._ranks = transport.ranks
        self._speaks = transport.rank == 0 and transport.ranks[0] < SPEAKING_RANKS
        self._known_calls: set[Hashable] = set()
        self.was_on = log.is_on(LOGGER, self._speaks)

    @advisory()
    def tell(self, message: str, *arguments: object) -> None:
        """Log a line that begins with the communicator's ranks."""
        if log.is_on(LOGGER, self._speaks):
            ranks = naming.rank_ranges(self._ranks)
            log.info(f"%s: {message}", ranks, *arguments, program=LOGGER, speaks=self._speaks)

    @advisory()
    def call(self, kind: str, op: str, dtype: Any, nbytes: int, way: str) -> None:
        """Log the way of a call, unless a similar one has taken it.

        Sizes between two powers of two are similar, which bounds the lines and their memory.
        """
        key = (kind, op, dtype, int(nbytes).bit_length(), way)
        if key in self._known_calls or not log.is_on(LOGGER, self._speaks):
            return
        self._known_calls.add(key)
        name = f"{kind} ({op})" if op else kind
        if nbytes:
            name += f" of {format_size(nbytes)} {str(dtype).removeprefix('torch.')}"
        self.tell("%s: %s", name, way)

    def watching(self, fast_path: Callable[..., Any]) -> Callable[..., Any]:
        """Return a fast path of shared memory that logs its calls, which Python never plans."""

        def watched(kind: str, x: Any, op: Any, root: int, *out: Any) -> Any:
            result = fast_path(kind, x, op, root, *out)
            status = result if type(result) is int else node.DONE  # or a reduce-scatter's chunk
            is_part = kind == "allgather" and out and out[0] is not None
            self.call_in_memory(kind, op, out[0] if is_part else x, status)
            return result

        return watched

    @advisory()
    def call_in_memory(self, kind: str, op: str, x: Any, status: int) -> None:
        """Log a call on an array or a tensor, for which shared memory has returned this status."""
        if status == node.DONE:
            self.call(kind, op, x.dtype, x.nbytes, "shared memory")
        elif status == node.FOR_MPI:
            self.call(kind, op, x.dtype, x.nbytes, "MPI_Allreduce, as tuned")

    @advisory()
    def transports(
        self, transport: Transport, layout: NodeLayout, memory: node.Node | None, executor: str
    ) -> None:
        """Log how the ranks reach each other.

        memory: that of this rank's node. executor: describes it; empty if there are no messages.
        """
        ways = []
        if memory is not None:
            attach = "with" if memory.has_cross_memory_attach else "without"
            ways.append(f"shared memory on a node, {attach} cross-memory attach")
        elif len(layout.nodes[layout.node_of(transport.rank)]) > 1:
            ways.append(f"no shared memory, since {_why_no_memory()}")
        if executor:
            ways.append(f"messages by {transport.describe()}, {executor}")
        self.tell("%s; %s", layout, "; ".join(ways))


def _why_no_memory() -> str:
    if not native.is_native():
        return "the kernels are not built"
    if os.environ.get("HPCAI_NODE") == "0":
        return "HPCAI_NODE=0"
    return "a rank cannot map it, or has switched it off"


@advisory()
def start(transport: Transport, layout: NodeLayout) -> None:
    """Log the versions on a program's first rank, and the placement on its first node."""
    if log.is_on(LOGGER, speaks=transport.rank == 0):
        log.info(
            "hpcai %s with %s, Python %s, %s; %s, started by %s",
            __version__,
            "native kernels" if native.is_native() else "numpy in place of the kernels",
            platform.python_version(),
            transport.describe(),
            counted(transport.size, "rank"),
            launch().name or "no launcher",
            program=LOGGER,
            speaks=transport.rank == 0,
        )
    is_on_first_node = layout.node_of(transport.rank) == 0
    if log.is_on(LOGGER, speaks=is_on_first_node):
        log.info("placement: %s", _placement(), program=LOGGER, speaks=is_on_first_node)


def _placement() -> str:
    """Describe where this rank runs, and the origin of its number of threads."""
    placed = placement.current()
    cpus = placed.binding.cpus
    binding = "bound" if len(cpus) < (os.cpu_count() or 1) else "not bound"
    domains = [number for number, cores in topology.numa_nodes().items() if cores & cpus]
    origin = "from OMP_NUM_THREADS" if placed.binding.asked else "one for each core"
    text = (
        f"host {platform.node()}, CPUs {naming.ranges(sorted(cpus))} ({binding}), "
        f"NUMA domain {naming.ranges(sorted(domains)) or 'unknown'}, "
        f"a share of {counted(placed.cores, 'core')}, "
        f"{counted(placed.threads, 'thread')} ({origin})"
    )
    if threads.team.threads != placed.threads:
        text += f"; the kernels use {threads.team.threads}"
    return text
