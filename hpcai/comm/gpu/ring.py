"""The ring between GPUs, for an MPI library that accepts GPU addresses.

The schedule is that of algorithms/ring.py, but a message is a whole chunk. A GPU folds much faster than a network transfers, so
overlapping the two gains nothing, and each message costs a wait for the GPU, since MPI knows nothing of streams.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai import ops
from hpcai.comm.algorithms import schedule
from hpcai.comm.protocols import Transport
from hpcai.core.xp import Array, accumulation_dtype, namespace

CHUNK_BYTES = 16 << 20
"""The longest message, which bounds the scratch."""


class Bytes:
    """The memory of a GPU array, with the interface of a host array that transports expect."""

    def __init__(self, x: Array):
        self.__array_interface__ = {"data": (x.data.ptr, False)}  # type: ignore[attr-defined]
        self.nbytes = x.nbytes


def allreduce(x: Array, transport: Transport, op: str, synchronize: Callable[[], None]) -> None:
    """Reduce `x` (n,) over all ranks in place; op as for Communicator.allreduce; the same bytes on every rank.

    synchronize: waits until the GPU has finished the work on the current stream.

    Cost: 2(P-1) messages a block and 2n(P-1)/P elements sent per rank (16-bit: the first lap carries f32); scratch: CHUNK_BYTES,
    for 16 bits P times as much more.
    """
    for block in segments(x, max(1, -(-x.size * accumulation_dtype(x.dtype).itemsize // (CHUNK_BYTES * transport.size)))):
        _allreduce_block(block, transport, op, synchronize)


def _allreduce_block(x: Array, transport: Transport, op: str, synchronize: Callable[[], None]) -> None:
    acc = x.astype(accumulation_dtype(x.dtype), copy=False)
    wide, parts = ([array[schedule.split(x.size, transport.size, rank)] for rank in range(transport.size)] for array in (acc, x))
    received = namespace(x).empty(max(part.size for part in wide), acc.dtype)
    for step in range(1, transport.size):
        own = wide[transport.rank - step - 1]
        _swap(transport, wide[transport.rank - step], received[: own.size], synchronize)
        if own.size:
            ops.fold_into(own, received[: own.size], "sum" if op == "mean" else op)
    own = wide[transport.rank]
    if op == "mean" and own.size:
        ops.divide_into(own, transport.size)
    if acc is not x:
        parts[transport.rank][...] = own.astype(x.dtype)
    for step in range(1, transport.size):
        _swap(transport, parts[transport.rank - step + 1], parts[transport.rank - step], synchronize)


def segments(x: Array, count: int) -> list[Array]:
    """Cut `x` into `count` contiguous pieces."""
    return [x[schedule.split(x.size, count, k)] for k in range(count)]


def _swap(transport: Transport, outgoing: Array, incoming: Array, synchronize: Callable[[], None]) -> None:
    """Send to the right and receive from the left."""
    synchronize()
    pending = [transport.receive(Bytes(incoming), (transport.rank - 1) % transport.size)] if incoming.size else []  # type: ignore[arg-type]
    pending += [transport.send(Bytes(outgoing), (transport.rank + 1) % transport.size)] if outgoing.size else []  # type: ignore[arg-type]
    for request in pending:
        request.wait()
