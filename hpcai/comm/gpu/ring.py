"""The ring between GPUs, where the MPI library takes their addresses.

The schedule is that of ring.py, but a message is a whole chunk: a GPU folds much faster than a network carries, so nothing is
gained by folding beside a transfer, and each message costs a wait for the GPU, since MPI knows nothing of streams.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai import ops
from hpcai.comm.algorithms import ring, schedule
from hpcai.comm.protocols import Transport
from hpcai.core.xp import Array, accumulation_dtype, namespace

CHUNK_BYTES = 16 << 20
"""The longest message, which bounds the scratch."""


class Bytes:
    """The memory of a GPU's array, in the form in which transports take that of a host."""

    def __init__(self, x: Array):
        self.__array_interface__ = {"data": (x.data.ptr, False)}  # type: ignore[attr-defined]
        self.nbytes = x.nbytes


def allreduce(x: Array, transport: Transport, op: str, settle: Callable[[], None]) -> None:
    """Reduce `x` (n,) over all ranks in place; arguments as `ring.allreduce`; the same bytes on every rank.

    settle: returns when the GPU has done what the current stream has.

    Cost: 2(P-1) messages a block and 2n(P-1)/P elements sent per rank (16-bit: the first lap carries f32); scratch: CHUNK_BYTES,
    for 16 bits P times as much more.
    """
    for block in ring.segments(x, max(1, -(-x.size * accumulation_dtype(x.dtype).itemsize // (CHUNK_BYTES * transport.size)))):
        _allreduce_block(block, transport, op, settle)


def _allreduce_block(x: Array, transport: Transport, op: str, settle: Callable[[], None]) -> None:
    acc = x.astype(accumulation_dtype(x.dtype), copy=False)
    wide, parts = ([one[schedule.split(x.size, transport.size, rank)] for rank in range(transport.size)] for one in (acc, x))
    came = namespace(x).empty(max(part.size for part in wide), acc.dtype)
    for step in schedule.reduce_scatter(transport.rank, transport.size):
        own = wide[step.receive]
        _swap(transport, wide[step.send], came[: own.size], settle)
        if own.size:
            ops.fold_into(own, came[: own.size], "sum" if op == "mean" else op)
    own = wide[transport.rank]
    if op == "mean" and own.size:
        ops.divide_into(own, transport.size)
    if acc is not x:
        parts[transport.rank][...] = own.astype(x.dtype)
    for step in schedule.allgather(transport.rank, transport.size):
        _swap(transport, parts[step.send], parts[step.receive], settle)


def _swap(transport: Transport, give: Array, take: Array, settle: Callable[[], None]) -> None:
    """Send to the right and receive from the left."""
    settle()
    pending = [transport.receive(Bytes(take), (transport.rank - 1) % transport.size)] if take.size else []  # type: ignore[arg-type]
    pending += [transport.send(Bytes(give), (transport.rank + 1) % transport.size)] if give.size else []  # type: ignore[arg-type]
    for one in pending:
        one.wait()
