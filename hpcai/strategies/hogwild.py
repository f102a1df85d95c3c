"""Hogwild!: the ranks of a node change the same parameters at once, without locks.

It is for models of sparse samples, whose steps touch few parameters. Ranks make an SGD step for
each sample of a batch. A rank claims a chunk of samples at a time, so that a fast rank makes more
steps than a slow one.
Source: Recht et al., arXiv:1106.5730.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.data import sharding
from hpcai.data.in_memory.sparse import SparseRows
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.nn.layers import Params
from hpcai.ops import native
from hpcai.ops.reference.sparse import SLOTS
from hpcai.strategies.sharded import sharded
from hpcai.strategies.strategy import (
    Buffers,
    Setup,
    State,
    Strategy,
    Trainer,
    Wrapped,
    wrap_strategy,
)
from hpcai.strategies.sync_points import LocalSums, run_to_sync_point

MIN_CHUNK = 64
"""The minimum number of samples that a rank claims at a time."""

MAX_CHUNK = 2048
"""The maximum number of samples that a rank claims at a time."""

MAX_CLAIMED = 16384
"""The maximum number of samples that all ranks together have claimed and not yet processed."""

CHUNKS_PER_RANK = 32
"""About how many chunks each rank claims between two sync points."""


def shared_arrays(comm: Communicator, shape: tuple[int, ...], dtype: Any) -> list[Array]:
    """Return one array for each rank, which all ranks can write. Collective.

    Raises: UsageError if ranks share no memory.
    """
    return _parts(comm, comm.symmetric_empty(shape, dtype))


def _parts(comm: Communicator, local: Array) -> list[Array]:
    """Return all ranks' parts of a symmetric array.

    Raises: UsageError, on all ranks, if it is not in shared memory.
    """
    parts = [local] if comm.size == 1 else comm.parts(local)
    if parts is None:
        raise UsageError(
            f"--strategy hogwild {_why_unshared(comm, local.nbytes)}, or take ps:async, in which "
            "ranks of several nodes exchange the parameters that their samples change"
        )
    return parts


def _why_unshared(comm: Communicator, nbytes: int) -> str:
    """Return why `nbytes` a rank are not in shared memory, and the remedy, for an error message."""
    if comm.shares_memory:
        return (
            f"needs {nbytes / 1e6:,.1f} MB more of shared memory for each rank, which has run out: "
            "start fewer ranks"
        )
    if not native.is_native():
        return (
            "is for ranks that share memory, which needs the C++ kernels: install hpcai where "
            "there is a C++17 compiler"
        )
    return "is for ranks that share memory: start them on one node"


def _layer_params(buffers: Buffers) -> Params:
    """Return the parameters of the only layer that has any."""
    (params,) = (layer for layer in buffers.weights if layer)
    return params


class EpochOrders:
    """The shuffled orders of the rows in this epoch and the next, in shared memory.

    One rank shuffles for all, since a shuffle takes as long as many steps.
    """

    def __init__(self, comm: Communicator, samples: int, draw: Callable[[int], Array]):
        """Collective. draw(epoch): returns an order, (samples,) i64."""
        self.comm = comm
        self._draw = draw
        # Each rank holds one order; a single rank holds both this epoch's and the next one's.
        orders_per_rank = 2 if comm.size == 1 else 1
        parts = shared_arrays(comm, (orders_per_rank, samples), np.int64)
        self.drawn = [order for part in parts for order in part]
        self.known = [-1] * len(self.drawn)  # the epoch of each order in `drawn`; -1 for none

    def get(self, epoch: int) -> Array:
        """Return the order of an epoch, and draw it now if it is not known. Collective."""
        if self.known[epoch % len(self.known)] != epoch:
            self.draw(epoch)
            self.comm.barrier()
        return self.drawn[epoch % len(self.drawn)]

    def draw(self, epoch: int) -> None:
        """Draw the order of an epoch, if it is this rank's turn.

        All ranks call this, and see the order after the next collective.
        """
        self.known[epoch % len(self.known)] = epoch
        if self.comm.rank == epoch % self.comm.size:
            self.drawn[epoch % len(self.drawn)][:] = self._draw(epoch)


@dataclass
class Hogwild(Wrapped):
    """The state of `hogwild`. All ranks use the first rank's parameters.

    shared: (SLOTS, columns), holds the parameters of frequent features while ranks make steps.
    claimed: (1,) i64, the number of samples that ranks have claimed.

    For both see ops/reference/sparse.py.
    """

    shared: Array
    claimed: Array
    orders: EpochOrders | None = None

    def copy_to_shared(self, features: Array) -> None:
        """Copy the bias and the parameters of these features to `shared`.

        features: (SLOTS,), -1 for an unused slot.
        """
        params = _layer_params(self.buffers)
        slots = np.flatnonzero(features >= 0)
        self.shared[:] = 0
        # Column 0 has the weights, with the bias in slot 0; the other columns have the factors.
        self.shared[0, 0] = params["bias"][0]
        self.shared[slots, 0] = params["weight"][features[slots]]
        if "factors" in params:
            self.shared[slots, 1:] = params["factors"][features[slots]]

    def copy_from_shared(self, features: Array) -> None:
        """Copy the bias and the parameters of these features from `shared` back into the model."""
        params = _layer_params(self.buffers)
        slots = np.flatnonzero(features >= 0)
        params["bias"][0] = self.shared[0, 0]  # the layout is that of `copy_to_shared`
        params["weight"][features[slots]] = self.shared[slots, 0]
        if "factors" in params:
            params["factors"][features[slots]] = self.shared[slots, 1:]


def hogwild() -> Strategy:
    """Return a strategy with a single copy of the parameters.

    Its `init` raises UsageError if ranks share no memory.
    """

    def init(inner: State, setup: Setup) -> Hogwild:
        """Point all ranks at rank 0's parameters, and allocate the arrays that they share."""
        comm = setup.mesh.dp
        buffers = inner.buffers
        if comm.size > 1:
            buffers.params = buffers.stored = _parts(comm, buffers.params)[0]
            buffers.weights = models.per_layer(setup.model, buffers.params)
        params = _layer_params(buffers)
        factors = params["factors"].shape[1] if "factors" in params else 0
        return Hogwild(
            inner,
            shared=shared_arrays(comm, (SLOTS, 1 + factors), setup.dtype)[0],
            claimed=shared_arrays(comm, (1,), np.int64)[0],
        )

    def restored(state: Hogwild) -> None:
        inner.restored(state.inner)
        # Otherwise a rank could write initial values over parameters that others have trained.
        _barrier(state)

    @contextlib.contextmanager
    def agreed(state: Hogwild) -> Iterator[None]:
        yield
        # Otherwise a rank could change parameters that another still evaluates or saves.
        _barrier(state)

    inner = sharded(0)
    return wrap_strategy(inner, init)._replace(
        restored=restored,
        agreed=agreed,
        role=lambda state: inner.role(state.inner)._replace(lockstep=False),
        run=_run,
    )


