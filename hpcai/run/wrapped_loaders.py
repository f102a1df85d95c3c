"""Wrappers of DataLoaders, such as Fabric's, in `Run.batches`. loader_parts.py has the terms.

A pass over a wrapper is that of a plain loop: the program's calls and seeds arrive unchanged. The
checkpoint has what the pass began with, so that a resume can repeat it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
from collections.abc import Callable, Iterator, Mapping
from numbers import Integral
from typing import Any

from hpcai.run import epoch_calls
from hpcai.run.loader_parts import (
    CounterPart,
    EpochPart,
    GeneratorPart,
    History,
    LoaderPart,
    attributes_of,
    count_of,
    epoch_of,
    epoch_takers,
    has_workers,
    is_data_loader,
    loaders_within,
    reference_to,
    samplers_of,
    start_workers,
)
from hpcai.run.old_wrappers import OldPass
from hpcai.run.tracked import arrays, generators
from hpcai.run.wrapper_pass import RULE, PassState, WrapperPass

MAX_FEEDS = 16
"""The latest loops whose parts are remembered. A program may have a loop for each of its files."""

_SHUFFLE_ONLY = "DistributedSampler.set_epoch"
_GENERATOR = ("torch", "Generator")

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


class WrapperHistory:
    """The latest pass of each feed that has a wrapper. Nothing here is collective.

    Attributes:
        stored_rule: that of the release which began the checkpoint's epoch.
    """

    def __init__(self, warn: Callable[[str], None]):
        self.stored_rule = RULE
        self._warn = warn
        self._passes: dict[str, WrapperPass] = {}
        self._saved: dict[str, PassState] = {}
        self._open: WrapperPass | None = None
        self._is_calling = False  # whether a call of `set_epoch` is the run's own
        # By id, the objects that the program has called before their first pass, with the number.
        self._early_calls: dict[int, tuple[Callable[[], Any], int | None]] = {}
        self._unwatched_names: set[str] = set()

    @property
    def rule(self) -> str:
        """The release by whose rule a resume must finish the present epoch."""
        return self._open.rule if self._open else RULE

    def resume(self, saved: Mapping[str, PassState], has_same_ranks: bool) -> None:
        """Take a result of `state`. Another rank's generators would repeat its numbers."""
        self._saved = dict(saved)
        for state in saved.values():
            self._unwatched_names |= {fields["kind"] for fields in state["parts"]}
            if not has_same_ranks:
                state["streams"] = {}
                state["parts"] = [x for x in state["parts"] if not isinstance(x["start"], bytes)]

    def watch_saved(self) -> None:
        """Observe the checkpoint's parts, from where the first start had seen them: its loops."""
        epoch_calls.watch_named(self._unwatched_names, self._after_call)
        self._unwatched_names = set()

    def state(self) -> dict[str, PassState]:
        """Return what this rank's part of a checkpoint holds."""
        self._add_counters()
        saved = dict([*self._saved.items()][-MAX_FEEDS:])
        return saved | {feed: one.state() for feed, one in self._passes.items()}

    def begin(self, feed: str, loader: Any, epoch: int, is_replay: bool, has_moved: bool) -> None:
        """Begin a feed's next pass. `has_moved`: whether the feed was made for an earlier epoch."""
        self.end_pass()
        saved = self._saved.pop(feed, None)
        former = self._passes.get(feed)
        within = loaders_within(loader) or [loader]
        has_skipped_epochs = (has_moved or is_replay) and former is None
        is_old = self.stored_rule != RULE if saved is None else not saved.get("has_counters")
        one = WrapperPass(within, epoch, self._warn)
        if has_skipped_epochs and is_old:
            stored = saved["parts"] if saved else []
            one = OldPass(within, epoch, self._warn, self.stored_rule, stored, is_replay)
        one.parts = self._parts_of(within, former, saved)
        self._passes.pop(feed, None)
        self._passes = dict([*self._passes.items(), (feed, one)][-MAX_FEEDS:])

        # A finished loop may share its parts with a later one.
        one.active = [x for x in one.parts if not is_replay or x.history.feed in ("", feed)]
        for part in one.active:
            part.begin(is_replay)
            part.history.feed = feed
        counters = [part.history for part in one.of_type(CounterPart)]
        has_gone_on = any(history.start != history.first for history in counters)
        one.may_count_again = bool(saved) and not (is_replay or has_gone_on)
        data_loaders = [*filter(is_data_loader, within)]
        if has_skipped_epochs and epoch:
            had_workers = saved["has_workers"] if saved and is_replay else itertools.repeat(True)
            start_workers(itertools.compress(data_loaders, had_workers), epoch)
        one.has_workers = [*map(has_workers, data_loaders)]

        untold = [part for part in one.of_type(EpochPart) if part.is_untold]
        told = [part for part in untold if self._takes_epoch(part, loader, epoch, is_replay)]
        for part in one.of_type(EpochPart):
            epoch_calls.watch(type(part.target()), self._after_call)
        with self._calling():
            one.begin(told, saved["streams"] if saved and is_replay else {})
        self._open = one

    def after_first_batch(self) -> None:
        """Note that the open pass has yielded a batch."""
        if isinstance(self._open, OldPass):
            self._open.after_first_batch()

    def _takes_epoch(self, part: EpochPart, loader: Any, epoch: int, is_replay: bool) -> bool:
        """Return whether a part gets the run's epoch, which no call is known to have given it."""
        target = part.target()
        if any(target is own for own in epoch_takers(loader)):
            return True  # a wrapper's own dataset and samplers are told as a DataLoader's are
        if is_replay or part.read() == epoch:
            return False
        is_watched = epoch_calls.is_watched(type(target), self._after_call)
        # An unseen set_epoch(0) is no loss to a sampler that only shuffles.
        only_shuffles = getattr(target.set_epoch, "__qualname__", "") == _SHUFFLE_ONLY
        is_unset = attributes_of(target).get("epoch", 0) is None or (part.read() or 0) < 0
        if not (is_watched or only_shuffles or is_unset or self.stored_rule == "0.6"):
            if epoch:
                self._warn(_UNSEEN_WARNING.format(part.history.kind))
            return False
        if epoch and epoch_of(target) is None:
            self._warn(_REPLACED_WARNING.format(part.history.kind))
        return True

    def _after_call(self, target: Any, epoch: Any) -> None:
        number = int(epoch) if isinstance(epoch, Integral) else None
        part = self._live_parts().get((id(target), type(target).__name__))
        if not isinstance(part, EpochPart):
            if not self._is_calling:
                self._early_calls[id(target)] = (reference_to(target), number)
            return
        part.given = number
        if self._is_calling:
            return
        if self._open and part in self._open.active:
            part.history.has_moved = True
            if number is not None:
                with self._calling():
                    self._open.after_call(part, number)
        else:
            part.history.is_set = True

    @contextlib.contextmanager
    def _calling(self) -> Iterator[None]:
        was_calling, self._is_calling = self._is_calling, True
        try:
            yield
        finally:
            self._is_calling = was_calling

    @contextlib.contextmanager
    def replaying(self, feed: str) -> Iterator[None]:
        """Enclose a replay, after which the generators are as the checkpoint has them."""
        is_saved = feed in self._saved
        put_back = generators.keep(generators.global_ones().values())
        yield
        if is_saved and feed in self._passes:
            put_back()
            for part in self._passes[feed].of_type(GeneratorPart):
                part.write(part.history.now or part.read())

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose an evaluation, whose calls for a shared dataset are not the program's."""
        epochs = {part: part.read() for part in self._epoch_parts()}
        with self._calling():
            yield
            for part, epoch in epochs.items():
                part.write(epoch)

    def end_pass(self) -> None:
        """End the pass that is open, if there is one."""
        if self._open:
            self._add_counters()
            with self._calling():
                self._open.end()
            self._open = None

    def close(self) -> None:
        """Take back the run's epochs, which a later Run would take for the program's."""
        try:
            self.end_pass()
        finally:
            epoch_calls.unwatch(self._after_call)
        for part in self._epoch_parts():
            if part.is_untold and part.read() == part.history.end and part.history.start:
                part.write(0)
        self._passes = {}
        self._early_calls = {}

    def _live_parts(self) -> dict[tuple[int, str], LoaderPart]:
        parts = (part for one in self._passes.values() for part in one.parts)
        return {(id(x.target()), x.history.kind): x for x in parts if x.target() is not None}

    def _epoch_parts(self) -> list[EpochPart]:
        return [part for part in self._live_parts().values() if isinstance(part, EpochPart)]

    def _add_counters(self) -> None:
        """Add the attributes that the wrappers of the open pass have made within it."""
        if one := self._open:
            live = self._live_parts()
            feed = [*self._passes][-1]
            for wrapper, kind in _counters_of(one.within, []):
                if (id(wrapper), kind) not in live:
                    part = CounterPart(wrapper, History(kind, feed), is_resumed=False)
                    one.parts.append(part)
                    one.active.append(part)

    def _parts_of(
        self, within: list[Any], former: WrapperPass | None, saved: PassState | None
    ) -> list[LoaderPart]:
        """Return a wrapper's parts. A new object takes the history of the one in its place."""
        histories = [dataclasses.replace(part.history) for part in former.parts] if former else []
        if saved:
            histories = list(map(_history_of, saved["parts"]))
        holders = [holder for one in within for holder in (one, *samplers_of(one))]
        own = [attributes_of(holder).get("generator") for holder in holders]
        own += [value for holder in holders for value in attributes_of(holder).values()]
        found: list[tuple[Any, Any]] = [(EpochPart, x) for one in within for x in epoch_takers(one)]
        found += [(GeneratorPart, x) for x in own if arrays.is_subclass(type(x), *_GENERATOR)]
        places = {(id(target), type(target).__name__): (make, target) for make, target in found}
        for wrapper, kind in _counters_of(within, histories):
            places[id(wrapper), kind] = (CounterPart, wrapper)

        live = self._live_parts()
        parts = []
        for key, (make, target) in places.items():
            history = next((one for one in histories if one.kind == key[1]), None)
            histories = [one for one in histories if one is not history]
            part = live.get(key) or make(
                target, history or History(key[1]), bool(history and saved)
            )
            reference, number = self._early_calls.get(id(target), (lambda: None, None))
            if isinstance(part, EpochPart) and reference() is target:
                part.given = number
                part.history.is_set = True
                del self._early_calls[id(target)]
            parts.append(part)
        self._early_calls = {key: x for key, x in self._early_calls.items() if x[0]() is not None}
        return parts


def _history_of(fields: dict[str, Any]) -> History:
    """Read a part of a checkpoint. Version 0.7 has more fields, and notes a call only by `number`."""
    history = History(*(fields[field.name] for field in dataclasses.fields(History)))
    history.has_moved |= history.number is not None
    return history


def _counters_of(within: list[Any], histories: list[History]) -> Iterator[tuple[Any, str]]:
    """Yield the wrappers with the kind of each counter that they have, or had in an earlier pass."""
    for wrapper in itertools.filterfalse(is_data_loader, within):
        prefix = f"{type(wrapper).__name__}."
        attributes = attributes_of(wrapper)
        kinds = [prefix + name for name in attributes if count_of(attributes[name]) is not None]
        kinds += [history.kind for history in histories if history.kind.startswith(prefix)]
        yield from ((wrapper, kind) for kind in kinds)
