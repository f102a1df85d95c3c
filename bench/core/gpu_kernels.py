"""Bandwidths of the kernels that collectives launch, each relative to a device copy beside it."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu import wire_tables
from hpcai.comm.gpu.wire_plan import Coding, TermRecords, ValueSource
from hpcai.comm.gpu.wire_tables import OWN_RANK
from hpcai.common.xp import bfloat16
from hpcai.compress import random_k
from hpcai.compress.top_k_codec import largest
from hpcai.ops import wire
from hpcai.ops.gpu import collective_launches as launches
from hpcai.ops.gpu.copy_launches import copy_arrays
from hpcai.reduce.reducers.power_sgd import power_sgd
from hpcai.reduce.reducers.wire import flat_call

BUFFERS = 3
"""Sets of arrays that the calls use in turn, to defeat the caches."""

CALLS = 12
"""Calls that are timed together."""

TURNS = 5
ELEMENTS = 64 << 20

FEW = 2000
"""Elements of an array with --small."""

RANKS = 4
"""The arrays that the kernels of a node work on. Here all lie on one GPU."""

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
        target: the share of a copy's bandwidth to reach; None if a link limits the kernel.
        prepare: returns a call on n elements.
    """

    nbytes: float
    target: float | None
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


def _call(xp: Any, launch: launches.KernelCall, *arrays: Any) -> Call:
    """Return the call of a launch. It keeps the arrays alive, since a launch has only addresses."""

    def call(_kept: object = arrays) -> None:
        launch.run(xp)

    return call


def _coding(direction: str, form: str, terms: int, xp: Any, n: int) -> Call:
    """Return a step of a compressed mean. terms: 1 if it reads another node's records."""
    x = normal(xp, n)
    residual = xp.zeros(n, np.float32)
    mean = wire_tables.mean_of_runs(flat_call(form, (), n), x.dtype)
    (stage,) = wire_tables.stages(NodeLayout("a"), 0, mean, 1, wire_tables.exact_pieces(mean, 0))
    count = stage.record_count
    received, sent = (xp.empty(count * wire.record_bytes(form), np.uint8) for _ in range(2))
    table = xp.asarray(wire_tables.table_of(stage.pieces, stage.order))
    arrays = xp.asarray(np.array([[x.data.ptr, 0, 0], [residual.data.ptr, 0, 0]], np.uint64))

    def code(direction: str, terms: int, out: Any) -> Call:
        step = Coding(
            0, range(count), [ValueSource(OWN_RANK)], [TermRecords(OWN_RANK, 0, 0, count)] * terms
        )
        operands = xp.asarray(step.operands())
        places = table.data.ptr, 0, count, operands.data.ptr, arrays.data.ptr, 0, received.data.ptr
        factor, key, divisor = np.float32(1).view(np.uint32), np.uint32(0), 1
        rest = (factor, 0, out.data.ptr, key) if direction == "encode" else (divisor,)
        launch = launches.on_stage(f"{direction}_stage_{form}", count, *places, *rest)
        return _call(xp, launch, x, residual, received, sent, table, arrays, operands)

    code("encode", 0, received)()
    return code(direction, terms, sent)


def _on_node(kind: str, all_blocks: bool, xp: Any, n: int) -> Call:
    """Return a rank's kernel of an "allreduce" or an "allgather" within a node.

    Collectives launch few blocks, which suffice for a link. Only all blocks can match a copy.
    """
    arrays = [xp.ones(n, np.float32) for _ in range(RANKS)]
    bases = xp.asarray(np.array([x.data.ptr for x in arrays], np.uint64))
    nbytes, dtype = arrays[0].nbytes, arrays[0].dtype
    if kind == "allreduce":
        to_all = range(RANKS)
        launch = launches.fold_ranks(bases.data.ptr, RANKS, to_all, 0, nbytes, dtype, "sum", RANKS)
    else:
        launch = launches.spread(bases.data.ptr, RANKS, 0, 0, nbytes)
    if all_blocks:
        launch = launch._replace(threads=nbytes // launches.WORD_BYTES)
    return _call(xp, launch, arrays, bases)


def _folding_pair(xp: Any, n: int) -> Call:
    local = normal(xp, n)
    received = normal(xp, n)
    places = local.data.ptr, local.data.ptr, received.data.ptr
    launch = launches.fold_pair(*places, local.nbytes, local.dtype, "sum", 1)
    return _call(xp, launch, local, received)


def _casting(way: str, xp: Any, n: int) -> Call:
    wide = normal(xp, n)
    narrow = xp.zeros(n, np.uint16)
    out, source = (wide, narrow) if way == "widen" else (narrow, wide)
    launch = launches.cast(out.data.ptr, source.data.ptr, n, way, np.dtype(bfloat16))
    return _call(xp, launch, out, source)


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


def _wire_kernels(form: str) -> dict[str, Kernel]:
    record = wire.record_bytes(form) / ops.BLOCK
    encoding = 12 + record  # reads x, and reads and writes the residual
    return {
        f"{form} encode": Kernel(encoding, 0.9, partial(_coding, "encode", form, 0)),
        f"{form} add + encode": Kernel(encoding + record, 0.9, partial(_coding, "encode", form, 1)),
        f"{form} decode": Kernel(4 + record, 0.9, partial(_coding, "decode", form, 1)),
    }


KERNELS = {
    "fold of 4 ranks, as launched": Kernel(8 * RANKS, None, partial(_on_node, "allreduce", False)),
    "fold of 4 ranks, all blocks": Kernel(8 * RANKS, 0.9, partial(_on_node, "allreduce", True)),
    "spread to 3 ranks, as launched": Kernel(
        4 * RANKS, None, partial(_on_node, "allgather", False)
    ),
    "spread to 3 ranks, all blocks": Kernel(4 * RANKS, 0.9, partial(_on_node, "allgather", True)),
    "ring's fold: f32 = f32 + f32": Kernel(12, 0.9, _folding_pair),
    "bf16 to f32": Kernel(6, 0.9, partial(_casting, "widen")),
    "f32 to bf16": Kernel(6, 0.9, partial(_casting, "narrow")),
    "pack of 8 arrays": Kernel(8, 0.9, _packing),
    **{name: kernel for form in wire.FORMATS for name, kernel in _wire_kernels(form).items()},
    "top-k, exact": Kernel(24, 0.7, _largest),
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
    measured = f"{rate / 1e9:,.0f} GB/s, {share:.0%} of a copy"
    if kernel.target is None:
        return Row(name, measured)
    return Row(name, measured, f"{kernel.target:.0%}", share >= kernel.target)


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
