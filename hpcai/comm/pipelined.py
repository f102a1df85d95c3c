"""Collectives of several arrays in turn: while one array travels, the caller makes the next and uses the last.

Where ranks share memory, nothing travels: there the arrays are exchanged one by one.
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
    """What a stream needs of its communicator."""

    transport: Transport
    guard: CallGuard


Agree = Callable[[str, Array, Exception | None], None]
"""Compares a call's kind and array with those of the other ranks; all raise if they differ or if one has a problem."""


def allgather_each(comm: StreamComm, agree: Agree, arrays: Iterable[Array]) -> Iterator[Array]:
    """Over messages, as Communicator.allgather_each."""
    checked = _checked("allgather", _from_program(comm, arrays), comm, agree)
    yield from _guarded(comm, "allgather_each", ring.allgather_each(checked, comm.transport))


def exchange_each(comm: StreamComm, agree: Agree, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """Over messages, as Communicator.exchange_each."""

    def used(x: Array) -> Array:
        with comm.guard.of_program():
            return own(x)

    came = pairwise.alltoall_each(_checked("alltoall", _from_program(comm, arrays), comm, agree), comm.transport)
    yield from _guarded(comm, "exchange_each", ring.allgather_each(map(used, came), comm.transport))


def allgather_in_turn(comm: Collectives, arrays: Iterable[Array]) -> Iterator[Array]:
    """One `allgather` after the other, each yielded after the next array was taken, as over messages."""
    before = None
    for x in arrays:
        if before is not None:
            yield before
        before = comm.allgather(x)
    if before is not None:
        yield before


def exchange_in_turn(comm: Collectives, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """One `alltoall` and `allgather` after the other."""
    for x in arrays:
        yield comm.allgather(own(comm.alltoall(x)))


def _guarded(comm: StreamComm, what: str, running: Iterator[Array]) -> Iterator[Array]:
    comm.guard.enter(what)
    try:
        yield from running
    except GeneratorExit:  # who takes no more arrays leaves none half-way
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


# Messages of device arrays, and collectives of several in turn, by copies in the host's memory.


def through_host(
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
        yield _copy_back(taken.popleft(), there)


def _copy_back(x: Array, there: Array) -> Array:
    """Return `x` with the values that came; the array that came, if there was no need to copy."""
    if namespace(x) is np:
        return there
    copy_into(x, there)
    return x


class StagedSend:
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


class StagedReceive:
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
