"""Ranks of one node communicate through memory, without messages.

Each rank folds its own chunk straight from all ranks' arrays and writes the result to all of them, between two barriers
(kernels/cpu/node/). *Symmetric* arrays (`Communicator.symmetric_empty`) are in shared memory and are reduced in place. Other
arrays are read and written where they lie by the kernel's cross-memory attach; if a site forbids that (or HPCAI_REACH=0), they
are copied through small segments in shared memory. Values are always folded in the order of the ranks, so arrays of either kind
and any length give the same bytes.
"""

from __future__ import annotations

import math
import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import numpy as np

from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.comm.protocols import Transport
from hpcai.comm.transport.mpi import ulfm
from hpcai.comm.transport.shared_memory import mapping, staging
from hpcai.comm.transport.shared_memory.pool import BlockPool
from hpcai.comm.watchdog import timeouts
from hpcai.core.xp import Array
from hpcai.errors import HpcaiError, RankFailed, StallError
from hpcai.ops import native

ENDING_S = 1.0
"""Seconds within which the end of a process must show after its memory was lost."""

MOST_RANKS = 2048
"""A segment has room for 64 bytes for each other rank."""

STATUSES = ("DONE", "MISMATCH", "STALLED", "NOT_HERE", "UNREACHED", "ABANDONED", "INTERRUPTED", "NESTED")
DONE, MISMATCH, STALLED, NOT_HERE, UNREACHED, ABANDONED, INTERRUPTED, NESTED = range(len(STATUSES))
"""How a native call ended (kernels/cpu/node/work.hpp)."""


