"""The parts of a loader that decide an epoch's batches, and their history from pass to pass.

A *wrapper* is an iterable that holds DataLoaders, and a *pass* is one iteration over a loader. Its
*parts* are the datasets and samplers that have `set_epoch`, random generators, and the integer
attributes of iterables, such as Fabric's count of its passes. What the program gives to a part
stays as it is. Only what a resume has started again is moved to where the checkpoint had it.

Parts are restored by their state, and not seeded by the run. Seeds would replace the program's own,
and separate two loaders that it has seeded alike. To *tell* a part is to call its `set_epoch`.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from numbers import Integral
from operator import methodcaller
from typing import Any, cast

from hpcai.run.tracked import arrays, generators

MAX_DEPTH = 4
"""Bounds the search for DataLoaders, since attributes may form cycles."""

MAX_WRAPPED = 64
"""A longer list holds samples, not loaders."""

EPOCH_ATTRIBUTES = ("epoch", "_epoch")


def is_data_loader(loader: Any) -> bool:
    """Return whether this is one of PyTorch's DataLoaders, without importing PyTorch."""
    return arrays.is_subclass(type(loader), "torch.utils.data", "DataLoader")


def loaders_within(loader: Any, depth: int = MAX_DEPTH) -> list[Any]:
    """Return the DataLoaders that an iterable is or wraps, each after the wrappers around it."""
    if is_data_loader(loader):
        return [loader]
    members = _members(loader)
    if not depth or len(members) > MAX_WRAPPED:
        return []
    # By id, since a wrapper may hold one DataLoader under several attributes.
    inner = {id(one): one for member in members for one in loaders_within(member, depth - 1)}
    return [loader, *inner.values()] if inner else []


def _members(value: Any) -> Collection[Any]:
    """Return what a plain container or another iterable holds, without running any of its code.

    Its code might read data or draw random numbers. Only iterables are entered, so that the search
    does not spread through the whole program.
    """
    if type(value) in (list, tuple, dict):
        return value.values() if type(value) is dict else value
    return attributes_of(value).values() if issubclass(type(value), Iterable) else ()


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's own attributes, and none that it forwards.

    A wrapper may pass unknown names on to its DataLoader, whose parts would then count twice.
    """
    with contextlib.suppress(AttributeError):
        return object.__getattribute__(value, "__dict__")
    return {}


def set_epoch(loader: Any, epoch: int) -> None:
    """Tell the epoch to a loader's dataset and samplers, if they take it.

    Without that call a DistributedSampler repeats one order in every epoch.
    """
    for part in epoch_takers(loader):
        part.set_epoch(epoch)


def epoch_takers(loader: Any) -> list[Any]:
    """Return those of a loader's dataset and samplers that have `set_epoch`."""
    parts = (getattr(loader, "dataset", None), *samplers_of(loader))
    return [part for part in parts if getattr(part, "set_epoch", None)]


def samplers_of(loader: Any) -> list[Any]:
    """Return a loader's batch sampler and its sampler; either may be None."""
    batch_sampler = getattr(loader, "batch_sampler", None)
    # A DataLoader that was given a batch sampler has a default `sampler`, which it never uses.
    sampler = getattr(loader if batch_sampler is None else batch_sampler, "sampler", None)
    return [batch_sampler, sampler]


def generators_of(holders: Iterable[Any]) -> list[Any]:
    """Return the random generators among the attributes of these objects."""
    values = (value for holder in holders for value in attributes_of(holder).values())
    return [*filter(generators.type_of, values)]


def epoch_of(target: Any) -> int | None:
    """Return the epoch of a dataset or a sampler, if it has one of the usual attributes."""
    for name in EPOCH_ATTRIBUTES:
        with contextlib.suppress(Exception):  # of a property, which the program may never read
            if isinstance(value := getattr(target, name), Integral):
                return int(value)
    return None


def has_workers(data_loader: Any) -> bool:
    """Return whether a DataLoader's persistent workers have started."""
    # PyTorch has no public way to ask. It keeps this iterator only for persistent workers.
    return getattr(data_loader, "_iterator", None) is not None


def start_workers(data_loaders: Iterable[Any], epoch: int) -> None:
    """Start persistent workers after a resume, as an earlier epoch would have.

    Only their first start draws a seed, which would otherwise change this epoch's shuffle.
    """
    for loader in data_loaders:
        if loader.persistent_workers and not has_workers(loader):
            # Branched, so that each rank's workers get their own seeds, and not those of epoch 0. A
            # DataLoader with a generator draws from that one, which must be put back too.
            with generators.branched(epoch, others=[loader.generator]):
                iter(loader)


