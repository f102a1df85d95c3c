"""What a run needs to know of its state.

These are protocols, so that saving and recovery need not know of models. tracked/ implements them
for `Run.track`, and so do the trainer, rl and recommend, which have formats of their own.

A *shard* is one node's file of a checkpoint, and the *manifest* lists the shards and arrays. An
`ArrayRun` is a contiguous piece of an array.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, runtime_checkable

from hpcai.checkpoint.contents import Manifest
from hpcai.checkpoint.shards import ArrayRun
from hpcai.comm import Communicator
from hpcai.common.xp import Array


class Copier(Protocol):
    """Copies arrays to host memory while a GPU goes on computing."""

    def pin(self, buffer: Array | None) -> None:
        """Page-lock this buffer, which asynchronous copies from a GPU need."""

    def copying(self) -> AbstractContextManager[Callable[[Array, Array], None]]:
        """Return a context that yields a function copy(into, x).

        The copies are only queued, so that the next step can start.
        """

    def waiter(self) -> Callable[[], None]:
        """Return a function, for any thread, that waits until the copies are in the buffer.

        The checkpoint thread calls it before writing, so that the training thread need not wait.
        """


class Capture(NamedTuple):
    """A rank's part of one checkpoint.

    Attributes:
        manifest: without shards, which are known only once written. Only rank 0's is used.
        runs: what this rank writes. They are copied before the next step changes them.
        layout: the index of this rank's flat layout in the manifest.
        sparse: whether runs that are mostly 0, as after pruning, get a bitmask to save space.
        copier: None copies synchronously.
    """

    manifest: Manifest
    runs: Sequence[ArrayRun]
    layout: int = 0
    sparse: bool = False
    copier: Copier | None = None


class RunState(Protocol):
    """State that a run saves."""

    def capture(self, step: int) -> Capture:
        """Return this rank's part of the checkpoint after `step` steps. Collective.

        Raises: on all ranks or on none, since the saver's collectives follow.
        """


@runtime_checkable
class RecoverableState(RunState, Protocol):
    """State with which `Run.repeat` survives failed ranks."""

    def remember(self) -> None:
        """Keep a copy of the present state, in place of the last copy. Not collective.

        It is called before each step, since a failure may leave a step's changes half made.
        """

    def recover(self, comm: Communicator, survivors: Sequence[int]) -> None:
        """Return to the remembered state, on other ranks. Collective over `comm`.

        If another rank fails meanwhile, the call is made again with fewer ranks, so it must leave
        the copy as it is.

        Args:
            survivors: for each rank of `comm`, the rank that it had when it remembered.
        Raises: RanksLost, on all ranks, if the failed ranks had the only copy of some state.
        """
