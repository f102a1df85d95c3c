"""A server that waits for no worker (see stale.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import numpy as np

from hpcai.comm import message
from hpcai.comm.message import Inbox
from hpcai.comm.protocols import Pending
from hpcai.core.xp import Array
from hpcai.strategies.parameter_server.ledger import NO_PART, Applied, BatchPart, Ledger, PartMetrics
from hpcai.strategies.parameter_server.pushes import HEADERS, cast_into, sent
from hpcai.strategies.parameter_server.replicas import ServerMirror
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import END, PULL, PUSH, ServerRequest, request_buffer


class Server:
    """A server's side: it hears the workers' words in the order in which they come.

    behind: the first step of which gradients are missing; updates: the number of gradients applied in the run; read: for each
    worker this number when it pulled; applied: the gradients that its slices have since ranks last met or failed; copies: None if
    no other server has a copy of the slices.
    """

    def __init__(self, served: ParameterServerState, bound: float, ledger: Ledger, copies: ServerMirror | None):
        self.served, self.cluster, self.bound, self.params = served, served.cluster, bound, served.buffers.params
        self.ledger, self.mirror, self.applied = ledger, copies, Applied()
        self.behind, self.updates, self.read = 0, 0, [0] * self.cluster.workers
        self._tasks: Iterator[BatchPart] = iter(())
        self._pulls: dict[int, BatchPart] = {}
        self._finished = Counter[int]()
        self._headers = [request_buffer() for _ in range(self.cluster.comm.size)]
        self._inbox = Inbox(self.cluster.comm, "the receive of a word for a server", HEADERS)
        self._header = np.zeros(2)
        self._copies: dict[int, list[Array]] = {}
        self._outgoing: dict[int, list[Pending]] = {}
        self._in_memory = self.cluster.comm.parts(self.params) is not None

    def serve(self) -> None:
        """Serve until no worker wants more of the ledger's parts."""
        workers = range(self.cluster.workers)
        self._begin()
        for worker in workers:
            self._expect(worker)
        while self._inbox.expected:
            for source, word in [(one, ServerRequest(*self._headers[one].tolist())) for one in self._inbox.wait()]:
                self._handle(source, word)
            for worker, task in list(self._pulls.items()):
                if task.step - self.behind <= self.bound and not (self.mirror and worker in self.mirror.unacknowledged):
                    self.answer(worker, self._pulls.pop(worker))
            if self.mirror and not any(worker in self._inbox.expected for worker in workers):
                self.mirror.end()
        for worker in workers:
            self._wait_for_sends(worker)

    def _begin(self) -> None:
        ledger = self.ledger
        self.behind, self.updates = ledger.first, ledger.first * ledger.parts + len(ledger.done)
        self._tasks, self._finished = ledger.remaining(), Counter(task.step for task in ledger.done)
        self._advance()
        self.applied.clear()
        if self.mirror:
            self.mirror.begin(self._expect)

    def _advance(self) -> None:
        while self._finished[self.behind] == self.ledger.parts:
            self.behind += 1

    def _expect(self, source: int) -> None:
        if source not in self._inbox.expected:
            self._inbox.expect(self._headers[source], source)

    def _handle(self, source: int, word: ServerRequest) -> None:
        if source >= self.cluster.workers:
            assert self.mirror is not None
            self.mirror.handle(source, word)
        elif word.kind != END:
            if word.kind == PULL:
                self._queue_pull(source, word)
            else:
                self.take(source, word)
            self._expect(source)

    def _queue_pull(self, worker: int, word: ServerRequest) -> None:
        """Note for which part a worker wants parameters."""
        self._pulls[worker] = word.task if word.step >= 0 else next(self._tasks, NO_PART)

    def take(self, worker: int, word: ServerRequest) -> None:
        """Apply a worker's gradient of a part; if the worker has given the part up, only note that it is over."""
        self._wait_for_gradient(worker, word)
        if word.kind == PUSH:
            rate = word.rate / max(self.ledger.parts, 1 + self.updates - self.read[worker])
            word = word._replace(rate=rate, worker=worker, update=self.updates)
            if self.mirror:
                self.mirror.forward(word)
            self._update(word)
            self.applied[word.task] = PartMetrics(word.loss_sum, word.grad_norm)
            self.updates += 1
        else:
            self._tasks = iter(())
        self._finished[word.task.step] += 1
        self._advance()

    def _wait_for_gradient(self, worker: int, word: ServerRequest) -> None:
        """Wait for a worker's gradient."""
        for i in range(len(self.cluster.own)):
            self.served.pushes.wait(worker, i)

    def _update(self, word: ServerRequest) -> None:
        base = self.served.base
        for piece in self.ledger.missing(word.task, base.owned):
            own = {name: array[piece.shard] for name, array in base.buffers.optimizer.items()}
            gradient = self.served.pushes.of(int(word.worker), piece)
            base.optimizer.update(self.params[piece.flat], gradient, own, int(word.update), word.rate, word.factor)

    def answer(self, worker: int, task: BatchPart) -> None:
        """Give a worker its part and the parameters as they are now."""
        self.read[worker] = self.updates
        self._send_part(worker, task)
        if task != NO_PART:
            self._send_parameters(worker)

    def _send_part(self, worker: int, task: BatchPart) -> None:
        """Tell a worker which part it has."""
        self._header[:] = task
        message.send_bare(self.cluster.comm, self._header, worker, HEADERS).wait()

    def _send_parameters(self, worker: int) -> None:
        """Expect the worker's gradient, and send copies of the slices, so that they can be updated meanwhile."""
        for i in range(len(self.cluster.own)):
            self.served.pushes.expect(worker, i)
        if self._in_memory:
            return
        if worker not in self._copies:
            self._copies[worker] = [np.empty(one.stop - one.start, self.served.sent_as) for one in self.cluster.own]
        self._wait_for_sends(worker)
        for copy, one in zip(self._copies[worker], self.cluster.own, strict=True):
            cast_into(copy, self.params[one])
        self._outgoing[worker] = [one for copy in self._copies[worker] for one in sent(self.cluster.comm, copy, worker)]

    def _wait_for_sends(self, worker: int) -> None:
        """Wait until the last copies for a worker have left."""
        for pending in self._outgoing.pop(worker, []):
            pending.wait()
