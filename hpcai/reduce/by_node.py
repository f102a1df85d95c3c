"""Compression by node: sum exactly on each node, compress only between nodes, and spread the mean on each node.

The array is cut into one chunk for each rail in use (see comm/levels.py). Only a rail's ranks encode and send its chunk, so one
encoded array leaves a node, however many ranks it has. A node has one residual: each rail's rank holds that of its chunk, and
zeros elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeVar

import numpy as np

from hpcai.comm.layout import NodeLayout
from hpcai.comm.levels import Levels
from hpcai.comm.protocols import Collectives
from hpcai.core.xp import Array, namespace
from hpcai.errors import RankMismatch
from hpcai.ops.blocks import BLOCK

T = TypeVar("T")

MIN_ELEMENTS_PER_NODE = 32 * BLOCK
"""A rail's chunk has at least this many elements for each node. Messages are padded to whole blocks, which then adds 3 %."""

EMPTY = slice(0, 0)


def rail_chunks(layout: NodeLayout, n: int, cut: int = BLOCK) -> list[slice]:
    """Return the chunk of n elements of each rail in use. Short arrays use fewer rails.

    Chunks end at block boundaries and at multiples of `cut`. They are equally long, except that the last also takes the rest.
    If `cut` is 0, there is one chunk.

    >>> [chunk.stop for chunk in rail_chunks(NodeLayout.of_sizes([4, 3]), 100_000)]
    [33280, 66560, 100000]
    >>> rail_chunks(NodeLayout.of_sizes([4, 3]), 30_000)
    [slice(0, 30000, None)]
    """
    if not cut:
        return [slice(0, n)]
    unit = math.lcm(cut, BLOCK)
    shortest = max(unit, MIN_ELEMENTS_PER_NODE * len(layout.nodes))
    rails = max(1, min(layout.smallest, n // shortest))
    width = n // (rails * unit) * unit
    chunks = [slice(rail * width, (rail + 1) * width) for rail in range(rails - 1)]
    return [*chunks, slice((rails - 1) * width, n)]


def own_chunk(chunks: list[slice], local_rank: int) -> slice:
    """Return the chunk of this local rank's rail; an empty slice if the rail is not in use."""
    return chunks[local_rank] if local_rank < len(chunks) else EMPTY


def require_equal_length(n: int, like: Array, comm: Collectives) -> None:
    """Raise RankMismatch on all ranks unless all reduce n elements. Collective.

    It is the one call in which all ranks take part. Without it, only one node or rail would notice a different call or a late
    rank, and the others would wait for that group.
    """
    bounds = namespace(like).array([n, -n], np.int64)
    longest, negated_shortest = comm.allreduce(bounds, "max").tolist()
    if longest != -negated_shortest:
        raise RankMismatch(f"a reducer expected arrays of one length on all ranks, got {-negated_shortest} to {longest} elements")


def move_outside(source: Array, kept: slice, target: Array, weight: int = 1) -> None:
    """Add weight times the elements of `source` outside of `kept` to `target`, and zero them in `source`.

    These elements are zeros, which are only read, unless the residual comes from another layout.
    """
    for outside in (slice(0, kept.start), slice(kept.stop, source.size)):
        values = source[outside]
        if values.size and values.view(np.uint32).max():  # several times faster than any() of floats
            target[outside] += np.float32(weight) * values
            values[:] = 0


def reduce_by_node(x: Array, residual: Array, levels: Levels, chunks: list[slice], along_rail: Callable[[slice], T]) -> T | None:
    """Replace x by its mean over all ranks. Collective.

    Args:   x, residual: (n,) f32. Only this rank's chunk of `residual` is read and written.
            levels, chunks: this rank's communicators, and the chunks of the rails.
            along_rail: takes this rank's chunk, replaces it in x by the mean over the rail, and updates it in `residual`.
    Returns: the result of `along_rail`; None on a rank without a chunk.
    """
    # The mean over nodes of `scale` times their sums is the mean over ranks, also for uneven nodes. And the codec sees values
    # of the size of one rank's array, where a sum might overflow fp16.
    scale = np.float32(levels.nodes / levels.ranks)
    result = None
    with levels.phase():
        _sum_on_node(x, levels, chunks)
    with levels.phase():
        if levels.node.rank < len(chunks):
            chunk = chunks[levels.node.rank]
            x[chunk] *= scale
            residual[chunk] *= scale
            result = along_rail(chunk)
            residual[chunk] /= scale
    with levels.phase():
        _spread_on_node(x, levels, chunks)
    return result


def _sum_on_node(x: Array, levels: Levels, chunks: list[slice]) -> None:
    """Leave the node's sum of each chunk with its rail's rank."""
    node = levels.node
    if node.size == 1:
        return
    if node.size > len(chunks):
        node.allreduce(x)
        return
    even = node.size * chunks[0].stop
    node.reduce_scatter(x[:even])
    if even < x.size:
        node.allreduce(x[even:])


def _spread_on_node(x: Array, levels: Levels, chunks: list[slice]) -> None:
    """Copy each chunk from its rail's rank to the other ranks of the node."""
    node = levels.node
    if node.size == 1:
        return
    if node.size > len(chunks):
        for rail, chunk in enumerate(chunks):
            node.broadcast(x[chunk], rail)
        return
    even = node.size * chunks[0].stop
    node.allgather(x[:even])
    if even < x.size:
        node.broadcast(x[even:], node.size - 1)
