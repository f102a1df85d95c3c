"""A transport among ranks that live, on a communicator of MPI of which other ranks may have failed.

If a rank fails while others make a communicator with it, Open MPI (5.0.11) crashes in all of them: it ends the collectives of all
communicators of the failed rank, and one that is being made has none yet. Ranks often fail within moments of one another, so a
recovery makes no communicator. They are made before; each recovery takes the next one, on which the ranks agree who lives. Groups
of these ranks share it, and tell their messages apart by tags.

Agreements alone want a communicator: those of the ranks that train beside spare ranks. They are the first that live. So there are
communicators of the first N ranks too, for each N at which spare ranks may begin.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.comm.protocols import Transport
from hpcai.comm.transport.mpi import library, reductions
from hpcai.comm.transport.mpi.requests import AGREEMENT
from hpcai.comm.transport.mpi.transport import EXCHANGE_TAG, Family, MpiTransport, ranks_of_color
from hpcai.core.xp import Array

MOST_RECOVERIES = 8
"""For so many recoveries communicators are made before. Later ones have MPI make theirs."""

VOTES = 31
"""Of so many ranks one agreement tells whether they live."""

TAG_BITS, GROUPS, AGREEING_TAG = 17, 1 << 16, 31997
"""The bits of a tag that a transport has for itself, below its number; the first of the tags by which members of a group find
such a
number; the tag of messages that compare calls.
"""


class SurvivorTransport(MpiTransport):
    """See above."""

    def __init__(
        self, comm: Any, members: Sequence[int], family: Family | None = None, ranks: Sequence[int] = (), number: int = 0
    ):
        """members: its ranks in the communicator; number: which no other transport has that shares ranks with this one."""
        super().__init__(comm, family, ranks or range(len(members)))
        self.members, self.first_tag, self.last_tag = members, number << TAG_BITS, GROUPS - 1
        self.rank, self.size = members.index(comm.rank), len(members)
        self._came = np.empty_like(self._seen)

    def split(self, color: int | None, key: int) -> SurvivorTransport | None:
        """One exchange, in which the ranks also find a number that none of them has used."""
        told = self.exchange((color, key, self.family.numbers))
        self.family.numbers = 1 + max(numbers for *_, numbers in told)
        return None if color is None else self._part(ranks_of_color(told, color), self.family.numbers)

    def among(self, members: Sequence[int], tag: int) -> SurvivorTransport:
        """As `split`, by messages among the members."""
        meeting = self._part(members, 0)
        meeting.first_tag = self.first_tag + GROUPS + tag - EXCHANGE_TAG
        self.family.numbers = 1 + max(meeting.exchange(self.family.numbers))
        return self._part(members, self.family.numbers)

    def _part(self, members: Sequence[int], number: int) -> SurvivorTransport:
        there, ranks = ([known[rank] for rank in members] for known in (self.members, self.ranks))
        made = SurvivorTransport(self.comm, there, self.family, ranks, number)
        made.voters = self._voters(there)
        return made

    def _voters(self, there: list[int]) -> Any:
        """A communicator of whose ranks just these live; None if there is none, as for most groups, which agree on nothing."""
        if there == self.members:
            return self.voters
        found = self.first.get(self.members[len(there)]) if there == self.members[: len(there)] else None
        if found is not None:
            found.Ack_failed()
        return found

    def maximum_into(self, out: Array, x: Array) -> None:
        """Each rank hears of 1, 2, 4, ... others, as MPI's collectives want all ranks of the communicator."""
        came, step = self._came[: x.size], 1
        out[...] = x
        while step < self.size:
            sent = self._start(self.comm.Send_init, out, (self.rank + step) % self.size, AGREEING_TAG, AGREEMENT)
            self._start(self.comm.Recv_init, came, (self.rank - step) % self.size, AGREEING_TAG, AGREEMENT).wait()
            sent.wait()
            np.maximum(out, came, out=out)
            step *= 2

    def library_allreduce(self, x: Array, op: str) -> None:
        """Without the library: each rank reduces the arrays of all."""
        verb = {"max": np.maximum, "min": np.minimum}.get(op, np.add)

        def reduce(sent: Array) -> None:
            sent[...] = verb.reduce(self.exchange(sent))

        reductions.reduce_by(reduce, x, op, self.size)

    def free(self) -> None:
        """Free the requests; the communicator may have other transports."""
        self.free_requests()


def prepare(transport: Transport, training: int) -> None:
    """Make communicators for recoveries. Collective over all ranks, none of which has failed; the first `training` ones train."""
    if not isinstance(transport, MpiTransport) or isinstance(transport, SurvivorTransport):
        return
    transport.reserves += [transport.comm.Dup() for _ in range(len(transport.reserves), min(transport.size - 1, MOST_RECOVERIES))]
    for count in sorted(set(range(training, transport.size)) - set(transport.first)):
        transport.first[count] = transport.comm.Split(0 if transport.rank < count else transport.MPI.UNDEFINED)


def shrink(transport: Transport) -> Transport:
    """A transport among the ranks of `transport` that live, in their old order. All of them call it, after `revoke`."""
    if not isinstance(transport, MpiTransport) or not transport.reserves:
        return transport.shrink()
    comm, *left = transport.reserves
    made = SurvivorTransport(comm, surviving_ranks(comm))
    made.reserves, made.first = left, transport.first
    return made


def surviving_ranks(comm: Any) -> list[int]:
    """The ranks of a communicator that live, the same on all of them. Collective over them."""
    while True:
        comm.Ack_failed()
        failed = comm.Get_failed().Translate_ranks(None, comm.Get_group())
        with contextlib.suppress(library.load().Exception):  # on all ranks, if one of them had not noted a failure
            return [rank for start in range(0, comm.size, VOTES) for rank in _agreed(comm, start, failed)]


def _agreed(comm: Any, start: int, failed: Sequence[int]) -> list[int]:
    """Of VOTES ranks from `start` on those that no rank takes for failed."""
    ranks = range(start, min(start + VOTES, comm.size))
    votes = comm.Agree(sum(1 << i for i, rank in enumerate(ranks) if rank not in failed))
    return [rank for i, rank in enumerate(ranks) if votes >> i & 1]
