"""Arrays of GPUs between ranks. A communicator makes its `Device` in the first collective of such an array, on all ranks.

On a node ranks address each other's GPUs and work there (algorithms/direct.py): symmetric arrays where they lie, others piece by
piece through a segment of each rank. Between nodes, and where ranks cannot address each other's GPUs, pieces go through pinned
memory of the hosts, whose own collectives carry them.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from hpcai import ops
from hpcai.comm import checks
from hpcai.comm.algorithms import hierarchical, ring, schedule
from hpcai.comm.gpu import direct, mpi_aware, nccl, peers, pinned, streams
from hpcai.comm.gpu import ring as gpu_ring
from hpcai.comm.guard import CallGuard
from hpcai.comm.protocols import SplittableComm
from hpcai.core.xp import Array, accumulation_dtype, copy_into, to_host
from hpcai.errors import UsageError

ELEMENTWISE = ("allreduce", "broadcast")
"""Collectives that treat all elements alike, so that any slice is a piece."""


class DeviceComm(SplittableComm, Protocol):
    """What a Device needs of its communicator."""

    guard: CallGuard
    _device: Device | None
    _mixed: bool

    @property
    def shares_memory(self) -> bool:
        """As Communicator.shares_memory."""

    def _meet(self, kind: str) -> None:
        """Return when all ranks have called it, within a call of this kind."""

    def _collective(self, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
        """Run a collective of an array of the host."""

    def _two_levels(self) -> hierarchical.Levels | None:
        """The levels of nodes and rails."""

    def _agree(self, kind: str, x: Array, op: str = ..., choice: int = ..., problem: None = ..., algorithm: str = ...) -> None:
        """Compare this call with the other ranks'."""

    def symmetric_empty(self, shape: int | Sequence[int], dtype: Any = ...) -> Array:
        """As Communicator.symmetric_empty."""


class Device:
    """How one communicator's ranks exchange arrays of GPUs."""

    def __init__(self, comm: DeviceComm, xp: Any):
        """Collective. xp: the arrays' library. `peers` is None where ranks do not address each other's GPUs, by `why`."""
        self.comm, self.xp = comm, xp
        self.peers, self.why = None, "the hosts share no memory"
        if os.environ.get("HPCAI_REACH") == "0":
            self.why = "$HPCAI_REACH says so"
        elif comm.shares_memory:
            self.peers, self.why = peers.attach(comm.transport, xp)
            self._say(self.why)
        self.mpi_takes_gpus = self.peers is None and mpi_aware.takes_gpus(comm.transport)
        self._bounce: pinned.BounceBuffer | None = None
        self._nccl: nccl.Nccl | None = None
        self._levels: hierarchical.Levels | None = None
        self._asked_levels = False

    def _two_levels(self) -> hierarchical.Levels | None:
        """The levels of nodes and rails, if the ranks of each node address each other's GPUs. The first call is collective."""
        if not self._asked_levels:
            two = self.comm._two_levels()
            fine = two is not None and device_of(two.node, self.xp).peers is not None  # type: ignore[arg-type]
            self._levels, self._asked_levels = two if all(self.comm.transport.exchange(fine)) else None, True
        return self._levels

    def _say(self, why: str) -> None:
        if why and self.comm.rank == 0:
            _print_once(f"GPUs of this node do not reach each other's memory ({why}): arrays go through the hosts, more slowly")

    def tell(self, x: Array) -> None:
        """Call it before the ranks compare their calls of a collective of `x`."""
        if self.peers is not None:
            self.peers.tell(x)

    def carry(self, kind: str, flat: Array, op: str, root: int, algorithm: str) -> None:
        """The collective of a contiguous array of one dimension, whose call all ranks have compared."""
        if algorithm == "nccl":
            self._by_nccl(flat, op)
            return
        if self.peers is not None and algorithm in ("auto", "node") and self._directly(self.peers, kind, flat, op, root):
            return
        if kind == "allreduce" and algorithm in ("auto", "hierarchical") and (two := self._two_levels()) is not None:
            between_nodes(flat, two, op, self.comm.size)
        elif kind == "allreduce" and algorithm in ("auto", "ring") and self.mpi_takes_gpus:
            gpu_ring.allreduce(flat, self.comm.transport, op, functools.partial(self._settle, kind))
        else:
            self._by_hosts(kind, flat, op, root, algorithm)

    def _directly(self, of_node: peers.Peers, kind: str, flat: Array, op: str, root: int) -> bool:
        """Have ranks work on each other's arrays. False, with nothing done, if there is no memory for segments."""
        work = functools.partial(self._in_turn, of_node, kind, op=op, root=root, dtype=flat.dtype)
        if (symmetric := of_node.told()) is not None:
            with of_node.last.giving(kind):
                work(symmetric, n=flat.size)
        elif (segments := of_node.segments()) is not None:
            with of_node.last.giving(kind):
                self._by_segments(of_node, segments, kind, flat, work)
        else:
            self._say(of_node.refusal)
            return False
        return True

    def _by_segments(
        self, of_node: peers.Peers, segments: Sequence[int], kind: str, flat: Array, work: Callable[..., None]
    ) -> None:
        """Work on copies of the arrays, piece by piece."""
        mine, at = segments[self.comm.rank], flat.data.ptr  # type: ignore[attr-defined]
        for piece in self._pieces(kind, flat, peers.SEGMENT_BYTES):
            places = list(_byte_ranges(piece, flat.itemsize))
            for offset, start, nbytes in places:
                of_node.copy(mine + offset, at + start, nbytes)
            of_node.here.give()
            self.comm._meet(kind)
            work(segments, n=sum(part.stop - part.start for part in piece))
            for offset, start, nbytes in places:
                of_node.copy(at + start, mine + offset, nbytes)

    def _in_turn(self, of_node: peers.Peers, kind: str, at: Sequence[int], *, n: int, dtype: Any, op: str, root: int) -> None:
        """Work when all ranks' arrays are written, and leave them when all have worked."""
        of_node.here.take()
        direct.COLLECTIVES[kind](direct.PeerArrays(at, self.comm.rank, n, dtype), of_node, op, root)
        of_node.through.give()
        self.comm._meet(kind)
        of_node.through.take()

    def _settle(self, kind: str) -> None:
        streams.synchronize(self.xp.cuda.get_current_stream(), self.comm.transport, kind)

    def _by_nccl(self, flat: Array, op: str) -> None:
        if self._nccl is None:
            try:
                self._nccl = nccl.Nccl(self.comm.transport, self.xp)
            except peers.GpuSetupError as error:
                raise UsageError(f'algorithm="nccl" is not possible here: {error}; use "auto"') from None
        self._nccl.allreduce(flat, op)

    def _by_hosts(self, kind: str, flat: Array, op: str, root: int, algorithm: str) -> None:
        if self._bounce is None:
            halves = [self.comm.symmetric_empty(pinned.HALF_BYTES, np.uint8) for _ in range(2)]
            self._bounce = pinned.BounceBuffer(self.comm.transport, self.xp, halves)
        rows = (self.comm.size, -1) if kind == "alltoall" else (-1,)

        def work(x: Array) -> None:
            self.comm._collective(kind, x.reshape(rows), op, root, algorithm)

        self._bounce.carry(flat, self._pieces(kind, flat, pinned.HALF_BYTES), work, kind)

    def _pieces(self, kind: str, flat: Array, most_bytes: int) -> list[list[slice]]:
        most = most_bytes // flat.itemsize
        return list(schedule.pieces(flat.size, 1 if kind in ELEMENTWISE else self.comm.size, most))


