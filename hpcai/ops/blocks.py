"""The operations of top-k and random-k, in C++; without the kernels the references run.

`memory` is the residual of error feedback. The `*_rows_into` operations view x as rows of `width`
elements, of which the last may be shorter; their row indices ascend.
"""

from __future__ import annotations

import threading

import numpy as np

from hpcai.common.integers import ceil_div  # noqa: F401  declarations name it
from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.native import address, address_or_null
from hpcai.ops.reference import codecs
from hpcai.ops.signature import takes

BLOCK = codecs.BLOCK
"""The neighboring elements of a flat array that share a scale; the last block may be shorter."""

_thread_buffers = threading.local()
_EMPTY = np.empty(0, np.uint32)


def block_count(n: int) -> int:
    """Return the number of blocks in an array of n elements."""
    return (n + BLOCK - 1) // BLOCK


@takes(
    x="f32 n",
    memory="f32 n",
    writes="memory",
    where={
        "threshold > 0": "a threshold above 0",
        "0 <= room": "`room` of at least 0",
        "n < 2**32": "fewer than 2**32 elements",
    },
)
def select_above(
    x: Array, threshold: float, room: int, memory: Array | None = None
) -> tuple[Array, Array, int]:
    """Return the elements with |x| >= threshold: their ascending indices, values, and number.

    With a memory, (n,) f32, memory += x in the same pass, and elements of that sum are selected.

    At most the first `room` elements are returned, in memory that this thread's next call
    overwrites. NaN counts as infinite.
    """
    kernels = native.kernels()
    if kernels is None:
        return codecs.select_above(x, threshold, room, memory)
    index, value = getattr(_thread_buffers, "selected", (_EMPTY, _EMPTY))
    if index.size < room:
        index = np.empty(room, np.uint32)
        value = np.empty(room, np.float32)
        _thread_buffers.selected = index, value
    threshold_bits = int(np.float32(threshold).view(np.uint32))
    residual_address = address_or_null(memory)
    count = kernels.select_above(
        address(x), residual_address, x.size, threshold_bits, room, address(index), address(value)
    )
    returned_count = min(count, room)
    return index[:returned_count], value[:returned_count], count


@takes(acc="f32 n", index="u32 k <n", value="f32 k", writes="acc")
def scatter_add_into(acc: Array, index: Array, value: Array, weight: float = 1.0) -> Array:
    """acc[index] += weight * value; each index may occur once. Returns acc."""
    kernels = native.kernels()
    if kernels is None:
        return codecs.scatter_add_into(acc, index, value, weight)
    kernels.scatter(True, address(acc), address(index), address(value), index.size, weight)
    return acc


@takes(out="f32 n", index="u32 k <n", writes="out")
def scatter_zero_into(out: Array, index: Array) -> Array:
    """out[index] = 0. Returns out."""
    kernels = native.kernels()
    if kernels is None:
        return codecs.scatter_zero_into(out, index)
    kernels.scatter(False, address(out), address(index), 0, index.size, 0.0)
    return out


@takes(
    rows="f32 k width",
    x="f32 n",
    index="u32 k <ceil_div(n,width)",
    writes="rows",
    where={"width": "rows of at least one element"},
)
def gather_rows_into(rows: Array, x: Array, index: Array) -> Array:
    """rows[i] = row index[i] of x, with zeros past the end of x. Returns rows."""
    return codecs.gather_rows_into(rows, x, index)


@takes(
    x="f32 n",
    rows="f32 k width",
    index="u32 k <ceil_div(n,width)",
    writes="x",
    where={"width": "rows of at least one element"},
)
def scatter_add_rows_into(x: Array, rows: Array, index: Array, weight: float = 1.0) -> Array:
    """Row index[i] of x += weight * rows[i]; each may occur once. Returns x."""
    return codecs.scatter_add_rows_into(x, rows, index, weight)


@takes(
    x="f32 n",
    index="u32 k <ceil_div(n,width)",
    writes="x",
    where={"width > 0": "rows of at least one element"},
)
def scatter_zero_rows_into(x: Array, index: Array, width: int) -> Array:
    """Row index[i] of x = 0. Returns x."""
    return codecs.scatter_zero_rows_into(x, index, width)
