"""The ranks that track state together, with the collectives that only tracking needs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TypeVar

import numpy as np

from hpcai.comm import votes
from hpcai.comm.pickles import picklable_error
from hpcai.core.text import counted
from hpcai.data.loading.ranks import CommunicatorRanks
from hpcai.run.tracked.tree import digest_of_all

T = TypeVar("T")


class StateRanks(CommunicatorRanks):
    """All methods are collective. `on_all` raises the same error on all ranks."""

    def on_all(self, work: Callable[[], T], activity: str = "") -> T:
        """As for a loader, but without a heartbeat, since a user's `state_dict` may call
        collectives.
        """
        if self.size == 1:
            return work()
        try:
            result = work()
        except Exception as error:
            rank, first_error = votes.first(self, (self.rank, picklable_error(error)))  # type: ignore[misc]
            if rank == self.rank:
                raise
            raise first_error from None
        if failure := votes.first(self, None):
            raise failure[1]
        return result

    def offsets(self, lengths: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return for each of these lengths its sum over the lower ranks, and over all ranks.

        Costs log P messages.
        """
        own = np.array(lengths, np.int64)
        sums = own.copy()
        received = np.empty_like(own)
        distance = 1
        while distance < self.size and own.size:
            messages = self.messages
            pending = []
            if self.rank >= distance:
                pending.append(messages.irecv(received, self.rank - distance))
            if self.rank + distance < self.size:
                pending.append(messages.isend(sums, self.rank + distance))
            for message in pending:
                message.wait()
            if self.rank >= distance:
                sums += received
            distance *= 2
        totals = self.comm.broadcast(sums.copy(), self.size - 1) if own.size else own
        return (sums - own).tolist(), totals.tolist()

    def difference(self, digests: Mapping[str, str]) -> str:
        """Name a path whose digest differs between rank 0 and another rank, and that rank; empty if
        there is none.
        """
        own = digest_of_all(digests)
        if not votes.any_true(self.comm, self.comm.broadcast_object(own) != own):
            return ""
        of_root = self.comm.broadcast_object(digests)
        paths = [path for path in {**of_root, **digests} if of_root.get(path) != digests.get(path)]
        if not paths:
            return votes.first(self.comm, "") or ""
        more = f" (as {counted(len(paths) - 1, 'more member')})" if paths[1:] else ""
        found = (
            f"{paths[0]}: expected the same on all ranks, got another value on rank {self.rank} "
            f"than on rank 0{more}"
        )
        return votes.first(self.comm, found) or ""

    def common(self, digests: Mapping[str, str]) -> set[str]:
        """Return the paths that have the same digest on all ranks."""
        return set(self.comm.allreduce_object(digests, _equal_items))


def _equal_items(a: Mapping[str, str], b: Mapping[str, str]) -> Mapping[str, str]:
    return {path: digest for path, digest in a.items() if b.get(path) == digest}
