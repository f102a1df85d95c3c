"""A server that waits for no worker (see stale.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import numpy as np

from hpcai.comm import message
from hpcai.comm.message import Inbox
from hpcai.comm.protocols import Pending
from hpcai.core.xp import Array
from hpcai.strategies.parameter_server.ledger import NOTHING, Applied, BatchPart, Ledger, PartMetrics
from hpcai.strategies.parameter_server.pushes import WORDS, cast_into, sent
from hpcai.strategies.parameter_server.replicas import Copies
from hpcai.strategies.parameter_server.synchronous import Served
from hpcai.strategies.parameter_server.worker import END, PULL, PUSH, Word, room


class Server:
    """A server's side: it hears the workers' words in the order in which they come.

    behind: the first step of which gradients are missing; updates: the number of gradients applied in the run; read: for each
    worker this number when it pulled; applied: the gradients that its slices have since ranks last met or failed; copies: None if
    no other server has a copy of the slices.
    """

    def __init__(self, served: Served, bound: float, ledger: Ledger, copies: Copies | None):
        self.served, self.who, self.bound, self.params = served, served.who, bound, served.buffers.params
        self.ledger, self.copies, self.applied = ledger, copies, Applied()
        self.behind, self.updates, self.read = 0, 0, [0] * self.who.workers
        self._tasks: Iterator[BatchPart] = iter(())
        self._asked: dict[int, BatchPart] = {}
        self._over = Counter[int]()
        self._words = [room() for _ in range(self.who.comm.size)]
        self._inbox = Inbox(self.who.comm, "the receive of a word for a server", WORDS)
        self._word = np.zeros(2)
        self._copies: dict[int, list[Array]] = {}
        self._leaving: dict[int, list[Pending]] = {}
        self._in_memory = self.who.comm.parts(self.params) is not None

    def serve(self) -> None:
        """Serve until no worker wants more of the ledger's parts."""
        workers = range(self.who.workers)
        self._begin()
        for worker in workers:
            self._expect(worker)
        while self._inbox.expected:
            for source, word in [(one, Word(*self._words[one].tolist())) for one in self._inbox.wait()]:
                self._hear(source, word)
            for worker, task in list(self._asked.items()):
                if task.step - self.behind <= self.bound and not (self.copies and worker in self.copies.owed):
                    self.answer(worker, self._asked.pop(worker))
            if self.copies and not any(worker in self._inbox.expected for worker in workers):
                self.copies.end()
        for worker in workers:
            self._left(worker)

    def _begin(self) -> None:
        ledger = self.ledger
        self.behind, self.updates = ledger.first, ledger.first * ledger.parts + len(ledger.done)
        self._tasks, self._over = ledger.left(), Counter(task.step for task in ledger.done)
        self._advance()
        self.applied.clear()
        if self.copies:
            self.copies.begin(self._expect)

    def _advance(self) -> None:
        while self._over[self.behind] == self.ledger.parts:
            self.behind += 1

    def _expect(self, source: int) -> None:
        if source not in self._inbox.expected:
            self._inbox.expect(self._words[source], source)

    def _hear(self, source: int, word: Word) -> None:
        if source >= self.who.workers:
            assert self.copies is not None
            self.copies.hear(source, word)
        elif word.kind != END:
            if word.kind == PULL:
                self._ask(source, word)
            else:
                self.take(source, word)
            self._expect(source)

    def _ask(self, worker: int, word: Word) -> None:
        """Note for which part a worker wants parameters."""
        self._asked[worker] = word.task if word.step >= 0 else next(self._tasks, NOTHING)

    def take(self, worker: int, word: Word) -> None:
        """Apply a worker's gradient of a part; if the worker has given the part up, only note that it is over."""
        self._land(worker, word)
        if word.kind == PUSH:
            rate = word.rate / max(self.ledger.parts, 1 + self.updates - self.read[worker])
            word = word._replace(rate=rate, worker=worker, update=self.updates)
            if self.copies:
                self.copies.pass_on(word)
            self._update(word)
            self.applied[word.task] = PartMetrics(word.loss_sum, word.grad_norm)
            self.updates += 1
        else:
            self._tasks = iter(())
        self._over[word.task.step] += 1
        self._advance()

    def _land(self, worker: int, word: Word) -> None:
        """Wait for a worker's gradient."""
        for i in range(len(self.who.own)):
            self.served.pushes.land(worker, i)

    def _update(self, word: Word) -> None:
        base = self.served.base
        for piece in self.ledger.lacking(word.task, base.owned):
            own = {name: array[piece.shard] for name, array in base.buffers.optimizer.items()}
            gradient = self.served.pushes.of(int(word.worker), piece)
            base.optimizer.update(self.params[piece.flat], gradient, own, int(word.update), word.rate, word.factor)

    def answer(self, worker: int, task: BatchPart) -> None:
        """Give a worker its part and the parameters as they are now."""
        self.read[worker] = self.updates
        self._name(worker, task)
        if task != NOTHING:
            self._give(worker)

    def _name(self, worker: int, task: BatchPart) -> None:
        """Tell a worker which part it has."""
        self._word[:] = task
        message.send_bare(self.who.comm, self._word, worker, WORDS).wait()

    def _give(self, worker: int) -> None:
        """Expect the worker's gradient, and send copies of the slices, so that they can be updated meanwhile."""
        for i in range(len(self.who.own)):
            self.served.pushes.expect(worker, i)
        if self._in_memory:
            return
        if worker not in self._copies:
            self._copies[worker] = [np.empty(one.stop - one.start, self.served.sent_as) for one in self.who.own]
        self._left(worker)
        for copy, one in zip(self._copies[worker], self.who.own, strict=True):
            cast_into(copy, self.params[one])
        self._leaving[worker] = [one for copy in self._copies[worker] for one in sent(self.who.comm, copy, worker)]

    def _left(self, worker: int) -> None:
        """Wait until the last copies for a worker have left."""
        for pending in self._leaving.pop(worker, []):
            pending.wait()
