"""Restores what the order of a replayed loader depends on. loader_parts.py has the terms.

A pass over a wrapper, such as Fabric's, is that of a plain loop: the program's calls and seeds
arrive unchanged. The checkpoint has what the pass began with, so that a resume can repeat it.

Seeds of the run's would be simpler, but would replace the program's own: a curriculum would begin
again, and two loaders with equal generators would lose their pairs. A *replay* reads the finished
batches of the checkpoint's pass again.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import itertools
import weakref
from collections.abc import Iterable, Iterator, Mapping
from numbers import Integral
from typing import Any

from hpcai.comm import votes
from hpcai.run.job import Job
from hpcai.run.loaders import batch_contents, epoch_calls
from hpcai.run.loaders.loader_parts import (
    CounterPart,
    EpochPart,
    GeneratorPart,
    LoaderPart,
    attributes_of,
    count_of,
    epoch_of,
    epoch_takers,
    generators_of,
    has_workers,
    is_data_loader,
    loaders_within,
    namespaces_of,
    samplers_of,
    set_epoch,
    start_workers,
)
from hpcai.run.loaders.pass_rules import LOST_SHUFFLE, OUTER_EPOCH, PLAIN, SEEDED, CorrectedPass
from hpcai.run.loaders.replayed_feeds import END, ReplayFeed, Replays
from hpcai.run.loaders.sample_indices import SampleIndices
from hpcai.run.tracked import arrays, generators

PREPARED_LOADER = ("accelerate.data_loader", "DataLoaderStateMixin")

MAX_FEEDS = 16
"""The latest loops whose passes are remembered. A program may have a loop for each of its files."""

MAX_PARTS = 1024
"""The latest parts that are known. Some cannot be weakly referenced, and so never seem dead."""

_SHUFFLE_ONLY = "DistributedSampler.set_epoch"

_UNSEEN_WARNING = (
    "run.batches() cannot tell whether your code has called set_epoch() of the {0} within the "
    "wrapped DataLoader, and leaves it alone. It may then repeat an earlier epoch's order. Before "
    "run.batches(), call set_epoch(run.epoch) on the {0}. If you do, no action is needed."
)

_REPLACED_WARNING = (
    "run.batches() calls set_epoch() of the {0} within the wrapped DataLoader with the run's "
    "epoch, since your code does not. That would replace a number that you gave it once, before "
    "the first epoch: to keep one, give it in each epoch. Otherwise no action is needed."
)

_COUNTS_AGAIN_WARNING = (
    "The wrapper of the DataLoader gives set_epoch() a number that an earlier epoch had, so the "
    "order of that epoch may come again. If the wrapper counts its own loops, let it call "
    "set_epoch(run.epoch) instead. If you meant that number, no action is needed."
)

_BEGINS_AGAIN_WARNING = (
    "The resume has continued the loader's counter {0}, but your code seems to start it again in "
    "each epoch. So the first epoch after the resume had another count than without a restart. "
    "Derive the count from run.epoch."
)

_LOST_COUNT = (
    "the wrapper of the DataLoader has lost its count: it called set_epoch({0}) in an epoch that "
    "had {1}, so later epochs would get earlier numbers. Keep the count in an attribute of the "
    "wrapper"
)

_KEPT_ITERATOR = (
    "The loader reads on in the iterator of the epoch before, whose position no checkpoint holds. "
    "Pass that iterator itself to one loop, as in run.batches(iterator, steps=N)"
)

_PLAIN_ITERATORS = ("builtins", "itertools", "torch.utils.data.dataloader")
"""The modules whose iterators cannot be rewound, unlike a file or a prefetcher."""


@dataclasses.dataclass
class PassRecord:
    """What a checkpoint holds of a feed's latest pass.

    Attributes:
        has_workers: for each DataLoader, whether its persistent workers ran at the start.
        streams: the states of the global generators at the start, until the pass ends.
        seed, settings: PyTorch's seed, and a digest of the loader's attributes; see IterableFeed.
    """

    parts: list[Any]
    has_workers: list[bool]
    streams: dict[str, Any]
    seed: str = ""
    settings: str = ""


class WrapperHistory(Replays):
    """What the feeds of a run share, with the latest pass of each wrapper. Nothing is collective.

    Attributes:
        stored_rule: the rule by which the checkpoint's epoch began (pass_rules.py).
        rule: the rule by which the open pass is made, and by which a resume must finish it.
        records, saved: by feed, the latest pass of this start and of the checkpoint.
        open: the feed whose pass has begun and not ended.
        longest_pass: the most steps that a pass has had, in any start.
        iterators: those that the latest loader with any has held.
    """

    stored_rule = rule = PLAIN
    open: WrapperFeed | None = None
    longest_pass = 0
    _is_calling = False

    def __init__(self) -> None:
        self.iterators: list[Any] = []
        self.records: dict[str, PassRecord] = {}
        self.saved: dict[str, PassRecord] = {}
        self._parts: dict[tuple[int, str], Any] = {}  # by their object's id, and their kind
        self._unwatched_names: set[str] = set()

    def resume(self, saved: Mapping[str, Any], has_same_ranks: bool) -> None:
        """Take a result of `state`."""
        for feed, fields in saved.items():
            record = self.saved[feed] = PassRecord(**fields)
            record.parts = [LoaderPart(**part) for part in record.parts]
            if not has_same_ranks:  # another rank's generators would repeat its numbers
                record.streams = {}
                record.seed = ""
                # Only a generator's value is bytes; a stored part has no class that could tell.
                record.parts = [part for part in record.parts if type(part.start) is not bytes]
            # `watch_saved` finds the classes by these names, before the run sees their objects.
            self._unwatched_names |= {part.kind for part in record.parts}

    def watch_saved(self) -> None:
        """Observe `set_epoch` in the classes of the checkpoint's parts, from the first loop on.

        The program calls it before it passes the loader. The first start saw no call before its
        first loop either, and both starts must judge alike.
        """
        if self._unwatched_names:
            epoch_calls.watch_named(self._unwatched_names, self.after_call, object)
            self._unwatched_names = set()

    def state(self) -> dict[str, Any]:
        """Return what this rank's part of a checkpoint holds."""
        if self.open:
            # The wrapper may have made a counter since its pass began.
            self.open.find_parts()
        for part in self.live_parts():
            part.now = part.read()
        # Saved passes that this start has not reached stay, for a resume after the next preemption.
        records = [*self.saved.items(), *self.records.items()][-MAX_FEEDS:]
        return {feed: dataclasses.asdict(record) for feed, record in records}

    def part_of(self, cls: type, target: Any, kind: str = "") -> Any:
        """Return the part for an object or its counter. Loops that share the object share it."""
        kind = kind or type(target).__name__
        part = self._parts.get((id(target), kind))
        # A new object may have the id of one that was freed.
        if part is None or part.target() is not target:
            part = self._parts[id(target), kind] = cls(kind)
            part.target = lambda: target
            with contextlib.suppress(TypeError):  # the run should keep no finished dataset alive
                part.target = weakref.ref(target)
        return part

    def live_parts(self, cls: type = LoaderPart) -> list[Any]:
        """Return the parts of a class that have had a pass, and forget those of dropped objects."""
        for key, part in [*self._parts.items()]:  # a copy, since any thread may call `set_epoch`
            if part.target() is None or len(self._parts) > MAX_PARTS:
                del self._parts[key]
        # `after_call` makes a part for any object of a watched class, also one outside all
        # wrappers.
        return [part for part in [*self._parts.values()] if part.feed and isinstance(part, cls)]

    def after_call(self, target: Any, epoch: Any) -> None:
        """Note a call of `set_epoch`.

        The run's own calls do not count, or it would take them for the program's and stop making
        them.
        """
        part = self.part_of(EpochPart, target)
        if epoch is epoch_calls.ASSIGNED_FIRST:
            part.is_new = True
            return
        if epoch is epoch_calls.ASSIGNED_AGAIN:
            # A subclass's `__init__` may repeat the assignment of its base's.
            may_be_init = part.is_new and not part.feed
            # Within a pass it may be the wrapper's call, which must not seem to have come already.
            part.is_called |= not (may_be_init or self._is_calling or self.open)
            return
        # For an object that has no attribute which shows its epoch.
        part.given = int(epoch) if isinstance(epoch, Integral) else None
        if not self._is_calling:
            # A call within a pass is taken for the wrapper's, and only an integer can be its count.
            if self.open and part in self.open.record.parts and part.given is not None:
                self.open.after_call(part, part.given)
            part.is_called = True

    @contextlib.contextmanager
    def calling(self) -> Iterator[None]:
        """Within this context the calls of `set_epoch` are the run's own."""
        self._is_calling = True
        try:
            yield
        finally:
            self._is_calling = False

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose an evaluation, whose calls for a shared dataset are not the program's.

        The epochs are put back, since training may be in the middle of a pass over that dataset.
        """
        epochs = {part: part.read() for part in self.live_parts(EpochPart)}
        with self.calling():
            yield
            for part, epoch in epochs.items():
                part.restore(epoch)

    def end_pass(self) -> None:
        """End the pass that is open, if there is one. A stored rule holds for one pass only."""
        feed, self.open = self.open, None
        self.rule = PLAIN
        if feed:
            with self.calling():
                feed.end_pass()

    def close(self) -> None:
        """Take back the run's epochs, which a later Run would take for the program's."""
        epoch_calls.unwatch(self.after_call)
        for part in self.live_parts(EpochPart):
            # An untold part's `start` is the run's epoch, and 0 needs no undoing. A call or another
            # value since the pass is the program's, and stays.
            if part.is_untold and part.start and not part.is_called and part.read() == part.end:
                part.write(0)
        self._parts = {}
        self.records = {}
        self.iterators = []


class WrapperFeed(ReplayFeed):
    """An iterable that holds DataLoaders. `record` is that of its latest pass."""

    _replays: WrapperHistory
    _corrected: CorrectedPass | None = None
    _skipped_epochs = 0  # those of its loop that an earlier start has made
    _is_skipping = False  # in a whole replay; `_is_replay` holds only up to its first batch

    def end_step(self) -> bool:
        """Also note the length of the pass."""
        self._replays.longest_pass = max(self._replays.longest_pass, self.index)
        return super().end_step()

    def close(self) -> None:
        """Also end the pass, so that later calls of `set_epoch` count as the program's."""
        super().close()
        if self._replays.open is self:
            self._replays.end_pass()

    def _move_to(self, epoch: int, position: int) -> None:
        """After a replay, the generators and the counters are as the checkpoint has them.

        The replay leaves out the steps, which draw numbers too, so its own final states are wrong.
        """
        self._skipped_epochs = epoch - self._epoch
        self._epoch = epoch
        # Between two passes nothing is replayed: `_start_epoch` gives the parts their values.
        if not position:
            return
        put_back = generators.keep(generators.global_ones().values())
        self._is_skipping = True
        super()._move_to(epoch, position)
        self._is_skipping = False
        self._continue_accumulation()
        # Set by `_start_epoch`: whether the checkpoint has this pass, and so values to go back to.
        if self._is_resumed:
            put_back()
            with self._replays.calling():
                for part in self.record.parts:
                    # An integer that a pass has made may be a file descriptor of the last start.
                    if part.first is not None or not isinstance(part, CounterPart):
                        part.restore(part.now)

    def _continue_accumulation(self) -> None:
        """Give accelerate its count of this epoch's batches, by which `accumulate` decides."""
        for loader in loaders_within(self.loader):
            if arrays.is_subclass(type(loader), *PREPARED_LOADER):
                # A prepared loader does not know its Accelerator, and no registry has them.
                for one in gc.get_objects():
                    is_accelerator = arrays.is_subclass(type(one), "accelerate", "Accelerator")
                    if is_accelerator and loader in one._dataloaders:
                        one.step = self.index

    def _start_epoch(self) -> tuple[Any, Iterator[Any]]:
        """Begin a pass with the values that it would have without a restart.

        The global generators are set or noted last, since `set_epoch` may draw from them.
        """
        history = self._replays
        history.end_pass()
        # Called to forget the parts of freed objects.
        history.live_parts()
        if self._key in history.records:  # this start has made the epochs before
            self._skipped_epochs = 0
        self._is_resumed = self._key in history.saved
        records = history.saved if self._is_resumed else history.records
        self.record = records.pop(self._key, PassRecord([], [], {}))
        history.records = dict([*history.records.items(), (self._key, self.record)][-MAX_FEEDS:])
        # Searched in each pass, since a wrapper may replace its DataLoaders, or hold none just now.
        self._within = loaders_within(self.loader) or [self.loader]
        if self._is_replay:
            # A checkpoint within this pass must name the rule by which the pass began.
            history.rule = history.stored_rule
        self._choose_values()
        self._start_workers()
        with history.calling():
            self._give_values()
            # Only the first pass after a resume may need corrections.
            if self._is_replay or self._skipped_epochs:
                self._begin_corrections()
        if self._is_replay:
            generators.set_global_states(self.record.streams)
        self.record.streams = generators.global_states()

        history.open = self
        counters = (part for part in self.record.parts if isinstance(part, CounterPart))
        # Only a restored counter can have made the wrapper skip its set-up.
        if self._is_resumed and any(part.start != part.first for part in counters):
            with contextlib.suppress(Exception):
                first, batches = self._first_batch()
                if first is not END:
                    return first, batches
            self._make_up_for_set_up()
        return self._first_batch()

    def _begin_pass(self) -> None:
        """Also forbid a requeue if the pass continues an iterator, which a resume starts again."""
        super()._begin_pass()
        held = [value for holder in self._holders() for value in attributes_of(holder).values()]
        if type(self.loader) is itertools.islice:
            held += gc.get_referents(self.loader)
        iterators = [*filter(_only_advances, held)]
        is_kept = self._epoch and {*map(id, iterators)} & {*map(id, self._replays.iterators)}
        self._replays.iterators = iterators or self._replays.iterators
        if votes.any_true(self._comm, is_kept):
            self._job.resume_only_if_asked(_KEPT_ITERATOR)

    def _make_up_for_set_up(self) -> None:
        """Make a first pass and drop it. A wrapper may set itself up only while it counts 0.

        The restored counter has then skipped that, and an attribute is missing or empty. Any other
        error comes again. The set-up may last the whole pass, as when it fills a cache.
        """
        self._reset_counters()
        with self._replays.calling():
            # Bounded, since a wrapper may be endless. One more fetch lets it run its last lines.
            for _ in itertools.islice(self.loader, self._replays.longest_pass + 1):
                pass
            for part in self.record.parts:
                part.restore(part.start)
        generators.set_global_states(self.record.streams)

    def _reset_counters(self) -> None:
        for part in self.record.parts:
            if isinstance(part, CounterPart):
                # `first` is None for a counter that the wrapper made within its first pass.
                part.restore(part.first or 0)

    def _first_batch(self) -> tuple[Any, Iterator[Any]]:
        """Return the first batch and the iterator."""
        self._indices = SampleIndices()
        with self._indices, self._seeding() if self._is_seeded() else contextlib.nullcontext():
            batches = iter(self.loader)
            # Still under the seed, since a sampler draws its shuffle only at the first batch.
            first = next(batches, END)
        if self._corrected:
            self._corrected.has_batch = True
        return first, batches

    def _is_seeded(self) -> bool:
        """Return whether the run seeds this pass's shuffle."""
        return self._replays.rule == SEEDED

    def _seeding(self) -> contextlib.AbstractContextManager[Any]:
        """Return the context in which DataLoaders draw this epoch's order.

        The seed follows from the epoch alone, so a replay draws the same order whatever the steps
        have drawn.
        """
        record = self.record
        # A program that sets no seed has another in each start.
        if not (self._is_replay and record.seed):
            record.seed = str(generators.global_ones()["torch"].initial_seed())
        own = [one for one in self._shuffling() if hasattr(one, "initial_seed")]
        seeds = [int(record.seed), *(generator.initial_seed() for generator in own)]
        return generators.seeded(*seeds, self._first_step, self._epoch, others=own)

    def _shuffling(self) -> list[Any]:
        """Return the samplers' generators that the run seeds too, if the data are declared."""
        loaders = () if self._reason else filter(is_data_loader, self._within)
        return [getattr(loader.sampler, "generator", None) for loader in loaders]

    def _start_workers(self) -> None:
        """Start the persistent workers that an undisturbed run would have at this point.

        Their first start draws a seed. If this pass did that in place of an earlier one, its
        shuffle would change.
        """
        data_loaders = [*filter(is_data_loader, self._within)]
        if self._skipped_epochs:
            # The record tells only of its own pass. For a later one, assume that all have started.
            is_known = self._is_resumed and self._is_replay
            had_workers = self.record.has_workers if is_known else itertools.repeat(True)
            start_workers(itertools.compress(data_loaders, had_workers), self._epoch)
        self.record.has_workers = [*map(has_workers, data_loaders)]

    def _begin_corrections(self) -> None:
        """Correct this pass if the checkpoint has another rule, or lacks the wrapper's counters."""
        if self._replays.stored_rule == PLAIN and not any(part.calls for part in self.record.parts):
            return
        # Only an epoch that the stored rule has begun needs its calls. A new one is a plain pass.
        self._corrected = CorrectedPass(self._within, self._replays.rule, self._epoch)
        # A stored record is of an earlier resume, which has saved the shuffle since.
        if self._replays.rule == OUTER_EPOCH and not self._is_resumed:
            self.loss = LOST_SHUFFLE

    def find_parts(self) -> list[Any]:
        """Return the wrapper's parts. A new object takes the history of the one in its place.

        A pass looks again at its end, since a wrapper may make its counter within the pass.
        """
        part_of = self._replays.part_of
        former = self.record.parts
        parts = [part_of(EpochPart, taker) for taker in self._takers()]
        holders = [holder for one in self._within for holder in (one, *samplers_of(one))]
        holders += [one.dataset for one in self._within if is_data_loader(one)]
        for own in generators_of(holders):
            # numpy and PyTorch both have a class Generator, whose states must not be confused.
            kind = "" if hasattr(own, "initial_seed") else f"random {type(own).__name__}"
            parts.append(part_of(GeneratorPart, own, kind))
        for place, wrapper in enumerate(self._holders()):
            # The place tells apart the counters of two wrappers of one class.
            prefix = f"{type(wrapper).__name__}[{place}]."
            kinds = [
                f"{prefix}{holder}.{name}"
                for holder, members in namespaces_of(wrapper).items()
                for name, value in members.items()
                # The key is stored within `kind`, and is looked up as a string again.
                if isinstance(name, str) and count_of(value) is not None
            ]
            # A restarted wrapper may not have made a stored counter yet.
            kinds += [part.kind for part in former if part.kind.startswith(prefix)]
            parts += [part_of(CounterPart, wrapper, kind) for kind in kinds]
        # A DataLoader and its sampler may share a generator, and a counter may be listed twice.
        self.record.parts = [*dict.fromkeys(parts)]
        for part in self.record.parts:
            # Objects of two starts can only be matched by their kind and their order.
            same = next((one for one in former if one.kind == part.kind), part)
            former = [one for one in former if one is not same]
            # An object that has had a pass in this start keeps its own history.
            if not part.feed:
                vars(part).update(dataclasses.asdict(same))
        return self.record.parts

    def _holders(self) -> list[Any]:
        """Return the iterables that may count. One with `set_epoch` is told its count instead."""
        holders = [*itertools.filterfalse(is_data_loader, self._within)]
        for loader in filter(is_data_loader, self._within):
            inner = (loader.dataset, *samplers_of(loader))
            holders += [x for x in inner if isinstance(x, Iterable) and not hasattr(x, "set_epoch")]
        return holders

    def _takers(self) -> list[Any]:
        """Return the datasets and samplers whose epochs are parts."""
        return [taker for one in self._within for taker in epoch_takers(one)]

    def _choose_values(self) -> None:
        """Decide each part's value for this pass. `_give_values` then writes them."""
        for part in self.find_parts():
            # If a later loop shares the part, the stored number is not that of this pass.
            part.has_stored_number = self._is_replay and part.feed == self._key
            # A resume that left the part at its first value has changed nothing.
            was_continued = part.is_left_alone and part.start != part.first
            was_continued &= isinstance(part, CounterPart)  # a generator only draws other numbers
            if self._is_replay:
                part.repeat()
            else:
                part.begin(self._is_resumed)
            # The program resets this part in each epoch, so the resume was wrong to continue it.
            # That shows only now, one pass later.
            if was_continued and part.is_set and part.start == part.first:
                self._warn(_BEGINS_AGAIN_WARNING.format(part.kind))
            part.feed = self._key
            part.is_called = False

    def _give_values(self) -> None:
        """Give the parts their chosen values, and the run's epoch to those that nobody tells."""
        parts = self.record.parts
        takers = [part for part in parts if isinstance(part, EpochPart)]
        told = [part for part in takers if part.is_untold and self._takes_epoch(part)]
        # After `told` is chosen, since `_takes_epoch` asks whether earlier calls were watched.
        for part in takers:
            epoch_calls.watch(type(part.target()), self._replays.after_call)
        for part in parts:
            part.restore(part.start)
        for part in told:
            part.write(self._epoch)
            part.start = part.read()
        for part in parts:  # `set_epoch` may have called another part's, or used a generator
            # In a new pass a generator keeps what `set_epoch` did to it, as in a plain loop. A
            # replay's stored state includes that already.
            if self._is_replay or part in takers:
                part.restore(part.start)
            part.start = part.read()

    def _takes_epoch(self, part: EpochPart) -> bool:
        """Return whether the run gives its epoch to a part that nobody is known to have told.

        Without a call, a sampler repeats one order. But the run must not overwrite a number that
        the program has given unseen.
        """
        target = part.target()
        if id(target) in map(id, epoch_takers(self.loader)):
            return True  # a wrapper's own dataset and samplers are told as a DataLoader's are
        # A replay has the stored epoch already.
        if self._is_replay:
            return False
        # An unseen set_epoch(0) would have left 0. So -1, None or the run's last epoch shows that
        # the program has made no call.
        if part.start or getattr(target, "epoch", 0) is None:
            return True
        # In epoch 0 there is nothing to give, and the class's calls have not been watched yet.
        if not self._epoch:
            return False
        # An unseen set_epoch(0) is no loss to a sampler that only shuffles.
        only_shuffles = getattr(target.set_epoch, "__qualname__", "") == _SHUFFLE_ONLY
        is_watched = epoch_calls.is_watched(type(target), self._replays.after_call)
        # SEEDED tells all parts, so a resume of its checkpoint goes on telling them.
        if not (is_watched or only_shuffles or self._replays.stored_rule == SEEDED):
            self._warn(_UNSEEN_WARNING.format(part.kind))
            return False
        # Without an attribute, a number that was given before the watch began cannot be seen.
        if epoch_of(target) is None:
            self._warn(_REPLACED_WARNING.format(part.kind))
        return True

    def after_call(self, part: EpochPart, number: int) -> None:
        """Note a call of `set_epoch` within the pass, and correct it if its count is behind."""
        # The first call of a pass decides, since only that one compares with `part.number`.
        if not part.is_called:
            part.lag = self._lag_of(part, number)
            part.is_counted |= part.lag > 0
            self._note_number(part, number)
        with self._replays.calling():
            if part.lag:
                part.write(number + part.lag)
            if self._corrected:
                self._corrected.follow(part, number)

    def _lag_of(self, part: EpochPart, number: int) -> int:
        """Return by how much a number is behind, because the restart has reset a hidden count.

        Only a replay can show such a count, since the checkpoint has the number of its pass. In a
        new pass, an earlier number may be meant.
        """
        # Under SEEDED no number was stored, and a count that begins at 0 has missed all epochs.
        if part.number is None:
            is_seeded = self._corrected and self._replays.stored_rule == SEEDED
            return self._epoch if is_seeded and not number else 0
        has_begun_again = self._is_resumed and number <= part.first_number
        if self._is_skipping:
            lag = part.number - number if has_begun_again and part.has_stored_number else 0
            if lag and not part.stride:
                self.loss = _LOST_COUNT.format(number, part.number)
            return lag
        # The next number is known only while all have grown evenly, unlike those of `count // 3`.
        if part.stride == 0:
            return 0
        lag = part.number + (part.stride or part.calls or 1) - number
        return lag if lag == part.lag or (has_begun_again and part.is_counted) else 0

    def _note_number(self, part: EpochPart, number: int) -> None:
        """Store a pass's first number, and warn of a count that seems to have begun again."""
        due = number + part.lag
        if part.first_number is None:
            part.first_number = number
        elif not self._is_skipping:  # a replay repeats a number, which is no growth
            # A wrapper that always gives one number has no count. After one epoch that is unknown.
            may_count = part.number != part.first_number or self._epoch == 1
            if self._is_resumed and may_count and due == part.first_number:
                self._warn(_COUNTS_AGAIN_WARNING)
            growth = due - part.number
            part.stride = growth if part.stride in (None, growth) else 0
        part.number = due

    def end_pass(self) -> None:
        """Note the parts' values, and let go of the program's objects."""
        parts = self.find_parts()
        if self._corrected:
            self._corrected.end(parts, self._skipped_epochs)
        for part in parts:
            part.finish()
            part.feed = self._key
        # Only a replay of this pass needs them, so a checkpoint between passes leaves them out.
        self.record.streams = {}
        self._corrected = None
        self._within = []


