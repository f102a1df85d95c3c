"""The report of ranks that make different calls.

It is collected along a tree, and names ranges of ranks.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from hpcai.comm.base import rank_lists
from hpcai.comm.base.protocols import Transport
from hpcai.comm.checking import checks
from hpcai.comm.launch import naming

MAX_SIDES = 16
"""The maximum number of different calls that a report shows."""


class Calls(NamedTuple):
    """The calls of some ranks.

    Attributes:
        sides: the world ranks by description of their call, for the first MAX_SIDES descriptions.
        key: the common key of these ranks; None if they differ.
        host_key: the same, but ignoring whether the array is on a GPU.
    """

    sides: dict[str, Sequence[int]]
    key: checks.Key | None
    host_key: checks.Key | None

    @property
    def differ_only_in_devices(self) -> bool:
        """Whether the ranks make the same call, but only some of them on a GPU."""
        return self.key is None and self.host_key is not None


def collect(transport: Transport, description: str, key: checks.Key) -> Calls:
    """Return the calls of all ranks. Collective."""
    world_rank = rank_lists.single(transport.ranks[transport.rank])
    local_call = Calls({description: world_rank}, key, checks.without_device(key))
    return transport.allreduce_object(local_call, _merge)


def report(calls: Calls, size: int) -> str:
    """Return the text of the error. size: the number of ranks."""
    sides = [f"{_name(ranks)}: {text}" for text, ranks in calls.sides.items()]
    unnamed = size - sum(map(len, calls.sides.values()))
    if unnamed:
        sides.append(f"the calls of {unnamed} more are not shown")
    return (
        f"ranks disagree in a collective. {'; '.join(sides)}. All ranks must make the same calls "
        "in the same order."
    )


def _name(ranks: Sequence[int]) -> str:
    """Name a few ranks one by one, and many by their ranges."""
    if len(ranks) <= checks.MAX_NAMED_RANKS:
        return checks.name_ranks(list(ranks))
    return naming.rank_ranges(ranks)


def _merge(lower: Calls, higher: Calls) -> Calls:
    sides = rank_lists.merged(lower.sides, higher.sides)
    return Calls(
        sides=dict(itertools.islice(sides.items(), MAX_SIDES)),
        key=lower.key if lower.key == higher.key else None,
        host_key=lower.host_key if lower.host_key == higher.host_key else None,
    )
