"""Hogwild!: the ranks of a node change the same parameters at once, without locks.

For models of sparse samples, whose steps touch few parameters; train/asynchronous/hogwild.py makes them.
Source: Recht et al., arXiv:1106.5730.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import models
from hpcai.ops import native
from hpcai.ops.reference.sparse import SLOTS
from hpcai.strategies.sharded import sharded
from hpcai.strategies.strategy import Setup, State, Strategy, Wrapped, wrapping


def everyones(comm: Communicator, shape: tuple[int, ...], dtype: Any) -> list[Array]:
    """Return an array of each rank, which all ranks can write. Collective. Raises: UsageError if they share no memory."""
    return _parts(comm, comm.symmetric_empty(shape, dtype))


def _parts(comm: Communicator, own: Array) -> list[Array]:
    """Return all ranks' parts of a symmetric array. Raises: UsageError if it is an ordinary one, on all ranks alike."""
    parts = [own] if comm.size == 1 else comm.parts(own)
    if parts is None:
        raise UsageError(
            f"--strategy hogwild {_why_apart(comm, own.nbytes)}, or take ps:async, in which ranks of several nodes exchange what "
            "their samples change"
        )
    return parts


def _why_apart(comm: Communicator, nbytes: int) -> str:
    if comm.shares_memory:
        return f"wants {nbytes / 1e6:,.1f} MB more of shared memory for each rank, which has run out: start fewer ranks"
    if not native.is_native():
        return "is for ranks that share memory, which wants the C++ kernels: install hpcai where there is a C++17 compiler"
    return "is for ranks that share memory: start them on one node"


class EpochOrders:
    """The orders of rows in this epoch and the next. Drawing one takes as long as many steps, so one rank does it for all."""

    def __init__(self, comm: Communicator, samples: int, draw: Callable[[int], Array]):
        """Collective. draw(epoch): returns an order, (samples,) i64."""
        self.comm, self._draw = comm, draw
        self.drawn = [one for part in everyones(comm, (2 if comm.size == 1 else 1, samples), np.int64) for one in part]
        self.known = [-1] * len(self.drawn)

    def of(self, epoch: int) -> Array:
        """Return the order of an epoch, which is drawn now if it is not known. Collective."""
        if self.known[epoch % len(self.known)] != epoch:
            self.draw(epoch)
            self.comm.barrier()
        return self.drawn[epoch % len(self.drawn)]

    def draw(self, epoch: int) -> None:
        """Draw the order of an epoch, if it is this rank's turn. All ranks call this, and have it after the next collective."""
        self.known[epoch % len(self.known)] = epoch
        if self.comm.rank == epoch % self.comm.size:
            self.drawn[epoch % len(self.drawn)][:] = self._draw(epoch)


@dataclass
class Hogwild(Wrapped):
    """The state of `hogwild`. The parameters of all ranks are those of the first.

    shared: (PLACES, columns), where the parameters of frequent features are while ranks make steps; taken: (1,) i64, how many
    samples ranks have taken. For both see ops/reference/sparse.py.
    """

    shared: Array
    taken: Array
    orders: EpochOrders | None = None

    def orders_of(self, samples: int, draw: Callable[[int], Array]) -> EpochOrders:
        """Return the orders of so many samples. See Orders. Collective."""
        if self.orders is None:
            self.orders = EpochOrders(self.inner.setup.mesh.dp, samples, draw)
        return self.orders

    def lend(self, features: Array) -> None:
        """Copy the bias and the parameters of these features to `shared`. features: (places,), or -1."""
        (own,), places = (one for one in self.buffers.weights if one), np.flatnonzero(features >= 0)
        self.shared[:] = 0
        self.shared[0, 0] = own["bias"][0]
        self.shared[places, 0] = own["weight"][features[places]]
        if "factors" in own:
            self.shared[places, 1:] = own["factors"][features[places]]

    def take_back(self, features: Array) -> None:
        """Copy the parameters that `lend` has copied back to where they belong."""
        (own,), places = (one for one in self.buffers.weights if one), np.flatnonzero(features >= 0)
        own["bias"][0] = self.shared[0, 0]
        own["weight"][features[places]] = self.shared[places, 0]
        if "factors" in own:
            own["factors"][features[places]] = self.shared[places, 1:]


def hogwild() -> Strategy:
    """Return a strategy with a single copy of the parameters. Its `init` raises UsageError if ranks share no memory."""

    def init(inner: State, setup: Setup) -> Hogwild:
        comm, buffers = setup.mesh.dp, inner.buffers
        if comm.size > 1:
            buffers.params = buffers.stored = _parts(comm, buffers.params)[0]
            buffers.weights = models.per_layer(setup.model, buffers.params)
        (own,) = (one for one in buffers.weights if one)
        columns = 1 + (own["factors"].shape[1] if "factors" in own else 0)
        return Hogwild(inner, everyones(comm, (SLOTS, columns), setup.dtype)[0], everyones(comm, (1,), np.int64)[0])

    def restored(state: Hogwild) -> None:
        inner.restored(state.inner)
        _all_here(state)  # else a rank would write initial values over what others have learned

    @contextlib.contextmanager
    def agreed(state: Hogwild) -> Iterator[None]:
        yield
        _all_here(state)  # else a rank would change parameters that another still evaluates or saves

    inner = sharded(0)
    return wrapping(inner, init)._replace(restored=restored, agreed=agreed)


def _all_here(state: Hogwild) -> None:
    state.inner.setup.mesh.dp.barrier()
