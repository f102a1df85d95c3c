"""Parameter servers for sparse samples: workers pull and push the parameters of their features alone, not whole slices.

A feature has a row in each table: in each array that has a row for every feature. Other arrays, as the bias, go along with every
part. A worker takes a part, looks which features its samples have, and tells each server those of which it has parameters. This
is for optimizers that leave parameters without a gradient as they are; then results are those of whole slices.

    worker -> server   PULL any part of the first server; PULL this part, with features; PUSH their gradients; SKIP; END
    server -> worker   the step and part; the features' parameters
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from hpcai.comm.protocols import Pending
from hpcai.core.arena import Layout
from hpcai.core.xp import Array
from hpcai.nn.sparse import TABLES
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies.parameter_server.ledger import NO_PART, Ledger
from hpcai.strategies.parameter_server.pushes import sent, start_receive
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import PULL, PUSH, SKIP, ParameterWorker, ServerRequest

FEATURE_DTYPE = np.int32
"""The type of a feature's number under way; see ops/sparse_reference.MOST_FEATURES."""


class RowIndex:
    """Where features have their parameters in the flat layout, and which server has them.

    >>> from hpcai.core.arena import layout
    >>> places = RowIndex(layout({"a.weight": (99,), "a.bias": (1,)}), [[slice(0, 50)], [slice(50, 128)]])
    >>> [(places.features(np.array([3, 70]), server), places.of(np.array([3, 70]), server)) for server in (0, 1)]
    [(array([3]), array([3])), (array([70]), array([ 70, 112]))]
    """

    def __init__(self, layout: Layout, pieces: Sequence[Sequence[slice]]):
        """pieces: the slices of each server."""
        tables = [slot for slot in layout.slots if slot.name.rpartition(".")[2] in TABLES]
        self._rows = [(slot.start, (slot.stop - slot.start) // slot.shape[0]) for slot in tables]
        others = [np.arange(slot.start, slot.stop) for slot in layout.slots if slot not in tables]
        self._always = np.concatenate([np.zeros(0, np.int64), *others])
        owned = sorted((one.start, server) for server, own in enumerate(pieces) for one in own if one.start < one.stop)
        self._starts, self._servers = np.array(owned).T

    def features(self, features: Array, server: int) -> Array:
        """Return those of the features of which a server has any parameters."""
        there = [
            self._on_server(start + width * features[:, None] + np.arange(width), server).any(1) for start, width in self._rows
        ]
        return features[np.logical_or.reduce(there)]

    def of(self, features: Array, server: int) -> Array:
        """Return the places of all parameters that go along with these features, of those that a server has, in order."""
        rows = [(start + width * features[:, None] + np.arange(width)).reshape(-1) for start, width in self._rows]
        places = np.concatenate([*rows, self._always])
        return places[self._on_server(places, server)]

    def _on_server(self, places: Array, server: int) -> Array:
        found: Array = self._servers[np.searchsorted(self._starts, places, "right") - 1] == server
        return found


def ignores_zero_gradients(optimizer: Optimizer) -> bool:
    """Return whether an optimizer changes no parameter whose gradient is 0, and remembers nothing."""
    params = np.ones(8, np.float32)
    state = optimizer.init(params)
    optimizer.update(params, np.zeros_like(params), state, 0, 0.1, 1.0)
    return not state and bool((params == 1).all())


class RowWorker(ParameterWorker):
    """A worker that pulls and pushes rows. look(step): returns the features of its part of that step's batch, each once."""

    features_of_step: Callable[[int], Array]

    def __init__(self, served: ParameterServerState, ledger: Ledger, places: RowIndex):
        super().__init__(served, ledger)
        self._index, self._indices = places, list[Array]()

    def pull(self) -> bool:
        """As Worker.pull, but take the parameters of the part's features."""
        servers, comm = range(self.cluster.workers, self.cluster.comm.size), self.cluster.comm
        self._send(servers[:1], ServerRequest(PULL))
        self.task = self._receive_part(servers[0])
        if self.task == NO_PART:
            return False
        features = self.features_of_step(self.task.step)
        self._indices.clear()
        for number, server in enumerate(servers):
            there = self._index.features(features, number).astype(FEATURE_DTYPE)
            self._indices.append(self._index.of(there.astype(np.int64), number))
            self._send([server], ServerRequest(PULL, *self.task, features=len(there)))
            _wait_all(sent(comm, there, server))
        for wanted, server in zip(self._indices, servers, strict=True):
            self._receive_part(server)
            values = np.empty(len(wanted), self.served.sent_as)
            _wait_all(start_receive(comm, values, server))
            self.params[wanted] = values
        return True

    def fill(self, i: int) -> None:
        """Do nothing: all of the gradient goes with `push`."""

    def push(self, lr: float, factor: float) -> None:
        """Have the servers apply the gradient."""
        for wanted, server in zip(self._indices, range(self.cluster.workers, self.cluster.comm.size), strict=True):
            self._send([server], ServerRequest(PUSH, *self.task, lr, factor, *self.metrics))
            _wait_all(sent(self.cluster.comm, self.served.buffers.grads[wanted], server))

    def skip(self) -> None:
        """Give the part up."""
        self._send(range(self.cluster.workers, self.cluster.comm.size), ServerRequest(SKIP, *self.task))


class RowServer(Server):
    """A server that gives and takes rows."""

    def __init__(self, served: ParameterServerState, bound: float, ledger: Ledger, places: RowIndex):
        super().__init__(served, bound, ledger, None)
        self._index, self._indices, self._received = places, dict[int, Array](), np.zeros(0)

    def _queue_pull(self, worker: int, word: ServerRequest) -> None:
        if word.task == NO_PART:
            self._send_part(worker, next(self._tasks, NO_PART))
            return
        features = np.empty(int(word.features), FEATURE_DTYPE)
        _wait_all(start_receive(self.cluster.comm, features, worker))
        self._indices[worker] = self._index.of(features.astype(np.int64), self.cluster.comm.rank - self.cluster.workers)
        self._pulls[worker] = word.task

    def _send_parameters(self, worker: int) -> None:
        self._wait_for_sends(worker)
        rows = self.params[self._indices[worker]].astype(self.served.sent_as, copy=False)
        self._outgoing[worker] = sent(self.cluster.comm, rows, worker)

    def _wait_for_gradient(self, worker: int, word: ServerRequest) -> None:
        if word.kind == PUSH:
            self._received = np.empty(len(self._indices[worker]), self.params.dtype)
            _wait_all(start_receive(self.cluster.comm, self._received, worker))

    def _update(self, word: ServerRequest) -> None:
        wanted = self._indices[int(word.worker)]
        rows = self.params[wanted]
        self.served.base.optimizer.update(rows, self._received, {}, int(word.update), word.rate, word.factor)
        self.params[wanted] = rows


def _wait_all(under_way: Sequence[Pending]) -> None:
    for pending in under_way:
        pending.wait()
