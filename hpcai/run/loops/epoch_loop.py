"""`EpochLoop`: a call of `Run.epochs`, and the loops of its present epoch.

A checkpoint lies between two epochs, or within one of an epoch's loops. Those loops are known by
their order within the epoch, so nothing here looks at the program. An *item* is what `Run.epochs`
yields: an epoch's number, or a member of the program's list, such as a fold or a file.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from types import FrameType
from typing import Any

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.common.arguments import integer, require
from hpcai.common.text import counted, short_repr
from hpcai.errors import CheckpointError, UsageError
from hpcai.reduce import holders
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.loops.loops import misfit
from hpcai.run.tracked import arrays

DECIDE_LATER_ADVICE = (
    "after a resume, the code before an epoch's inner loop sees the state from the middle of that "
    "epoch, so decide on a break after the loop"
)

MAX_ITEMS = 1_000_000
"""The most items that are taken from an iterator, which may be endless."""

MAX_MARKS = 10_000
"""For so many items of a list a checkpoint has a short digest, so that an error can name one.

Each such *mark* takes 5 bytes of every manifest. Later items are still compared, but not named.
"""


class EpochItems:
    """What `Run.epochs` returns: an iterable, and not the generator itself.

    So only the `for` statement holds the generator, even if the program keeps this object. A
    `break` then closes the generator at once, which is how the run learns of the `break`.

    Attributes:
        caller: the frame that `begin` gets. The program may keep this object in that frame, so the
            run's end sets `caller` to None, to break the reference cycle.
    """

    def __init__(self, begin: Callable[[Any], Iterator[Any]], length: int, caller: FrameType):
        self.caller: FrameType | None = caller
        self._begin = begin
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        return self._begin(self.caller)

    def __len__(self) -> int:
        return self._length


def items_of(epochs: Any) -> Sequence[Any]:
    """Return what `Run.epochs` yields for its argument. Raises: UsageError."""
    # A string would make an epoch of each character, and a set's order may change between starts. A
    # dict's views are Sets too, but have a fixed order; they are known by `mapping`.
    if isinstance(epochs, (str, bytes, Set)) and not hasattr(epochs, "mapping"):
        raise UsageError(
            f"epochs expected a number or items in a fixed order, got {short_repr(epochs)}; give a "
            "list, as sorted(...) does"
        )
    # An array of no dimensions counts as Iterable, but is a number.
    if not isinstance(epochs, Iterable) or getattr(epochs, "ndim", 1) == 0:
        require(epochs=(epochs, integer()))
        return range(epochs)
    # A list, since a resume indexes the items and compares those that were begun. A range can be
    # indexed as it is, and takes no memory, so it needs no limit.
    items = epochs if isinstance(epochs, range) else [*itertools.islice(epochs, MAX_ITEMS + 1)]
    # An empty list, as from a pattern that matches no file, would end the run without training.
    if not items or (isinstance(items, list) and len(items) > MAX_ITEMS):
        got = "more" if items else "none"
        raise UsageError(f"epochs expected 1 to {MAX_ITEMS:,} items, got {got}; check the list")
    return items


def new_record(items: Sequence[Any], name: str | None) -> LoopRecord:
    """Return the record of a loop that has made no epoch."""
    # The key "done" also makes `LoopRecord.kind` say "epochs". `has_batches` is True, since this
    # loop too has a position that a resume must not lose.
    data = {"done": 0, "items": "", "loops": [], "feeds": {}, "names": [], "has_loops": False}
    return LoopRecord(True, None, len(items), name, data=data)


class EpochLoop:
    """A loop over epochs that has begun. It is the same on all ranks.

    Attributes:
        done: the number of finished epochs, and so the index of the present one.
        loops: the loops that this epoch has begun.
        ahead: the checkpoint's loops of this epoch that the program has not reached.
        feeds: by the number of a loop over batches, that loop's position at the end of the last
            epoch. A resume skips that epoch, and the next one's shuffle follows from the position.
        names: the tracked names that were new, or got a new object, within an epoch. A resume that
            skips the epochs never tracks these, and must not be refused for that.
        has_loops: whether any epoch has had a loop. If none has, each epoch counts as a step.
        tracked_in_epoch, tracked_before_loop: the names that this epoch has given to `track`, so
            far and before its latest loop.
        is_left: whether the program has dropped the iterator, as `break` does.
        calls: where the program has called `Run.epochs`.
        last_count: the number of loops in the epoch before, if this start has made it.
        is_followed: whether another loop is expected to follow this epoch's latest.
    """

    def __init__(self, record: LoopRecord, items: Sequence[Any], caller: FrameType):
        data = record.data
        assert data is not None
        self.record = record
        self.items = items
        self.caller = caller  # for warnings
        self.holder_count = holders.count  # the reducers that were made before the epochs
        self.done: int = data["done"]
        self.loops: list[LoopRecord] = []
        self.ahead = [LoopRecord(**fields) for fields in data["loops"]]
        self.feeds: dict[str, Any] = dict(data["feeds"])
        self.names: set[str] = set(data["names"])
        self.has_loops: bool = data["has_loops"]
        self.is_left = False
        self.calls: Any = ()
        self.last_count = 0
        self.is_followed = False
        self.tracked_in_epoch: set[str] = set()
        self.tracked_before_loop: set[str] = set()
        self._digest: str = data["items"]  # of the items that were begun
        # See MAX_MARKS. A record may have none, as a new one has.
        self._marks: list[str] = data.get("marks", "").split()

    def require_same_items(self) -> None:
        """Raise CheckpointError unless the items begin with those that the checkpoint has begun.

        A resume skips items by their index, so another order would repeat some and miss others.
        """
        # With loops ahead, the checkpoint lies within one more epoch.
        begun = self.done + bool(self.ahead)
        if self.items == range(len(self.items)) and begun > len(self.items):
            return  # a lower number of epochs is no other list: the loop is just empty
        digest = ""
        changed = ""
        for index, item in enumerate(self.items[:begun]):
            digest = self._digest_with(digest, item)
            # The digests are chained, so all after the first changed item differ too.
            if not changed and index < len(self._marks) and digest[:4] != self._marks[index]:
                # `short_repr` could cut out the part of a path that differs.
                name = item if isinstance(item, (str, os.PathLike)) else short_repr(item)
                changed = f", which first differ at index {index:,}, {name}"
        if digest != self._digest:
            raise CheckpointError(
                f"epochs expected the {counted(begun, 'item')} that the checkpoint has begun, in "
                f"the same order, got {short_repr(self.items[:begun])}{changed}; give the whole "
                "list in each start, in the same order, with new items at its end, or start afresh "
                "with --resume never"
            )

    def begin_epoch(self) -> Any:
        """Return the next item."""
        item = self.items[self.done]
        # The checkpoint's digest already includes an epoch that it has begun.
        if not self.ahead:
            self._digest = self._digest_with(self._digest, item)
            # A mark's position must be the item's index, also if the checkpoint had no marks. A
            # range gets none: the error shows its bounds, which say what has changed.
            if isinstance(self.items, list) and len(self._marks) == self.done < MAX_MARKS:
                self._marks.append(self._digest[:4])
        return item

    def begin(self, loop: LoopRecord) -> LoopRecord | None:
        """Add the epoch's next loop. Return the checkpoint's record of the loop, if there is one.

        Raises: CheckpointError if the loop does not fit that record.
        """
        # A passed record joins `loops`, so that later loops keep the numbers that `feeds` goes by.
        while loop.name and loop.name in [later.name for later in self.ahead[1:]]:
            self.loops.append(self.ahead.pop(0))  # the program has left out a finished loop
        loop.number = len(self.loops)
        loop.place = f"{self.record.place}/{loop.number}"
        self.loops.append(loop)
        self.has_loops = True
        if not self.ahead:
            return None
        saved = self.ahead.pop(0)
        # A loop may gain or lose its name between two starts; only two different names conflict.
        is_renamed = saved.name and loop.name and saved.name != loop.name
        if saved.kind != loop.kind or is_renamed:
            raise misfit(saved, loop)
        # Only the checkpoint's own loop, the last one ahead, may go on with new limits.
        loop.continue_from(saved, keeps_end=bool(self.ahead))
        return saved

    def end_epoch(self) -> None:
        """Count the epoch. Raises: CheckpointError if it has missed a loop of the checkpoint."""
        if self.ahead:
            raise CheckpointError(
                f"expected epoch {self.done:,} to reach {self.ahead[-1]} as in the checkpoint, got "
                f"its end; {DECIDE_LATER_ADVICE}"
            )
        # The keys are strings, as they are after a round trip through JSON.
        self.feeds |= {str(loop.number): loop.data for loop in self.loops if loop.kind == "batches"}
        self.done += 1
        self.last_count = len(self.loops)
        self.loops = []
        self.tracked_in_epoch = set()

    def release(self) -> None:
        """Let go of the items and of the program's frame, once this loop is over.

        The frame refers to the run, so keeping it would leave the model to the garbage collector.
        """
        del self.items, self.caller

    def write_record(self) -> None:
        """Put the present state into the record, for a checkpoint."""
        self.record.data = {
            "done": self.done,
            "items": self._digest,
            "marks": " ".join(self._marks),
            "loops": [vars(loop).copy() for loop in self.loops],
            "feeds": dict(self.feeds),
            "names": sorted(self.names),
            "has_loops": self.has_loops,
        }

    def _digest_with(self, digest: str, item: Any) -> str:
        """Chain an item to a digest, so that one string of constant size covers items and order."""
        return checksum(ascii([digest, _label(item, self.items[0])]).encode())


def _label(item: Any, first: Any) -> Any:
    """Return what tells an item from others, and is the same in each start.

    A path counts from the folder of the matching path in `first`, the list's first item, so that
    the data's directory may move. Unknown objects give "", since their `repr` may hold an address.
    """
    cls: Any = type(item)
    if issubclass(cls, (str, os.PathLike)):
        anchor = first if isinstance(first, (str, os.PathLike)) else item
        # `relpath` refuses an empty string.
        return os.path.relpath(item or ".", os.path.dirname(anchor) or ".")
    if (members := _members(item)) is not None:
        # Padded, so that an item with more members than the first loses none of them.
        firsts = itertools.chain(_members(first) or (), itertools.repeat(None))
        return list(map(_label, members, firsts))
    # The bytes of an array of objects are addresses, which differ in each start.
    if arrays.library_of(cls) and item.dtype != object:
        with contextlib.suppress(TypeError, RuntimeError, ValueError):  # such as a sparse tensor
            return checksum(arrays.as_bytes(arrays.host(item)))
    return str(item) if issubclass(cls, (int, float, np.number)) else ""


def _members(item: Any) -> Iterable[Any] | None:
    """Return a container's members, so that the paths and arrays within an item are compared."""
    if isinstance(item, Mapping):
        return item.values()
    return item if isinstance(item, (list, tuple)) else None
