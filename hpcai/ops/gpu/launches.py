"""Launches the CUDA kernels of collectives and codecs, which compiled.py compiles.

Each function has the name and the arguments of its operation, and registers itself in KERNELS. The
comment at the top of a .cu file lists its kernels' parameters. A C++ `long` is an int here, and a
`double` is a float; all other numbers must be numpy scalars of the exact size. Kernels run
asynchronously on the current device and stream.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import DTYPES, Array, constant, namespace
from hpcai.ops.gpu import compiled
from hpcai.ops.gpu.memory import enable_peer_access
from hpcai.ops.reference import layers
from hpcai.ops.reference.layers import FOLD_OPERATIONS

KERNELS: dict[str, Callable[..., Any]] = {}
"""Operation's name -> the function that launches its kernel, with checked arguments.

The values of indices are not checked, since that would wait for the device, so a kernel must check
its own bounds.
"""

THREADS = 256
"""Threads of a block."""

WARP = 32
"""Threads of a warp. In the kernels of codecs, a warp works on a block of 256 elements."""

BLOCKS = 8
"""Blocks that one multiprocessor works on at a time."""

SHORT_NAMES = {dtype: name for name, dtype in DTYPES.items()}
NULL = 0
"""The address that stands for no array."""


@functools.cache
def _resident_blocks(xp: Any, device: int) -> int:
    """Return the number of blocks that a GPU runs at a time."""
    return BLOCKS * xp.cuda.Device(device).attributes["MultiProcessorCount"]


def blocks_for(xp: Any, device: int, threads: int, block: int = THREADS) -> int:
    """Return the blocks for so many work items, but no more than the GPU runs at a time."""
    return min((threads + block - 1) // block, _resident_blocks(xp, device) * THREADS // block)


def launch(
    like: Array, file: str, name: str, threads: int, *arguments: Any, block: int = THREADS
) -> None:
    """Launch a kernel on the current device and stream.

    Args:
        like: any array of the library that launches it.
        file: the kernel's source in kernels/cuda.
        name: the kernel's name.
        threads: the number of work items; if the GPU has fewer threads, they loop over them.
        arguments: the kernel's arguments.
        block: the threads of a block.
    """
    if threads <= 0:
        return
    xp = namespace(like)
    device = xp.cuda.get_device_id()
    array_type = xp.ndarray
    for x in arguments:  # cupy does this for its own kernels, but not for raw ones
        if isinstance(x, array_type) and x.data.device_id != device:
            require_reachable(xp, x, device)
    blocks = blocks_for(xp, device, threads, block)
    compiled.kernel(xp, device, file, name)((blocks,), (block,), arguments)


def require_reachable(xp: Any, x: Any, device: int) -> None:
    """Raise ValueError unless kernels on GPU `device` can address x."""
    peer = x.data.device_id
    if not enable_peer_access(xp, peer):
        raise ValueError(
            f"expected arrays on the current GPU {device} or a peer of it, got one on GPU {peer}; "
            f"call cupy.cuda.Device({peer}).use() in this thread first"
        )


def launch_rows(
    like: Array, file: str, name: str, rows: int, columns: int, *arguments: Any
) -> None:
    """Launch a kernel in which each block takes a row, and each thread four columns at a time."""
    warps = (columns + 4 * WARP - 1) // (4 * WARP)
    block = max(WARP, min(THREADS, warps * WARP))
    launch(like, file, name, rows * block, *arguments, block=block)


def kernel(function: Callable[..., Any]) -> Callable[..., Any]:
    """Register a function in KERNELS under its name."""
    KERNELS[function.__name__] = function
    return function


def typed(name: str, x: Array) -> str:
    """Return the name of a kernel's version for the dtype of x, such as gelu_bf16."""
    return f"{name}_{SHORT_NAMES[x.dtype]}"


def _pieces(x: Array) -> int:
    """Return the threads for x at 16 bytes each, plus one in case x is not aligned to 16 bytes."""
    return x.nbytes // 16 + 1 if x.size else 0


# fold.cu


@kernel
def fold_into(acc: Array, x: Array, op: str) -> Array:
    name = f"fold_{SHORT_NAMES[x.dtype]}"
    launch(acc, "fold.cu", name, _pieces(acc), acc, x, acc.size, np.int32(FOLD_OPERATIONS[op]))
    return acc


@kernel
def cast_into(out: Array, x: Array) -> Array:
    if out.itemsize == 2:
        name = f"narrow_{SHORT_NAMES[out.dtype]}"
    else:
        name = f"widen_{SHORT_NAMES[x.dtype]}"
    wider = x if x.itemsize > out.itemsize else out
    launch(out, "fold.cu", name, _pieces(wider), out, x, out.size)
    return out


@kernel
def divide_into(x: Array, divisor: int) -> Array:
    launch(x, "fold.cu", f"divide_{SHORT_NAMES[x.dtype]}", _pieces(x), x, int(divisor), x.size)
    return x


