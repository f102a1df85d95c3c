"""The cases that run on each transport: collectives against numpy, and codecs."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.common.xp import DTYPES
from hpcai.doctor.selfcheck.comparison import ROUNDING, Case, differences
from hpcai.ops import records, wire
from hpcai.reduce import (
    CODECS,
    ErrorFeedbackState,
    GradientReducer,
    by_name,
    reduce_with_residual,
    total_residual,
)

PLACES = (0, (3,)), (3, (131, 9)), (1182, (23, 37)), (2033, (18,))
"""The start and shape of each array in a codec's gradient."""

LENGTH = 2051


def cases(comm: Communicator, xp: Any, many: int, algorithms: str) -> Iterator[Case]:
    """Yield the cases of a transport. All ranks run each of them to its end."""
    sizes = 1, 1027, 16 * many + 5
    for algorithm in algorithms.split():
        for name, dtype in DTYPES.items():
            run = partial(_allreduce, comm, xp, sizes, dtype, algorithm)
            yield f"allreduce {name} by {algorithm}", run
    for n in sizes:
        yield f"other collectives of {n} a rank", partial(_others, comm, xp, n)
    for row in CODECS:
        name = row.replace("BITS", "4").replace("RATIO", "0.1").replace("RANK", "2")
        yield f"codec {name}", partial(_codec, comm, xp, name)
    yield "gradients of three types in fp8", partial(_gradients, comm, xp)
    for form in wire.FORMATS:
        yield f"records in {form}", partial(_records, xp, form)


def _allreduce(
    comm: Communicator, xp: Any, sizes: tuple[int, ...], dtype: np.dtype, algorithm: str
) -> Iterator[str]:
    """Reduce private and symmetric arrays of small integers, which is exact in any order."""
    for n, op in zip(sizes * 2, ("sum", "max", "mean", "min", "prod", "sum"), strict=True):
        if op == "mean" and dtype.kind == "i":
            continue
        parts = np.random.default_rng(n).integers(-2, 3, (comm.size, n), np.int8) * comm.size
        x = xp.asarray(parts[comm.rank].astype(dtype))
        if op == "sum":
            x = comm.adopt(x)
        comm.allreduce(x, op, algorithm=algorithm)
        yield from differences(op, x, getattr(parts, op)(0))


def _others(comm: Communicator, xp: Any, n: int) -> Iterator[str]:
    """Run the other collectives on arrays with a row for each rank."""
    rank = comm.rank
    parts = np.random.default_rng(n).integers(9999, size=(comm.size, comm.size, n), dtype=np.int16)
    for name, expected in (
        ("broadcast", parts[0]),
        ("reduce_scatter", parts[:, rank].sum(0)),
        ("allgather", parts.diagonal().T),
        ("alltoall", parts[:, rank]),
    ):
        x = xp.asarray(parts[rank].astype(np.float32))
        result = getattr(comm, name)(x)
        yield from differences(name, result if name == "reduce_scatter" else x, expected)


def _codec(comm: Communicator, xp: Any, name: str) -> Iterator[str]:
    """Check that mean and residuals add up to the gradients, and that a GPU agrees with the CPU."""
    reducer = by_name(name, comm.size, PLACES, feedback=False)
    gradients = np.random.default_rng(comm.rank).standard_normal((2, 2, LENGTH), np.float32)

    def steps(library: Any) -> Iterator[Any]:
        state = reducer.init(library.array(gradients[0, 0]))
        for x, residual in library.array(gradients):
            mean, residual, state = reduce_with_residual(reducer, x, residual, comm, state)
            yield mean, residual, state

    mean, residual, state = next(steps(np))
    residual = total_residual(ErrorFeedbackState(memory=residual, inner=state), comm)
    sent = comm.allreduce(gradients[0].sum(0) - residual, "mean", out="new")
    yield from differences("the mean on CPUs", mean, sent, ROUNDING)
    tolerance = 10 * ROUNDING if name.startswith("powersgd") else 0
    for actual, expected in zip(steps(xp), steps(np), strict=True):
        yield from differences("the mean", actual[0], expected[0], tolerance)
        yield from differences("the residual", actual[1], expected[1], tolerance)


def _gradients(comm: Communicator, xp: Any) -> Iterator[str]:
    """Check a step with a huge value, which must leave no residual, and the step after it."""
    values = np.random.default_rng(comm.rank).standard_normal((2, 3, LENGTH), np.float32)
    values[0, 0, 0] = 1e31 * comm.rank

    def means(library: Any) -> Iterator[Any]:
        reducer = GradientReducer(comm, "fp8")
        for rows in values:
            pairs = zip(rows, ("f32", "bf16", "f16"), strict=True)
            yield from reducer.mean([library.array(x.astype(DTYPES[name])) for x, name in pairs])

    for actual, expected in zip(list(means(xp)), means(np), strict=True):
        yield from differences("the mean", actual, expected)


def _records(xp: Any, form: str) -> Iterator[str]:
    """Check that a GPU codes one array as the CPU does, as the objects of hpcai.compress need."""

    def coded(library: Any) -> tuple[Any, Any]:
        x, residual = library.array(np.random.default_rng(0).random((2, LENGTH), np.float32))
        payload = records.encode(form, x, residual, 7)
        return records.decode(form, payload, x, 1.0, add=False), residual

    for name, actual, expected in zip(("x", "the residual"), coded(xp), coded(np), strict=True):
        yield from differences(name, actual, expected)