# Compared by identity, since parts are keys of dicts and two may have equal fields.
@dataclass(eq=False)
class LoaderPart:
    """A part, whose value is a number or the state of a generator.

    The fields are what a checkpoint holds.

    A part that is read from a checkpoint has this base class, since it has no object yet.

    Attributes:
        kind: the name of its class, and for a counter "[PLACE].DICT.NAME" after that.
        feed: the feed of its latest pass; empty before the first.
        first: its value before the first pass.
        start, end, now: its value at both ends of the latest pass, and at the checkpoint.
        is_set: whether the program has given it a value between two passes.
        has_moved: whether it has got one within a pass, or by a call of `set_epoch`.
        is_left_alone: whether a resume has assumed that the program gave the part no value before
            this pass, and so has continued from the checkpoint's value.
        first_number, number: what the wrapper first gave to `set_epoch`, ever and in a pass.
        stride: by how much `number` has grown in each pass; 0 if unevenly, None if unknown.
        calls: how many numbers the wrapper gave in a pass whose counters the checkpoint lacks; 0
            after any other pass. See pass_rules.py.
        is_counted: whether a count that a restart resets is known to have made the numbers.
    """

    kind: str
    feed: str = ""
    first: Any = None
    start: Any = None
    end: Any = None
    now: Any = None
    is_set: bool = False
    has_moved: bool = False
    is_left_alone: bool = False
    first_number: Any = None
    number: Any = None
    calls: int = 0
    stride: Any = None
    is_counted: bool = False

    target = cast(Any, None)
    """Returns the part's object, or None if it is freed. No field, so checkpoints omit it."""

    is_called = False
    """Whether others have called its `set_epoch` since a pass began or ended."""

    has_stored_number = False
    """Whether its pass is a replay, and `number` is what the checkpoint has for that pass."""

    def read(self) -> Any:
        """Return its value; None if that is unknown."""

    def write(self, value: Any) -> None:
        """Give it a value."""

    def restore(self, value: Any) -> None:
        """Give the part a value that it has had, if that is known.

        An equal value is not written, since `set_epoch` may have side effects, such as seeding.
        """
        if value not in (None, self.read()):
            self.write(value)

    def begin(self, is_resumed: bool) -> None:
        """Choose its value for a new pass. `is_resumed`: whether the last was before a restart.

        After a restart a new object has its first value again, and gets the checkpoint's instead.
        But a value that the program has chosen must stay, so the history decides which case this
        is.
        """
        value = self.read()
        if not self.feed:
            # No earlier pass: `end` and `now` must not make this value look like a change.
            self.first = self.end = self.now = value
        is_epoch = isinstance(self, EpochPart)
        is_fresh = self._is_fresh()
        # A program that has set the value before has presumably done so again, even if the value
        # looks fresh. There are two exceptions. If `now` differs from `end`, the value was set
        # before the checkpoint, by code that the resume skips. And an epoch that has moved is given
        # by `set_epoch`, not by assignment, so the run would have seen a new choice as a call.
        is_chosen = self.is_set and self.now == self.end and not (is_epoch and self.has_moved)
        self.is_left_alone = is_resumed and is_fresh and not is_chosen
        self.start = self.now if self.is_left_alone else value
        self.has_moved |= self.is_called
        if not (is_fresh and is_epoch):  # a dataset that is made anew shows no choice of an epoch
            self.is_set |= self.is_called or self.start != self.end

    def repeat(self) -> None:
        """Choose the value for a replay: the stored one, unless the program has set another.

        A changed setting, such as the number of ranks, must not be undone. A generator is always
        restored, since the pass must draw the same shuffle.
        """
        # A program that repeats its setting gives `start`, and a tracked object is back at `now`.
        is_known = self._is_fresh() or self.read() in (self.start, self.now)
        # A part without a feed is not in the checkpoint, and so has no stored value.
        if not (self.feed and (is_known or isinstance(self, GeneratorPart))):
            self.begin(is_resumed=False)
            # So the end of the replay does not put the checkpoint's value back either.
            self.now = None

    def finish(self) -> None:
        """Note the value at the end of a pass. A change before the next pass is the program's."""
        self.end = self.now = self.read()
        self.has_moved |= self.is_called or self.end != self.start
        self.is_called = False

    def _is_fresh(self) -> bool:
        """Return whether it has the value of a new object, which the program has not chosen.

        A call of `set_epoch` is a choice even if it gives that same value.
        """
        value = self.read()
        # `first` may be a number that the program gave, while a new dataset has 0 or None.
        is_default = isinstance(self, EpochPart) and not value
        return not self.is_called and (value == self.first or is_default)