def device_table(like: Any, *numbers: int) -> Array:
    """Return numbers, such as addresses, on the device of `like`.

    Gradients do not move, so one cached copy serves all steps.
    """
    return _cached_table(namespace(like), like.device.id, *numbers)


@functools.lru_cache(4096)
def _cached_table(xp: Any, device: int, *numbers: int) -> Array:
    return constant(np.array(numbers, np.uint64), xp)


# integers.cu


@kernel
def block_absmax_into(tops: Array, x: Array, memory: Array) -> Array:
    launch(x, "integers.cu", "block_tops", WARP * tops.size, tops, x, memory, x.size)
    return tops


@kernel
def encode_lanes_into(lanes: Array, scales: Array, memory: Array, limit: int) -> Array:
    arguments = lanes, scales, memory, memory.size, np.int32(limit)
    launch(lanes, "integers.cu", f"encode_u{8 * lanes.itemsize}", WARP * scales.size, *arguments)
    return lanes


@kernel
def decode_lanes_into(out: Array, lanes: Array, scales: Array, limit: int, ranks: int) -> Array:
    offset = np.int32(ranks * limit)
    factor = np.float32(1) / np.float32(ranks)
    arguments = out, lanes, scales, out.size, offset, factor
    launch(out, "integers.cu", f"decode_u{8 * lanes.itemsize}", WARP * scales.size, *arguments)
    return out


@kernel
def add_fixed_into(sums: Array, x: Array, exponent: int) -> Array:
    launch(sums, "integers.cu", "add_fixed", _pieces(x), sums, x, x.size, 2.0**-exponent)
    return sums


@kernel
def from_fixed_into(out: Array, sums: Array, exponent: int) -> Array:
    launch(out, "integers.cu", "from_fixed", _pieces(out), out, sums, out.size, 2.0**exponent)
    return out


# select.cu

SEARCH = 3 * 2048 + 6
"""The u32 words of a radix search's state: three histograms and six counters."""

TILE = 4096
"""The elements that a block counts and writes."""


@kernel
def largest(x: Array, k: int, memory: Array | None) -> tuple[Array, Array]:
    """Select the k elements of largest magnitude.

    With a residual `memory`: memory += x, and elements of that sum are selected. Returns (index,
    value), with the indices in ascending order.
    """
    xp = namespace(x)
    n = x.size
    index = xp.empty(k, np.uint32)
    value = xp.empty(k, np.float32)
    if n >= 2**32:
        raise ValueError(f"top-k: expected fewer than 2**32 elements, got {n}")
    if k == 0:
        if memory is not None:
            memory += x
        return index, value
    search = xp.zeros(SEARCH, np.uint32)
    tiles = xp.empty(ceil_div(n, TILE), np.uint64)
    residual = NULL if memory is None else memory
    for level in range(3):  # a radix search for the k-th largest magnitude
        launch(
            x, "select.cu", "find_largest", _pieces(x), search, x, residual, n, k, np.int32(level)
        )
    source = x if memory is None else memory
    threads = THREADS * tiles.size
    launch(x, "select.cu", "count_chosen", threads, search, source, tiles, n)
    launch(x, "select.cu", "write_chosen", threads, search, source, tiles, n, index, value)
    return index, value


@kernel
def scatter_add_into(acc: Array, index: Array, value: Array, weight: float) -> Array:
    arguments = acc, acc.size, index, value, index.size, np.float32(weight)
    launch(acc, "select.cu", "scatter_add", index.size, *arguments)
    return acc


@kernel
def scatter_zero_into(out: Array, index: Array) -> Array:
    launch(out, "select.cu", "scatter_zero", index.size, out, out.size, index, index.size)
    return out


@kernel
def gather_rows_into(rows: Array, x: Array, index: Array) -> Array:
    launch(x, "select.cu", "gather_rows", rows.size, rows, x, x.size, index, *rows.shape)
    return rows


@kernel
def scatter_add_rows_into(x: Array, rows: Array, index: Array, weight: float) -> Array:
    arguments = x, x.size, rows, index, *rows.shape, np.float32(weight)
    launch(x, "select.cu", "scatter_add_rows", rows.size, *arguments)
    return x


@kernel
def scatter_zero_rows_into(x: Array, index: Array, width: int) -> Array:
    arguments = x, x.size, index, index.size, int(width)
    launch(x, "select.cu", "scatter_zero_rows", index.size * width, *arguments)
    return x


# orthonormal.cu

MAX_COLUMNS = 8


@kernel
def orthonormalize_into(p: Array, lengths: Sequence[int]) -> Array:
    """Launch the operation's kernel. The reference takes matrices that are too wide for it."""
    columns = p.shape[1]
    if columns > MAX_COLUMNS:
        return layers.orthonormalize_into(p, lengths)
    first_rows = device_table(p, *layers.starts(lengths, len(p)))
    capacity = 4 if columns <= 4 else MAX_COLUMNS
    name = f"orthonormalise_{capacity}"
    matrix_count = len(lengths)
    launch(
        p,
        "orthonormal.cu",
        name,
        THREADS * matrix_count,
        p,
        first_rows,
        matrix_count,
        np.int32(columns),
    )
    return p
