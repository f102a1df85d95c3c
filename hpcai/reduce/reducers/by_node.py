"""Compression by node: sum exactly within each node, and compress only between nodes.

The array is cut into one chunk for each rail in use (see comm/base/levels.py). Only a rail's ranks
encode and send its chunk, so one encoded array leaves a node, however many ranks it has. A node has
one residual: each rail's rank holds that of its chunk, and zeros or nothing elsewhere.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeVar

import numpy as np

from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import Levels
from hpcai.comm.base.protocols import Collectives
from hpcai.common.xp import Array, namespace
from hpcai.ops.blocks import BLOCK
from hpcai.ops.gpu import payload_launches
from hpcai.reduce.reducers.lengths import bucket_repeats, require_equal_length

T = TypeVar("T")

MIN_ELEMENTS_PER_NODE = 32 * BLOCK
"""A rail's chunk has at least this many elements for each node.

Messages are padded to whole blocks, which then adds 3 %.
"""

EMPTY = slice(0, 0)


def rail_chunks(layout: NodeLayout, n: int, cut: int = BLOCK) -> dict[int, slice]:
    """Return the chunk of n elements of each rail in use, by its local rank.

    Short arrays use fewer rails. Chunks end at block boundaries and at multiples of `cut`. They are
    equally long, except that the last also takes the rest. If `cut` is 0, there is one chunk.

    >>> [chunk.stop for chunk in rail_chunks(NodeLayout.of_sizes([4, 3]), 100_000).values()]
    [33280, 66560, 100000]
    >>> rail_chunks(NodeLayout.of_sizes([4, 3]), 30_000)
    {0: slice(0, 30000, None)}
    """
    if not cut:
        return {0: slice(0, n)}
    unit = math.lcm(cut, BLOCK)
    shortest = max(unit, MIN_ELEMENTS_PER_NODE * len(layout.nodes))
    rails = max(1, min(layout.smallest, n // shortest))
    width = n // (rails * unit) * unit
    chunks = [slice(rail * width, (rail + 1) * width) for rail in range(rails - 1)]
    chunks.append(slice((rails - 1) * width, n))
    return dict(zip(layout.rail_ranks(rails), chunks, strict=True))


def local_chunk(chunks: dict[int, slice], local_rank: int) -> slice:
    """Return the chunk of this local rank's rail; an empty slice if the rail is not in use."""
    return chunks.get(local_rank, EMPTY)


def residual_of(chunk: slice, residual: Array) -> Array:
    """Return a chunk's part of a residual, which covers the whole array or only that chunk."""
    return residual if residual.size == chunk.stop - chunk.start else residual[chunk]


def prepare(x: Array, comm: Collectives, residuals: Sequence[tuple[Array, slice, int]]) -> None:
    """Check that all ranks reduce the same length, and adapt residuals to this layout. Collective.

    It is the one call in which all ranks take part. Without it, only one node or rail would notice
    a different call or a late rank, and the others would wait for that group.

    A residual from another layout may hold values outside of its chunk; these are moved to x.
    `residuals` lists (residual, the chunk that stays in it, the factor of values moved to x).
    """
    if bucket_repeats.get():
        return
    require_equal_length(x.size, comm)
    for residual, chunk, weight in residuals:
        if residual.size == x.size:
            move_outside(residual, chunk, x, weight)


def move_outside(source: Array, kept: slice, target: Array, weight: int = 1) -> None:
    """Add weight * `source` to `target` outside of the slice `kept`, and zero `source` there.

    These elements are zeros, which are only read, unless the residual comes from another layout.
    """
    if namespace(source) is not np:
        payload_launches.move_outside(source, kept, target, weight)
        return
    for outside in (slice(0, kept.start), slice(kept.stop, source.size)):
        values = source[outside]
        # The maximum of the bits is several times faster than any() of floats.
        if values.size and values.view(np.uint32).max():
            target[outside] += np.float32(weight) * values
            values[:] = 0


def reduce_by_node(
    x: Array,
    residual: Array,
    levels: Levels,
    chunks: dict[int, slice],
    along_rail: Callable[[slice], T],
) -> T | None:
    """Replace x by its mean over all ranks. Collective.

    Args:
        x: (n,) f32.
        residual: as `residual_of` takes it.
        levels: this rank's communicators.
        chunks: the chunks of the rails.
        along_rail: takes this rank's chunk, and replaces x there by its mean over the rail.
    Returns: the result of `along_rail`; None on a rank without a chunk.
    """
    # The mean over nodes of `scale` times their sums is the mean over ranks, also for uneven nodes.
    # And the codec sees values of the size of one rank's array, where a sum might overflow fp16.
    scale = levels.nodes / levels.ranks
    node = levels.node
    chunk = local_chunk(chunks, node.rank)
    result = None

    # 1. Sum within the node.
    with levels.phase():
        _sum_on_node(x, levels, chunks)

    # 2. Average each chunk between nodes.
    with levels.phase():
        if node.rank in chunks:
            with scaled(x[chunk], residual_of(chunk, residual), scale):
                result = along_rail(chunk)

    # 3. Distribute the means within the node.
    with levels.phase():
        _spread_on_node(x, levels, chunks)
    return result


@contextmanager
def scaled(x: Array, residual: Array, scale: float) -> Iterator[None]:
    """Multiply x by `scale`, and the residual only within this context."""
    if scale != 1:
        x *= np.float32(scale)
        residual *= np.float32(scale)
    yield
    if scale != 1:
        residual /= np.float32(scale)


def _sum_on_node(x: Array, levels: Levels, chunks: dict[int, slice]) -> None:
    """Leave the node's sum of each chunk with its rail's rank."""
    node = levels.node
    if node.size == 1:
        return
    if node.size > len(chunks):  # some ranks have no chunk
        node.allreduce(x)
        return
    even_length = node.size * chunks[0].stop  # the last chunk also holds what follows
    node.reduce_scatter(x[:even_length])
    if even_length < x.size:
        node.allreduce(x[even_length:])


def _spread_on_node(x: Array, levels: Levels, chunks: dict[int, slice]) -> None:
    """Copy each chunk from its rail's rank to the other ranks of the node."""
    node = levels.node
    if node.size == 1:
        return
    if node.size > len(chunks):  # some ranks have no chunk
        for local_rank, chunk in chunks.items():
            node.broadcast(x[chunk], local_rank)
        return
    even_length = node.size * chunks[0].stop  # the last chunk also holds what follows
    node.allgather(x[:even_length])
    if even_length < x.size:
        node.broadcast(x[even_length:], node.size - 1)
