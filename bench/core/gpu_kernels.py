"""Bandwidths of the CUDA kernels, each relative to a device copy measured at the same time."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import bfloat16
from hpcai.compress import random_k
from hpcai.compress.top_k import largest
from hpcai.ops.gpu.collective_launches import fold_pair, fold_ranks
from hpcai.ops.gpu.copy_launches import copy_arrays
from hpcai.reduce.reducers.power_sgd import power_sgd

BUFFERS = 3
"""Sets of arrays that the calls use in turn, to defeat the caches."""

CALLS = 12
"""Calls that are timed together."""

TURNS = 5
ELEMENTS = 64 << 20

FEW = 2000
"""Elements of an array with --small."""

Call = Callable[[], object]

NOT_TRIED = "not tried: "
"""Begins what a row has measured, if gpu_check.py is to list it as left out."""


class Row(NamedTuple):
    """One figure of the table. good: whether it reaches its target, None where it has none."""

    what: str
    measured: str
    target: str = ""
    good: bool | None = None


class Kernel(NamedTuple):
    """A kernel to measure.

    Attributes:
        nbytes: the bytes moved per element.
        target: the share of a copy's bandwidth to reach.
        prepare: returns a call on n elements.
    """

    nbytes: float
    target: float
    prepare: Callable[[Any, int], Call]


def seconds(xp: Any, calls: Sequence[Call], turns: int) -> float:
    """Return the device time of a call.

    Calls are queued back to back, so that their host time does not count.
    """
    times = []
    for turn in range(turns + 1):
        count = CALLS if turn and turns > 1 else len(calls)
        begin = xp.cuda.Event()
        end = xp.cuda.Event()
        begin.record()
        for i in range(count):
            calls[i % len(calls)]()
        end.record()
        end.synchronize()
        times.append(xp.cuda.get_elapsed_time(begin, end) / 1e3 / count)
    return max(1e-9, statistics.median(times[1:]))


def copy_rate(xp: Any, nbytes: int, turns: int) -> float:
    """Return the bytes per second that a copy on the device reads and writes."""
    runtime = xp.cuda.runtime
    stream = xp.cuda.get_current_stream().ptr

    def copying(x: Any, y: Any) -> Call:
        return lambda: runtime.memcpyAsync(
            y.data.ptr, x.data.ptr, nbytes, runtime.memcpyDeviceToDevice, stream
        )

    pairs = [(xp.ones(nbytes, np.uint8), xp.empty(nbytes, np.uint8)) for _ in range(BUFFERS)]
    return 2 * nbytes / seconds(xp, [copying(x, y) for x, y in pairs], turns)


def normal(xp: Any, n: int) -> Any:
    """Normally distributed numbers; the same ones come again after a while."""
    block = np.random.default_rng(0).normal(size=1 << 16).astype(np.float32)
    return xp.asarray(block)[xp.arange(n) % block.size]


def _half(xp: Any, n: int) -> Any:
    return ops.cast_into(xp.empty(n, bfloat16), normal(xp, n))


def _encoding(form: str) -> Callable[[Any, int], Call]:
    def prepare(xp: Any, n: int) -> Call:
        scales = xp.empty(ops.block_count(n), np.float32)
        packed = xp.empty(ops.packed_bytes(n, form), np.uint8)
        x = normal(xp, n)
        residual = xp.zeros(n, np.float32)
        return lambda: ops.encode_blocks_into(scales, packed, x, form, residual)

    return prepare


def _decoding(xp: Any, n: int) -> Call:
    scales = xp.ones(ops.block_count(n), np.float32)
    packed = xp.ones(ops.packed_bytes(n, "int8"), np.uint8)
    acc = xp.zeros(n, np.float32)
    return lambda: ops.add_blocks_into(acc, scales, packed, "int8", 0.5)


def _folding(xp: Any, n: int) -> Call:
    acc = xp.zeros(n, np.float32)
    x = _half(xp, n)
    return lambda: ops.fold_into(acc, x, "sum")


def _folding_ranks(xp: Any, n: int) -> Call:
    sources = [xp.ones(n, np.float32) for _ in range(4)]
    bases = xp.asarray(np.array([x.data.ptr for x in sources], np.uint64))
    return lambda: fold_ranks(
        bases.data.ptr, 4, range(1), 0, sources[0].nbytes, sources[0].dtype, "sum", 1
    ).run(xp)


def _folding_pair(xp: Any, n: int) -> Call:
    local = normal(xp, n)
    received = normal(xp, n)
    return lambda: fold_pair(
        local.data.ptr,
        local.data.ptr,
        received.data.ptr,
        local.nbytes,
        local.dtype,
        "sum",
        1,
    ).run(xp)


def _hop_of_lanes(xp: Any, n: int) -> Call:
    acc = xp.zeros(n // 4, np.int32)
    x = xp.ones(n // 4, np.int32)
    return lambda: ops.fold_into(acc, x, "sum")


def _casting(xp: Any, n: int) -> Call:
    out = xp.empty(n, bfloat16)
    x = normal(xp, n)
    residual = xp.zeros(n, np.float32)
    return lambda: ops.cast_keeping_into(out, x, residual)


def _packing(xp: Any, n: int) -> Call:
    targets = xp.split(xp.empty(n, np.float32), 8)  # few, so that the host keeps ahead
    sources = [xp.zeros_like(target) for target in targets]
    return lambda: copy_arrays(targets, sources)


def _largest(xp: Any, n: int) -> Call:
    x = normal(xp, n)
    residual = xp.zeros(n, np.float32)
    return lambda: largest(x, n // 100, residual)


def _random(xp: Any, n: int) -> Call:
    codec = random_k(0.01)
    x = normal(xp, n)
    residual = xp.zeros(n, np.float32)
    assert codec.keep is not None
    keep = codec.keep
    return lambda: keep(x, residual, 0)


KERNELS = {
    "fold: f32 += bf16": Kernel(10, 0.9, _folding),
    "fold of 4 ranks' arrays": Kernel(20, 0.9, _folding_ranks),
    "ring's fold: f32 = f32 + f32": Kernel(12, 0.9, _folding_pair),
    "pack of 8 arrays": Kernel(8, 0.9, _packing),
    "bf16 + error feedback": Kernel(14, 0.9, _casting),
    "int8 + error feedback": Kernel(13, 0.9, _encoding("int8")),
    "int8 decode + accumulate": Kernel(9, 0.9, _decoding),
    "int4 + error feedback": Kernel(12.5, 0.85, _encoding("int4")),
    "fp8 + error feedback": Kernel(13, 0.9, _encoding("fp8")),
    "sign + error feedback": Kernel(12.1, 0.9, _encoding("sign")),
    "top-k, exact": Kernel(24, 0.7, _largest),
    "int8 sums of lanes": Kernel(3, 0.9, _hop_of_lanes),
    "random-k": Kernel(12, 0.9, _random),
}


def kernels(comm: Communicator, xp: Any, small: bool) -> Iterator[Row]:
    """Yield bandwidths relative to a copy.

    With `small`, each array is its own allocation, so compute-sanitizer sees overruns.
    """
    n, turns = (FEW, 1) if small else (ELEMENTS, TURNS)
    with xp.cuda.using_allocator(None if small else xp.cuda.get_allocator()):
        for name, kernel in KERNELS.items():
            yield _row(name, kernel, xp, n, turns)
        yield _row("PowerSGD of rank 4", Kernel(28, 0.6, _power_sgd(comm)), xp, n, turns)
        yield _orthonormal(xp, turns)


def _row(name: str, kernel: Kernel, xp: Any, n: int, turns: int) -> Row:
    copied = copy_rate(xp, 4 * n, turns)
    rate = n * kernel.nbytes / seconds(xp, [kernel.prepare(xp, n) for _ in range(BUFFERS)], turns)
    share = rate / copied
    return Row(
        name,
        f"{rate / 1e9:,.0f} GB/s, {share:.0%} of a copy",
        f"{kernel.target:.0%}",
        share >= kernel.target,
    )


def _power_sgd(comm: Communicator) -> Callable[[Any, int], Call]:
    def prepare(xp: Any, n: int) -> Call:
        rows = 1 << int(n.bit_length() // 2)
        reducer = power_sgd(4, [(0, (rows, n // rows))])
        x = normal(xp, n)
        residual = xp.zeros(n, np.float32)
        state = reducer.init(x)
        keep = reducer.keep
        assert keep is not None
        return lambda: keep(x, residual, comm, state)

    return prepare


def _orthonormal(xp: Any, turns: int) -> Row:
    lengths = [1024] * 24
    thin = [normal(xp, 4 * sum(lengths)).reshape(-1, 4) for _ in range(BUFFERS)]
    spent = seconds(xp, [lambda p=p: ops.orthonormalize_into(p, lengths) for p in thin], turns)
    return Row(
        "orthonormal columns of 24 matrices of 1024 x 4",
        f"{1e6 * spent:.0f} us",
        "50 us",
        spent <= 50e-6,
    )
