"""Names that released.txt promises, and that hpcai itself does not use."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

import numpy as np

from hpcai.comm.base.protocols import Pending
from hpcai.common.xp import Array, copy_into, namespace, to_host, to_library

MAX_PAUSE_S = 0.01
"""The longest time that a wait on hpcai's own connections goes without MPI progress."""


def through_host(
    arrays: Iterable[Array],
    run: Callable[..., Iterator[Array]],
    own: Callable[[Array], Array] | None = None,
) -> Iterator[Array]:
    """Call `run`, a collective on several arrays in turn, on host copies of GPU arrays.

    The results are copied back.

    own: the function that `run` applies to each received array (see Communicator.exchange_each). It
    gets an array of the same library as the sent array.
    """
    originals = deque[Array]()
    libraries = deque[Any]()

    def on_host() -> Iterator[Array]:
        for x in arrays:
            originals.append(x)
            libraries.append(namespace(x))
            yield to_host(x)

    def run_own(received: Array) -> Array:
        assert own is not None
        return to_host(own(to_library(received, libraries.popleft())))

    results = run(on_host()) if own is None else run(on_host(), run_own)
    for gathered in results:
        yield _copy_back(originals.popleft(), gathered)


def _copy_back(x: Array, gathered: Array) -> Array:
    """Return the GPU array `x` filled with the gathered values, or `gathered` for a host array."""
    if namespace(x) is np:
        return gathered
    copy_into(x, gathered)
    return x


class StagedSend:
    """A message in flight from a host copy of a GPU array, which is kept until it has been sent."""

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
        self._x = x
        self._host_copy = np.empty(x.shape, x.dtype)
        self._request = receive(self._host_copy)

    def wait(self) -> None:
        """Return when the values are in the device array."""
        self._request.wait()
        copy_into(self._x, self._host_copy)

    def done(self) -> bool:
        """Return whether the message has arrived in host memory."""
        return self._request.done()

    def advance(self) -> bool:
        """Return `done()`, without checking the calling thread (see message.py)."""
        return self._request.advance()


class AddressSpace(Protocol):
    """Memory that is accessed by address."""

    def view(self, address: int, shape: tuple[int, ...], dtype: Any) -> Array:
        """Return an array at an address."""

    def copy(self, to: int, source: int, nbytes: int) -> None:
        """Copy between addresses."""

    def scratch(self, nbytes: int) -> Any:
        """Return memory that is private to this rank; its `ptr` is the address."""


def on_root_in_thread(comm: Any, work: Callable[[], Any], late: str = "") -> Any:
    """As `comm.on_root(work, slow=True)`."""
    return comm.on_root(work, slow=True)


def alike(comm: Any, work: Callable[[], Any], *, slow: bool = False) -> Any:
    """As `comm.on_all(work)`."""
    return comm.on_all(work, slow=slow)
