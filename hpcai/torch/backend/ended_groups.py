"""Frees the communicators of ended groups, unless they hold messages that nobody has received.

MPI gives a freed communicator's context to a later one, which would then receive those messages.
Only all ranks together can tell whether there are any, and they do not wait for each other when a
group ends. They decide when they make the next default group.
"""

from __future__ import annotations

import collections
from typing import Any, NamedTuple

from hpcai.comm import Communicator

MAX_KEPT = 64
"""How many communicators wait for that decision.

Beyond it the oldest is freed: MPI allows about 2,000 at a time.
"""


class _EndedGroup(NamedTuple):
    """A group that has ended on this rank.

    Attributes:
        key: the group's name and ranks.
        balance: this rank's sends minus its receives.
    """

    key: tuple[str, tuple[int, ...]]
    transport: Any
    balance: int


_kept = collections.deque[_EndedGroup]()


def add(name: str, transport: Any, balance: int) -> None:
    """Take over the transport of a group that has ended on this rank."""
    if transport.dropping is not None:
        transport.dropping.detach()
    _kept.append(_EndedGroup((name, tuple(transport.ranks)), transport, balance))
    if len(_kept) > MAX_KEPT:
        _kept.popleft().transport.free()


def free_empty(world: Communicator) -> None:
    """Free the communicators without unreceived messages, and give up the others for good.

    Collective.
    """
    balances = collections.Counter[Any]()
    for group in _kept:
        balances[group.key] += group.balance
    unreceived = world.allreduce_object(balances, _add_counters)
    while _kept:
        group = _kept.popleft()
        is_encrypted = group.transport.route is not None  # a route's context is never used again
        if is_encrypted or unreceived[group.key] <= 0:
            group.transport.free()


def _add_counters(
    left: collections.Counter[Any], right: collections.Counter[Any]
) -> collections.Counter[Any]:
    """Return the sums by key. Counter's + would drop the negative ones."""
    total = left.copy()
    total.update(right)
    return total
