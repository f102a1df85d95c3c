"""Messages of device arrays, and collectives of several in turn, by copies in the host's memory."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np

from hpcai.comm.protocols import Pending
from hpcai.core.xp import Array, copy_into, namespace, to_host, to_library


def each(
    arrays: Iterable[Array], run: Callable[..., Iterator[Array]], own: Callable[[Array], Array] | None = None
) -> Iterator[Array]:
    """Call `run`, a collective of several arrays in turn, with copies of device arrays, and copy its results back into them.

    own: what `run` calls with each array that came (see Communicator.exchange_each); it gets an array of the library of the one
    that was sent.
    """
    taken, sent = deque[Array](), deque[Any]()

    def on_host() -> Iterator[Array]:
        for x in arrays:
            taken.append(x)
            sent.append(namespace(x))
            yield to_host(x)

    def owned(came: Array) -> Array:
        assert own is not None
        return to_host(own(to_library(came, sent.popleft())))

    for there in run(on_host()) if own is None else run(on_host(), owned):
        yield back(taken.popleft(), there)


def back(x: Array, there: Array) -> Array:
    """Return `x` with the values that came; the array that came, if there was no need to copy."""
    if namespace(x) is np:
        return there
    copy_into(x, there)
    return x


class Leaving:
    """A message under way from a copy, which is kept until it has left."""

    def __init__(self, send: Callable[[Array], Pending], x: Array):
        self._there = to_host(x)
        self._going = send(self._there)

    def wait(self) -> None:
        """Return when the copy has left."""
        self._going.wait()

    def done(self) -> bool:
        """True if `wait` would return at once."""
        return self._going.done()


class Landing:
    """A message that comes into the host's memory; `wait` copies it to the device."""

    def __init__(self, receive: Callable[[Array], Any], x: Array):
        self._x, self._there = x, np.empty(x.shape, x.dtype)
        self._coming = receive(self._there)

    def wait(self) -> None:
        """Return when the values are in the device array."""
        self._coming.wait()
        copy_into(self._x, self._there)

    def done(self) -> bool:
        """True if the message is here."""
        here: bool = self._coming.done()
        return here

    def advance(self) -> bool:
        """`done`, without the check who calls (see message.py)."""
        here: bool = self._coming.advance()
        return here
