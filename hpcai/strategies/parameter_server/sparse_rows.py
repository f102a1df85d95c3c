"""Parameter servers for sparse samples: workers pull and push only the rows of their features.

A *table* is an array with a row for every feature. Other arrays, such as the bias, are sent with
every part. A worker takes a part, finds the features of its samples, and sends each server the
features of which that server has parameters. The optimizer must leave parameters without a gradient
unchanged; the results then equal those of full slices.

    worker -> server   PULL any part (first server); PULL this part, with its features;
                       PUSH their gradients; SKIP; END
    server -> worker   the step and part; the features' parameters
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np

from hpcai.common.arena import Layout
from hpcai.common.xp import Array
from hpcai.nn.sparse import TABLES
from hpcai.optim.optimizers import Optimizer
from hpcai.strategies.parameter_server.ledger import NO_PART, Ledger
from hpcai.strategies.parameter_server.pushes import start_receive, start_send, wait_all
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import (
    PULL,
    PUSH,
    SKIP,
    ParameterWorker,
    ServerRequest,
)

FEATURE_DTYPE = np.int32
"""The dtype in which feature indices are sent; ops/reference/sparse.py has their limit."""


class RowIndex:
    """Maps features to the positions of their parameters in the flat layout, and to servers.

    >>> from hpcai.common.arena import layout
    >>> shapes = {"a.weight": (99,), "a.bias": (1,)}
    >>> index = RowIndex(layout(shapes), [[slice(0, 50)], [slice(50, 128)]])
    >>> features = np.array([3, 70])
    >>> [(index.features(features, server), index.positions(features, server)) for server in (0, 1)]
    [(array([3]), array([3])), (array([70]), array([ 70, 112]))]
    """

    def __init__(self, layout: Layout, pieces: Sequence[Sequence[slice]]):
        """pieces: the slices of each server."""
        tables = [slot for slot in layout.slots if slot.name.rpartition(".")[2] in TABLES]
        # for each table, its start in the flat layout and the width of a row
        self._tables = [(slot.start, (slot.stop - slot.start) // slot.shape[0]) for slot in tables]
        others = [np.arange(slot.start, slot.stop) for slot in layout.slots if slot not in tables]
        self._dense_positions = np.concatenate([np.zeros(0, np.int64), *others])
        owned = sorted(
            (span.start, server)
            for server, spans in enumerate(pieces)
            for span in spans
            if span.start < span.stop
        )
        self._starts, self._servers = np.array(owned).T

    def features(self, features: Array, server: int) -> Array:
        """Return the features of which a server has any parameters."""
        owned = [
            self._on_server(start + width * features[:, None] + np.arange(width), server).any(1)
            for start, width in self._tables
        ]
        return features[np.logical_or.reduce(owned)]

    def positions(self, features: Array, server: int) -> Array:
        """Return the positions of a server's parameters that are sent for these features."""
        rows = [
            (start + width * features[:, None] + np.arange(width)).reshape(-1)
            for start, width in self._tables
        ]
        positions = np.concatenate([*rows, self._dense_positions])
        return positions[self._on_server(positions, server)]

    def _on_server(self, positions: Array, server: int) -> Array:
        """Return for each position in the flat layout whether this server owns it."""
        slice_index = np.searchsorted(self._starts, positions, "right") - 1
        owned: Array = self._servers[slice_index] == server
        return owned


def ignores_zero_gradients(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has no state and changes no parameter whose gradient is 0."""
    params = np.ones(8, np.float32)  # a trial step; its size and learning rate are arbitrary
    state = optimizer.init(params)
    optimizer.update(params, np.zeros_like(params), state, 0, 0.1, 1.0)
    return not state and bool((params == 1).all())


class RowWorker(ParameterWorker):
    """A worker that pulls and pushes rows.

    features_of_step(step): returns the distinct features of its current part.
    """

    features_of_step: Callable[[int], Array]

    def __init__(self, served: ParameterServerState, index: RowIndex):
        super().__init__(served)
        self._index = index
        self._indices = list[Array]()

    def pull(self) -> bool:
        """Take the next part and the rows of its features; return whether there was a part."""
        servers = self.cluster.servers
        comm = self.cluster.comm
        self._send(servers[:1], ServerRequest(PULL))
        self.task = self._receive_part(servers[0])
        if self.task == NO_PART:
            return False
        features = self.features_of_step(self.task.step)
        self._indices.clear()
        for server_index, server in enumerate(servers):
            owned = self._index.features(features, server_index).astype(FEATURE_DTYPE)
            self._indices.append(self._index.positions(owned.astype(np.int64), server_index))
            self._send([server], ServerRequest(PULL, *self.task, features=len(owned)))
            wait_all(start_send(comm, owned, server))
        for indices, server in zip(self._indices, servers, strict=True):
            self._receive_part(server)  # consume the answer's header, which repeats `self.task`
            values = np.empty(len(indices), self.served.sent_as)
            wait_all(start_receive(comm, values, server))
            self.params[indices] = values
        return True

    def fill(self, i: int) -> None:
        """Do nothing: `push` sends the whole gradient."""

    def push(self, lr: float, factor: float) -> None:
        """Have the servers apply the gradient."""
        for indices, server in zip(self._indices, self.cluster.servers, strict=True):
            self._send([server], ServerRequest(PUSH, *self.task, lr, factor, *self.metrics))
            wait_all(start_send(self.cluster.comm, self.served.buffers.grads[indices], server))

    def skip(self) -> None:
        """Give the part up."""
        self._send(self.cluster.servers, ServerRequest(SKIP, *self.task))


class RowServer(Server):
    """A server that sends and updates rows."""

    def __init__(self, served: ParameterServerState, bound: float, ledger: Ledger, index: RowIndex):
        super().__init__(served, bound, ledger, None)
        self._index = index
        self._indices = dict[int, Array]()
        self._received = np.zeros(0)

    def _queue_pull(self, worker: int, request: ServerRequest) -> None:
        """Answer a pull of any part at once; queue that of a named part, with its features."""
        if request.task == NO_PART:
            self._send_part(worker, next(self._tasks, NO_PART))
            return
        features = np.empty(int(request.features), FEATURE_DTYPE)
        wait_all(start_receive(self.cluster.comm, features, worker))
        server = self.cluster.comm.rank - self.cluster.workers
        self._indices[worker] = self._index.positions(features.astype(np.int64), server)
        self._pulls[worker] = request.task

    def _send_parameters(self, worker: int) -> None:
        self._wait_for_sends(worker)
        rows = self.params[self._indices[worker]].astype(self.served.sent_as, copy=False)
        self._outgoing[worker] = start_send(self.cluster.comm, rows, worker)

    def _wait_for_gradient(self, worker: int, request: ServerRequest) -> None:
        if request.kind == PUSH:
            self._received = np.empty(len(self._indices[worker]), self.params.dtype)
            wait_all(start_receive(self.cluster.comm, self._received, worker))

    def _update(self, request: ServerRequest) -> None:
        indices = self._indices[int(request.worker)]
        rows = self.params[indices]
        self.served.base.optimizer.update(
            rows, self._received, {}, int(request.update), request.rate, request.factor
        )
        self.params[indices] = rows