class GeneratorPart(LoaderPart):
    """A random generator of a loader, a sampler or a dataset."""

    def read(self) -> bytes:
        """Return the generator's state as bytes, which `==` can compare, unlike arrays."""
        known: Any = generators.type_of(self.target())
        state = known.get_state(self.target())
        if known.module == "torch":
            return state.numpy().tobytes()
        return json.dumps(state, default=methodcaller("tolist")).encode()

    def write(self, value: bytes) -> None:
        """Set the generator's state. `new_tensor` avoids an import of PyTorch."""
        known: Any = generators.type_of(self.target())
        if known.module == "torch":
            state = self.target().get_state().new_tensor([*value])
        else:
            state = json.loads(value)
        if known.module == "random":  # it refuses a list
            state[1] = tuple(state[1])
        known.set_state(self.target(), state)


class CounterPart(LoaderPart):
    """An integer or an `itertools.count` that is an iterable's attribute, or an item of its dict.

    Wrappers such as Fabric's pass a count of their passes to `set_epoch`, and a restart would begin
    that count at 0 again. Which integer it is cannot be known, so all are parts.
    """

    def read(self) -> int | None:
        """Return the number; None until the wrapper has made the attribute."""
        members, name = self._place()
        return count_of(members.get(name))

    def write(self, value: int) -> None:
        """Set the attribute, unless it holds something else, as a file's does until it is open."""
        members, name = self._place()
        # A restarted wrapper may not have made the attribute yet; it is then made as an int.
        present = members.get(name, 0)
        if count_of(present) is not None:
            # An `itertools.count` must stay one, since the wrapper calls `next` on it.
            members[name] = type(present)(value)

    def _place(self) -> tuple[dict[str, Any], str]:
        """Return the dict and the key that `kind` names. The wrapper may have replaced the dict."""
        _, holder, name = self.kind.split(".", 2)
        return namespaces_of(self.target()).get(holder, {}), name


def namespaces_of(wrapper: Any) -> dict[str, dict[Any, Any]]:
    """Return a wrapper's attributes under "", and each small dict among them under its name.

    These are the places where a wrapper may keep a counter. A large dict holds data.
    """
    attributes = attributes_of(wrapper)
    dicts = {name: value for name, value in attributes.items() if type(value) is dict}
    return {"": attributes} | {name: one for name, one in dicts.items() if len(one) <= MAX_WRAPPED}


def count_of(value: Any) -> int | None:
    """Return an integer itself, and the next number of an `itertools.count`; else None."""
    if type(value) is itertools.count:
        # Only `repr` shows the number without advancing it. A count with a step is left out.
        digits = repr(value)[len("count(") : -1]
        return int(digits) if digits.isdecimal() else None
    # Not `isinstance`, which would take a bool for a counter.
    return value if type(value) is int else None


class EpochPart(LoaderPart):
    """A dataset or a sampler that has `set_epoch`.

    Attributes:
        given: the latest number that it got.
        is_new: whether the object was made while its class was watched.
        lag: by how much the wrapper's numbers are behind, since a restart has reset a count that is
            no CounterPart, as one in a closure.
    """

    given: int | None = None
    is_new = False
    lag = 0

    def read(self) -> int | None:
        """Return the epoch. The attribute goes first, since the program may assign it directly."""
        epoch = epoch_of(self.target())
        return self.given if epoch is None else epoch

    def write(self, value: int) -> None:
        """Call `set_epoch`, which may do more than set an attribute, such as seed a generator."""
        self.target().set_epoch(value)

    @property
    def is_untold(self) -> bool:
        """Whether the part has got no epoch from the program, from the wrapper or by itself.

        Only then may the run give its own. A first value of None, -1 or 0 is a default; a higher
        one is the program's choice.
        """
        is_told = self.is_set or self.has_moved or self.number is not None
        return not is_told and (self.first or 0) <= 0
