"""The interfaces of a transport, and of the parts of a communicator that algorithms call.

A transport moves bytes between ranks. MpiTransport and ThreadTransport, in transport/, are the two.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from hpcai.comm.base.layout import NodeLayout
from hpcai.common.xp import Array

ALIGNMENT = 4096
"""Shared memory begins at a multiple of this many bytes: a page."""


class Pending(Protocol):
    """A send or receive in flight; the buffer belongs to the transport until `wait` returns."""

    def wait(self) -> Any:
        """Return when the buffer may be used again. For JAX, `irecv`'s result is a new array."""

    def done(self) -> bool:
        """Return whether `wait` would return at once."""


class Expected(Protocol):
    """A message whose array can be received only after its header has arrived."""

    header_here: Pending

    def take_array(self) -> None:
        """Start to receive the array, after its header has arrived."""


class Transport(Protocol):
    """Point-to-point messages, in order for each pair of ranks, and agreement on small values."""

    rank: int
    size: int
    ranks: Sequence[int]
    """The world rank of each rank, by which error messages name it."""
    timeout_s: float
    """The timeout of a wait for another rank, in seconds (see watchdog/timeouts.py)."""
    waiting_since: float
    """When this rank began to wait for a message, by time.monotonic(); 0 while it does not wait."""
    expected: dict[Any, list[Expected]]
    """Messages whose headers have not arrived, by transport, source and lane (see message.py)."""
    waited_s: float
    """Seconds that this rank has waited in `agree` for other ranks to arrive."""

    @property
    def in_flight(self) -> array[int] | None:
        """The count of messages in flight, which advance only in waits and in `progress`.

        None if messages advance by themselves.
        """

    def send(self, x: Array, to: int, lane: int = 0) -> Pending:
        """Start to send a contiguous array of at most 2**30 bytes.

        Messages are in order within a lane (0 to 15).
        """

    def receive(self, x: Array, source: int, lane: int = 0) -> Pending:
        """Start to receive into a contiguous array, which has as many bytes as the sender's.

        Flat uint8 may have more.
        """

    def progress(self) -> None:
        """Move the messages in flight, while this rank waits elsewhere."""

    def agree(self, key: Sequence[int]) -> bool:
        """Return, on all ranks, whether `key` (integers below 2**62) is the same on all ranks."""

    def exchange(self, value: Any) -> list[Any]:
        """Return every rank's `value` (small, pickled) in rank order, on all ranks."""

    def broadcast_object(self, value: Any, root: int = 0) -> Any:
        """Return the root's `value` on all ranks, without comparing calls (base/tree.py)."""

    def allreduce_object(self, value: Any, combine: Callable[[Any, Any], Any]) -> Any:
        """Return the ranks' combined values on all ranks, without comparing calls.

        With it the functions of votes.py work on transports too.
        """

    def split(self, color: int | None, key: int) -> Transport | None:
        """Return a transport among the ranks with the same color, ordered by (key, rank).

        Returns: None if color is None.
        """

    def among(self, members: Sequence[int], tag: int) -> Transport:
        """Return a transport among these ranks, in this order.

        Only the members call it, all with the same tag.
        """

    def node_color(self) -> int:
        """Return an integer that is equal on ranks that share memory."""

    def shared(self, bytes_per_rank: int) -> Array | None:
        """Return size * bytes_per_rank zeroed, aligned bytes that all ranks can address.

        Returns: None on all ranks if that is impossible.
        """

    def on_failure(self, release: Callable[[], None]) -> None:
        """Register `release`, to be called when this transport finds that a rank has failed."""

    def revoke(self) -> None:
        """End all ranks' waits on this transport with RankFailed.

        That includes the transports split from it that contain this rank. Only transports whose
        ranks may survive failures support it.
        """

    def shrink(self) -> Transport:
        """Return a transport among the surviving ranks, in their old order.

        All survivors call it, after `revoke`.
        """

    def grow(self, count: int, command: Sequence[str]) -> Transport:
        """Spawn `count` ranks with this command; return a transport of the old and new ranks."""

    def connect_all(self) -> None:
        """Exchange an empty message with every other rank.

        It follows `grow`, so that any rank can later report a failure to all.
        """

    def all_agree(self, fine: bool) -> bool:
        """Return, on all survivors, whether `fine` is True on all of them and no rank has failed.

        It works after `revoke` too.
        """

    def why_not_elastic(self, growing: bool) -> str:
        """Return why ranks cannot survive failures, or (`growing`) be spawned; "" if they can."""

    def serves_threads(self) -> bool:
        """Return whether any thread may use the transport, one at a time."""

    def describe(self) -> str:
        """Return the name and version of the library that moves the bytes."""


def is_encrypted(transport: Transport) -> bool:
    """Return whether the transport's messages travel over TLS (see transport/tls)."""
    return getattr(transport, "route", None) is not None


def start_expected(expected: dict[Any, list[Expected]]) -> None:
    """Start to receive the arrays whose headers have arrived, in order for each source and lane.

    Every wait for a message calls it, since the sender may wait until its array is received.
    """
    for channel in list(expected):
        start_channel(expected, channel)


def start_channel(expected: dict[Any, list[Expected]], channel: Any) -> None:
    """As `start_expected`, for the messages of one source and lane."""
    waiting = expected.get(channel)
    while waiting and waiting[0].header_here.done():
        waiting.pop(0).take_array()
    if not waiting:
        expected.pop(channel, None)


class Collectives(Protocol):
    """The collectives of a communicator that a reducer needs."""

    rank: int
    size: int

    def allreduce(
        self, x: Array, op: str = "sum", *, out: Any = None, algorithm: str = "auto"
    ) -> Any:
        """As Communicator.allreduce."""

    def allgather(self, x: Array, *, out: Any = None) -> Any:
        """As Communicator.allgather."""

    def alltoall(self, x: Array, *, out: Any = None) -> Any:
        """As Communicator.alltoall."""


class SplittableComm(Collectives, Protocol):
    """A communicator that can be split into smaller groups, for hierarchical algorithms."""

    transport: Transport
    layout: NodeLayout

    @property
    def shares_memory(self) -> bool:
        """As Communicator.shares_memory."""

    def reduce_scatter(self, x: Array, op: str = "sum") -> Array:
        """As Communicator.reduce_scatter."""

    def broadcast(self, x: Array, root: int = 0) -> Array:
        """As Communicator.broadcast."""

    def allgather_object(self, value: Any) -> list[Any]:
        """As Communicator.allgather_object."""

    def split(self, color: int | None, key: int | None = None) -> SplittableComm | None:
        """As Communicator.split."""

    def split_by_node(self) -> SplittableComm:
        """As Communicator.split_by_node."""
