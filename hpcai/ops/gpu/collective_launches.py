"""Launches the kernels of the steps of collectives (kernels/cuda/collectives.cu).

They work on addresses, which the schedules have laid out. `like` is any array on the current GPU.
`bases` is an array there with an address for each rank of the node.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops.gpu.launches import SHORT_NAMES, THREADS, WARP, launch
from hpcai.ops.gpu.memory import address
from hpcai.ops.reference.layers import FOLD_OPERATIONS

FILE = "collectives.cu"

WORD_BYTES = 16
"""The bytes that a thread moves at a time."""

LANE_BYTES = 64
"""The bytes that a thread moves of a span or row: enough to amortize its index arithmetic."""

MAX_THREADS = 64 * THREADS
"""Links limit a collective's kernels, so few blocks suffice. The backward pass gets the others."""


def _threads(nbytes: int) -> int:
    """Return a thread for each word, and one for bytes that are not aligned, up to the limit."""
    return min(MAX_THREADS, nbytes // WORD_BYTES + 1) if nbytes else 0


def _lanes(nbytes: int) -> int:
    """Return the threads for a span or row, in full warps."""
    return (nbytes // (LANE_BYTES * WARP) + 1) * WARP


def fold_pair(
    like: Array,
    out: int,
    left: int,
    right: int,
    nbytes: int,
    dtype: np.dtype,
    op: str,
    divisor: int,
) -> None:
    """out = (left OP right) / divisor, where all three are addresses of `nbytes` on the GPU."""
    arguments = out, left, right, nbytes // dtype.itemsize, np.int32(FOLD_OPERATIONS[op]), divisor
    launch(like, FILE, f"fold_pair_{SHORT_NAMES[dtype]}", _threads(nbytes), *arguments)


def fold_ranks(
    bases: Array, targets: range, offset: int, nbytes: int, dtype: np.dtype, op: str, divisor: int
) -> None:
    """Fold these bytes of all ranks in rank order, divide, and write to the ranks `targets`.

    `bases` has the address of each rank's array; `offset` counts bytes from there.
    """
    target_table = address(bases) + targets.start * bases.itemsize
    start = offset // dtype.itemsize
    stop = (offset + nbytes) // dtype.itemsize
    launch(
        bases,
        "fold.cu",
        f"fold_ranks_{SHORT_NAMES[dtype]}",
        _threads(nbytes),
        target_table,
        np.int32(len(targets)),
        address(bases),
        np.int32(bases.size),
        np.int32(FOLD_OPERATIONS[op]),
        divisor,
        start,
        stop,
    )


def copy_spans(
    spans: Array, out: int, source: int, longest: int, cast: str, dtype: np.dtype
) -> None:
    """Copy many spans.

    Args:
        spans: (count, 3) int64: the offset from `out`, the offset from `source`, and the bytes
            there.
        longest: the bytes of the longest span.
        cast: "widen" from `dtype` to f32, "narrow" back, or empty.
    """
    name = f"{cast}_spans_{SHORT_NAMES[dtype]}" if cast else "copy_spans"
    lanes = _lanes(longest)
    launch(spans, FILE, name, len(spans) * lanes, out, source, address(spans), len(spans), lanes)


def cast(like: Array, out: int, source: int, n: int, way: str, dtype: np.dtype) -> None:
    """Convert n elements. way: "widen" from `dtype` to f32, or "narrow" back."""
    launch(like, "fold.cu", f"{way}_{SHORT_NAMES[dtype]}", n // 4 + 1, out, source, n)


def spread(bases: Array, source: int, offset: int, nbytes: int) -> None:
    """Copy these bytes from the rank `source` to all others."""
    arguments = address(bases), np.int32(bases.size), np.int32(source), offset, nbytes
    launch(bases, FILE, "spread", _threads(nbytes), *arguments)


def swap_rows(bases: Array, rank: int, offset: int, row_bytes: int) -> None:
    """Do this rank's share of an all-to-all in place."""
    lanes = _lanes(row_bytes // 2)
    arguments = address(bases), np.int32(bases.size), np.int32(rank), offset, row_bytes, lanes
    launch(bases, FILE, "swap_rows", min(MAX_THREADS, (bases.size - 1) * lanes), *arguments)


def code_wire(direction: str, form: str, table: Array, blocks: int, *arguments: object) -> None:
    """Launch "encode" or "decode" of wire.cu, which lists the further arguments."""
    launch(table, "wire.cu", f"{direction}_wire_{form}", WARP * blocks, table, blocks, *arguments)
