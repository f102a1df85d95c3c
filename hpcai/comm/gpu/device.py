"""Collectives on GPU arrays. A communicator makes its `Device` in its first collective on such an array, on all ranks.

On a node, ranks address each other's GPUs and work there (direct.py): on symmetric arrays in place, on other arrays piece by
piece through a segment of each rank. Between nodes, and without peer access, pieces go through pinned host memory, and the
collectives for host arrays carry them.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from hpcai import ops
from hpcai.comm import checks, votes
from hpcai.comm.algorithms import schedule
from hpcai.comm.gpu import direct, mpi_aware, nccl, peers, pinned, streams
from hpcai.comm.gpu import ring as gpu_ring
from hpcai.comm.guard import CallGuard
from hpcai.comm.levels import Levels
from hpcai.comm.protocols import SplittableComm
from hpcai.core.xp import CODES, Array, accumulation_dtype, copy_into, to_host
from hpcai.errors import UsageError

WIDE_ELEMENTS = 1 << 24
"""16-bit arrays are reduced in blocks of this many elements, which bounds the f32 scratch to 64 MiB."""

ELEMENTWISE = ("allreduce", "broadcast")
"""Collectives that treat all elements alike, so that any slice is a piece."""


class DeviceComm(SplittableComm, Protocol):
    """The part of a communicator that a Device uses."""

    guard: CallGuard
    _device: Device | None
    _mixed: bool

    def _meet(self, kind: str) -> None:
        """Wait for all ranks: a barrier inside a call of this kind."""

    def _collective(self, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
        """Run a collective on a host array."""

    def levels(self) -> Levels | None:
        """As Communicator.levels."""

    def _agree(self, kind: str, x: Array, op: str = ..., choice: int = ..., problem: None = ..., algorithm: str = ...) -> None:
        """Compare this call with the other ranks'."""

    def symmetric_empty(self, shape: int | Sequence[int], dtype: Any = ...) -> Array:
        """As Communicator.symmetric_empty."""


class Device:
    """Exchanges GPU arrays between the ranks of one communicator."""

    def __init__(self, comm: DeviceComm, xp: Any):
        """Collective. xp: the arrays' library. If ranks cannot address each other's GPUs, `peers` is None and `why` has the
        reason.
        """
        self.comm, self.xp = comm, xp
        self.peers, self.why = None, "the hosts share no memory"
        if os.environ.get("HPCAI_REACH") == "0":
            self.why = "$HPCAI_REACH says so"
        elif comm.shares_memory:
            self.peers, self.why = peers.attach(comm.transport, xp)
            self._warn_no_peer_access(self.why)
        self.mpi_takes_gpus = self.peers is None and mpi_aware.takes_gpus(comm.transport)
        self._bounce: pinned.BounceBuffer | None = None
        self._nccl: nccl.Nccl | None = None
        self._levels: Levels | None = None
        self._asked_levels = False

    def _two_levels(self) -> Levels | None:
        """Return the nodes and rails if the ranks of each node address each other's GPUs, else None. The first call is
        collective.
        """
        if not self._asked_levels:
            levels = self.comm.levels()
            if levels is not None and levels.rails * levels.nodes < levels.ranks:  # nodes differ
                levels = None
            has_peers = levels is not None and device_of(levels.node, self.xp).peers is not None
            self._levels, self._asked_levels = levels if votes.all_true(self.comm.transport, has_peers) else None, True
        return self._levels

    def _warn_no_peer_access(self, why: str) -> None:
        if why and self.comm.rank == 0:
            _print_once(f"GPUs of this node do not reach each other's memory ({why}): arrays go through the hosts, more slowly")

    def publish(self, x: Array) -> None:
        """Publish the location of `x` to the peers. Call it before the ranks compare their calls of a collective on `x`."""
        if self.peers is not None:
            self.peers.publish(x)

    def carry(self, kind: str, flat: Array, op: str, root: int, algorithm: str) -> None:
        """Run the collective on a contiguous 1-d array, after all ranks have compared their calls."""
        if algorithm == "nccl":
            self._by_nccl(flat, op)
            return
        if self.peers is not None and algorithm in ("auto", "node") and self._run_direct(self.peers, kind, flat, op, root):
            return
        if kind == "allreduce" and algorithm in ("auto", "hierarchical") and (levels := self._two_levels()) is not None:
            between_nodes(flat, levels, op, self.comm.size)
        elif kind == "allreduce" and algorithm in ("auto", "ring") and self.mpi_takes_gpus:
            gpu_ring.allreduce(flat, self.comm.transport, op, functools.partial(self._synchronize, kind))
        else:
            self._by_hosts(kind, flat, op, root, algorithm)

    def _run_direct(self, node_peers: peers.Peers, kind: str, flat: Array, op: str, root: int) -> bool:
        """Let the ranks work on each other's arrays. Return False, with nothing done, if there is no memory for segments."""
        work = functools.partial(self._run_between_events, node_peers, kind, op=op, root=root, dtype=flat.dtype)
        if (symmetric := node_peers.published_addresses()) is not None:
            with node_peers.last.giving(kind):
                work(symmetric, n=flat.size)
        elif (segments := node_peers.segments()) is not None:
            with node_peers.last.giving(kind):
                self._by_segments(node_peers, segments, kind, flat, work)
        else:
            self._warn_no_peer_access(node_peers.refusal)
            return False
        return True

    def _by_segments(
        self, node_peers: peers.Peers, segments: Sequence[int], kind: str, flat: Array, work: Callable[..., None]
    ) -> None:
        """Work on copies of the arrays, piece by piece."""
        own_segment, address = segments[self.comm.rank], flat.data.ptr  # type: ignore[attr-defined]
        for piece in self._pieces(kind, flat, peers.SEGMENT_BYTES):
            ranges = list(_byte_ranges(piece, flat.itemsize))
            for offset, start, nbytes in ranges:
                node_peers.copy(own_segment + offset, address + start, nbytes)
            node_peers.ready.record()
            self.comm._meet(kind)
            work(segments, n=sum(part.stop - part.start for part in piece))
            for offset, start, nbytes in ranges:
                node_peers.copy(address + start, own_segment + offset, nbytes)

    def _run_between_events(
        self, node_peers: peers.Peers, kind: str, addresses: Sequence[int], *, n: int, dtype: Any, op: str, root: int
    ) -> None:
        """Run the collective after all ranks' arrays are written, and make the stream wait until all ranks have finished it."""
        node_peers.ready.wait_on_stream()
        direct.COLLECTIVES[kind](direct.PeerArrays(addresses, self.comm.rank, n, dtype), node_peers, op, root)
        node_peers.finished.record()
        self.comm._meet(kind)
        node_peers.finished.wait_on_stream()

    def _synchronize(self, kind: str) -> None:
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

    def _pieces(self, kind: str, flat: Array, max_bytes: int) -> list[list[slice]]:
        max_elements = max_bytes // flat.itemsize
        return list(schedule.pieces(flat.size, 1 if kind in ELEMENTWISE else self.comm.size, max_elements))


