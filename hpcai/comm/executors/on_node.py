"""The Python executor's steps on a node: in shared memory, or by messages with the same result."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.comm.algorithms.schedule import Fetch, OnNode, split
from hpcai.comm.base import tree
from hpcai.comm.base.protocols import Pending, Transport
from hpcai.comm.checking import checks
from hpcai.comm.executors.python import LANE, fold
from hpcai.comm.transport.shared_memory.node import DONE, MISMATCH, Node
from hpcai.core.xp import FOLD_CODES, Array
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
        out = 0 if step.out is None else native.address(buffers[step.out.buffer]) + step.out.start
        status = node.native.collective(
            kind, dtype, checks.FOLD_NUMBERS[op], step.divisor, step.root, x, key, step.owners, out
        )
    if status not in (DONE, MISMATCH):
        node.raise_failure(status, "a collective")
    return bool(status == DONE)


def by_messages(
    node: Transport, step: OnNode | Fetch, x: Array, op: str, digest: int, buffers: Sequence[Array]
) -> bool:
    """Run the step by messages among the node's ranks. Return False if their calls differ."""
    if not node.agree(divmod(digest, 1 << 32)):  # in halves: `agree` takes integers below 2**62
        return False
    if isinstance(step, Fetch):
        _fetch(node, step.pieces, x, buffers)
        return True
    if step.out is not None:
        x = x.copy()
    chunks = [x[split(x.size, step.owners, owner)] for owner in range(step.owners)]
    others = [rank for rank in range(node.size) if rank != node.rank]
    if step.kind in checks.REDUCING:
        _reduce_scatter(node, chunks, op)
    if step.out is not None and node.rank < step.owners:
        assert step.divisor == 1  # without shared memory, a single node counts as many
        buffers[step.out.buffer][step.out.start : step.out.stop] = chunks[node.rank].view(np.uint8)
    if step.kind in ("allreduce", "allgather"):
        outgoing = dict.fromkeys(others, chunks[node.rank]) if node.rank < step.owners else {}
        _transfer(node, outgoing, {rank: chunks[rank] for rank in others if rank < step.owners})
    elif step.kind == "broadcast" and node.rank == step.root:
        _transfer(node, dict.fromkeys(others, x), {})
    elif step.kind == "broadcast":
        _transfer(node, {}, {step.root: x})
    elif step.kind == "alltoall":
        outgoing = {rank: chunks[rank].copy() for rank in others}
        _transfer(node, outgoing, {rank: chunks[rank] for rank in others})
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


def _reduce_scatter(node: Transport, chunks: list[Array], op: str) -> None:
    """Fold each chunk on its owner, in the order of the ranks."""
    outgoing = {owner: chunk for owner, chunk in enumerate(chunks) if owner != node.rank}
    if node.rank >= len(chunks):
        _transfer(node, outgoing, {})
        return
    local = chunks[node.rank]
    operands = np.tile(local, (node.size, 1))
    _transfer(node, outgoing, {rank: row for rank, row in enumerate(operands) if rank != node.rank})
    local[...] = operands[0]
    for operand in operands[1:]:
        fold(local, local, operand, op)


def _transfer(node: Transport, outgoing: dict[int, Array], incoming: dict[int, Array]) -> None:
    """Send and receive arrays, each by its peer, and wait for all."""
    messages: list[Pending] = []
    for start, arrays in ((node.receive, incoming), (node.send, outgoing)):
        for peer, x in arrays.items():
            raw = x.view(np.uint8)
            for offset in range(0, raw.size, MESSAGE_BYTES):
                messages.append(start(raw[offset : offset + MESSAGE_BYTES], peer, LANE))
    for message in messages:
        message.wait()
