"""Collectives of several arrays in turn: while one array travels, the caller makes the next and uses the last.

Where ranks share memory, nothing travels: there the arrays are exchanged one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Protocol

from hpcai.comm import checks
from hpcai.comm.algorithms import pairwise, ring
from hpcai.comm.collectives import Collectives
from hpcai.comm.guard import Door
from hpcai.comm.protocols import Wire
from hpcai.core.xp import Array


class Caller(Collectives, Protocol):
    """What a stream needs of its communicator."""

    wire: Wire
    door: Door


Agree = Callable[[str, Array, Exception | None], None]
"""Compares a call's kind and array with those of the other ranks; all raise if they differ or if one has a problem."""


def allgather_each(comm: Caller, agree: Agree, arrays: Iterable[Array]) -> Iterator[Array]:
    """Over messages, as Communicator.allgather_each."""
    checked = _checked("allgather", _made(comm, arrays), comm, agree)
    yield from _inside(comm, "allgather_each", ring.allgather_each(checked, comm.wire))


def exchange_each(comm: Caller, agree: Agree, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """Over messages, as Communicator.exchange_each."""

    def used(x: Array) -> Array:
        with comm.door.of_program():
            return own(x)

    came = pairwise.alltoall_each(_checked("alltoall", _made(comm, arrays), comm, agree), comm.wire)
    yield from _inside(comm, "exchange_each", ring.allgather_each(map(used, came), comm.wire))


def allgathered(comm: Collectives, arrays: Iterable[Array]) -> Iterator[Array]:
    """One `allgather` after the other, each yielded after the next array was taken, as over messages."""
    before = None
    for x in arrays:
        if before is not None:
            yield before
        before = comm.allgather(x)
    if before is not None:
        yield before


def exchanged(comm: Collectives, arrays: Iterable[Array], own: Callable[[Array], Array]) -> Iterator[Array]:
    """One `alltoall` and `allgather` after the other."""
    for x in arrays:
        yield comm.allgather(own(comm.alltoall(x)))


def _inside(comm: Caller, what: str, running: Iterator[Array]) -> Iterator[Array]:
    comm.door.enter(what)
    try:
        yield from running
    except GeneratorExit:  # who takes no more arrays leaves none half-way
        raise
    except BaseException as error:
        comm.door.failed(error)
        raise
    finally:
        comm.door.leave()


def _made(comm: Caller, arrays: Iterable[Array]) -> Iterator[Array]:
    with comm.door.of_program():
        yield from arrays


def _checked(kind: str, arrays: Iterable[Array], comm: Caller, agree: Agree) -> Iterator[Array]:
    for i, x in enumerate(arrays):
        problem = checks.array_problem(kind, x, "") or checks.rows_problem(kind, x, comm.size)
        if i == 0:
            agree(kind, x, problem)
        elif problem is not None:
            comm.door.agreed(problem)
            raise problem
        yield x
