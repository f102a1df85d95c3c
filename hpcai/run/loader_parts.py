"""The datasets, samplers and generators within a wrapper of DataLoaders, from pass to pass.

A pass is one iteration over the wrapper. What the program gives to these parts stays as it is. Only
what a resume has started again is moved to where the checkpoint had it.
"""

from __future__ import annotations

import contextlib
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from numbers import Integral
from typing import Any

from hpcai.run.tracked.kinds import MarkedInt

EPOCH_ATTRIBUTES = ("epoch", "_epoch")

_SHUFFLE_ONLY = "DistributedSampler.set_epoch"


def epoch_of(target: Any) -> int | None:
    """Return the epoch of a dataset or a sampler, if it has one of the usual attributes."""
    for name in EPOCH_ATTRIBUTES:
        with contextlib.suppress(Exception):  # of a property, which the program may never read
            if isinstance(value := getattr(target, name), Integral):
                return int(value)
    return None


@dataclass
class History:
    """What a checkpoint holds of a part. Its value is its epoch, or the state of a generator.

    Attributes:
        kind: the name of its class.
        feed: the feed of its latest pass.
        first: its value before the first pass.
        start, end, now: its value at both ends of the latest pass, and at the checkpoint.
        is_set: whether the program has given it a value between two passes.
        is_left_alone: whether the program is known to have given it none between two passes.
        has_moved: whether its value has changed within a pass.
        first_number: the first number that the wrapper has given to `set_epoch`.
        number: the first number of the latest pass that had one.
        stride: by how much `number` has grown in each pass; 0 if unevenly, None if unknown.
        calls: how many different numbers the latest pass has had.
        is_counted: whether a counter among the wrapper's attributes has grown with these.
    """

    kind: str
    feed: str = ""
    first: Any = None
    start: Any = None
    end: Any = None
    now: Any = None
    is_set: bool = False
    is_left_alone: bool = False
    has_moved: bool = False
    first_number: int | None = None
    number: int | None = None
    stride: int | None = None
    calls: int = 0
    is_counted: bool = False


class LoaderPart(ABC):
    """An object of the program. `is_resumed`: whether its history comes from the checkpoint."""

    def __init__(self, target: Any, history: History, is_resumed: bool):
        self.history = history
        self.is_resumed = is_resumed
        self._target: Callable[[], Any] = lambda: target
        with contextlib.suppress(TypeError):  # the run should keep no finished dataset alive
            self._target = weakref.ref(target)

    @property
    def target(self) -> Any:
        """The object; None if the program has dropped it."""
        return self._target()

    @abstractmethod
    def read(self) -> Any:
        """Return its value; None if that is unknown."""

    @abstractmethod
    def write(self, value: Any) -> None:
        """Give it a value that it has had, unless it has that one."""

    def begin(self, is_replay: bool) -> None:
        """Choose its value at the start of a pass. `is_replay`: whether a resume repeats one."""
        history = self.history
        value = self.read()
        if not history.feed:
            history.first = value
        elif is_replay and self.is_resumed:
            value = self._replayed(value)
        else:
            is_set_in_each_epoch = history.is_set and history.now == history.end
            if self.is_resumed and value == history.first and not is_set_in_each_epoch:
                value = history.now
            history.is_set |= self._was_set(value)
        history.start = value

    def state(self) -> dict[str, Any]:
        """Return its history, for a checkpoint."""
        if not self.is_resumed:
            self.history.now = self.history.end if self.target is None else self.read()
        return dict(vars(self.history))

    def end(self) -> None:
        """Note its value at the end of a pass."""
        self.history.end = self.read()

    def _replayed(self, value: Any) -> Any:
        return self.history.start

    def _was_set(self, value: Any) -> bool:
        return value != self.history.end


class GeneratorPart(LoaderPart):
    """A `torch.Generator` of a DataLoader or of its sampler."""

    def read(self) -> bytes:
        """Return its state."""
        return self.target.get_state().numpy().tobytes()

    def write(self, value: bytes) -> None:
        """Set its state."""
        self.target.set_state(self.target.get_state().new_tensor([*value]))


