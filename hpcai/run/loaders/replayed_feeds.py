"""The feeds of iterables that cannot seek: a resume reads the epoch again up to its position.

That is a *replay*. A batch is fetched after the step before it, as in a plain loop. So only then is
it known whether that step was the epoch's last. A program that asks `run.ends_epoch` needs to know
earlier, and for it the feed *looks ahead*: it fetches the next batch, and keeps the present one.

A replay is compared with the checkpoint, since another order would repeat and skip samples.
wrapped_loaders.py restores what that order depends on.

Fetching early is not the default, since a generator may reuse its buffer or depend on the model.
"""

from __future__ import annotations

import contextlib
import sys
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

from hpcai.comm import votes
from hpcai.common.text import counted
from hpcai.errors import UsageError
from hpcai.run.job import Job
from hpcai.run.loaders import batch_contents
from hpcai.run.loaders.feeds import BatchFeed
from hpcai.run.loaders.loader_parts import is_data_loader
from hpcai.run.loaders.sample_indices import SampleIndices

# Not None, which a loader may yield as a batch.
END = object()  # the iterator has no more batches
_UNREAD = object()  # the next batch has not been fetched

_UNEVEN_ERROR = (
    "batches expected as many batches on all ranks, got only {:,} on one; give the loaders the "
    "same length, or give data='own' to end each epoch there and skip the other ranks' rest"
)

_OTHER_BATCHES = (
    "the loader gave other batches when this epoch was read again. Let their order follow from "
    "run.epoch alone, as with set_epoch(run.epoch) or random.Random(run.epoch).sample(batches, "
    "len(batches)), and give run.batches() the loader itself, not zip() or enumerate() of it"
)


class Replays:
    """What the replayed feeds of a run share.

    Attributes:
        looks_ahead: whether one of several ranks has asked for `ends_epoch`. The answer needs a
            vote, and the other ranks may not ask. So from then on all vote before each step.
        saved_digests: the checkpoint's result of `ReplayFeed.digests`.
    """

    looks_ahead = False
    saved_digests: Sequence[Any] = ()


