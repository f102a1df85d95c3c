"""Messages with tags, also from any rank, as programs of MPI and PyTorch send them: without headers, straight through MPI."""

from __future__ import annotations

import numpy as np

from hpcai.comm.transport.mpi.requests import MpiRequest
from hpcai.comm.transport.mpi.transport import MESSAGE_BYTES, MpiTransport
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import RankMismatch, UsageError

FIRST = 1 << 15
"""The tag of MPI for tag 0 here; lower ones are those of collectives and of messages with headers."""

TO_ALL = -1
"""The tag of messages that are parts of a collective."""


class Tagged:
    """A message under way, in pieces that MPI can carry. `source` is the rank that it came from, once it has come."""

    def __init__(self, transport: MpiTransport, pieces: list[_Piece], length: int, source: int | None):
        self._transport, self._pieces, self._length, self._source = transport, pieces, length, source
        transport.under_way[0] += 1
        self._ended = False

    @property
    def source(self) -> int:
        """The rank in the communicator that sent the message."""
        return self._transport.members.index(self._pieces[0].status.Get_source()) if self._source is None else self._source

    def done(self) -> bool:
        """True if `wait` would return at once."""
        if not self._ended and all(piece.request.done() for piece in self._pieces):
            self._end()
        return self._ended

    def wait(self) -> None:
        """Return when the message has ended. Raises: RankMismatch (it has another length); StallError after the time limit."""
        for piece in self._pieces:
            piece.request.wait()
        if not self._ended:
            self._end()

    def _end(self) -> None:
        self._ended = True
        self._transport.under_way[0] -= 1
        came = sum(piece.came() for piece in self._pieces)
        if came != self._length:
            rank, source = (self._transport.ranks[one] for one in (self._transport.rank, self.source))
            raise RankMismatch(
                f"rank {rank} receives {counted(self._length, 'byte')} from rank {source}, which sent {counted(came, 'byte')}"
            )


class _Piece:
    """A request of MPI, which keeps the status of its message."""

    def __init__(self, transport: MpiTransport, x: Array, peer: int, tag: int, receives: bool):
        self._transport, self._nbytes, self._receives = transport, x.nbytes, receives
        self.status = transport.MPI.Status()
        self.request = MpiRequest(self, transport, "a receive" if receives else "a send", None, x)
        self._made = (transport.comm.Irecv if receives else transport.comm.Isend)([x, transport.MPI.BYTE], peer, tag)

    def Test(self) -> bool:
        """MPI_Test, with the status; as the request of mpi4py that waits take."""
        try:
            return self._made.Test(self.status)
        except self._transport.MPI.Exception as error:
            if error.Get_error_class() != self._transport.MPI.ERR_TRUNCATE:
                raise
            rank = self._transport.ranks[self._transport.rank]
            raise RankMismatch(f"rank {rank} receives {counted(self._nbytes, 'byte')}, but a longer message came") from None

    def came(self) -> int:
        """The number of bytes that were carried."""
        return self.status.Get_count(self._transport.MPI.BYTE) if self._receives else self._nbytes


def send(transport: MpiTransport, x: Array, to: int, tag: int) -> Tagged:
    """Start to send the bytes of a contiguous array, not to be changed before `wait()`. Raises: UsageError (no such tag)."""
    number = _number(transport, tag)
    pieces = [_Piece(transport, part, transport.members[to], number, receives=False) for part in _cut(x)]
    return Tagged(transport, pieces, x.nbytes, transport.rank)


def receive(transport: MpiTransport, x: Array, source: int | None, tag: int) -> Tagged:
    """Start to receive into a contiguous array from rank `source`, or from any. Raises: UsageError (no such tag; too long)."""
    number, parts = _number(transport, tag), _cut(x)
    if source is None and len(parts) > 1:
        raise UsageError(f"a message from any rank has 2**30 bytes at most, got {x.nbytes}: name the source, or send slices")
    whom = transport.MPI.ANY_SOURCE if source is None else transport.members[source]
    pieces = [_Piece(transport, part, whom, number, receives=True) for part in parts]
    return Tagged(transport, pieces, x.nbytes, source)


def _cut(x: Array) -> list[Array]:
    whole = x.reshape(-1).view(np.uint8)
    return [whole[at : at + MESSAGE_BYTES] for at in range(0, max(1, whole.size), MESSAGE_BYTES)]


def _number(transport: MpiTransport, tag: int) -> int:
    most = (transport.last_tag or transport.MPI.COMM_WORLD.Get_attr(transport.MPI.TAG_UB)) - FIRST
    if not TO_ALL <= tag <= most:
        raise UsageError(f"a message has a tag from 0 to {most} here, got {tag}")
    return transport.first_tag + FIRST + tag
