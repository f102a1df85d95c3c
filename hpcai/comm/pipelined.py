"""Collectives on several arrays in turn, and messages of GPU arrays, which are staged in host memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from hpcai.comm.protocols import Collectives, Pending
from hpcai.core.xp import Array, copy_into, to_host


def allgather_in_turn(comm: Collectives, arrays: Iterable[Array]) -> Iterator[Array]:
    """Run one `allgather` after the other. Yield each array after taking the next."""
    previous = None
    for x in arrays:
        if previous is not None:
            yield previous
        previous = comm.allgather(x)
    if previous is not None:
        yield previous


def exchange_in_turn(comm: Collectives, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """Run `alltoall`, `own` and `allgather` on one array after the other."""
    for x in arrays:
        yield comm.allgather(own(comm.alltoall(x)))


class StagedSend:
    """A message in flight from a host copy of a GPU array. The copy is kept until it has been sent."""

    def __init__(self, send: Callable[[Array], Pending], x: Array):
        self._host_copy = to_host(x)
        self._request = send(self._host_copy)

    def wait(self) -> None:
        """Wait until the copy has been sent."""
        self._request.wait()

    def done(self) -> bool:
        """Return whether `wait` would return at once."""
        return self._request.done()


class StagedReceive:
    """A message that arrives in host memory; `wait` copies it to the GPU."""

    def __init__(self, receive: Callable[[Array], Any], x: Array):
        self._x, self._host_copy = x, np.empty(x.shape, x.dtype)
        self._request = receive(self._host_copy)

    def wait(self) -> None:
        """Return when the values are in the device array."""
        self._request.wait()
        copy_into(self._x, self._host_copy)

    def done(self) -> bool:
        """Return whether the message has arrived in host memory."""
        arrived: bool = self._request.done()
        return arrived

    def advance(self) -> bool:
        """Return `done()`, without checking the calling thread (see message.py)."""
        arrived: bool = self._request.advance()
        return arrived
