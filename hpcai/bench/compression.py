"""The mean of a gradient with each --compress, against MPI's uncompressed all-reduce."""

from __future__ import annotations

import math
import warnings

import numpy as np

from hpcai.bench import collectives, sizes
from hpcai.bench.kinds import KINDS
from hpcai.bench.results import CodecDuel, side_time
from hpcai.bench.setting import BenchSetting
from hpcai.bench.site_mpi import SiteMpi, with_synchronize
from hpcai.bench.sweep import Contest, LeftOut
from hpcai.bench.timing import Budget
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import Array, to_host, to_library
from hpcai.ops import wire
from hpcai.reduce import (
    ArraySpec,
    ErrorFeedbackState,
    Reducer,
    by_name,
    bytes_between_nodes,
    total_residual,
)

F32 = np.dtype(np.float32)

FIRST_BYTES = 64 << 10
"""The gradient grows from about this size, as long as time and memory allow."""

MATRIX_SIDE = 2048
"""PowerSGD sees the gradient as square matrices with at most this side."""

TOLERANCE = 1e-4
"""Far above the rounding of a mean of standard normal values, and below what a codec leaves out."""

ARRAYS = 12
"""The gradient, the arrays of the sides, those of the check, and scratch memory."""

STATE_ARRAYS = 2
"""A codec's residuals."""


def measure(setting: BenchSetting, budget: Budget) -> tuple[list[CodecDuel], LeftOut | None]:
    """Return the codecs' rows at the largest size that fits, and the next size. Collective."""
    comm = setting.comm
    names = setting.options.compress
    errors: dict[str, float] = {}
    longest = max(1, setting.options.end // F32.itemsize)
    lengths = sizes.sizes_ending_at(longest, FIRST_BYTES // F32.itemsize, factor=4)
    sweep = setting.sweep(
        lambda nbytes: _contest(setting, nbytes // F32.itemsize, errors),
        [n * F32.itemsize for n in lengths],
        budget,
        ARRAYS + STATE_ARRAYS * len(names),
    )
    with warnings.catch_warnings():
        # A codec may warn that it sends too much. The table shows that.
        warnings.simplefilter("ignore", UserWarning)
        measured = sweep.largest()
        if measured is None:
            return [], sweep.left_out
        n = measured.nbytes // F32.itemsize
        node_bytes = comm.on_root(lambda: [_node_bytes(comm, name, n) for name in names])
    mpi, _ = collectives.best_of_mpi(measured)
    rows = [
        CodecDuel(
            measured.nbytes,
            side_time(measured, name),
            mpi,
            compress=name,
            node_bytes=sent_bytes,
            error=errors[name],
        )
        for name, sent_bytes in zip(names, node_bytes, strict=True)
    ]
    return rows, sweep.left_out


def random_gradient(rank: int, n: int) -> Array:
    """Return a rank's gradient: n standard normal values."""
    return np.random.default_rng(rank).standard_normal(n, np.float32)


def matrices(n: int) -> list[ArraySpec]:
    """Return the start and the shape of each matrix in a gradient of n elements."""
    side = min(MATRIX_SIDE, math.isqrt(n))
    area = side * side
    return [(start, (side, side)) for start in range(0, n - area + 1, area)]


class RepeatedMean:
    """Reduces `x` at each call, and keeps the reducer's state for the next, as training does."""

    def __init__(self, comm: Communicator, reducer: Reducer, x: Array):
        self.comm = comm
        self.reducer = reducer
        self.x = x
        self.restart()

    def restart(self) -> None:
        """Forget the residuals."""
        self.state = self.reducer.init(self.x)

    def __call__(self) -> Array:
        """Return the mean. Collective."""
        mean, _, self.state = self.reducer.reduce(self.x, self.comm, self.state)
        return mean

    def withheld(self) -> Array | float:
        """Return the part of this rank's gradients that the means have not delivered yet."""
        if isinstance(self.state, ErrorFeedbackState):
            return total_residual(self.state, self.comm)
        return 0.0


def _contest(setting: BenchSetting, n: int, errors: dict[str, float]) -> Contest:
    """Return the codecs' calls and MPI's. The check writes each codec's error into `errors`."""
    comm = setting.comm
    mpi = setting.mpi
    gradient = to_library(random_gradient(comm.rank, n), mpi.xp)
    x = comm.adopt(gradient)  # where a training run keeps its gradient
    reducers = {name: by_name(name, comm.size, matrices(n)) for name in setting.options.compress}
    codec_means = {name: RepeatedMean(comm, reducer, x) for name, reducer in reducers.items()}
    fresh = gradient.reshape(1, n)
    mpi_entries = collectives.mpi_entries(mpi, KINDS["allreduce"], fresh.copy())
    of_mpi = collectives.contest_of(mpi, KINDS["allreduce"], mpi_entries, fresh)
    sides = {name: with_synchronize(mean, x) for name, mean in codec_means.items()}
    prepare = dict.fromkeys(codec_means, collectives.rewriting(x, gradient))

    def check() -> dict[str, int]:
        """Return each side's number of wrong values on all ranks, and fill `errors`. Collective.

        A codec's value is wrong if it differs from MPI's mean of (gradient - residual). Its error
        is the relative distance to the exact mean, averaged over the ranks.
        """
        wrong = of_mpi.check()
        exact = _mean_by_mpi(mpi, gradient)
        for name, repeated in codec_means.items():
            repeated.restart()
            prepare[name]()  # restores the gradient in x
            mean = to_host(repeated())
            # A codec may round as it likes, but must keep what it leaves out for the next step.
            delivered = _mean_by_mpi(mpi, gradient - repeated.withheld())
            is_right = np.abs(mean - delivered) <= _tolerance(name)
            wrong[name] = int(mpi.total(n - int(np.count_nonzero(is_right))))
            error = float(np.linalg.norm(mean - exact) / np.linalg.norm(exact))
            errors[name] = mpi.total(error) / comm.size
        return wrong

    return Contest({**sides, **of_mpi.sides}, {**prepare, **of_mpi.prepare}, check)


def _tolerance(name: str) -> float:
    """Return by how much a value may miss. Stochastic rounding may miss by a few of its levels."""
    return 32 / 2 ** wire.BITS[name] if name in wire.STOCHASTIC else TOLERANCE


def _node_bytes(comm: Communicator, name: str, n: int) -> float:
    return bytes_between_nodes(comm.layout, by_name(name, comm.size, matrices(n)), n)


def _mean_by_mpi(mpi: SiteMpi, x: Array) -> Array:
    """Return the mean of `x` over the ranks, in host memory."""
    total = mpi.allreduce(np.array(to_host(x)), "sum")
    total /= mpi.world.size
    return total
