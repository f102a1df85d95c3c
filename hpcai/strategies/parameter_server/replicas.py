"""Mirrors of asynchronous parameter servers, so that a run survives the loss of a server.

Each server mirrors its left neighbor's slices. The neighbor forwards every gradient, and answers
its worker only when the mirror has the gradient too. Both make the same updates in the same order,
so that the mirror has the same bits.

    server -> right neighbor   COPY an update; LAST, when no more will come
    server -> left neighbor    COPIED, with the worker whose gradient has arrived
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai.comm import Communicator, Pending
from hpcai.parallel.zero import Backup
from hpcai.strategies.parameter_server.ledger import Applied, Ledger, PartMetrics
from hpcai.strategies.parameter_server.pushes import start_receive, start_send, wait_all
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import (
    COPIED,
    COPY,
    LAST,
    ServerRequest,
    request_buffer,
    send_request,
)
from hpcai.strategies.strategy import Setup


class ServerMirror:
    """One server's mirror of its left neighbor, and its messages to both neighbors.

    applied: the gradients that the mirror has.
    unacknowledged: the workers whose last gradient the right neighbor may still lack.
    """

    def __init__(
        self, served: ParameterServerState, setup: Setup, group: Communicator, ledger: Ledger
    ):
        """`group` is the communicator of the servers."""
        first_server = served.cluster.workers
        self.served = served
        self.cluster = served.cluster
        self.ledger = ledger
        self.backup = Backup(
            lambda server: served.base.owned_by(first_server + server),
            group,
            setup.optimizer,
            setup.dtype,
        )
        self.left = first_server + self.backup.left
        self.right = first_server + self.backup.right
        self.applied = Applied()
        self.unacknowledged = set[int]()
        self._sent_last = False  # whether the LAST request has been sent, or received
        self._received_last = False
        self._header = request_buffer()
        self._answer = request_buffer()
        self._outgoing = dict[int, list[Pending]]()

    def begin(self, expect: Callable[[int], None]) -> None:
        """Start a new range of steps.

        expect(server): starts to receive a server's next request, unless already begun.
        """
        self.applied.clear()
        self._sent_last = False
        self._received_last = False
        self._expect = expect
        expect(self.left)

    def forward(self, request: ServerRequest) -> None:
        """Send the right neighbor an update that this server is about to make."""
        worker = int(request.worker)
        pushes = self.served.pushes
        comm = self.cluster.comm
        send_request(comm, self.right, request._replace(kind=COPY), self._header).wait()
        if not pushes.in_memory:
            sends = []
            for piece in self.served.base.owned:
                sends += start_send(comm, pushes.gradient(worker, piece), self.right)
            self._outgoing[worker] = sends
        self.unacknowledged.add(worker)
        self._expect(self.right)

    def handle(self, source: int, request: ServerRequest) -> None:
        """Handle a request of another server."""
        if request.kind == COPY:
            self._apply_copy(request)
        elif request.kind == COPIED:
            self.unacknowledged.discard(int(request.worker))
            wait_all(self._outgoing.pop(int(request.worker), []))
        else:  # LAST
            self._received_last = True
        expects_update = source == self.left and not self._received_last
        expects_ack = source == self.right and self.unacknowledged
        if expects_update or expects_ack:
            self._expect(source)

    def end(self) -> None:
        """Tell the right neighbor that no more updates follow, once it has acknowledged all.

        May be called again.
        """
        if not self.unacknowledged and not self._sent_last:
            send_request(self.cluster.comm, self.right, ServerRequest(LAST), self._header).wait()
            self._sent_last = True

    def _apply_copy(self, request: ServerRequest) -> None:
        """Apply the left neighbor's update to the mirror.

        The worker may continue once its gradient has arrived here.
        """
        backup = self.backup
        pushes = self.served.pushes
        receives = list[Pending]()
        for piece in backup.owned:
            if pushes.in_memory:
                backup.grads[piece.shard] = pushes.gradient(int(request.worker), piece)
            else:
                receives += start_receive(self.cluster.comm, backup.grads[piece.shard], self.left)
        wait_all(receives)
        answer = send_request(
            self.cluster.comm, self.left, request._replace(kind=COPIED), self._answer
        )
        pieces = self.ledger.missing(request.task, backup.owned)
        optimizer = self.served.base.optimizer
        params = self.served.buffers.params
        backup.update(params, optimizer, int(request.update), request.rate, request.factor, pieces)
        self.applied[request.task] = PartMetrics(request.loss_sum, request.grad_norm)
        answer.wait()
