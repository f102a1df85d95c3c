"""The server of the asynchronous parameter server strategy (see asynchronous.py)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import numpy as np

from hpcai.comm import Inbox, Pending, message
from hpcai.common.xp import Array
from hpcai.optim.groups import located
from hpcai.strategies.parameter_server.ledger import (
    NO_PART,
    Applied,
    BatchPart,
    Ledger,
    PartMetrics,
)
from hpcai.strategies.parameter_server.pushes import HEADERS, cast_into, start_send, wait_all
from hpcai.strategies.parameter_server.replicas import ServerMirror
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import END, PULL, PUSH, ServerRequest, request_buffer


class Server:
    """A server, which handles the workers' requests in the order of their arrival.

    first_open_step: the first step that lacks gradients.
    bound: by how many steps a worker's part may be ahead of `first_open_step`.
    updates: the number of gradients applied in the run.
    updates_at_pull: for each worker, `updates` at its last pull.
    applied: the gradients applied since the last sync point or failure.
    mirror: None if servers do not mirror each other.
    """

    def __init__(
        self,
        served: ParameterServerState,
        bound: float,
        ledger: Ledger,
        mirror: ServerMirror | None,
    ):
        self.served = served
        self.cluster = served.cluster
        self.bound = bound
        self.params = served.buffers.params
        self.ledger = ledger
        self.mirror = mirror
        self.applied = Applied()
        self.first_open_step = 0
        self.updates = 0
        self.updates_at_pull = [0] * self.cluster.workers
        self._tasks: Iterator[BatchPart] = iter(())
        self._pulls: dict[int, BatchPart] = {}  # by worker, the pulls not yet answered
        self._finished = Counter[int]()  # by step, the number of finished parts
        self._headers = [request_buffer() for _ in range(self.cluster.comm.size)]
        self._inbox = Inbox(self.cluster.comm, "the receive of a request for a server", HEADERS)
        self._header = np.zeros(len(BatchPart._fields))
        self._copies: dict[int, list[Array]] = {}
        self._outgoing: dict[int, list[Pending]] = {}
        self._in_memory = self.cluster.comm.parts(self.params) is not None

    def serve(self) -> None:
        """Serve until all workers have ended."""
        workers = range(self.cluster.workers)
        self._begin()
        for worker in workers:
            self._expect(worker)
        while self._inbox.expected:
            # Read all requests before any is handled, which posts new receives.
            sources = self._inbox.wait()
            requests = [ServerRequest(*self._headers[source].tolist()) for source in sources]
            for source, request in zip(sources, requests, strict=True):
                self._handle(source, request)
            for worker, task in list(self._pulls.items()):
                is_fresh_enough = task.step - self.first_open_step <= self.bound
                awaits_mirror = self.mirror and worker in self.mirror.unacknowledged
                if is_fresh_enough and not awaits_mirror:
                    self.answer(worker, self._pulls.pop(worker))
            if self.mirror and not any(worker in self._inbox.expected for worker in workers):
                self.mirror.end()
        for worker in workers:
            self._wait_for_sends(worker)

    def _begin(self) -> None:
        """Reset the counters and the parts to hand out, for the ledger's range of steps."""
        ledger = self.ledger
        self.first_open_step = ledger.first
        self.updates = ledger.first * ledger.parts + len(ledger.done)
        self._tasks = ledger.remaining()
        self._finished = Counter(task.step for task in ledger.done)
        self._advance()
        self.applied.clear()
        if self.mirror:
            self.mirror.begin(self._expect)

    def _advance(self) -> None:
        """Move `first_open_step` past the steps whose parts are all finished."""
        while self._finished[self.first_open_step] == self.ledger.parts:
            self.first_open_step += 1

    def _expect(self, source: int) -> None:
        if source not in self._inbox.expected:
            self._inbox.expect(self._headers[source], source)

    def _handle(self, source: int, request: ServerRequest) -> None:
        """Handle a request of a worker or of another server.

        Unless a worker has ended, post the receive of its next request.
        """
        if source >= self.cluster.workers:
            assert self.mirror is not None
            self.mirror.handle(source, request)
        elif request.kind != END:
            if request.kind == PULL:
                self._queue_pull(source, request)
            else:
                self.take(source, request)
            self._expect(source)

    def _queue_pull(self, worker: int, request: ServerRequest) -> None:
        """Record the part for which a worker needs parameters: the one it names, or the next."""
        self._pulls[worker] = request.task if request.step >= 0 else next(self._tasks, NO_PART)

    def take(self, worker: int, request: ServerRequest) -> None:
        """Apply a worker's gradient of a part.

        If the worker skips the part, only count the part as finished.
        """
        self._wait_for_gradient(worker, request)
        if request.kind == PUSH:
            staleness = self.updates - self.updates_at_pull[worker]
            rate = request.rate / max(self.ledger.parts, 1 + staleness)
            request = request._replace(rate=rate, worker=worker, update=self.updates)
            if self.mirror:
                self.mirror.forward(request)
            self._update(request)
            self.applied[request.task] = PartMetrics(request.loss_sum, request.grad_norm)
            self.updates += 1
        else:
            self._tasks = iter(())  # a worker has failed, so hand out no more parts
        self._finished[request.task.step] += 1
        self._advance()

    def _wait_for_gradient(self, worker: int, request: ServerRequest) -> None:
        """Wait for a worker's gradient."""
        for i in range(len(self.cluster.local_slices)):
            self.served.pushes.wait(worker, i)

    def _update(self, request: ServerRequest) -> None:
        """Apply a worker's pushed gradient to the pieces that do not have it yet."""
        base = self.served.base
        for piece in self.ledger.missing(request.task, base.owned):
            state = {name: array[piece.shard] for name, array in base.buffers.optimizer.items()}
            gradient = self.served.pushes.gradient(int(request.worker), piece)
            located(base.optimizer, piece.flat.start).update(
                self.params[piece.flat],
                gradient,
                state,
                int(request.update),
                request.rate,
                request.factor,
            )

    def answer(self, worker: int, task: BatchPart) -> None:
        """Send a worker its part and the current parameters."""
        self.updates_at_pull[worker] = self.updates
        self._send_part(worker, task)
        if task != NO_PART:
            self._send_parameters(worker)

    def _send_part(self, worker: int, task: BatchPart) -> None:
        """Tell a worker which part it has."""
        self._header[:] = task
        message.send_bare(self.cluster.comm, self._header, worker, HEADERS).wait()

    def _send_parameters(self, worker: int) -> None:
        """Post the receives of the worker's next gradient, and send it the parameters.

        Copies are sent, so that the parameters can be updated during the send.
        """
        for i in range(len(self.cluster.local_slices)):
            self.served.pushes.expect(worker, i)
        if self._in_memory:
            return
        if worker not in self._copies:
            self._copies[worker] = [
                np.empty(span.stop - span.start, self.served.sent_as)
                for span in self.cluster.local_slices
            ]
        self._wait_for_sends(worker)
        for copy, span in zip(self._copies[worker], self.cluster.local_slices, strict=True):
            cast_into(copy, self.params[span])
        sends = []
        for copy in self._copies[worker]:
            sends += start_send(self.cluster.comm, copy, worker)
        self._outgoing[worker] = sends

    def _wait_for_sends(self, worker: int) -> None:
        """Wait until the last sends to a worker are complete."""
        wait_all(self._outgoing.pop(worker, []))
