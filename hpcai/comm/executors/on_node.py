"""The Python executor's steps on a node: in shared memory, or by messages with the same result."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from hpcai.comm.algorithms.schedule import Fetch, OnNode, split
from hpcai.comm.base import tree
from hpcai.comm.base.domains import Domains, order
from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.checking import checks
from hpcai.comm.executors.python import LANE, fold
from hpcai.comm.transport.shared_memory.node import DONE, MISMATCH, Node
from hpcai.common.xp import FOLD_CODES, Array
from hpcai.ops import native

MESSAGE_BYTES = 1 << 30
"""The longest message that a transport takes."""


def in_memory(
    node: Node, step: OnNode | Fetch, x: Array, op: str, digest: int, buffers: Sequence[Array]
) -> bool:
    """Run the step in the node's shared memory. Return False if the ranks make different calls."""
    key = [digest - (digest >> 63 << 64)]  # as a signed integer
    if isinstance(step, Fetch):
        pieces = native.address(step.pieces), len(step.pieces)
        offer = native.address(x), x.nbytes
        status = node.native.fetch(
            *offer, step.longest, step.is_short, step.has_one_reader, *pieces, buffers, key
        )
    else:
        kind = checks.NATIVE_KINDS.index(step.kind)
        dtype = FOLD_CODES.get(x.dtype, checks.BYTES)
        result, source = x, None
        if step.out is not None:
            result, source = buffers[step.out.buffer][step.out.start : step.out.stop], x
        fold_number = checks.FOLD_NUMBERS[op]
        owners = step.owners
        status = node.native.collective(
            kind,
            dtype,
            fold_number,
            step.divisor,
            step.root,
            result,
            key,
            len(owners),
            source,
            owners,
        )
    if status not in (DONE, MISMATCH):
        node.raise_failure(status, "a collective")
    return bool(status == DONE)


def by_messages(
    node: Transport,
    domains: Domains,
    step: OnNode | Fetch,
    x: Array,
    op: str,
    digest: int,
    buffers: Sequence[Array],
) -> bool:
    """Run the step by messages among the node's ranks. Return False if their calls differ."""
    if not node.agree(divmod(digest, 1 << 32)):  # in halves: `agree` takes integers below 2**62
        return False
    if isinstance(step, Fetch):
        _fetch(node, step.pieces, x, buffers)
        return True
    if step.out is not None:
        x = x.copy()
    owners = step.owners
    chunks = {owner: x[split(x.size, len(owners), i)] for i, owner in enumerate(owners)}
    local = chunks.pop(node.rank, None)
    others = [rank for rank in range(node.size) if rank != node.rank]
    if step.kind in checks.REDUCING:
        _reduce_scatter(node, order(domains), local, chunks, op, step.divisor)
    if step.out is not None and local is not None:
        buffers[step.out.buffer][step.out.start : step.out.stop] = local.view(np.uint8)
    if step.kind in ("allreduce", "allgather"):
        _transfer(node, {} if local is None else dict.fromkeys(others, local), chunks)
    elif step.kind == "broadcast" and node.rank == step.root:
        _transfer(node, dict.fromkeys(others, x), {})
    elif step.kind == "broadcast":
        _transfer(node, {}, {step.root: x})
    elif step.kind == "alltoall":
        _transfer(node, {rank: chunk.copy() for rank, chunk in chunks.items()}, chunks)
    return True


def _fetch(node: Transport, pieces: Array, offer: Array, buffers: Sequence[Array]) -> None:
    """Ask each rank for the pieces of its offer, and answer the other ranks' requests."""
    # A piece is a row of schedule.PIECE_FIELDS, whose first column is the rank that offers it.
    for step in range(node.size):
        source = (node.rank + step) % node.size
        asker = (node.rank - step) % node.size
        wanted = pieces[pieces[:, 0] == source].tolist()
        asked = tree.shift(node, wanted, source, asker) if step else wanted
        answer = [offer[offset : offset + nbytes] for _, offset, _, _, nbytes in asked]
        arrived = tree.shift(node, answer, asker, source) if step else answer
        for (_, _, buffer, start, nbytes), values in zip(wanted, arrived, strict=True):
            buffers[buffer][start : start + nbytes] = values


def _reduce_scatter(
    node: Transport,
    ranks: list[int],
    local: Array | None,
    outgoing: dict[int, Array],
    op: str,
    divisor: int,
) -> None:
    """Send chunks to their owners, and fold the local chunk of these ranks, one after the other."""
    sends = _start(node.send, outgoing)
    if local is not None:
        total = None
        for rank in ranks:
            operand = local.copy()
            _transfer(node, {}, {} if rank == node.rank else {rank: operand})
            if total is None:
                total = operand
            else:
                fold(total, total, operand, op, divisor if rank == ranks[-1] else 1)
        local[...] = total
    for message in sends:
        message.wait()


def _transfer(node: Transport, outgoing: dict[int, Array], incoming: dict[int, Array]) -> None:
    """Send and receive arrays, each by its peer, and wait for all."""
    for message in _start(node.receive, incoming) + _start(node.send, outgoing):
        message.wait()


def _start(start: Callable[[Array, int, int], Pending], arrays: dict[int, Array]) -> list[Pending]:
    """Start to send or receive each peer's array."""
    return [
        start(x.view(np.uint8)[offset : offset + MESSAGE_BYTES], peer, LANE)
        for peer, x in arrays.items()
        for offset in range(0, x.nbytes, MESSAGE_BYTES)
    ]
