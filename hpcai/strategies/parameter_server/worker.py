"""A worker of parameter servers that wait for no worker (see stale.py), and the words that ranks send to servers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai.comm import message
from hpcai.comm.communicator import Communicator
from hpcai.comm.protocols import Pending
from hpcai.core.xp import Array
from hpcai.strategies.parameter_server.ledger import NOTHING, BatchPart, Ledger, PartMetrics
from hpcai.strategies.parameter_server.pushes import WORDS, cast_into, received
from hpcai.strategies.parameter_server.synchronous import Served

PULL, PUSH, SKIP, END, COPY, COPIED, LAST = range(7)
"""Kinds of words. The last three are from one server to another: see copies.py."""


class Word(NamedTuple):
    """What a rank tells a server: a kind, and what belongs to it.

    step, part: of a batch; rate: the learning rate; factor: for the gradient; loss_sum, grad_norm: of the part; worker: whose
    gradient it is; update: the number of the server's update; features: how many features' numbers follow (see rows.py).
    """

    kind: float
    step: float = NOTHING.step
    part: float = NOTHING.part
    rate: float = 0.0
    factor: float = 1.0
    loss_sum: float = 0.0
    grad_norm: float = 0.0
    worker: float = 0.0
    update: float = 0.0
    features: float = 0.0

    @property
    def task(self) -> BatchPart:
        """The part of a batch."""
        return BatchPart(int(self.step), int(self.part))


def room() -> Array:
    """Return an array for a word."""
    return np.zeros(len(Word._fields))


def tell(comm: Communicator, server: int, word: Word, through: Array) -> Pending:
    """Start to send a word, in an array that is free for it."""
    through[:] = word
    return message.send_bare(comm, through, server, WORDS)


class ParameterWorker:
    """A worker's side: what it tells the servers and copies from them. task: the part under way; figures: its own."""

    def __init__(self, served: Served, ledger: Ledger):
        self.served, self.who, self.ledger = served, served.who, ledger
        self.task, self.figures = NOTHING, PartMetrics(0.0, 0.0)
        self.params = served.buffers.params
        self._there = self.who.comm.parts(self.params)
        rounded = self._there is None and served.sent_as != self.params.dtype
        self._came = np.empty(self.params.size, served.sent_as) if rounded else self.params
        self._word, self._answer, self._filled = room(), np.zeros(2), 0

    def pull(self) -> bool:
        """Take the next part and the parameters for it; return whether there was one."""
        first, *others = range(self.who.workers, self.who.comm.size)
        self._tell([first], Word(PULL))
        self.task, self._filled = self._pulled(first), 0
        if self.task != NOTHING:
            self._tell(others, Word(PULL, *self.task))
            for server in others:
                self._pulled(server)
        return self.task != NOTHING

    def fill(self, i: int) -> None:
        """Send bucket i of the gradient."""
        self.served.pushes.send(i)
        self._filled = i + 1

    def push(self, lr: float, factor: float) -> None:
        """Have the servers apply the gradient, which must not change before the next `pull`."""
        self._tell(range(self.who.workers, self.who.comm.size), Word(PUSH, *self.task, lr, factor, *self.figures))

    def skip(self) -> None:
        """Give the part up. The servers then hand out no more parts."""
        for i in range(self._filled, len(self.who.pieces[0])):  # for which they wait
            self.served.pushes.send(i)
        self._tell(range(self.who.workers, self.who.comm.size), Word(SKIP, *self.task))

    def end(self) -> None:
        """Let the servers go on without this worker."""
        self._tell(range(self.who.workers, self.who.comm.size), Word(END))

    def _tell(self, servers: Sequence[int], word: Word) -> None:
        for server in servers:
            tell(self.who.comm, server, word, self._word).wait()

    def _pulled(self, server: int) -> BatchPart:
        """Wait for a server's answer, and copy its slices of the parameters."""
        task, under_way = self._named(server), list[tuple[slice, list[Pending]]]()
        for one in self.who.pieces[server - self.who.workers] if task != NOTHING else ():
            if self._there is not None:
                self.params[one] = self._there[server][one]
            else:
                under_way.append((one, received(self.who.comm, self._came[one], server)))
        for one, parts in under_way:
            for pending in parts:
                pending.wait()
            if self._came is not self.params:
                cast_into(self.params[one], self._came[one])
        return task

    def _named(self, server: int) -> BatchPart:
        """Wait until a server says which part it answers for."""
        message.receive_bare(self.who.comm, self._answer, server, WORDS).wait()
        return BatchPart(*map(int, self._answer))
