"""The feeds of iterables that cannot seek: a resume reads the epoch again up to its position.

That is a *replay*. A batch is fetched after the step before it, as in a plain loop. So only then is
it known whether that step was the epoch's last. A program that asks `run.ends_epoch` needs to know
earlier, and for it the feed *looks ahead*: it fetches the next batch, and keeps the present one.

Fetching early is not the default, since a generator may reuse its buffer or depend on the model.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from hpcai.comm import votes
from hpcai.common.log import advisory
from hpcai.errors import UsageError
from hpcai.run.job import Job
from hpcai.run.loaders import batch_contents
from hpcai.run.loaders.feeds import BatchFeed
from hpcai.run.loaders.loader_parts import (
    epoch_takers,
    is_data_loader,
    loaders_within,
    set_epoch,
    start_workers,
)
from hpcai.run.tracked import generators

# Not None, which a loader may yield as a batch.
END = object()  # the iterator has no more batches
_UNREAD = object()  # the next batch has not been fetched

MAX_FEEDS = 16
"""The latest loops whose epochs are remembered. A program may have a loop for each of its files."""

COMPARED_EPOCHS = 8
"""A loader that starts again repeats its first epochs, so later ones need no digest."""

_UNEVEN_ERROR = (
    "batches expected as many batches on all ranks, got only {:,} on one; give the loaders the "
    "same length, or give data='own' to end each epoch there and skip the other ranks' rest"
)

_EPOCH_AGAIN_WARNING = (
    "After the resume, an epoch has begun with the same batch as an earlier epoch. The "
    "loader may have started again, so that earlier orders repeat. Let the order follow from "
    "run.epoch alone: call set_epoch(run.epoch) or seed the loader's generator with it, and give "
    "run.batches() the loader itself, not zip() or enumerate() of it. If you meant that order, no "
    "action is needed."
)


class Replays:
    """What the replayed feeds of a run share.

    Attributes:
        looks_ahead: whether one of several ranks has asked for `ends_epoch`. The answer needs a
            vote, and the other ranks may not ask. So from then on all vote before each step.
        saved_digests: the checkpoint's result of `ReplayFeed.digests`.
        first_batches: by feed, the digests with which its first epochs began.
        saved_first_batches: the checkpoint's, of the feeds that have begun no epoch since.
    """

    def __init__(self) -> None:
        self.looks_ahead = False
        self.saved_digests: Sequence[str] = ()
        self.first_batches: dict[str, list[str]] = {}
        self.saved_first_batches: dict[str, list[str]] = {}
        self._restarted_feed = ""
        self._has_begun = False

    def seems_restarted(self, feed: str, digest: str) -> bool:
        """Note a new epoch's first batch. Return whether the resume has brought back an old one.

        No replay shows that, if the checkpoint lies between two epochs. A loader that does not
        shuffle always begins alike, so the answer waits until one of its epochs has differed.
        """
        saved = self.saved_first_batches.pop(feed, None)
        # A loop that is the first after the resume may have the loader of a finished one.
        finished = self.first_batches.values() if saved is None and not self._has_begun else ()
        # That loader has started again if this is its first epoch's batch, and later ones differed.
        is_shared = any(one[0] == digest != one[-1] for one in finished)
        self._has_begun = True
        # A digest that came several times is that of a loader which repeats itself anyway.
        if saved and saved.count(digest) == 1:
            self._restarted_feed = feed
        # Popped and added again, so that the limit drops the feeds that were used longest ago.
        digests = [*self.first_batches.pop(feed, ()), digest][:COMPARED_EPOCHS]
        self.first_batches = dict([*self.first_batches.items(), (feed, digests)][-MAX_FEEDS:])
        return is_shared or (feed == self._restarted_feed and len(set(digests)) > 1)


class ReplayFeed(BatchFeed):
    """Any iterable, of which each rank has its own. The epoch ends when any rank has no more.

    `reason` says why the ranks do not divide it; it is empty if the program has declared the data
    as their own.
    """

    is_per_rank = True

    def __init__(
        self, loader: Any, job: Job, start: tuple[int, int], replays: Replays, reason: str
    ):
        super().__init__(loader, job)
        self._comm = job.comm
        self._first_step, self._epoch = start
        self._key = str(self._first_step)  # a resume gives the same, and each loop another
        self._replays = replays
        self._reason = reason
        self._is_saved = job.folder is not None
        self._data_loaders = list(filter(is_data_loader, loaders_within(loader)))
        self._length = 0
        with contextlib.suppress(Exception):  # an iterable needs no length
            self._length = len(loader)
        # The shortest loader ends the epoch, since a step needs all ranks.
        self.steps = job.comm.allreduce(self._length, "min")
        self._seed = 0
        self._shuffling = []  # the samplers' own generators
        if is_data_loader(loader):
            # `batch_size` is None if a batch sampler or the data set makes the batches.
            self.batch = self.size * (loader.batch_size or 0)
        for inner in self._data_loaders:
            # The initial seed is the same after a restart; the generator's state is not.
            self._seed = generators.global_ones()["torch"].initial_seed()
            own: Any = getattr(inner.sampler, "generator", None)
            if hasattr(own, "initial_seed") and not reason:
                self._shuffling.append(own)
        # What the order depends on. The seed is rank 0's, since `state` must be equal on all ranks.
        self._setup = [self.size, job.comm.broadcast_object(str(self._seed))]
        self._first_digest = ""
        self._iterator: Iterator[Any] | None = None
        self._present: Any = None
        self._next: Any = _UNREAD
        self._held_back: batch_contents.Contents = []  # what the look ahead has written
        self._is_last: bool | None = None  # by the ranks' vote before this step
        self._was_asked = self._is_replay = False

    def check_resumable(self, is_tracked: bool) -> None:
        """Refuse a tracked or uneven loader, and say why the ranks do not divide this one."""
        name = type(self.loader).__name__
        is_list = isinstance(self.loader, Sequence)
        # The tracked state would restore a position, and the replay would then skip batches again.
        # A list has no position.
        if is_tracked and not is_list:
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
        return {"epoch": self._epoch, "position": self.index, "setup": self._setup}

    def digests(self) -> list[str]:
        """Return the position, and digests of the epoch's first batch and of the latest.

        The latest is the one for the next step, so the program cannot have changed it.
        """
        if self._iterator is None:
            # Between two epochs a resume reads nothing again.
            return []
        place = f"{self._key} {self._epoch} {self.index}"
        return [place, self._first_digest, batch_contents.digest_of(self._next)]

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, while the generators are as the program seeded them."""
        position = state["position"]
        # A state without a setup gets no warning.
        has_setup = self._has_setup(state.get("setup", self._setup))
        # Between two epochs a new order repeats or misses nothing.
        if position and not has_setup:
            self._warn(
                "PyTorch's seed or the number of ranks has changed since the checkpoint, and each "
                "rank loads its own batches. The rest of this epoch may repeat or miss samples. "
                "To avoid that, resume with the same torch.manual_seed() and as many ranks as "
                "before."
            )
        self._move_to(state["epoch"], position)
        # With another setup the batches are bound to differ, which the warning above has said.
        if position and has_setup:
            saved = [*self._replays.saved_digests]
            # The checkpoint has the digests of its latest loop only, and this may be an earlier
            # one.
            is_comparable = saved[:1] == [f"{self._key} {state['epoch']} {position}"]
            differs = is_comparable and saved != self.digests()
            self.replay_differs = votes.any_true(self._comm, differs)
        if self.replay_differs:  # its warning stands for the later epochs too
            self._replays.saved_first_batches.pop(self._key, None)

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
            self._next = next(self._iterator, END)  # type: ignore[arg-type]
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
        # The digests only serve a resume.
        if self._is_saved:
            digest = self._first_digest = batch_contents.digest_of(self._next)
            # A replay's first batch was noted before the checkpoint, and rightly comes again.
            may_restart = not (self._is_replay or self._follows_epoch())
            if may_restart and self._replays.seems_restarted(self._key, digest):
                self._warn(_EPOCH_AGAIN_WARNING)

    def _follows_epoch(self) -> bool:
        """Return whether the run or the program gives this pass its order, and not the loader.

        Such an order cannot start again by a restart, so an equal first batch needs no warning.
        """
        is_told = self._data_loaders or epoch_takers(self.loader)
        return bool(is_told) or isinstance(self.loader, Sequence)

    def _look_ahead(self) -> bool:
        """Return whether this rank has no further batch. The present one keeps its values."""
        # The program may ask twice in a step, or before the first batch.
        if self._next is _UNREAD and self._iterator is not None:
            is_safe = _overwrites_no_batch(self.loader)
            contents = [] if is_safe else batch_contents.contents_of(self._present)
            digest = "" if is_safe else batch_contents.digest_of(self._present)
            self._next = next(self._iterator, END)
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

    def _has_setup(self, setup: list[Any]) -> bool:
        """Return whether the ranks and the seed are the checkpoint's. WrapperFeed compares less."""
        return setup == self._setup

    def _move_to(self, epoch: int, position: int) -> None:
        """Go to an epoch, and read and drop its first `position` batches. Collective."""
        # In the feed's first epoch, the first start began its workers within the pass too.
        if epoch > self._epoch:
            start_workers(self._data_loaders, epoch)
        self._epoch = epoch
        # At position 0 `take` begins the pass. A feed that an earlier loop has left open reads on.
        if position and self._iterator is None:
            self._is_replay = True
            self._begin_pass()
            self._is_replay = False
        # The epoch may end before the position, if the data or the ranks have changed.
        while self._epoch == epoch and self.index < position:
            self.index += 1
            self._next = _UNREAD
            self.end_step()

    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        """Return the first batch, and an iterator of the others. A shuffle follows the epoch."""
        set_epoch(self.loader, self._epoch)
        with self._seeding():
            batches = iter(self.loader)
            # Still under the seed, since a sampler draws its shuffle only at the first batch.
            return next(batches, END), batches

    def _seeding(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which DataLoaders draw this epoch's order.

        The seed follows from the epoch alone, so a replay draws the same order whatever the steps
        have drawn. Other iterables see the program's generators, as in a plain loop.
        """
        if not self._data_loaders:
            return contextlib.nullcontext()
        seeds = [self._seed, *(generator.initial_seed() for generator in self._shuffling)]
        return generators.seeded(*seeds, self._first_step, self._epoch, others=self._shuffling)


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


class PreparedFeed(ReplayFeed):
    """A loader that accelerate has divided. It reads ahead itself, and its steps see its flags.

    The feed must not look ahead too: `end_of_dataloader` would be set one step early, and
    accelerate's gradient accumulation reads that flag.
    """

    def __init__(self, loader: Any, job: Job, start: tuple[int, int], replays: Replays):
        super().__init__(loader, job, start, replays, "")
        # accelerate keeps this generator equal on all ranks, and shuffles with it.
        shuffling = getattr(loader, "synchronized_generator", None)
        self._shuffling = [] if shuffling is None else [shuffling]
        # Without a batch sampler the data set makes the batches, whose size is unknown.
        if loader.batch_sampler is not None:
            with contextlib.suppress(AttributeError, TypeError):  # a sampler without a batch_size
                self.batch = loader.total_batch_size

    def from_state(self, state: dict[str, Any]) -> None:
        """Skip the batches that were taken, and warn if they end within an accumulation."""
        super().from_state(state)
        self._warn_within_accumulation()

    @advisory()
    def _warn_within_accumulation(self) -> None:
        """Warn of a resume within an accumulation: no checkpoint has `accelerator.step`."""
        if self.index % self.loader.gradient_state.num_steps:
            self._warn(
                "The run resumes in the middle of a gradient accumulation, but "
                "accelerator.accumulate() counts from 0 again, so the optimizer would step at "
                "other batches. Before that call, write `accelerator.step = run.batch_index`."
            )

    def end_step(self) -> bool:
        """Also tell accelerate if another rank's last batch has ended its loop."""
        is_last = super().end_step()
        # A loader that has reached its own end is no longer active, and must not end twice. This
        # rank's iterator may instead have been dropped before that end.
        if is_last and self.loader.gradient_state.active_dataloader is self.loader:
            self.loader.end()
        return is_last

    def _look_ahead(self) -> bool:
        """Read accelerate's flag, which its own read-ahead has set, and fetch nothing."""
        return self.loader.end_of_dataloader

    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        """Tell the loader itself too, or it would give its sampler its own count, from 0."""
        self.loader.set_epoch(self._epoch)
        return super()._start_epoch()