def device_of(comm: DeviceComm, xp: Any) -> Device:
    """The Device of a communicator. The first call is collective."""
    if comm._device is None:
        with comm.guard.nested():
            comm._device = Device(comm, xp)
    return comm._device


def collective(comm: DeviceComm, xp: Any, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
    """Run a call whose arguments are valid here, after its comparison with the other ranks' calls."""
    if comm.size == 1:
        return
    if op == "mean" and x.dtype.kind == "i":  # whose sum may overflow (see call.integer_mean_into)
        _on_host_copy(comm, kind, x, op, root, "auto" if algorithm == "nccl" else algorithm)
        return
    if comm._device is None and not comm._mixed:
        comm._agree(kind, x, op, root, None, algorithm)
    if not comm._mixed:
        flat = x.reshape(-1)
        moved, here = checks.reducible_copy(flat, op), device_of(comm, xp)
        here.tell(moved)
        comm._agree(kind, x, op, root, None, algorithm)
    if comm._mixed:
        _on_host_copy(comm, kind, x, op, root, algorithm)
        return
    if flat.size:
        with comm.guard.nested():
            here.carry(kind, moved, op, root, algorithm)
    if moved is not flat:
        flat[...] = moved.astype(flat.dtype)


def _on_host_copy(comm: DeviceComm, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
    """A call that some ranks make on GPUs and others on arrays of the host, or a mean of integers: as on arrays of the host."""
    there = to_host(x)
    with comm.guard.nested():
        comm._collective(kind, there, op, root, algorithm)
    copy_into(x, there)


def symmetric_empty(comm: DeviceComm, xp: Any, shape: tuple[int, ...], dtype: Any) -> Array | None:
    """A symmetric array on the GPU, or an ordinary one where ranks do not address each other's GPUs. None, with nothing done, if
    others want one of the host.
    """
    if comm._mixed:
        return None
    if comm.size > 1:
        one = xp.empty(1, dtype)
        comm._agree("symmetric_empty", xp.ndarray(shape, dtype, one.data, (0,) * len(shape)))  # without the memory
        if comm._mixed:
            return None
    shared = None if comm.size == 1 else device_of(comm, xp).peers
    made = None if shared is None else shared.empty(shape, dtype)
    return xp.empty(shape, dtype) if made is None else made


def _byte_ranges(piece: Sequence[slice], itemsize: int) -> Any:
    """For each slice of a piece: its offset among the others, where it begins in the array, and its length, in bytes."""
    offset = 0
    for part in piece:
        nbytes = (part.stop - part.start) * itemsize
        yield offset, part.start * itemsize, nbytes
        offset += nbytes


def between_nodes(x: Array, two: hierarchical.Levels, op: str, ranks: int) -> None:
    """As algorithms/hierarchical.py: reduce-scatter on each node, all-reduce along each rail, all-gather on each node.

    16-bit values go as f32 and are rounded once.
    """
    verb = "sum" if op == "mean" else op
    for block in ring.blocks(x):
        wide = block.astype(accumulation_dtype(block.dtype), copy=False)
        own = two.node.reduce_scatter(wide, verb)
        two.rail.allreduce(own, verb)
        if op == "mean":
            ops.divide_into(own, ranks)
        two.node.allgather(wide)
        if wide is not block:
            block[...] = wide.astype(block.dtype)


@functools.cache
def _print_once(text: str) -> None:
    """Print a line once a process."""
    print(f"hpcai: {text}", file=sys.stderr, flush=True)