class Node:
    """The shared memory of a communicator whose ranks are all on one node."""

    def __init__(self, transport: Transport, desks: Array):
        self.transport, self.desks, self.given_up = transport, desks, False
        crowded = max(launch().local_size, transport.size) > host.node_cores()
        self.native = native.node(transport.rank, transport.size, desks, timeouts.timeout_s(), crowded)
        self.pool = BlockPool(transport, self._allocate, self._give_back)
        self.blocks = self.pool.blocks
        transport.on_failure(self.revoke)
        mine = (host.boot_id(), host.namespace()), staging.limits(transport.size) if transport.rank == 0 else None
        may_attach = os.environ.get("HPCAI_REACH") != "0"
        places, chosen, allowed = zip(*transport.exchange((*mine, may_attach)), strict=True)  # and all slots are set up
        same, may_attach = len(set(places)) == 1, all(allowed)
        able = may_attach and self.native.probe_attach(), same and self.native.watch(), self.native.register_membarrier()
        self.reaches, self.notices_ends, has_membarrier = map(all, zip(*transport.exchange(able), strict=True))
        if may_attach and same and not self.reaches and grant_attach_rights(transport):
            self.reaches = all(transport.exchange(self.native.probe_attach()))
        self.native.use_membarrier(has_membarrier)
        self.native.attaches = self.reaches
        counter = 0 if transport.under_way is None else transport.under_way.buffer_info()[0]
        self.native.serve_python(threading.main_thread().ident, transport.under_way, counter, _progress_of(transport))
        limits, self.staged_by = chosen[0]
        self.stage(limits)

    @property
    def staged(self) -> staging.Limits:
        """Up to so many bytes ordinary arrays pass through shared segments, for each collective."""
        return staging.Limits(*self.native.staged_bytes[1:])  # the first of the native kinds moves no array

    def stage(self, limits: staging.Limits) -> None:
        """Change these limits. Equal on all ranks."""
        self.native.staged_bytes = [0, *limits]

    def empty(self, shape: int | Sequence[int], dtype: Any) -> Array | None:
        """A symmetric array, or None where shared memory has run out. Collective: every rank makes the same one.

        Its memory returns to a pool when every rank has let go of the array and all its views.
        """
        dtype = np.dtype(dtype)
        count = math.prod([shape] if isinstance(shape, int) else shape)
        taken = self.pool.take(count * dtype.itemsize)
        if taken is None:
            return None
        flat = np.asarray(_ArrayOwner(self, *taken)).view(np.uint8)
        return flat[: count * dtype.itemsize].view(dtype).reshape(shape)

    def addresses(self, x: Array) -> list[int] | None:
        """Return the address of each rank's part of the symmetric array (or slice) `x` in this process; None if `x` is not
        symmetric.
        """
        found = self._place(x)
        return None if found is None else [found[0].memory.ctypes.data + start for start in found[1]]

    def parts(self, x: Array) -> list[Array] | None:
        """Return each rank's part of the symmetric array (or contiguous slice) `x` as arrays; None if `x` is not symmetric."""
        found = self._place(x)
        if found is None:
            return None
        block, starts = found
        parts = (np.asarray(_Part(x, block.memory[start : start + x.nbytes])) for start in starts)
        return [part.view(x.dtype).reshape(x.shape) for part in parts]

    def _place(self, x: Array) -> tuple[_SharedBlock, list[int]] | None:
        """Return the block of a symmetric array and where each rank's part starts in it."""
        at = x.__array_interface__["data"][0]
        for block in self.blocks.values():
            offset = at - block.memory.ctypes.data - self.transport.rank * block.stride
            if 0 <= offset < block.stride:
                return block, [rank * block.stride + offset for rank in range(self.transport.size)]
        return None

    def raise_failure(self, status: int, what: str) -> NoReturn:
        """Raise the error of the call named `what`, which ended as STALLED, ABANDONED or UNREACHED."""
        if status == STALLED:
            self.raise_stall(what)
        if status == UNREACHED:
            self.raise_if_unreached(what)
            raise HpcaiError(
                f"{what}: the kernel denied access to another rank's memory during the call, so the array is undefined on all "
                "ranks; set HPCAI_REACH=0 and start again"
            )
        self._raise_if_lost(what, list(range(self.transport.size)))
        first, reason = self.native.first_to_leave()
        raise (RankFailed if timeouts.policy.fail else StallError)(
            f"rank {self.transport.ranks[self.transport.rank]} cannot finish {what}: "
            f"rank {self.transport.ranks[first]} has stopped waiting, "
            f"since {'a signal handler raised an exception there' if reason == INTERRUPTED else 'its time limit passed'}"
        )

    def raise_stall(self, what: str) -> None:
        """Raise StallError, with the ranks that have not come, or RankFailed if one of them has ended."""
        self._raise_if_lost(what, self.native.missing())
        raise timeouts.stall_error(self.transport, what, self.native.missing)

    def raise_if_unreached(self, what: str) -> None:
        """After a failed access to another rank's memory: raise RankFailed if the access failed because its process ended."""
        end = time.monotonic() + ENDING_S
        while time.monotonic() < end:  # the memory of a process goes a little earlier than the process itself
            self._raise_if_lost(what, list(range(self.transport.size)))
            time.sleep(0.001)

    def revoke(self) -> None:
        """End all ranks' waits here, now and later, with RankFailed."""
        self.given_up = True
        self.native.revoke()

    def _raise_if_lost(self, what: str, missing: list[int]) -> None:
        """Raise RankFailed if the process of one of these ranks has ended, or another rank says that one has."""
        ended = [rank for rank in self.native.ended() if rank in missing]
        if ended or self.native.revoked:
            whom = f"rank {ended[0]} ended" if ended else "another rank failed"
            raise RankFailed(f"{whom} while rank {self.transport.rank} waited in {what}{ulfm.GIVEN_UP * self.given_up}")

    def _allocate(self, number: int, stride: int) -> _SharedBlock | None:
        memory = self.transport.shared(stride)
        if memory is None:
            return None
        self.native.add_block(number, memory.ctypes.data, stride, mapping.descriptor(memory))
        return _SharedBlock(memory, stride)

    def _give_back(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.native.remove_block(number)


def _progress_of(transport: Transport) -> Callable[[], None]:
    """Return `transport.progress`, without keeping the transport alive."""
    method = weakref.WeakMethod(transport.progress)

    def progress() -> None:
        if (alive := method()) is not None:
            alive()

    return progress


class _SharedBlock(NamedTuple):
    """Every rank's part, `stride` bytes each, one behind the other."""

    memory: Array
    stride: int


class _ArrayOwner:
    """Kept alive by a symmetric array and all its views; when it is collected, this rank has dropped the block."""

    def __init__(self, node: Node, number: int, block: _SharedBlock):
        mine = block.memory[node.transport.rank * block.stride : (node.transport.rank + 1) * block.stride]
        self.memory = block.memory
        self.__array_interface__ = mine.__array_interface__
        node.pool.drop_with(self, number)


class _Part:
    """Kept alive by an array of a rank's part of `x`, whose memory it keeps in use."""

    def __init__(self, x: Array, memory: Array):
        self.x, self.__array_interface__ = x, memory.__array_interface__


def attach(transport: Transport) -> Node | None:
    """The node of this transport's ranks. Collective.

    None for one rank and for more than MOST_RANKS, if they do not share memory, if the kernels are not built, or if HPCAI_NODE=0.
    """
    if not 1 < transport.size <= MOST_RANKS:
        return None
    node, able = transport.node_color(), native.is_native() and os.environ.get("HPCAI_NODE") != "0"
    if len({(node, True), *transport.exchange((node, able))}) > 1:
        return None
    desks = transport.shared(native.slot_bytes())
    return None if desks is None else Node(transport, desks)


# The permission for cross-memory attach under Linux's Yama module, which by default lets only ancestors attach to a process.
#
# A process can name one other process, which may then attach with all its descendants. Ranks name their nearest common ancestor,
# usually the launcher's daemon, so the user's processes outside the job get no access.


_allowed_ancestors: set[int] = set()
"""The ancestors that this process has named, for any communicator."""


def grant_attach_rights(transport: Transport) -> bool:
    """Let the ranks of `transport` attach to each other; return whether all could. Collective."""
    mine = ancestors(os.getpid())
    lineages = transport.exchange(mine)
    common = [pid for pid in mine if all(pid in lineage for lineage in lineages)]
    _allowed_ancestors.update(common[:1])
    # A new name replaces the earlier one, so the most distant ancestor serves all communicators.
    granted = bool(common) and native.kernels().allow_attach([pid for pid in mine if pid in _allowed_ancestors][-1])
    return all(transport.exchange(granted))


def ancestors(pid: int) -> list[int]:
    """Return the process and its ancestors, the nearest first, as far as /proc shows them."""
    lineage = []
    while pid:
        lineage.append(pid)
        try:
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rsplit(b")", 1)[1].split()[1])
        except OSError:
            break
    return lineage
