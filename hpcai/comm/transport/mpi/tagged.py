"""Tagged messages without headers, by MPI or TLS, as programs of MPI and PyTorch send them."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.comm.transport.mpi.requests import MpiRequest
from hpcai.comm.transport.mpi.transport import MESSAGE_BYTES, MpiTransport
from hpcai.comm.transport.tls.route import TlsRequest
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import RankMismatch, UsageError

FIRST = 1 << 15
"""The MPI tag for this module's tag 0. Collectives and messages with headers use the lower tags."""

TO_ALL = -1
"""The tag of messages that are parts of a collective."""


class Tagged:
    """A message in flight, in pieces that are short enough for MPI.

    After it has arrived, `source` is the sender.
    """

    def __init__(
        self,
        transport: MpiTransport,
        pieces: Sequence[_Piece | _TlsPiece],
        length: int,
        source: int | None,
        min_length: int,
    ):
        """Track the pieces of a message.

        Args:
            length: the bytes of the array.
            min_length: the bytes of the shortest message that is not an error.
        """
        self._transport = transport
        self._pieces = pieces
        self._length = length
        self._source = source
        self._min_length = min_length
        transport.in_flight[0] += 1
        self._ended = False

    @property
    def source(self) -> int:
        """The rank in the communicator that sent the message."""
        return self._pieces[0].source() if self._source is None else self._source

    def done(self) -> bool:
        """Return whether `wait` would return at once."""
        if not self._ended and all(piece.request.done() for piece in self._pieces):
            self._end()
        return self._ended

    def wait(self) -> None:
        """Wait until the message has ended.

        Raises: RankMismatch (it has a wrong length); StallError at the timeout.
        """
        for piece in self._pieces:
            piece.request.wait()
        if not self._ended:
            self._end()

    def cancel(self) -> bool:
        """Withdraw a receive that no message has matched yet, and return whether that succeeded."""
        canceled = [piece.cancel() for piece in self._pieces]
        if all(canceled):
            self._ended = True
            self._transport.in_flight[0] -= 1
        return all(canceled)

    def _end(self) -> None:
        """Count the message as ended. Raises: RankMismatch if it had a wrong length."""
        self._ended = True
        self._transport.in_flight[0] -= 1
        nbytes = sum(piece.transferred_bytes() for piece in self._pieces)
        if nbytes < self._min_length:
            rank = self._transport.ranks[self._transport.rank]
            source = self._transport.ranks[self.source]
            raise RankMismatch(
                f"rank {rank} receives {counted(self._length, 'byte')} from rank {source}, which "
                f"sent {counted(nbytes, 'byte')}"
            )


class _StatusKeeper:
    """Stands in for mpi4py's request, and keeps the status of its message."""

    mpi_request: Any
    is_truncated = False

    def __init__(self, MPI: Any):
        self._MPI = MPI
        self.status = MPI.Status()

    def Test(self) -> bool:
        """Call MPI_Test. A receive that was too short for its message has ended too."""
        try:
            return self.mpi_request.Test(self.status)
        except self._MPI.Exception as error:
            if error.Get_error_class() != self._MPI.ERR_TRUNCATE:
                raise
            self.is_truncated = True
            return True


class _Piece:
    """A piece that MPI carries."""

    def __init__(self, transport: MpiTransport, x: Array, peer: int, tag: int, receives: bool):
        self._transport = transport
        self._nbytes = x.nbytes
        self._receives = receives
        self._keeper = keeper = _StatusKeeper(transport.MPI)
        self.request = MpiRequest(keeper, transport, "a receive" if receives else "a send", None, x)
        start = transport.comm.Irecv if receives else transport.comm.Isend
        keeper.mpi_request = start([x, transport.MPI.BYTE], peer, tag)

    def cancel(self) -> bool:
        """Withdraw the receive by MPI_Cancel, and return whether that has succeeded."""
        if self.request.done():
            return False
        self._keeper.mpi_request.Cancel()
        self.request.wait()
        return self._keeper.status.Is_cancelled()

    def transferred_bytes(self) -> int:
        """Return the number of bytes that were sent or received.

        Raises: RankMismatch if a longer message came.
        """
        transport = self._transport
        if self._keeper.is_truncated:
            raise RankMismatch(
                f"rank {transport.ranks[transport.rank]} receives {counted(self._nbytes, 'byte')}, "
                "but a longer message came"
            )
        return self._keeper.status.Get_count(transport.MPI.BYTE) if self._receives else self._nbytes

    def source(self) -> int:
        """Return the rank that sent the received piece."""
        return self._transport.members.index(self._keeper.status.Get_source())


