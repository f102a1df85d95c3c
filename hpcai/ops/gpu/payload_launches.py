"""Launches of the CUDA kernels that only reducers and codecs use.

They have no versions for CPUs, where reducers work piece by piece in the cache, and they trust
their arguments. None waits for the device.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.ops.blocks import block_count
from hpcai.ops.gpu.collective_launches import code_wire
from hpcai.ops.gpu.launches import NULL, THREADS, WARP, device_table, launch

SPAN_BLOCKS = 1024
"""The blocks that share their bits in groups.cu."""


def _warp_per_block(x: Array) -> int:
    """Return the threads for a warp per block of x."""
    return WARP * block_count(x.size)


def _thread_per_four(x: Array) -> int:
    """Return the threads for four elements of x each."""
    return (x.size + 3) // 4


# wire.cu


def encode_records(form: str, records: Array, x: Array, residual: Array | None, key: int) -> None:
    """Write the records of x + residual, and leave the error in `residual`; with None, x alone."""
    table = device_table(x, 1, 0, 0, 0, 0, x.size)  # one piece and no term; see ops/wire.py
    arguments = NULL, x, NULL if residual is None else residual, records, np.uint32(key)
    call = code_wire("encode", form, table, block_count(x.size), *arguments)
    launch(x, call.file, call.name, call.threads, *call.arguments)


def decode_records(form: str, records: Array, out: Array) -> None:
    """Write the values of `encode_records`'s records to `out`."""
    table = device_table(out, 1, 1, 0, 0, 0, 0, out.size)  # one piece, and one term at offset 0
    divisor = 1
    call = code_wire("decode", form, table, block_count(out.size), records, out, divisor)
    launch(out, call.file, call.name, call.threads, *call.arguments)


# groups.cu


def encode_groups(
    payload: Array,
    widths: Array,
    bits: int,
    gains: Sequence[float],
    x: Array,
    residual: Array | None,
) -> None:
    """Encode x + residual with dynamiq, and leave the error in `residual`; with None, x alone.

    widths: the view of the blocks' widths in `payload`.
    gains: of a block's 3rd to 8th bit.
    """
    fields = payload, x.size, np.int32(bits)
    feedback = np.bool_(residual is not None)
    if residual is None:
        residual = namespace(x).empty_like(x)
    spans = ceil_div(widths.size, SPAN_BLOCKS)
    launch(x, "groups.cu", "group_scales", _warp_per_block(x), *fields, x, residual, feedback)
    launch(x, "groups.cu", "group_widths", THREADS * spans, *fields, *gains)
    plane_ends = widths.cumsum(dtype=np.int64)
    launch(x, "groups.cu", "group_planes", _warp_per_block(x), *fields, plane_ends, residual)


def decode_groups(
    payload: Array, widths: Array, bits: int, out: Array, weight: float, add: bool
) -> None:
    """Write weight * the decoded payload of `encode_groups` to `out`, or add it."""
    fields = payload, out.size, np.int32(bits)
    plane_ends = widths.cumsum(dtype=np.int64)
    arguments = *fields, plane_ends, out, np.float32(weight), np.bool_(add)
    launch(out, "groups.cu", "decode_groups", _warp_per_block(out), *arguments)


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


def move_outside(source: Array, kept: slice, target: Array, weight: int) -> None:
    """As `move_outside` of reduce/reducers/by_node.py."""
    if kept.stop - kept.start < source.size:
        arguments = source, target, source.size, kept.start, kept.stop, np.float32(weight)
        launch(source, "rails.cu", "move_outside", _thread_per_four(source), *arguments)