def device_of(comm: DeviceComm, xp: Any) -> Device:
    """Return the Device of a communicator. The first call is collective."""
    if comm._device is None:
        with comm.guard.nested():
            comm._device = Device(comm, xp)
    return comm._device


def collective(comm: DeviceComm, xp: Any, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
    """Compare a call, whose arguments are valid on this rank, with the other ranks' calls, and run it."""
    if comm.size == 1:
        return
    in_pairs = x.dtype.kind == "c" and kind == "allreduce" and op != "prod"
    has_kernel = not op or in_pairs or x.dtype in CODES or x.dtype == bool
    if not has_kernel or (op == "mean" and x.dtype.kind == "i"):  # that sum may overflow (see checks.integer_mean_into)
        _on_host_copy(comm, kind, x, op, root, "auto" if algorithm == "nccl" else algorithm)
        return
    if comm._device is None and not comm._mixed:
        comm._agree(kind, x, op, root, None, algorithm)
    if not comm._mixed:
        flat = checks.flat(x).view(f"f{x.itemsize // 2}") if in_pairs else checks.flat(x)
        reducible, device = checks.reducible_copy(flat, op), device_of(comm, xp)
        device.publish(reducible)
        comm._agree(kind, x, op, root, None, algorithm)
    if comm._mixed:
        _on_host_copy(comm, kind, x, op, root, algorithm)
        return
    if flat.size:
        with comm.guard.nested():
            device.carry(kind, reducible, op, root, algorithm)
    if reducible is not flat:
        flat[...] = reducible.astype(flat.dtype)


def _on_host_copy(comm: DeviceComm, kind: str, x: Array, op: str, root: int, algorithm: str) -> None:
    """Run the collective on a host copy: for a mean of integers, a dtype without a GPU kernel, or if only some ranks' arrays are
    on GPUs.
    """
    host_copy = to_host(x.T).T if checks.is_fortran(x) else to_host(x)
    with comm.guard.nested():
        comm._collective(kind, host_copy, op, root, algorithm)
    copy_into(x, host_copy)


def symmetric_empty(comm: DeviceComm, xp: Any, shape: tuple[int, ...], dtype: Any) -> Array | None:
    """Return a symmetric GPU array, or an ordinary GPU array if the ranks cannot address each other's GPUs.

    Return None, with nothing done, if other ranks ask for a host array.
    """
    if comm._mixed:
        return None
    if comm.size > 1:
        element = xp.empty(1, dtype)
        comm._agree("symmetric_empty", xp.ndarray(shape, dtype, element.data, (0,) * len(shape)))  # without the memory
        if comm._mixed:
            return None
    node_peers = None if comm.size == 1 else device_of(comm, xp).peers
    symmetric = None if node_peers is None else node_peers.empty(shape, dtype)
    return xp.empty(shape, dtype) if symmetric is None else symmetric


def _byte_ranges(piece: Sequence[slice], itemsize: int) -> Any:
    """Yield for each slice of a piece, in bytes: its offset in the packed piece, its start in the array, and its length."""
    offset = 0
    for part in piece:
        nbytes = (part.stop - part.start) * itemsize
        yield offset, part.start * itemsize, nbytes
        offset += nbytes


def between_nodes(x: Array, levels: Levels, op: str, ranks: int) -> None:
    """Reduce as algorithms/hierarchical.py does: reduce-scatter on each node, all-reduce along each rail, all-gather on each
    node.

    16-bit values go as f32 and are rounded once.
    """
    fold_op = "sum" if op == "mean" else op
    is_narrow = accumulation_dtype(x.dtype) != x.dtype
    for block in gpu_ring.segments(x, schedule.ceil_div(x.size, WIDE_ELEMENTS) if is_narrow else 1):
        wide = block.astype(accumulation_dtype(block.dtype), copy=False)
        own = levels.node.reduce_scatter(wide, fold_op)
        levels.rail.allreduce(own, fold_op)
        if op == "mean":
            ops.divide_into(own, ranks)
        levels.node.allgather(wide)
        if wide is not block:
            block[...] = wide.astype(block.dtype)


@functools.cache
def _print_once(text: str) -> None:
    """Print a line once per process."""
    print(f"hpcai: {text}", file=sys.stderr, flush=True)
