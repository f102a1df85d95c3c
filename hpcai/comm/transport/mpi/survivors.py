"""A transport among the surviving ranks, on an MPI communicator in which others may have failed.

If a rank fails while a communicator that includes it is being made, Open MPI (5.0.11) crashes on
all other ranks: it cancels the collectives of the failed rank's communicators, and the new
communicator has none yet. Ranks often fail within moments of each other, so a recovery makes no
communicator. `prepare` makes them in advance; each recovery takes the next, and the ranks agree on
it which ranks survive. Groups of the survivors share that communicator and separate their messages
by tags.

Only votes need a communicator of their own, namely the votes of the training ranks while there are
spare ranks. The training ranks are the first survivors. So `prepare` also makes a communicator of
the first N ranks, for each N at which spares may begin.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.comm.base import rank_lists
from hpcai.comm.base.protocols import Transport
from hpcai.comm.transport import splitting
from hpcai.comm.transport.mpi import library, reductions
from hpcai.comm.transport.mpi.transport import EXCHANGE_TAG, Family, MpiTransport
from hpcai.comm.transport.tls.route import Route
from hpcai.common.xp import Array

MAX_RECOVERIES = 8
"""The number of recoveries whose communicators are made in advance.

Later recoveries let MPI make theirs.
"""

VOTES = 31
"""The number of ranks whose survival one MPIX_Comm_agree decides, one bit each."""

TAG_BITS = 17
"""The number of low tag bits that a transport uses, below the bits of its number."""

GROUPS = 1 << 16
"""The first tag by which the members of a group agree on that number."""


class SurvivorTransport(MpiTransport):
    """A transport among the ranks that are left."""

    def __init__(
        self,
        comm: Any,
        members: Sequence[int],
        family: Family | None = None,
        ranks: Sequence[int] = (),
        number: int = 0,
        route: Route | None = None,
    ):
        """Make a transport on some ranks of `comm`.

        Args:
            members: its ranks in the communicator.
            number: must differ from that of every transport with a rank in common.
        """
        super().__init__(comm, family, ranks or range(len(members)), route)
        self.members = members
        self.first_tag = number << TAG_BITS
        self.last_tag = GROUPS - 1
        self.rank = members.index(comm.rank)
        self.size = len(members)

    def split(self, color: int | None, key: int) -> SurvivorTransport | None:
        """Split by messages, in which the ranks also agree on an unused transport number."""
        members = splitting.find_split(self, color, key).members
        number = 1 + self.allreduce_object(self.family.highest_number, max)
        self.family.highest_number = number
        return None if color is None else self._subgroup(members, number)

    def among(self, members: Sequence[int], tag: int) -> SurvivorTransport:
        """Make a group as `split` does, by messages among the members."""
        temporary = self._subgroup(members, 0)
        # Shift its tags so that its all-reduce, which uses EXCHANGE_TAG, gets the tag GROUPS + tag.
        temporary.first_tag = self.first_tag + GROUPS + tag - EXCHANGE_TAG
        self.family.highest_number = 1 + temporary.allreduce_object(self.family.highest_number, max)
        return self._subgroup(members, self.family.highest_number)

    def _subgroup(self, members: Sequence[int], number: int) -> SurvivorTransport:
        """Return a transport of these ranks on the same communicator, with the tags of `number`."""
        comm_ranks = [self.members[rank] for rank in members]
        ranks = rank_lists.take(self.ranks, members)
        subgroup = SurvivorTransport(self.comm, comm_ranks, self.family, ranks, number, self.route)
        subgroup.voters = self._voters(comm_ranks)
        return subgroup

    def _voters(self, comm_ranks: list[int]) -> Any:
        """Return a communicator whose survivors are exactly these ranks.

        Returns: None if there is none, as for most groups, which never vote.
        """
        if comm_ranks == self.members:
            return self.voters
        count = len(comm_ranks)
        if comm_ranks != self.members[:count]:
            return None
        voters = self.prefix_comms.get(self.members[count])
        if voters is not None:
            voters.Ack_failed()
        return voters

    def maximum_into(self, out: Array, x: Array) -> None:
        """Find the maximum by messages: MPI's collectives need all ranks of the communicator."""
        self._maximum_by_messages(out, x)

    def library_allreduce(self, x: Array, op: str) -> None:
        """Reduce without the library's collective, along the tree of Python values."""
        ufunc = {"max": np.maximum, "min": np.minimum, "prod": np.multiply}.get(op, np.add)

        def reduce(sent: Array) -> None:
            sent[...] = self.allreduce_object(sent, ufunc)

        reductions.reduce_by(reduce, x, op, self.size)

    def free(self) -> None:
        """Free only the requests, since other transports may use the communicator."""
        self.free_requests()


def prepare(transport: Transport, training: int) -> None:
    """Make the communicators for recoveries.

    Collective over all ranks, before any fails. training: how many ranks train.
    """
    if not isinstance(transport, MpiTransport) or isinstance(transport, SurvivorTransport):
        return
    while len(transport.reserves) < min(transport.size - 1, MAX_RECOVERIES):
        transport.reserves.append(transport.comm.Dup())
    for count in range(training, transport.size):
        if count not in transport.prefix_comms:
            color = 0 if transport.rank < count else transport.MPI.UNDEFINED
            transport.prefix_comms[count] = transport.comm.Split(color)


def shrink(transport: Transport) -> Transport:
    """Return a transport among the surviving ranks of `transport`, in their old order.

    All survivors call it, after `revoke`.
    """
    if not isinstance(transport, MpiTransport) or not transport.reserves:
        return transport.shrink()
    comm, *remaining = transport.reserves
    members = surviving_ranks(comm)
    route = transport.route_among(range(comm.size), "reserve")
    survivors = SurvivorTransport(comm, members, route=route)
    survivors.reserves = remaining
    survivors.prefix_comms = transport.prefix_comms
    return survivors


def surviving_ranks(comm: Any) -> list[int]:
    """Return the surviving ranks of a communicator, the same list on all of them.

    Collective over the survivors.
    """
    while True:
        comm.Ack_failed()
        failed = comm.Get_failed().Translate_ranks(None, comm.Get_group())
        # raised on all ranks if any had not acknowledged a failure
        with contextlib.suppress(library.load().Exception):
            survivors = []
            for start in range(0, comm.size, VOTES):
                survivors += _vote_on_survivors(comm, start, failed)
            return survivors


def _vote_on_survivors(comm: Any, start: int, failed: Sequence[int]) -> list[int]:
    """Return the ranks, among the VOTES ranks from `start` on, that no rank considers failed."""
    ranks = range(start, min(start + VOTES, comm.size))
    # MPIX_Comm_agree returns the bitwise and of all survivors' masks.
    alive_mask = comm.Agree(sum(1 << i for i, rank in enumerate(ranks) if rank not in failed))
    return [rank for i, rank in enumerate(ranks) if alive_mask >> i & 1]
