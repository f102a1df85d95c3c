"""Recursive halving and doubling: as many bytes as the ring in 2 log2 P messages instead of 2(P-1), for arrays of medium size.

In each exchange a rank sends half of its part to a partner, and folds the partner's values into the half that it keeps. After
log2 P exchanges it owns 1/P of the array, reduced. The same exchanges backwards spread the results. If P is no power of two, the
ranks beyond the largest power send their arrays to a partner first, and receive the result at the end.

Source: Rabenseifner, "Optimization of Collective Reduction Operations", ICCS 2004, doi:10.1007/978-3-540-24685-5_1.
"""

from __future__ import annotations

import numpy as np

from hpcai import ops
from hpcai.comm.algorithms import ring, schedule
from hpcai.comm.protocols import Transport
from hpcai.core.xp import Array, accumulation_dtype

MESSAGE_BYTES = 1 << 20
"""Longer exchanges are cut into messages of at most this length, so that folds overlap with transfers."""


def allreduce(x: Array, transport: Transport, op: str = "sum") -> Array:
    """Reduce `x` (n,) over all ranks in place; arguments as `ring.allreduce`; the same bytes on every rank.

    Cost: 2 log2 P messages and 2n(P-1)/P elements sent per rank; if P is no power of two, n more elements each way on some ranks.
    """
    for block in ring.blocks(x):
        _allreduce_block(block, transport, op)
    return x


def _allreduce_block(x: Array, transport: Transport, op: str) -> None:
    power = 1 << (transport.size.bit_length() - 1)
    narrow = accumulation_dtype(x.dtype) != x.dtype
    acc = ops.cast_into.unchecked(np.empty(x.shape, np.float32), x) if narrow else x
    fold_op = "sum" if op == "mean" else op

    if transport.rank >= power:
        _exchange(transport, transport.rank - power, acc, None, None, fold_op)
        _exchange(transport, transport.rank - power, None, x, None, fold_op)
        return
    extra_rank = transport.rank + power if transport.rank + power < transport.size else None
    if extra_rank is not None:
        _exchange(transport, extra_rank, None, None, acc, fold_op)

    steps = schedule.halving(transport.rank, power)
    for step in steps:
        _exchange(transport, step.partner, _part(acc, power, step.give), None, _part(acc, power, step.keep), fold_op)
    own = steps[-1].keep
    if op == "mean":
        ops.divide_into.unchecked(_part(acc, power, own), transport.size)
    if narrow:
        ops.cast_into.unchecked(_part(x, power, own), _part(acc, power, own))
    for step in reversed(steps):
        _exchange(transport, step.partner, _part(x, power, step.keep), _part(x, power, step.give), None, fold_op)

    if extra_rank is not None:
        _exchange(transport, extra_rank, x, None, None, fold_op)


def _part(x: Array, parts: int, chunks: range) -> Array:
    return x[schedule.split(x.size, parts, chunks[0]).start : schedule.split(x.size, parts, chunks[-1]).stop]


def _exchange(
    transport: Transport, partner: int, outgoing: Array | None, incoming: Array | None, accumulator: Array | None, op: str
) -> None:
    """Send `outgoing`; receive into `incoming`, or receive and fold into `accumulator`."""
    received = None if accumulator is None else np.empty_like(accumulator)
    receives = [transport.receive(piece, partner) for x in (incoming, received) if x is not None for piece in _messages(x)]
    sends = [transport.send(piece, partner) for piece in _messages(outgoing)] if outgoing is not None else []
    for i, pending in enumerate(receives):
        pending.wait()
        if accumulator is not None and received is not None:
            ops.fold_into.unchecked(_messages(accumulator)[i], _messages(received)[i], op)
    for pending in sends:
        pending.wait()


def _messages(x: Array) -> list[Array]:
    return ring.segments(x, max(1, -(-x.nbytes // MESSAGE_BYTES)))
