"""Wrappers of DataLoaders, such as Fabric's, in `Run.batches`.

A pass over a wrapper is that of a plain loop: the program's calls and seeds arrive unchanged. The
checkpoint has what the pass began with, so that a resume can repeat it. See loader_parts.py.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from numbers import Integral
from typing import Any, TypedDict

from hpcai.core.log import advisory
from hpcai.run.loader_parts import EpochPart, GeneratorPart, History, LoaderPart, ObservedMethod
from hpcai.run.tracked import arrays, generators

MAX_DEPTH = 4

MAX_WRAPPED = 64
"""A longer list holds samples, not loaders."""

MAX_FEEDS = 16
"""The latest loops whose parts are remembered. A program may have a loop for each of its files."""

RULE = "0.7"
"""The release by whose rule new passes over a wrapper are made. A stored one keeps its own:

0.5 told the epoch to the wrapper's own `dataset` and samplers, and to nothing within it.
0.6 told it to all within, whatever number the wrapper gave, and shuffled under a seed of its own.
"""

PASS_STRIDE = 1_000_003
"""By the rule of 0.6, separates the numbers that a wrapper gives within one epoch of the run."""

_SAME_EPOCH_WARNING = (
    "The {0} within the wrapped DataLoader seems to keep its epoch, and run.batches() does not "
    "call its set_epoch(), since your code may have. Each epoch may then have the same order. "
    "Before run.batches(), call set_epoch(run.epoch) on the {0}. If it should keep its epoch, no "
    "action is needed."
)

_COUNTS_AGAIN_WARNING = (
    "The wrapper of the DataLoader gives set_epoch() a number that an earlier epoch had, so the "
    "order of that epoch may come again. If the wrapper counts its own loops, let it call "
    "set_epoch(run.epoch) instead. If you meant that number, no action is needed."
)

_OLD_SHUFFLE_WARNING = (
    "hpcai 0.5 or earlier saved this epoch of a wrapped DataLoader without its shuffle, so the "
    "rest of the epoch may repeat or miss samples. If the loader does not shuffle, or your code "
    "seeds it from the epoch, no action is needed. Otherwise resume from a checkpoint at the end "
    "of an epoch."
)


class Start(enum.Enum):
    """How a feed comes to a pass."""

    FIRST = "a loop outside of `Run.epochs` has made the feed"
    EPOCH = "the program has begun an epoch of `Run.epochs`"
    NEXT = "the loop goes on"
    REPLAY = "a resume repeats the checkpoint's pass up to its position"


def is_data_loader(loader: Any) -> bool:
    """Return whether this is one of PyTorch's DataLoaders."""
    return arrays.is_subclass(type(loader), "torch.utils.data", "DataLoader")


def loaders_within(loader: Any, depth: int = MAX_DEPTH) -> list[Any]:
    """Return the DataLoaders that an iterable is or wraps, each after the wrappers around it."""
    if is_data_loader(loader):
        return [loader]
    members = _members(loader)
    if not depth or len(members) > MAX_WRAPPED:
        return []
    inner = {id(one): one for member in members for one in loaders_within(member, depth - 1)}
    return [loader, *inner.values()] if inner else []


def _members(value: Any) -> Collection[Any]:
    """Return what a plain container or another iterable holds, without running any of its code."""
    if type(value) in (list, tuple, dict):
        return value.values() if type(value) is dict else value
    if issubclass(type(value), Iterable):
        with contextlib.suppress(AttributeError):
            return object.__getattribute__(value, "__dict__").values()
    return ()


def is_wrapper(loader: Any) -> bool:
    """Return whether an iterable holds a DataLoader, and is none."""
    return len(loaders_within(loader)) > 1


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell the epoch to a loader's dataset and samplers, if they take it."""
    for part in epoch_takers(loader):
        part.set_epoch(epoch)


def epoch_takers(loader: Any) -> list[Any]:
    """Return those of a loader's dataset and samplers that have `set_epoch`."""
    parts = (getattr(loader, "dataset", None), *_samplers(loader))
    return [part for part in parts if getattr(part, "set_epoch", None)]


def _samplers(loader: Any) -> list[Any]:
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(loader if batch_sampler is None else batch_sampler, "sampler", None)
    return [batch_sampler, sampler]


def _distinct(values: Iterable[Any]) -> dict[int, Any]:
    return {id(value): value for value in values}


class PassState(TypedDict):
    """What a checkpoint holds of a `WrapperPass`. Each part has the fields of its `History`."""

    streams: dict[str, Any]
    has_workers: list[bool]
    parts: list[dict[str, Any]]