class EpochPart(LoaderPart):
    """A dataset or a sampler that has `set_epoch`.

    Attributes:
        offset: the part of the wrapper's count that a resume has lost.
        lost_from_zero: the offset of a count that begins at 0, and has no history.
        is_in_doubt: whether the wrapper has begun again in a way that may be meant.
    """

    def __init__(self, target: Any, history: History, is_resumed: bool):
        super().__init__(target, history, is_resumed)
        self.offset = 0
        self.lost_from_zero = 0
        self.is_in_doubt = False
        self._numbers: set[int] = set()  # that the wrapper has given in this pass
        self._given: int | None = None  # the first of these in this start's latest pass
        self._calls_before = 1
        self._is_new = True
        self._repeats_number = False
        self._is_marked = False

    def read(self) -> int | None:
        """Return its epoch."""
        return epoch_of(self.target)

    def write(self, value: int | None) -> None:
        """Call `set_epoch`."""
        if value is not None and value != self.read():
            self.target.set_epoch(value)

    @property
    def has_epochs(self) -> bool:
        """Whether it is known to get epochs from the program, from the wrapper or by itself."""
        history = self.history
        return history.is_set or history.has_moved or history.number is not None

    @property
    def is_untold(self) -> bool:
        """Whether it shows no sign of an epoch from the program or the wrapper."""
        return not self.has_epochs and (self.history.first or 0) <= 0

    def takes_epoch(self, no_call_is_missed: bool) -> bool:
        """Return whether an untold part gets the run's epoch in place of the one that it has.

        A `set_epoch(0)` does not show before its first pass. That matters unless it only shuffles.
        """
        only_shuffles = getattr(self.target.set_epoch, "__qualname__", "") == _SHUFFLE_ONLY
        is_safe = no_call_is_missed or self.history.is_left_alone or only_shuffles
        return self._attribute is not None and (is_safe or self.read() != 0)

    @property
    def _attribute(self) -> str | None:
        """The name under which `mark` can put its number."""
        members = getattr(self.target, "__dict__", {})
        if hasattr(self.target, "state_dict"):  # the program may store a marked number
            return None
        plain = (name for name in EPOCH_ATTRIBUTES if name in members)
        return next((name for name in plain if isinstance(members[name], int | None)), None)

    def begin(self, is_replay: bool) -> None:
        """Also begin to count the wrapper's calls."""
        self._repeats_number = is_replay and self.is_resumed and self.history.calls > 0
        self.history.is_left_alone |= self.unmark()
        super().begin(is_replay)
        self._is_new = False
        self._calls_before = self.history.calls or self._calls_before
        self.history.calls = 0
        self._numbers = set()

    def end(self) -> None:
        """Also begin to watch for a call of the program."""
        super().end()
        self.history.has_moved |= self.history.end != self.history.start
        self.mark()

    @contextlib.contextmanager
    def kept(self) -> Iterator[None]:
        """After this context it has its epoch again, and no call in it counts as the program's."""
        was_marked = self.unmark()
        epoch = self.read()
        yield
        self.write(epoch)
        if was_marked:
            self.mark()

    def mark(self) -> None:
        """Put an equal number in place of its epoch, so that `set_epoch(0)` after 0 shows too."""
        name = self._attribute
        if name and not self.has_epochs and self.read() is not None:
            vars(self.target)[name] = MarkedInt(self.read() or 0)
            self._is_marked = True

    def unmark(self) -> bool:
        """Undo `mark`, and note if the program has replaced it. Return whether it was there."""
        was_marked = self._is_marked
        self._is_marked = False
        name = self._attribute
        if name and type(vars(self.target)[name]) is MarkedInt:
            vars(self.target)[name] = self.read()
            return True
        self.history.is_set |= was_marked and self.target is not None
        return False

    def state(self) -> dict[str, Any]:
        """Also note a call that the program has made since the pass."""
        if self.unmark():
            self.mark()
        return super().state()

    def _replayed(self, value: int | None) -> int | None:
        history = self.history
        if value in (history.first, history.start, history.now):
            return history.start
        history.is_set = True
        return value

    def _was_set(self, value: int | None) -> bool:
        is_new_object = self._is_new and not self.is_resumed and value == self.history.first
        return value != self.history.end and not is_new_object

    def renumbered(self, given: int) -> int:
        """Return the number that the part gets for a call of the wrapper."""
        if not self._numbers:
            self._continue_count(given)
        self._numbers.add(given)
        self.history.calls = len(self._numbers)
        return given + self.offset

    def _continue_count(self, given: int) -> None:
        """Set `offset` at the first number of a pass."""
        history = self.history
        if history.number is None or history.first_number is None:
            self.offset = 0 if given else self.lost_from_zero
            history.first_number = given
            history.number = given + self.offset
            self._given = given
            return
        if self._given is None:
            self.offset = self._lost(given, history.first_number, history.number)
        elif given <= self._given:  # it was no count, or a new wrapper has begun its own
            self.offset = 0
            self.is_in_doubt = history.is_counted
        elif given > history.number:  # the numbers have caught up by themselves
            self.offset = 0
        self._given = given
        if not self._repeats_number:
            stride = given + self.offset - history.number
            history.stride = stride if history.stride in (None, stride) else 0
        history.number = given + self.offset

    def _lost(self, given: int, first: int, latest: int) -> int:
        """Return by how much the wrapper's first number after a resume is behind its count."""
        history = self.history
        if given > first:  # the count has not started again
            return 0
        if self._repeats_number:
            return latest - given
        if history.is_counted and history.stride != 0:
            return max(0, latest + (history.stride or self._calls_before) - given)
        self.is_in_doubt = history.stride != 0
        return 0


class ObservedMethod:
    """Stands in for a part's `set_epoch` while its wrapper runs."""

    def __init__(self, target: Any, call: Callable[..., Any]):
        self._target = target
        self._call = call

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Pass the call on."""
        return self._call(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self._target, "set_epoch")  # a spawned worker gets the real method

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Within this context the part's `set_epoch` is this object."""
        vars(self._target)["set_epoch"] = self
        try:
            yield
        finally:
            del vars(self._target)["set_epoch"]
