"""Questions that all ranks answer together.

All are collective, and cost a rank O(log P) memory and messages. Use them instead of
`allgather_object`, which gives every rank P values.
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Hashable
from typing import Any, Protocol, TypeVar

from hpcai.comm.base import pickles
from hpcai.errors import HpcaiError, RankMismatch, UsageError

T = TypeVar("T")
Key = TypeVar("Key", bound=Hashable)


class Voters(Protocol):
    """The part of a communicator that a vote needs."""

    rank: int

    def allreduce_object(self, value: Any, combine: Callable[[Any, Any], Any]) -> Any:
        """As Communicator.allreduce_object."""


def all_true(comm: Voters, flag: object) -> bool:
    """Return whether `flag` is true on all ranks."""
    return comm.allreduce_object(bool(flag), operator.and_)


def any_true(comm: Voters, flag: object) -> bool:
    """Return whether `flag` is true on any rank."""
    return comm.allreduce_object(bool(flag), operator.or_)


def first(comm: Voters, value: T | None) -> T | None:
    """Return the lowest rank's value that is true, such as the first error; None if none is."""
    if not any_true(comm, value):  # the usual answer, for one short all-reduce
        return None
    candidate = (comm.rank, value) if value else None
    _, first_value = comm.allreduce_object(candidate, of_lower_rank)
    return first_value


def on_all(comm: Voters, work: Callable[[], T], same_error: bool = False) -> T:
    """Return this rank's result of `work`, or raise its error, or that of the lowest failed rank.

    same_error: a rank that has failed raises the lowest rank's error too, so that all ranks reach
        the same handler.
    """
    failure = None
    try:
        result = work()
    except Exception as error:
        if isinstance(error, HpcaiError | OSError):
            failure = first(comm, (comm.rank, pickles.picklable_error(error)))
        else:
            # a bug may have ended `work` between its collectives
            with contextlib.suppress(RankMismatch, UsageError):
                failure = first(comm, (comm.rank, pickles.error_of_rank(error, comm.rank)))
        if not same_error or failure is None or failure[0] == comm.rank:
            raise
    else:
        failure = first(comm, None)
        if failure is None:
            return result
    _, first_error = failure
    raise first_error


def distinct(comm: Voters, value: Key) -> dict[Key, int]:
    """Map the ranks' distinct values to the lowest rank that has each, in the order of ranks."""
    lowest_ranks = comm.allreduce_object({value: comm.rank}, _with_lowest_ranks)
    return dict(sorted(lowest_ranks.items(), key=operator.itemgetter(1)))


def of_lower_rank(a: tuple[int, T] | None, b: tuple[int, T] | None) -> tuple[int, T] | None:
    """Return whichever of two (rank, value) pairs has the lower rank. It is not collective."""
    if a is None or b is None:
        return a or b
    rank_a, _ = a
    rank_b, _ = b
    return a if rank_a < rank_b else b


def _with_lowest_ranks(a: dict[Key, int], b: dict[Key, int]) -> dict[Key, int]:
    merged = dict(a)
    for value, rank in b.items():
        merged[value] = min(rank, merged.get(value, rank))
    return merged