class WrapperPass:
    """One iteration over a wrapper, on this rank.

    Attributes:
        parts: those of the wrapper. `active` are those whose history this pass continues.
        streams: the states of the global generators at its start, until it ends.
        has_workers: for each DataLoader, whether its persistent workers ran at the start.
        settings: the attributes of its datasets and samplers at the start, for a warning.
    """

    def __init__(self, parts: list[LoaderPart], epoch: int, rule: str, warn: Callable[[str], None]):
        self.parts = self.active = parts
        self.streams: dict[str, Any] = {}
        self.has_workers: list[bool] = []
        self.settings: list[Any] = []
        self._epoch = epoch
        self._rule = rule
        self._warn = warn
        self._wrappers: list[Any] = []  # until the pass ends
        self._targets = [part.target for part in parts]  # a wrapper may drop its loader meanwhile
        self._counters: dict[Any, int] = {}
        self._old_numbers: dict[EpochPart, dict[int | None, int]] = {}  # by the rule of 0.6
        self._is_in_call = False

    def begin(
        self, within: list[Any], told: list[EpochPart], streams: dict[str, Any] | None
    ) -> None:
        """Give the parts their values.

        Args:
            told: the parts that get the run's epoch.
            streams: those of the pass that this one repeats.
        """
        self._wrappers = [one for one in within if not is_data_loader(one)]
        self._counters = _counters_of(self._wrappers)
        self.has_workers = list(map(_has_workers, filter(is_data_loader, within)))
        own_generators = [part for part in self.active if isinstance(part, GeneratorPart)]
        for part in own_generators:
            part.write(part.history.start)
        self._set_epochs(within, told)
        for part in own_generators:  # `set_epoch` may have used them
            if streams is None:
                part.history.start = part.read()
            part.write(part.history.start)
        generators.set_global_states(streams or {})
        self.streams = generators.global_states()

    def _set_epochs(self, within: list[Any], told: list[EpochPart]) -> None:
        for part in told:
            part.target.set_epoch(self._epoch)
            part.history.start = part.read()
        parts = self.epoch_parts()
        for part in parts:  # last, since one part may pass a call on to another
            part.write(part.history.start)
        if self._rule == "0.5":
            set_epoch(within[0], self._epoch)
        elif self._rule == "0.6":
            for one in within:
                set_epoch(one, self._epoch)
            samplers = _distinct(sampler for one in within[1:] for sampler in _samplers(one))
            self._old_numbers = {part: {} for part in parts if id(part.target) in samplers}

    def batches(self, loader: Any) -> Iterator[Any]:
        """As `iter(loader)`, but a count of the wrapper's that a resume has lost continues."""
        methods = [
            ObservedMethod(part.target, partial(self._set_epoch, part))
            for part in self.epoch_parts()
            if hasattr(type(part.target), "set_epoch")
            and hasattr(part.target, "__dict__")
            and "set_epoch" not in vars(part.target)
        ]
        batches = itertools.chain.from_iterable([loader])  # starts the loader with its first batch
        while True:
            with contextlib.ExitStack() as stack:
                for method in methods:
                    stack.enter_context(method.installed())
                batch = list(itertools.islice(batches, 1))
            if not batch:
                return
            for numbers in self._old_numbers.values():
                if not numbers:
                    numbers[None] = 0  # its first round needs no call
            yield batch.pop()

    def end(self) -> None:
        """Note the parts' values, if the pass is open."""
        if not self._wrappers:
            return
        self._note_counters(is_final=True)
        self._wrappers = []
        self.streams = {}
        for part in self.epoch_parts() if self._rule != RULE else ():
            if not part.history.calls and part.read() == self._epoch:
                part.write(part.history.start)  # what the older rule has replaced
        for active in self.active:
            active.end()
        self._targets = []

    def state(self) -> PassState:
        """Return what a checkpoint holds."""
        self._note_counters(is_final=False)
        parts = [part.state() for part in self.parts]
        return {"streams": self.streams, "has_workers": self.has_workers, "parts": parts}

    def epoch_parts(self) -> list[EpochPart]:
        """Return the active datasets and samplers."""
        return [part for part in self.active if isinstance(part, EpochPart)]

    def _set_epoch(self, part: EpochPart, *args: Any, **kwargs: Any) -> Any:
        """Make a wrapper's call. A call that one part passes on to another stays as it is."""
        given = args[0] if args else kwargs.get("epoch")
        is_nested = self._is_in_call
        if isinstance(given, Integral) and not is_nested:
            number = self._number_for(part, int(given))
            if number != given and args:
                args = (number, *args[1:])
            elif number != given:
                kwargs["epoch"] = number
        else:
            part.history.has_moved = True
        self._is_in_call = True
        try:
            return type(part.target).set_epoch(part.target, *args, **kwargs)
        finally:
            self._is_in_call = is_nested

    def _number_for(self, part: EpochPart, given: int) -> int:
        number = part.renumbered(given)
        if part.is_in_doubt:
            self._warn(_COUNTS_AGAIN_WARNING)
        if (numbers := self._old_numbers.get(part)) is None:
            return number
        return (self._epoch + PASS_STRIDE * numbers.setdefault(given, len(numbers))) % 2**31

    def _note_counters(self, is_final: bool) -> None:
        """Note whether the wrappers have counted this pass. A counter grows by 1 for a call."""
        if not self._wrappers:
            return
        counters = _counters_of(self._wrappers)
        growths = [value - self._counters.get(key, 0) for key, value in counters.items()]
        for history in (part.history for part in self.epoch_parts()):
            has_grown = any(0 < growth <= history.calls for growth in growths)
            history.is_counted = has_grown or (history.is_counted and not is_final)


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

    def resume(self, saved: Mapping[str, PassState], has_same_ranks: bool) -> None:
        """Take a result of `state`. Another rank's generators would repeat its numbers."""
        self._saved = dict(saved)
        for state in () if has_same_ranks else saved.values():
            state["streams"] = {}
            state["parts"] = [
                {"kind": ""} if isinstance(fields["start"], bytes) else fields
                for fields in state["parts"]
            ]

    def state(self) -> dict[str, PassState]:
        """Return what this rank's part of a checkpoint holds."""
        saved = dict([*self._saved.items()][-MAX_FEEDS:])
        return saved | {feed: one.state() for feed, one in self._passes.items()}

    def begin(self, feed: str, loader: Any, epoch: int, start: Start) -> WrapperPass:
        """Begin a feed's next pass."""
        self.end_passes()
        saved = self._saved.pop(feed, None)
        former = self._passes.get(feed)
        within = loaders_within(loader) or [loader]
        parts = self._parts_of(within, former, saved)
        is_replay = start is Start.REPLAY
        rule = self.stored_rule if is_replay else RULE
        one = WrapperPass(parts, epoch, rule, self._warn)
        self._passes.pop(feed, None)
        self._passes = dict([*self._passes.items(), (feed, one)][-MAX_FEEDS:])

        if is_replay:  # a finished loop may share its parts with a later one
            one.active = [part for part in parts if part.history.feed in ("", feed)]
        for part in one.active:
            part.begin(is_replay)
            part.history.feed = feed
            part.is_resumed = False
        has_skipped_epochs = epoch > 0 and former is None and start is not Start.FIRST
        if has_skipped_epochs:
            had_workers = saved["has_workers"] if saved and is_replay else itertools.repeat(True)
            data_loaders = itertools.compress(filter(is_data_loader, within), had_workers)
            start_workers(itertools.filterfalse(_has_workers, data_loaders))
        stored_by = self.stored_rule if has_skipped_epochs and saved is None else RULE
        if stored_by == "0.6":  # it made a wrapper's count follow the run's epoch
            for part in one.epoch_parts():
                part.lost_from_zero = epoch

        # A wrapper's own dataset and samplers are told as a DataLoader's are.
        shown = _distinct(epoch_takers(loader))
        untold = [part for part in one.epoch_parts() if part.is_untold and rule == RULE]
        told = [part for part in untold if id(part.target) in shown]
        if not is_replay and stored_by != "0.5":
            no_call_is_missed = start is Start.NEXT or stored_by == "0.6"
            hidden = (part for part in untold if part not in told and part.read() != epoch)
            told += [part for part in hidden if part.takes_epoch(no_call_is_missed)]
        one.begin(within, told, saved["streams"] if saved and is_replay else None)
        if stored_by == "0.5":
            self._warn_of_old_shuffle(one, within, is_replay)
        elif not is_replay:
            self._warn_of_same_epoch(one, former, told, epoch)
        return one

    @advisory()
    def _warn_of_same_epoch(
        self, one: WrapperPass, former: WrapperPass | None, told: list[EpochPart], epoch: int
    ) -> None:
        """Name a part to which nobody seems to tell the epoch."""
        parts = one.epoch_parts()
        one.settings = [_settings_of(part.target) for part in parts]
        if not epoch or any(part.has_epochs for part in parts):
            return
        before = former.settings if former else []
        for part, settings in zip(parts, one.settings, strict=True):
            if part not in told and (settings in before or part.read() == 0):
                self._warn(_SAME_EPOCH_WARNING.format(part.history.kind))

    @advisory()
    def _warn_of_old_shuffle(self, one: WrapperPass, within: list[Any], is_replay: bool) -> None:
        """Warn unless the program has given an epoch, from which the order follows."""
        has_epoch = any(part.history.start for part in one.epoch_parts())
        is_random = any(hasattr(_samplers(inner)[1], "generator") for inner in within)
        if is_replay and (is_random or not has_epoch):
            self._warn(_OLD_SHUFFLE_WARNING)

    @contextlib.contextmanager
    def replaying(self, feed: str) -> Iterator[None]:
        """Enclose a replay, after which the generators are as the checkpoint has them."""
        saved = self._saved.get(feed)
        put_back = generators.keep(generators.global_ones().values())
        yield
        if saved is None or feed not in self._passes:
            return
        put_back()
        for part, fields in zip(self._passes[feed].parts, saved["parts"], strict=False):
            is_recorded = fields["kind"] == part.history.kind and fields["feed"] == feed
            if isinstance(part, GeneratorPart) and is_recorded:
                part.write(fields["now"])

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose an evaluation, whose calls for a shared dataset are not the program's."""
        with contextlib.ExitStack() as stack:
            for part in self._epoch_parts():
                stack.enter_context(part.kept())
            yield

    def end_passes(self) -> None:
        """End the pass that is open, if there is one."""
        for one in self._passes.values():
            one.end()

    def close(self) -> None:
        """Take back the run's epochs, which a later Run would take for the program's."""
        self.end_passes()
        for part in self._epoch_parts():
            part.unmark()
            if part.is_untold and part.read() == part.history.end and part.history.start:
                part.write(0)
        self._passes = {}

    def _live_parts(self) -> dict[int, LoaderPart]:
        parts = (part for one in self._passes.values() for part in one.parts)
        return {id(part.target): part for part in parts if part.target is not None}

    def _epoch_parts(self) -> list[EpochPart]:
        return [part for part in self._live_parts().values() if isinstance(part, EpochPart)]

    def _parts_of(
        self, within: list[Any], former: WrapperPass | None, saved: PassState | None
    ) -> list[LoaderPart]:
        """Return a wrapper's parts. A new object takes the history of the one in its place."""
        holders = [holder for one in within for holder in (one, *_samplers(one))]
        own = (getattr(holder, "__dict__", {}).get("generator") for holder in holders)
        targets = _distinct(part for one in within for part in epoch_takers(one))
        targets |= _distinct(x for x in own if arrays.is_subclass(type(x), "torch", "Generator"))
        histories = [dataclasses.replace(part.history) for part in former.parts] if former else []
        if saved:
            histories = [History(**fields) for fields in saved["parts"]]
        live = self._live_parts()
        parts = []
        for number, target in enumerate(targets.values()):
            kind = type(target).__name__
            fits = number < len(histories) and histories[number].kind == kind
            history = histories[number] if fits else History(kind)
            make = EpochPart if hasattr(target, "set_epoch") else GeneratorPart
            parts.append(live.get(id(target)) or make(target, history, fits and bool(saved)))
        return parts


def start_workers(data_loaders: Iterable[Any]) -> None:
    """Start persistent workers. Only their first start draws a seed, which changes the shuffle."""
    for loader in data_loaders:
        if loader.persistent_workers:
            with generators.seeded(0):
                iter(loader)


def _has_workers(data_loader: Any) -> bool:
    return getattr(data_loader, "_iterator", None) is not None


def _counters_of(wrappers: list[Any]) -> dict[Any, int]:
    """Return the integers among the wrappers' attributes, and the positions of their `count`s."""
    counters = {}
    for number, wrapper in enumerate(wrappers):
        for name, value in getattr(wrapper, "__dict__", {}).items():
            if type(value) is int:
                counters[number, name] = value
            elif type(value) is itertools.count and repr(value)[len("count(") : -1].isdecimal():
                counters[number, name] = int(repr(value)[len("count(") : -1])
    return counters


def _settings_of(part: Any) -> dict[str, Any]:
    """Return an object's plain attributes, and the identity of the others."""
    members = getattr(part, "__dict__", {})
    return {name: x if isinstance(x, int | float | str) else id(x) for name, x in members.items()}
