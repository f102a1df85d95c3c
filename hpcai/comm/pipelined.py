"""Collectives on several arrays in turn: while one array is in flight, the caller computes the next and uses the previous.

Ranks that share memory have nothing in flight and exchange the arrays one by one. Without shared memory, GPU arrays are staged in
host memory, both for these collectives and for point-to-point messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Protocol

import numpy as np

from hpcai.comm import checks
from hpcai.comm.algorithms import pairwise, ring
from hpcai.comm.guard import CallGuard
from hpcai.comm.protocols import Collectives, Pending, Transport
from hpcai.core.xp import Array, copy_into, namespace, to_host, to_library


class StreamComm(Collectives, Protocol):
    """The part of a communicator that a stream of arrays uses."""

    transport: Transport
    guard: CallGuard


Agree = Callable[[str, Array, Exception | None], None]
"""Compares a call's kind and array across the ranks; all ranks raise if they differ or if any rank has a problem."""


def allgather_each(comm: StreamComm, agree: Agree, arrays: Iterable[Array]) -> Iterator[Array]:
    """Run Communicator.allgather_each over messages."""
    checked = _checked("allgather", _from_program(comm, arrays), comm, agree)
    yield from _guarded(comm, "allgather_each", ring.allgather_each(checked, comm.transport))


def exchange_each(comm: StreamComm, agree: Agree, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """Run Communicator.exchange_each over messages."""

    def run_own(x: Array) -> Array:
        with comm.guard.of_program():
            return own(x)

    received = pairwise.alltoall_each(_checked("alltoall", _from_program(comm, arrays), comm, agree), comm.transport)
    yield from _guarded(comm, "exchange_each", ring.allgather_each(map(run_own, received), comm.transport))


def allgather_in_turn(comm: Collectives, arrays: Iterable[Array]) -> Iterator[Array]:
    """Run one `allgather` after the other. Yield each array after taking the next, as over messages."""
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


def _guarded(comm: StreamComm, call_name: str, running: Iterator[Array]) -> Iterator[Array]:
    comm.guard.enter(call_name)
    try:
        yield from running
    except GeneratorExit:  # a caller that stops iterating has not left a collective half-way
        raise
    except BaseException as error:
        comm.guard.failed(error)
        raise
    finally:
        comm.guard.leave()


def _from_program(comm: StreamComm, arrays: Iterable[Array]) -> Iterator[Array]:
    with comm.guard.of_program():
        yield from arrays


def _checked(kind: str, arrays: Iterable[Array], comm: StreamComm, agree: Agree) -> Iterator[Array]:
    for i, x in enumerate(arrays):
        problem = checks.array_problem(kind, x, "") or checks.rows_problem(kind, x, comm.size)
        if i == 0:
            agree(kind, x, problem)
        elif problem is not None:
            comm.guard.agreed(problem)
            raise problem
        yield x


def through_host(
    arrays: Iterable[Array], run: Callable[..., Iterator[Array]], own: Callable[[Array], Array] | None = None
) -> Iterator[Array]:
    """Call `run`, a collective on several arrays in turn, with host copies of GPU arrays, and copy its results back.

    own: the function that `run` applies to each received array (see Communicator.exchange_each). It gets an array of the same
    library as the sent array.
    """
    taken, libraries = deque[Array](), deque[Any]()

    def on_host() -> Iterator[Array]:
        for x in arrays:
            taken.append(x)
            libraries.append(namespace(x))
            yield to_host(x)

    def run_own(received: Array) -> Array:
        assert own is not None
        return to_host(own(to_library(received, libraries.popleft())))

    for gathered in run(on_host()) if own is None else run(on_host(), run_own):
        yield _copy_back(taken.popleft(), gathered)


def _copy_back(x: Array, gathered: Array) -> Array:
    """Return the GPU array `x`, filled with the gathered values; for a host array return `gathered` itself."""
    if namespace(x) is np:
        return gathered
    copy_into(x, gathered)
    return x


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
