"""The parts of a loader that decide an epoch's batches, and their history from pass to pass.

A *wrapper* is an iterable that holds DataLoaders, and a *pass* is one iteration over it. Its
*parts* are the datasets and samplers that have `set_epoch`, PyTorch's generators, and the wrapper's
integer attributes, such as Fabric's count of its passes. What the program gives to a part stays as
it is. Only what a resume has started again is moved to where the checkpoint had it.
"""

from __future__ import annotations

import contextlib
import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from numbers import Integral
from typing import Any

from hpcai.run.tracked import arrays, generators

MAX_DEPTH = 4

MAX_WRAPPED = 64
"""A longer list holds samples, not loaders."""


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
    return attributes_of(value).values() if issubclass(type(value), Iterable) else ()


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's own attributes, and none that it forwards."""
    with contextlib.suppress(AttributeError):
        return object.__getattribute__(value, "__dict__")
    return {}


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell the epoch to a loader's dataset and samplers, if they take it."""
    for part in epoch_takers(loader):
        part.set_epoch(epoch)


def epoch_takers(loader: Any) -> list[Any]:
    """Return those of a loader's dataset and samplers that have `set_epoch`."""
    parts = (getattr(loader, "dataset", None), *samplers_of(loader))
    return [part for part in parts if getattr(part, "set_epoch", None)]


def samplers_of(loader: Any) -> list[Any]:
    """Return a loader's batch sampler and its sampler; either may be None."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    sampler = getattr(loader if batch_sampler is None else batch_sampler, "sampler", None)
    return [batch_sampler, sampler]


def epoch_of(target: Any) -> int | None:
    """Return the epoch of a dataset or a sampler, if it has one of the usual attributes."""
    for name in ("epoch", "_epoch"):
        with contextlib.suppress(Exception):  # of a property, which the program may never read
            if isinstance(value := getattr(target, name), Integral):
                return int(value)
    return None


def has_workers(data_loader: Any) -> bool:
    """Return whether a DataLoader's persistent workers have started."""
    return getattr(data_loader, "_iterator", None) is not None


def start_workers(data_loaders: Iterable[Any], epoch: int) -> None:
    """Start persistent workers after a resume, as an earlier epoch would have.

    Only their first start draws a seed, which would otherwise change this epoch's shuffle.
    """
    for loader in data_loaders:
        if loader.persistent_workers and not has_workers(loader):
            with generators.branched(epoch, others=[loader.generator]):
                iter(loader)


def reference_to(target: Any) -> Callable[[], Any]:
    """Return a weak reference if there can be one: the run should keep no finished dataset."""
    with contextlib.suppress(TypeError):
        return weakref.ref(target)
    return lambda: target


@dataclass
class History:
    """What a checkpoint holds of a part. Its value is a number, or the state of a generator.

    Attributes:
        kind: the name of its class, and for a counter ".ATTRIBUTE" after that.
        feed: the feed of its latest pass.
        first: its value before the first pass.
        start, end, now: its value at both ends of the latest pass, and at the checkpoint.
        is_set: whether the program has given it a value between two passes.
        has_moved: whether it has got one within a pass.
        first_number, number: what the wrapper first gave to `set_epoch`, ever and in a pass.
    """

    kind: str
    feed: str = ""
    first: Any = None
    start: Any = None
    end: Any = None
    now: Any = None
    is_set: bool = False
    has_moved: bool = False
    first_number: int | None = None
    number: int | None = None


class LoaderPart(ABC):
    """A part in this start. `is_resumed`: whether its history comes from the checkpoint."""

    def __init__(self, target: Any, history: History, is_resumed: bool):
        self.history = history
        self.is_resumed = is_resumed
        self.target = reference_to(target)
        self._is_new = True

    @abstractmethod
    def read(self) -> Any:
        """Return its value; None if that is unknown."""

    @abstractmethod
    def write(self, value: Any) -> None:
        """Give it a value that it has had."""

    def begin(self, is_replay: bool) -> None:
        """Choose its value at the start of a pass. `is_replay`: whether a resume repeats one."""
        history = self.history
        value = self.read()
        is_fresh = self._is_new and value == history.first
        if not history.feed:
            history.first = value
        elif is_replay and self.is_resumed:
            if is_fresh or value == history.now or isinstance(value, bytes):
                value = history.start
            history.is_set |= value != history.start
        else:
            is_set_in_each_epoch = history.is_set and history.now == history.end
            if is_fresh and self.is_resumed and not is_set_in_each_epoch:
                value = history.now
            history.is_set |= value != history.end and not (is_fresh and self._is_made_anew())
        history.start = value
        self._is_new = self.is_resumed = False

    def end(self) -> None:
        """Note its value at the end of a pass."""
        self.history.end = self.read()
        self.history.has_moved |= self.history.end != self.history.start

    def state(self) -> dict[str, Any]:
        """Return its history, for a checkpoint."""
        if not self.is_resumed:
            self.history.now = self.history.end if self.target() is None else self.read()
        return dict(vars(self.history))

    def _is_made_anew(self) -> bool:
        """Return whether a first value only shows a new object, and no choice of the program."""
        return False


class GeneratorPart(LoaderPart):
    """A `torch.Generator` of a wrapper, a DataLoader or a sampler."""

    def read(self) -> bytes:
        """Return its state."""
        return self.target().get_state().numpy().tobytes()

    def write(self, value: bytes) -> None:
        """Set its state."""
        self.target().set_state(self.target().get_state().new_tensor([*value]))


class CounterPart(LoaderPart):
    """An attribute of a wrapper that is an integer or an `itertools.count`."""

    @property
    def _name(self) -> str:
        return self.history.kind.rpartition(".")[2]

    def read(self) -> int | None:
        """Return the number; None until the wrapper has made the attribute."""
        return count_of(attributes_of(self.target()).get(self._name))

    def write(self, value: int | None) -> None:
        """Set the attribute, unless it holds something else, as a file's does until it is open."""
        attributes = attributes_of(self.target())
        present = attributes.get(self._name, 0)
        if value not in (None, self.read()) and count_of(present) is not None:
            attributes[self._name] = type(present)(value)


def count_of(value: Any) -> int | None:
    """Return an integer itself, and the next number of an `itertools.count`; else None."""
    if type(value) is itertools.count:
        digits = repr(value)[len("count(") : -1]
        return int(digits) if digits.isdecimal() else None
    return value if type(value) is int else None


class EpochPart(LoaderPart):
    """A dataset or a sampler that has `set_epoch`. `given` is the latest number that it got."""

    given: int | None = None

    def read(self) -> int | None:
        """Return its epoch."""
        epoch = epoch_of(self.target())
        return self.given if epoch is None else epoch

    def write(self, value: int | None) -> None:
        """Call `set_epoch`."""
        if value not in (None, self.read()):
            self.target().set_epoch(value)

    @property
    def is_untold(self) -> bool:
        """Whether it has got no epoch from the program, from the wrapper or by itself."""
        history = self.history
        return not (history.is_set or history.has_moved) and (history.first or 0) <= 0

    def _is_made_anew(self) -> bool:
        return not self.is_resumed
