"""The launches of the kernels of collectives: collectives.cu, fold.cu and wire*.cu.

Each function returns a `KernelCall`, which a prepared list keeps (comm/gpu/actions.py). They work
on addresses, which the schedules have laid out. `bases` is that of a table with an address for each
of the node's `ranks`.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.ops.gpu import compiled
from hpcai.ops.gpu.launches import SHORT_NAMES, THREADS, WARP, blocks_for
from hpcai.ops.reference.layers import FOLD_OPERATIONS

FILE = "collectives.cu"

ADDRESS_BYTES = 8

WORD_BYTES = 16
"""The bytes that a thread moves at a time."""

LANE_BYTES = 64
"""The bytes that a thread moves of a span or row: enough to amortize its index arithmetic."""

MAX_THREADS = 64 * THREADS
"""Links limit the kernels between GPUs, so few blocks suffice. The backward pass gets the others.
"""


class KernelCall(NamedTuple):
    """A kernel with its work items, and its arguments, which are all integers or addresses."""

    file: str
    name: str
    threads: int
    arguments: tuple[Any, ...]

    def configured(self, xp: Any) -> tuple[Any, int, int]:
        """Return the kernel for the current GPU, its blocks, and the threads of a block."""
        device = xp.cuda.get_device_id()
        function = compiled.kernel(xp, device, self.file, self.name)
        return function, blocks_for(xp, device, self.threads), THREADS

    def run(self, xp: Any) -> None:
        """Launch it now, on the current GPU and stream."""
        if self.threads:
            function, blocks, threads = self.configured(xp)
            function((blocks,), (threads,), self.arguments)


def _threads(nbytes: int) -> int:
    """Return a thread for each word, and one for bytes that are not aligned."""
    return nbytes // WORD_BYTES + 1 if nbytes else 0


def _lanes(nbytes: int) -> int:
    """Return the threads for a span or row, in full warps."""
    return (nbytes // (LANE_BYTES * WARP) + 1) * WARP


def fold_pair(
    out: int, left: int, right: int, nbytes: int, dtype: np.dtype, op: str, divisor: int
) -> KernelCall:
    """out = (left OP right) / divisor, where all three are addresses of `nbytes` on the GPU."""
    arguments = out, left, right, nbytes // dtype.itemsize, np.int32(FOLD_OPERATIONS[op]), divisor
    return KernelCall(FILE, f"fold_pair_{SHORT_NAMES[dtype]}", _threads(nbytes), arguments)


def fold_ranks(
    bases: int,
    ranks: int,
    targets: range,
    offset: int,
    nbytes: int,
    dtype: np.dtype,
    op: str,
    divisor: int,
) -> KernelCall:
    """Fold these bytes of all ranks in rank order, divide, and write to the ranks `targets`."""
    written = bases + targets.start * ADDRESS_BYTES, np.int32(len(targets))
    read = bases, np.int32(ranks)
    arguments = *written, *read, np.int32(FOLD_OPERATIONS[op]), divisor, offset, nbytes
    threads = min(MAX_THREADS, _threads(nbytes))
    return KernelCall("fold.cu", f"fold_ranks_{SHORT_NAMES[dtype]}", threads, arguments)


def copy_spans(
    spans: int, count: int, out: int, source: int, longest: int, cast: str, dtype: np.dtype
) -> KernelCall:
    """Copy many spans.

    Args:
        spans: a table of (count, 3) int64: the offset from `out`, the offset from `source`, and the
            bytes there.
        longest: the bytes of the longest span.
        cast: "widen" from `dtype` to f32, "narrow" back, or empty.
    """
    name = f"{cast}_spans_{SHORT_NAMES[dtype]}" if cast else "copy_spans"
    lanes = _lanes(longest)
    return KernelCall(FILE, name, count * lanes, (out, source, spans, count, lanes))


def cast(out: int, source: int, n: int, way: str, dtype: np.dtype) -> KernelCall:
    """Convert n elements. way: "widen" from `dtype` to f32, or "narrow" back."""
    return KernelCall("fold.cu", f"{way}_{SHORT_NAMES[dtype]}", _threads(4 * n), (out, source, n))


def divide(x: int, nbytes: int, dtype: np.dtype, divisor: int) -> KernelCall:
    """Divide numbers of 32 or 64 bits in place."""
    arguments = x, divisor, nbytes // dtype.itemsize
    return KernelCall("fold.cu", f"divide_{SHORT_NAMES[dtype]}", _threads(nbytes), arguments)


def order(way: str, x: int, nbytes: int, dtype: np.dtype, op: str) -> KernelCall:
    """Turn f32 or f64 "to" integers of the same order, or back "from" them, for "max" or "min"."""
    arguments = x, nbytes // dtype.itemsize, np.int32(op == "max")
    return KernelCall(FILE, f"{way}_order_{SHORT_NAMES[dtype]}", _threads(nbytes), arguments)


def spread(bases: int, ranks: int, source: int, offset: int, nbytes: int) -> KernelCall:
    """Copy these bytes from the rank `source` to all others."""
    arguments = bases, np.int32(ranks), np.int32(source), offset, nbytes
    return KernelCall(FILE, "spread", min(MAX_THREADS, _threads(nbytes)), arguments)


def swap_rows(bases: int, ranks: int, rank: int, offset: int, row_bytes: int) -> KernelCall:
    """Do this rank's share of an all-to-all in place."""
    lanes = _lanes(row_bytes // 2)
    arguments = bases, np.int32(ranks), np.int32(rank), offset, row_bytes, lanes
    return KernelCall(FILE, "swap_rows", min(MAX_THREADS, (ranks - 1) * lanes), arguments)


def code_wire(direction: str, form: str, table: Any, blocks: int, *arguments: Any) -> KernelCall:
    """Run "encode" or "decode" of wire.cu, which lists the further arguments."""
    return KernelCall(
        "wire.cu", f"{direction}_wire_{form}", WARP * blocks, (table, blocks, *arguments)
    )


def on_stage(name: str, blocks: int, *arguments: Any) -> KernelCall:
    """Run a kernel of wire_stages.cu, which lists the arguments, on so many blocks."""
    return KernelCall("wire_stages.cu", name, WARP * blocks, arguments)