class IterableFeed(WrapperFeed):
    """A plain DataLoader, which gets the run's epoch and seed, or an iterable without any."""

    def _takers(self) -> list[Any]:
        """Return none, since they always get the run's epoch."""
        return []

    def _choose_values(self) -> None:
        """Continue the first pass's counters only in a loader that was made alike.

        After one pass no history shows that the program makes a loader for each epoch, as for each
        of its files. The position in one file must not be applied to the next.
        """
        settings = batch_contents.digest_of(self._holders())
        if self._epoch == 1 and not self._is_replay:
            self._is_resumed &= settings == self.record.settings
        self.record.settings = settings
        super()._choose_values()

    def _begin_corrections(self) -> None:
        """All rules make the same pass over such a loader."""

    def _make_up_for_set_up(self) -> None:
        """Start the counters again. A pass that is dropped could use up an iterator."""
        self._reset_counters()

    def _is_seeded(self) -> bool:
        """Other iterables see the program's generators, as in a plain loop."""
        return any(map(is_data_loader, self._within))

    def _first_batch(self) -> tuple[Any, Iterator[Any]]:
        set_epoch(self.loader, self._epoch)
        return super()._first_batch()


class PreparedFeed(IterableFeed):
    """A loader that accelerate has divided. It reads ahead itself, and its steps see its flags.

    The feed must not look ahead too: `end_of_dataloader` would be set one step early, and
    accelerate's gradient accumulation reads that flag.
    """

    def __init__(self, loader: Any, job: Job, start: tuple[int, int], replays: Replays):
        super().__init__(loader, job, start, replays)
        # Without a batch sampler the data set makes the batches, whose size is unknown.
        if loader.batch_sampler is not None:
            with contextlib.suppress(AttributeError, TypeError):  # a sampler without a batch_size
                self.batch = loader.total_batch_size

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

    def _shuffling(self) -> list[Any]:
        """Return the generator that accelerate keeps equal on all ranks, and shuffles with."""
        return [getattr(self.loader, "synchronized_generator", None)]

    def _first_batch(self) -> tuple[Any, Iterator[Any]]:
        """Tell the loader itself too, or it would give its sampler its own count, from 0."""
        self.loader.set_epoch(self._epoch)
        return super()._first_batch()


def _only_advances(value: Any) -> bool:
    """Return whether this is an iterator that cannot begin again, and is no counter."""
    is_plain = type(value).__module__ in _PLAIN_ITERATORS and isinstance(value, Iterator)
    # A DataLoader with persistent workers resets its one iterator for each pass.
    return is_plain and count_of(value) is None and not getattr(value, "_persistent_workers", False)
