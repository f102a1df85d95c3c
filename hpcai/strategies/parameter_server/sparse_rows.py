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
from hpcai.strategies.parameter_server.ledger import NOTHING, Ledger
from hpcai.strategies.parameter_server.pushes import received, sent
from hpcai.strategies.parameter_server.server import Server
from hpcai.strategies.parameter_server.synchronous import Served
from hpcai.strategies.parameter_server.worker import PULL, PUSH, SKIP, ParameterWorker, Word

NUMBER = np.int32
"""The type of a feature's number under way; see ops/sparse_reference.MOST_FEATURES."""


class Places:
    """Where features have their parameters in the flat layout, and which server has them.

    >>> from hpcai.core.arena import layout
    >>> places = Places(layout({"a.weight": (99,), "a.bias": (1,)}), [[slice(0, 50)], [slice(50, 128)]])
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
        there = [self._at(start + width * features[:, None] + np.arange(width), server).any(1) for start, width in self._rows]
        return features[np.logical_or.reduce(there)]

    def of(self, features: Array, server: int) -> Array:
        """Return the places of all parameters that go along with these features, of those that a server has, in order."""
        rows = [(start + width * features[:, None] + np.arange(width)).reshape(-1) for start, width in self._rows]
        places = np.concatenate([*rows, self._always])
        return places[self._at(places, server)]

    def _at(self, places: Array, server: int) -> Array:
        found: Array = self._servers[np.searchsorted(self._starts, places, "right") - 1] == server
        return found


def leaves_alone(optimizer: Optimizer) -> bool:
    """Return whether an optimizer changes no parameter whose gradient is 0, and remembers nothing."""
    params = np.ones(8, np.float32)
    state = optimizer.init(params)
    optimizer.update(params, np.zeros_like(params), state, 0, 0.1, 1.0)
    return not state and bool((params == 1).all())


class RowWorker(ParameterWorker):
    """A worker that pulls and pushes rows. look(step): returns the features of its part of that step's batch, each once."""

    look: Callable[[int], Array]

    def __init__(self, served: Served, ledger: Ledger, places: Places):
        super().__init__(served, ledger)
        self._places, self._wanted = places, list[Array]()

    def pull(self) -> bool:
        """As Worker.pull, but take the parameters of the part's features."""
        servers, comm = range(self.who.workers, self.who.comm.size), self.who.comm
        self._tell(servers[:1], Word(PULL))
        self.task = self._named(servers[0])
        if self.task == NOTHING:
            return False
        features = self.look(self.task.step)
        self._wanted.clear()
        for number, server in enumerate(servers):
            there = self._places.features(features, number).astype(NUMBER)
            self._wanted.append(self._places.of(there.astype(np.int64), number))
            self._tell([server], Word(PULL, *self.task, features=len(there)))
            _all_here(sent(comm, there, server))
        for wanted, server in zip(self._wanted, servers, strict=True):
            self._named(server)
            values = np.empty(len(wanted), self.served.sent_as)
            _all_here(received(comm, values, server))
            self.params[wanted] = values
        return True

    def fill(self, i: int) -> None:
        """Do nothing: all of the gradient goes with `push`."""

    def push(self, lr: float, factor: float) -> None:
        """Have the servers apply the gradient."""
        for wanted, server in zip(self._wanted, range(self.who.workers, self.who.comm.size), strict=True):
            self._tell([server], Word(PUSH, *self.task, lr, factor, *self.figures))
            _all_here(sent(self.who.comm, self.served.buffers.grads[wanted], server))

    def skip(self) -> None:
        """Give the part up."""
        self._tell(range(self.who.workers, self.who.comm.size), Word(SKIP, *self.task))


class RowServer(Server):
    """A server that gives and takes rows."""

    def __init__(self, served: Served, bound: float, ledger: Ledger, places: Places):
        super().__init__(served, bound, ledger, None)
        self._places, self._wanted, self._came = places, dict[int, Array](), np.zeros(0)

    def _ask(self, worker: int, word: Word) -> None:
        if word.task == NOTHING:
            self._name(worker, next(self._tasks, NOTHING))
            return
        features = np.empty(int(word.features), NUMBER)
        _all_here(received(self.who.comm, features, worker))
        self._wanted[worker] = self._places.of(features.astype(np.int64), self.who.comm.rank - self.who.workers)
        self._asked[worker] = word.task

    def _give(self, worker: int) -> None:
        self._left(worker)
        rows = self.params[self._wanted[worker]].astype(self.served.sent_as, copy=False)
        self._leaving[worker] = sent(self.who.comm, rows, worker)

    def _land(self, worker: int, word: Word) -> None:
        if word.kind == PUSH:
            self._came = np.empty(len(self._wanted[worker]), self.params.dtype)
            _all_here(received(self.who.comm, self._came, worker))

    def _update(self, word: Word) -> None:
        wanted = self._wanted[int(word.worker)]
        rows = self.params[wanted]
        self.served.base.optimizer.update(rows, self._came, {}, int(word.update), word.rate, word.factor)
        self.params[wanted] = rows


def _all_here(under_way: Sequence[Pending]) -> None:
    for pending in under_way:
        pending.wait()
