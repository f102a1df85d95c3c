"""Launches of the CUDA kernels that only reducers use.

They have no versions for CPUs, where reducers work piece by piece in the cache, and they trust
their arguments. None waits for the device.

`rows` is a contiguous matrix with one payload in each row; kernels/cuda/payloads.hpp says how an
array is cut into rows.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.core.integers import ceil_div
from hpcai.core.xp import Array
from hpcai.ops.blocks import block_count
from hpcai.ops.gpu import launches
from hpcai.ops.gpu.launches import THREADS, WARP, launch

SPAN_BLOCKS = 1024
"""The blocks that share their bits in groups.cu."""


def _matrix(rows: Array) -> tuple[Array, int, int]:
    """Return a kernel's first arguments: the rows, their number, and the bytes of a row."""
    count, columns = rows.shape
    return rows, count, columns * rows.itemsize


def _warp_per_block(x: Array) -> int:
    """Return the threads for a warp per block of x."""
    return WARP * block_count(x.size)


def _thread_per_four(x: Array) -> int:
    """Return the threads for four elements of x each."""
    return (x.size + 3) // 4


# codecs.cu and groups.cu


def encode_rows(
    form: str, rows: Array, x: Array, residual: Array, feedback: bool, scale: float
) -> None:
    """Encode chunk r of x into row r, as `RowCoder.encode`.

    form: a format of blocks, "bf16" or "f16".
    """
    source = x, residual, x.size, np.bool_(feedback), np.float32(scale)
    launch(x, "codecs.cu", f"encode_rows_{form}", _warp_per_block(x), *_matrix(rows), *source)


def encode_group_rows(
    bits: int,
    gains: Sequence[float],
    rows: Array,
    x: Array,
    residual: Array,
    feedback: bool,
    scale: float,
) -> None:
    """Encode chunk r of x into row r with `bits` bits an element, as `RowCoder.encode`.

    gains: of a block's 3rd to 8th bit.
    """
    layout = *_matrix(rows), x.size, np.int32(bits)
    spans = ceil_div(block_count(x.size), len(rows) * SPAN_BLOCKS)
    source = x, residual, np.bool_(feedback), np.float32(scale)
    launch(x, "groups.cu", "group_scales", _warp_per_block(x), *layout, *source)
    launch(x, "groups.cu", "group_widths", THREADS * len(rows) * spans, *layout, spans, *gains)
    launch(x, "groups.cu", "group_planes", _warp_per_block(x), *layout, residual, np.float32(scale))


def decode_rows(form: str, out: Array, rows: Array, bits: int = 0) -> None:
    """Decode row r into chunk r of `out`.

    form: as for `encode_rows`, or "groups" with their `bits`.
    """
    arguments = *_matrix(rows), out, out.size, np.int32(bits)
    launch(out, _file_of(form), f"decode_rows_{form}", _warp_per_block(out), *arguments)


def average_rows(form: str, out: Array, rows: Array, bits: int = 0) -> None:
    """Write the mean of the decoded rows, added in their order, to `out`.

    form, bits: as for `decode_rows`.
    """
    weight = np.float32(1.0 / len(rows))
    arguments = *_matrix(rows), out, out.size, np.int32(bits), weight
    launch(out, _file_of(form), f"average_rows_{form}", _warp_per_block(out), *arguments)


def _file_of(form: str) -> str:
    return "groups.cu" if form == "groups" else "codecs.cu"


# select.cu


def encode_largest(
    row: Array, k: int, x: Array, residual: Array, feedback: bool, scale: float
) -> None:
    """Write the indices of the k largest elements to `row`, and then their values.

    Other arguments: as `RowCoder.encode`.
    """
    words = row.view(np.uint32)
    index = words[:k]
    value = words[k : 2 * k].view(np.float32)
    if feedback and scale == 1:
        launches.largest_into(index, value, x, residual)
    else:
        arguments = residual, x, x.size, np.bool_(feedback), np.float32(scale)
        launch(x, "select.cu", "scaled_sum", _thread_per_four(x), *arguments)
        launches.largest_into(index, value, residual, None)
    if feedback:
        launches.scatter_zero_into(residual, index)
    else:
        # Subtract instead of zeroing, so that a non-finite value leaves NaN in the residual.
        launches.scatter_add_into(residual, index, value, -1.0)
    if scale != 1:
        residual /= np.float32(scale)


def average_sparse_rows(out: Array, rows: Array, k: int) -> None:
    """Write the mean of rows from `encode_largest`, added in their order, to `out`."""
    tiles = ceil_div(out.size, launches.TILE)
    arguments = *_matrix(rows), out, out.size, k, np.float32(1.0 / len(rows))
    launch(out, "select.cu", "average_rows_sparse", THREADS * tiles, *arguments)


# integers.cu


def absmax_to_scales(tops: Array, limit: int) -> None:
    """Turn each block's absmax into the scale on which it has the level `limit`."""
    launch(tops, "integers.cu", "scales_of_tops", tops.size, tops, tops.size, np.float32(limit))


def raise_to_largest_magnitude(largest: Array, x: Array) -> None:
    """Raise `largest`, (1,) f64 and at least 0, to the largest magnitude of x, f32. NaN wins."""
    launch(x, "integers.cu", "raise_largest", _thread_per_four(x), largest, x, x.size)


def to_fixed_below(sums: Array, x: Array, largest: Array, bits: int) -> None:
    """Write x to `sums` in fixed point; the unit is 2**-bits of the power of 2 above `largest`."""
    launch(
        x,
        "integers.cu",
        "to_fixed_below",
        _thread_per_four(x),
        sums,
        x,
        x.size,
        largest,
        np.int32(bits),
    )


def mean_of_fixed(out: Array, sums: Array, largest: Array, bits: int, ranks: int) -> None:
    """Write the mean of `ranks` summed results of `to_fixed_below` to `out`.

    The mean is NaN unless `largest` is finite.
    """
    arguments = out, sums, out.size, largest, np.int32(bits), np.float32(ranks)
    launch(out, "integers.cu", "mean_of_fixed", _thread_per_four(out), *arguments)


# rails.cu


def pad_chunks(rows: Array, x: Array, chunks: Sequence[slice]) -> None:
    """Copy chunk r of x to row r of `rows`, f32, and fill up with zeros.

    All chunks but the last are equally long.
    """
    chunk_size = chunks[0].stop
    arguments = rows, *rows.shape, x, x.size, len(chunks), chunk_size
    launch(x, "rails.cu", "pad_chunks", _thread_per_four(rows), *arguments)


def unpad_chunks(x: Array, rows: Array, chunks: Sequence[slice]) -> None:
    """Undo `pad_chunks`."""
    chunk_size = chunks[0].stop
    arguments = rows, rows.shape[1], x, x.size, len(chunks), chunk_size
    launch(x, "rails.cu", "unpad_chunks", _thread_per_four(x), *arguments)


def move_outside(source: Array, kept: slice, target: Array, weight: int) -> None:
    """As `move_outside` of reduce/by_node.py."""
    if kept.stop - kept.start < source.size:
        arguments = source, target, source.size, kept.start, kept.stop, np.float32(weight)
        launch(source, "rails.cu", "move_outside", _thread_per_four(source), *arguments)