def _run(state: Hogwild, trainer: Trainer) -> bool:
    """Make the steps up to the next sync point. Raises: NonFiniteError, on all ranks alike."""
    assert trainer.dataset.samples is not None
    samples: SparseRows = trainer.dataset.samples[0]
    steps = trainer.next_steps()
    batch_size = trainer.batch_size
    steps_per_epoch = sharding.steps_per_epoch(trainer.dataset.train_samples, batch_size)
    epoch, step_in_epoch = divmod(steps.start, steps_per_epoch)

    def shuffle(epoch: int) -> Array:
        order: Array = samples.index[sharding.order(len(samples), trainer.seed, epoch)]
        return order

    if state.orders is None:
        state.orders = EpochOrders(state.inner.setup.mesh.dp, len(samples), shuffle)
    orders = state.orders
    rows = orders.get(epoch)[step_in_epoch * batch_size : (step_in_epoch + len(steps)) * batch_size]
    batch_ends = np.minimum(batch_size * np.arange(1, len(steps) + 1), len(rows))
    draw_next = None
    if step_in_epoch == 0 and steps.start + steps_per_epoch < trainer.total_steps:
        draw_next = partial(orders.draw, epoch + 1)

    def work() -> LocalSums:
        rates = np.array([trainer.learning_rate(step) for step in steps])
        losses = learn(state, samples, rows, batch_ends, rates, draw_next)
        # there is no gradient of a batch, so its norm is 0
        return LocalSums(np.stack([losses, np.zeros(len(steps))], 1))

    run_to_sync_point(trainer, steps, work, trainer.mesh.dp.size)
    return True


def learn(
    state: Hogwild,
    samples: SparseRows,
    rows: Array,
    ends: Array,
    rates: Array,
    side_job: Callable[[], None] | None = None,
) -> Array:
    """Make a step for each of these samples, on the rank that claims the sample first. Collective.

    Args:
        rows: the samples' rows in the matrix.
        ends: (parts,), where each batch ends in `rows`.
        rates: (parts,) f64, each batch's learning rate.
        side_job: work for one rank, while the other ranks make steps.
    Returns: (parts,), the sums of the losses of this rank's samples. The parameters are complete
        after the next collective.
    """
    comm = state.inner.setup.mesh.dp
    params = _layer_params(state.buffers)
    frequent = samples.frequent
    cells, starts, labels = samples.matrix
    if comm.rank == 0:
        state.claimed[0] = 0
        state.copy_to_shared(frequent.features)
    comm.barrier()
    if side_job is not None:
        side_job()
    losses = np.zeros(len(ends))
    even_chunk = len(rows) // (CHUNKS_PER_RANK * comm.size)
    chunk = max(MIN_CHUNK, min(MAX_CHUNK, MAX_CLAIMED // comm.size, even_chunk))
    ops.sparse_steps_into(
        params["weight"],
        state.shared,
        frequent.curvature.astype(state.shared.dtype),
        cells,
        starts,
        frequent.heads,
        labels,
        rows,
        ends,
        rates,
        losses,
        state.claimed,
        comm.size,
        chunk,
        params.get("factors"),
    )
    comm.barrier()
    if comm.rank == 0:
        state.copy_from_shared(frequent.features)
    return losses


def _barrier(state: Hogwild) -> None:
    state.inner.setup.mesh.dp.barrier()
