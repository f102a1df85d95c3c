"""The ranks that track state together, with the collectives that only tracking needs.

Ranks compare state by *digests*, short hashes of its members, so that no array has to be sent.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np

from hpcai.comm import Communicator, votes
from hpcai.common.text import counted
from hpcai.run.tracked.tree import digest_of_all

T = TypeVar("T")


class StateRanks:
    """The ranks of a communicator. All methods are collective."""

    def __init__(self, comm: Communicator):
        self.comm = comm
        self.rank = comm.rank
        self.size = comm.size
        self._messages: Any = None  # a duplicate, whose messages cannot mix with the program's

    def on_all(self, work: Callable[[], T]) -> T:
        """Return this rank's result of `work`. If it fails anywhere, all raise the same error.

        With different errors the ranks could reach different handlers, and deadlock there.
        """
        return votes.on_all(self.comm, work, same_error=True)

    def offsets(self, lengths: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return for each of these lengths its sum over the lower ranks, and over all ranks.

        That tells a rank where its part lies in a checkpoint. It is a prefix sum by recursive
        doubling: log P messages for P ranks, where an all-gather would give each rank P rows.
        """
        local = np.array(lengths, np.int64)
        sums = local.copy()
        received = np.empty_like(local)
        distance = 1
        # Without lengths there is nothing to send. All ranks pass equally many, so all skip alike.
        while distance < self.size and local.size:
            self._messages = self._messages or self.comm.split(0)
            messages: Any = self._messages
            pending = []
            if self.rank >= distance:
                pending.append(messages.irecv(received, self.rank - distance))
            if self.rank + distance < self.size:
                pending.append(messages.isend(sums, self.rank + distance))
            for message in pending:
                message.wait()
            if self.rank >= distance:
                # Only after the wait, since the send reads `sums`.
                sums += received
            distance *= 2
        # The last rank's sums are the totals. Broadcast into a copy, since `sums` is still needed.
        totals = self.comm.broadcast(sums.copy(), self.size - 1) if local.size else local
        return (sums - local).tolist(), totals.tolist()

    def difference(self, digests: Mapping[str, str]) -> str:
        """Return a message about a path whose digest differs from rank 0's on some rank, or ""."""
        # The ranks nearly always agree, so one digest goes first. The whole dict is sent only to
        # name the path that differs.
        overall = digest_of_all(digests)
        if not votes.any_true(self.comm, self.comm.broadcast_object(overall) != overall):
            return ""
        on_root = self.comm.broadcast_object(digests)
        # Search the paths of both, since a member that one of the two ranks lacks differs too.
        paths = [path for path in {**on_root, **digests} if on_root.get(path) != digests.get(path)]
        message = ""
        if paths:
            message = (
                f"{paths[0]}: expected the same on all ranks, got another value on rank "
                f"{self.rank} than on rank 0"
            )
        if len(paths) > 1:
            message += f" (as {counted(len(paths) - 1, 'more member')})"
        # Ranks that equal rank 0 have no message of their own, but must raise the same error.
        return votes.first(self.comm, message) or ""

    def common(self, digests: Mapping[str, str]) -> set[str]:
        """Return the paths that have the same digest on all ranks.

        Per-rank state stores such arrays once, as the weights beside a BatchNorm's buffers.
        """
        return set(self.comm.allreduce_object(digests, _equal_items))


def _equal_items(a: Mapping[str, str], b: Mapping[str, str]) -> Mapping[str, str]:
    return {path: digest for path, digest in a.items() if b.get(path) == digest}