class ReplayFeed(BatchFeed):
    """Any iterable, of which each rank has its own. The epoch ends when any rank has no more.

    `reason` says why the ranks do not divide it; it is empty if the program has declared the data
    as their own.
    """

    is_per_rank = True
    _indices: SampleIndices  # of the present pass

    def __init__(
        self, loader: Any, job: Job, start: tuple[int, int], replays: Replays, reason: str = ""
    ):
        super().__init__(loader, job)
        self._first_step, self._epoch = start
        self._key = str(self._first_step)  # a resume gives the same, and each loop another
        self._replays = replays
        self._reason = reason
        self._length = 0
        with contextlib.suppress(Exception):  # an iterable needs no length
            self._length = len(loader)
        # The shortest loader ends the epoch, since a step needs all ranks.
        self.steps = job.comm.allreduce(self._length, "min")
        if is_data_loader(loader):
            # `batch_size` is None if a batch sampler or the data set makes the batches.
            self.batch = self.size * (loader.batch_size or 0)
        self._iterator: Iterator[Any] | None = None
        self._present: Any = None
        self._next: Any = _UNREAD
        self._held_back: batch_contents.Contents = []  # what the look ahead has written
        self._is_last: bool | None = None  # by the ranks' vote before this step
        self._was_asked = self._is_replay = False

    def check_resumable(self, tracked: list[Any]) -> None:
        """Refuse a tracked or uneven loader, and say why the ranks do not divide this one."""
        name = type(self.loader).__name__
        is_list = isinstance(self.loader, Sequence)
        # The tracked state would restore a position, and the replay would then skip batches again.
        # A list has no position.
        if id(self.loader) in map(id, tracked) and not is_list:
            raise UsageError(
                f"batches expected a {name} that is not tracked, since it keeps the position "
                "itself; leave it out of track, or take its batches within run.steps"
            )
        if self._reason and self.steps and votes.any_true(self._comm, self._length > self.steps):
            raise UsageError(_UNEVEN_ERROR.format(self.steps))
        # A list on one rank loses nothing: there is nobody to divide it among, and no cost to skip.
        if self._reason and (self.size > 1 or not is_list):
            self._warn(
                f"run.batches() cannot shard this {name}, {self._reason}. Each rank trains on "
                "every batch that it loads, and a resume reads the finished batches again to skip "
                "them. If each rank loads its own data, in a repeatable order, give data='own' to "
                "confirm it. Otherwise pass a DataLoader of the same map-style dataset on all "
                "ranks."
            )

    def state(self) -> dict[str, Any]:
        """Return the epoch, and the number of its batches that each of the ranks has taken."""
        return {"epoch": self._epoch, "position": self.index, "setup": [self.size]}

    def digests(self) -> list[Any]:
        """Return the position, digests of the epoch's first batch and of the latest, and details.

        The latest is the one for the next step, so the program cannot have changed it.
        """
        if self._iterator is None:
            # Between two epochs a resume reads nothing again.
            return []
        place = f"{self._key} {self._epoch} {self.index}"
        fields = zip(self._first_fields, batch_contents.fields_of(self._next), strict=False)
        # A field that is equal in all batches, as a grid is, would fit any order.
        varying = [first + latest for first, latest in fields if first != latest]
        latest = batch_contents.digest_of(self._next)
        return [place, self._first_digest, latest, varying, self._indices.digests]

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, and note if they were other ones."""
        self._move_to(state["epoch"], state["position"])
        # Between two epochs a new order repeats or skips nothing.
        if not state["position"]:
            return
        ranks = state.get("setup", [self.size])[0]
        if ranks != self.size:
            self.loss = (
                f"each rank loads its own batches, and this epoch began on {counted(ranks, 'rank')}"
                f", not on {self.size:,}. Resume on as many ranks as before"
            )
        elif self._epoch != state["epoch"] or not self._has_same_samples():
            self.loss = _OTHER_BATCHES
        self.loss = votes.first(self._comm, self.loss)

    def _has_same_samples(self) -> bool:
        """Return whether a replay agrees with the checkpoint, but for random transforms."""
        saved = self._replays.saved_digests
        place, first, latest, fields, indices = self.digests()
        # The checkpoint has the digests of its latest loop only, and this may be an earlier one.
        if place not in saved or [first, latest] == saved[1:3]:
            return True
        saved_fields, saved_indices = saved[3:] or ([], [])
        if indices != saved_indices:
            return False
        if indices and all(indices):
            return True
        # A stream has no indices, but transforms leave some field alone, such as the labels.
        return any(field in saved_fields for field in fields)

    def take(self) -> tuple[Any, bool | None]:
        """Return the batch that `end_step` has fetched, or else begin an epoch. Collective."""
        if self._iterator is None:
            self._begin_pass()
        self.index += 1
        self._present = self._next
        self._next = _UNREAD
        # Some rank asks for `ends_epoch`, and the right answer needs a vote of all.
        if self._replays.looks_ahead:
            self._is_last = self._vote(self._look_ahead())
        return self._present, self._is_last

    def ends_epoch(self) -> bool:
        """Answer without a vote, by this rank's batches and the lengths of the others'."""
        # Only this rank may be asking, so it cannot vote here. The next vote tells the others. A
        # single rank needs no vote, and so goes on fetching early only when it is asked.
        self._was_asked = self.size > 1
        # A rank with a shorter loader ends the epoch at `steps`, although this one has more. Equal
        # lengths are not trusted, since `len` of a stream may be an estimate.
        return self._look_ahead() or self.index == self.steps < self._length

    def end_step(self) -> bool:
        """Fetch the next batch, unless a look ahead has. Collective."""
        # Dropped first, so that the feed does not keep a batch in memory while it loads the next.
        self._present = None
        if self._next is _UNREAD:
            self._fetch()
        elif self._held_back:
            # The step is over, so reused buffers get the next batch's values back.
            batch_contents.exchange(self._held_back)
            self._held_back = []
        is_last = self._vote(self._next is END) if self._is_last is None else self._is_last
        self._is_last = None
        if is_last:
            self._epoch += 1
            self.index = 0
            self.close()
        return is_last

    def close(self) -> None:
        """Drop the epoch's iterator and batches."""
        self._iterator = self._present = self._next = self._is_last = None
        self._held_back = []

    def _begin_pass(self) -> None:
        """Start the epoch's iterator, and fetch the first batch. Collective."""
        self._next, self._iterator = self._start_epoch()
        # All ranks raise, or those with a batch would wait in their step.
        if votes.any_true(self._comm, self._next is END):
            raise self._no_batch_error()
        self._first_digest = batch_contents.digest_of(self._next)
        self._first_fields = batch_contents.fields_of(self._next)

    def _fetch(self) -> None:
        with self._indices:
            self._next = next(self._iterator, END)  # type: ignore[arg-type]

    def _look_ahead(self) -> bool:
        """Return whether this rank has no further batch. The present one keeps its values."""
        # The program may ask twice in a step, or before the first batch.
        if self._next is _UNREAD and self._iterator is not None:
            is_safe = _overwrites_no_batch(self.loader)
            contents = [] if is_safe else batch_contents.contents_of(self._present)
            digest = "" if is_safe else batch_contents.digest_of(self._present)
            self._fetch()
            self._held_back = batch_contents.exchange(contents)
            # An object of an unknown class was not copied, and so cannot be put back.
            if digest and digest != batch_contents.digest_of(self._present):
                raise UsageError(
                    "ends_epoch reads one batch ahead and expected the present one to stay, but "
                    f"the loader has overwritten that {type(self._present).__name__}; yield a "
                    "copy, such as copy.deepcopy(batch)"
                )
        return self._next is END

    def _vote(self, has_no_more: bool) -> bool:
        """Return whether any rank has its last batch. Collective."""
        if self.size == 1:
            return has_no_more
        # One number carries both counts, since a second all-reduce would double an empty step.
        # At most `size` ranks can have ended, so `divmod` separates the two again.
        asking_weight = self.size + 1
        total = self._comm.allreduce(has_no_more + asking_weight * self._was_asked)
        if not total:
            return False
        asked, ended = divmod(total, asking_weight)
        self._replays.looks_ahead |= asked > 0
        if 0 < ended < self.size:
            if self._reason:
                raise UsageError(_UNEVEN_ERROR.format(self.index))
            self._warn(
                "The ranks have different numbers of batches, so an epoch ends after "
                f"{self.index:,} and skips the rest. To train on all samples, give every "
                "rank's loader the same length."
            )
        return ended > 0

    def _move_to(self, epoch: int, position: int) -> None:
        """Read and drop the first `position` batches of the present epoch. Collective."""
        # A feed that an earlier loop has left open reads on.
        if self._iterator is None:
            self._is_replay = True
            self._begin_pass()
            self._is_replay = False
        # The epoch may end before the position, if the data or the ranks have changed.
        while self._epoch == epoch and self.index < position:
            self.index += 1
            self._next = _UNREAD
            self.end_step()

    @abstractmethod
    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        """Return the first batch, and an iterator of the others."""


def _overwrites_no_batch(loader: Any) -> bool:
    """Return whether a look ahead needs no copy, which for images would slow down a GPU's step."""
    if type(loader) in (list, tuple, range):
        return True
    # Only PyTorch's own class is known; a subclass may do anything.
    if type(loader).__module__ != "torch.utils.data.dataloader":
        return False
    # Workers read ahead in a plain loop too, and PyTorch's own collation stacks into new tensors.
    is_stacked = loader.collate_fn is sys.modules["torch.utils.data"].default_collate
    return loader.num_workers > 0 or is_stacked