class _TlsPiece:
    """A piece in a job that encrypts."""

    def __init__(self, request: TlsRequest):
        self.request = request

    def cancel(self) -> bool:
        """Return False: only closing its route ends the receive."""
        return False

    def transferred_bytes(self) -> int:
        """Return the number of bytes that were sent or received."""
        return self.request.nbytes

    def source(self) -> int:
        """Return the rank that sent the received piece."""
        return self.request.source


def _piece(
    transport: MpiTransport, x: Array, peer: int | None, tag: int, receives: bool
) -> _Piece | _TlsPiece:
    """Start to send or receive one piece, by TLS or MPI. peer: None receives from any rank."""
    if transport.route is not None:
        activity = "a receive" if receives else "a send"
        return _TlsPiece(TlsRequest(transport, x, peer, tag, activity, receives))
    member = transport.MPI.ANY_SOURCE if peer is None else transport.members[peer]
    piece = _Piece(transport, x, member, tag, receives)
    piece.request.peer = peer
    return piece


def send(transport: MpiTransport, x: Array, to: int, tag: int) -> Tagged:
    """Start to send the bytes of a contiguous array, not to be changed before `wait()`.

    Raises: UsageError (no such tag).
    """
    mpi_tag = _mpi_tag(transport, tag)
    pieces = [_piece(transport, part, to, mpi_tag, receives=False) for part in _cut(x)]
    return Tagged(transport, pieces, x.nbytes, transport.rank, x.nbytes)


def receive(
    transport: MpiTransport, x: Array, source: int | None, tag: int, exact: bool = True
) -> Tagged:
    """Start to receive into a contiguous array from rank `source`, or from any.

    Args:
        exact: if False, a shorter message fills the start of the array, unless the array needs
            several pieces.
    Raises: UsageError (no such tag; too long).
    """
    mpi_tag = _mpi_tag(transport, tag)
    parts = _cut(x)
    if source is None and len(parts) > 1:
        raise UsageError(
            f"a message from any rank has 2**30 bytes at most, got {x.nbytes}: name the source, "
            "or send slices"
        )
    pieces = [_piece(transport, part, source, mpi_tag, receives=True) for part in parts]
    min_length = x.nbytes if exact or len(parts) > 1 else 0
    return Tagged(transport, pieces, x.nbytes, source, min_length)


def _cut(x: Array) -> list[Array]:
    """Cut an array's bytes into pieces of at most MESSAGE_BYTES; an empty array is one piece."""
    raw = x.reshape(-1).view(np.uint8)
    if raw.size <= MESSAGE_BYTES:
        return [raw]
    return [raw[start : start + MESSAGE_BYTES] for start in range(0, raw.size, MESSAGE_BYTES)]


def max_tag(transport: MpiTransport) -> int:
    """Return the largest tag that `send` and `receive` take."""
    return (transport.last_tag or _upper_bound_of_tags(transport.MPI)) - FIRST


@functools.cache
def _upper_bound_of_tags(MPI: Any) -> int:
    return int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB))


def _mpi_tag(transport: MpiTransport, tag: int) -> int:
    if not TO_ALL <= tag <= max_tag(transport):
        raise UsageError(f"a message has a tag from 0 to {max_tag(transport)} here, got {tag}")
    return transport.first_tag + FIRST + tag
