"""Copies of the slices of parameter servers that wait for no worker (see stale.py), so that a server can be lost.

Each server keeps a copy of its left neighbour's slices. The neighbour passes every gradient on, and answers its worker only when
the copy has it too. Both make the same updates in the same order, so that the copy has the same bits.

    server -> right neighbour   COPY an update; LAST, when no more will come
    server -> left neighbour    COPIED, with the worker whose gradient is here
"""

from __future__ import annotations

from collections.abc import Callable

from hpcai.comm.communicator import Communicator
from hpcai.comm.protocols import Pending
from hpcai.parallel.zero import Backup, Piece
from hpcai.strategies.parameter_server.ledger import Applied, Ledger, PartMetrics
from hpcai.strategies.parameter_server.pushes import sent, start_receive
from hpcai.strategies.parameter_server.synchronous import ParameterServerState
from hpcai.strategies.parameter_server.worker import COPIED, COPY, LAST, ServerRequest, request_buffer, send_request
from hpcai.strategies.sharded import named_arrays
from hpcai.strategies.strategy import PersistentArray, Setup


class ServerMirror:
    """One server's part in it.

    applied: the gradients that its copy has; owed: workers whose last gradient the right neighbour may still lack.
    """

    def __init__(self, served: ParameterServerState, setup: Setup, group: Communicator, ledger: Ledger):
        """group: the servers."""
        first = served.cluster.workers
        self.served, self.cluster, self.ledger = served, served.cluster, ledger
        self.backup = Backup(lambda server: served.base.owned_by(first + server), group, setup.optimizer, setup.dtype)
        self.left, self.right = first + self.backup.left, first + self.backup.right
        self.applied, self.unacknowledged = Applied(), set[int]()
        self._sent_last, self._received_last = False, False
        self._header, self._answer = request_buffer(), request_buffer()
        self._outgoing = dict[int, list[Pending]]()

    def begin(self, expect: Callable[[int], None]) -> None:
        """Begin with other steps. expect(server): receives a server's next word, unless it is expected already."""
        self.applied.clear()
        self._sent_last = self._received_last = False
        self._expect = expect
        expect(self.left)

    def forward(self, word: ServerRequest) -> None:
        """Have the right neighbour make an update that this server is about to make."""
        worker, pushes = int(word.worker), self.served.pushes
        send_request(self.cluster.comm, self.right, word._replace(kind=COPY), self._header).wait()
        if not pushes.in_memory:
            gradient = [pushes.of(worker, piece) for piece in self.served.base.owned]
            self._outgoing[worker] = [one for array in gradient for one in sent(self.cluster.comm, array, self.right)]
        self.unacknowledged.add(worker)
        self._expect(self.right)

    def handle(self, source: int, word: ServerRequest) -> None:
        """Do what another server says."""
        if word.kind == COPY:
            self._follow(word)
        elif word.kind == COPIED:
            self.unacknowledged.discard(int(word.worker))
            for pending in self._outgoing.pop(int(word.worker), []):
                pending.wait()
        else:
            self._received_last = True
        if (source == self.left and not self._received_last) or (source == self.right and self.unacknowledged):
            self._expect(source)

    def end(self) -> None:
        """Tell the right neighbour that no more updates come, if it has all of them. May be called again."""
        if not self.unacknowledged and not self._sent_last:
            send_request(self.cluster.comm, self.right, ServerRequest(LAST), self._header).wait()
            self._sent_last = True

    def _follow(self, word: ServerRequest) -> None:
        """Make the left neighbour's update. The worker may go on once its gradient is here."""
        backup, pushes, under_way = self.backup, self.served.pushes, list[Pending]()
        for piece in backup.owned:
            if pushes.in_memory:
                backup.grads[piece.shard] = pushes.of(int(word.worker), piece)
            else:
                under_way += start_receive(self.cluster.comm, backup.grads[piece.shard], self.left)
        for pending in under_way:
            pending.wait()
        answer = send_request(self.cluster.comm, self.left, word._replace(kind=COPIED), self._answer)
        pieces = self.ledger.missing(word.task, backup.owned)
        optimizer, params = self.served.base.optimizer, self.served.buffers.params
        backup.update(params, optimizer, int(word.update), word.rate, word.factor, pieces)
        self.applied[word.task] = PartMetrics(word.loss_sum, word.grad_norm)
        answer.wait()

    def persistent(self) -> list[PersistentArray]:
        """Return the copies, for those that go on if the left neighbour is lost."""
        backup, whole = self.backup, [Piece(piece.flat, piece.flat) for piece in self.backup.owned]
        return [
            PersistentArray(name, "mirror", array, whole if name == "params" else backup.owned, self.left)
            for name, array in named_arrays(self.served.buffers.params, backup.state)
        ]
