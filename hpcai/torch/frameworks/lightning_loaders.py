"""Resumes any loader within an epoch: by its state, or else by a replay of the finished batches.

A replay begins with the random states with which the order began. Of a DataLoader it needs only the
indices, and loads nothing. A checksum shows whether it has met the same batches again.
"""

from __future__ import annotations

import array
import contextlib
import copy
import itertools
import zlib
from collections.abc import Iterator
from typing import Any, TypedDict

import numpy as np
import torch
from torch.utils import data
from torch.utils._pytree import tree_leaves

from hpcai.run.loaders.loader_parts import samplers_of
from hpcai.run.tracked import generators
from hpcai.torch.data import samplers
from hpcai.torch.frameworks import lightning_generators
from hpcai.torch.frameworks.lightning_generators import ByName

PYTORCH = data.DataLoader.__module__
TORCHDATA = "torchdata.stateful_dataloader.stateful_dataloader"

FIXED_SAMPLERS = (data.DistributedSampler, data.SequentialSampler, list, tuple, range)

CHECKED_VALUES = 64
"""A checksum takes so many values of each array in a batch, since all would slow the training."""


class Position(TypedDict):
    """A loader's part of a checkpoint: the finished batches, and their checksum.

    Attributes:
        epoch: the sampler's attribute of that name, when the order began.
        generators: their states before `iter` and before the first `next`. An order may be drawn at
            either, and others draw in between.
    """

    epoch: int | None
    generators: list[dict[str, str]]
    batches: int
    checksum: int


def loaders_of(loop: Any) -> list[Any]:
    """Return the loaders that a loop has set up."""
    combined = getattr(loop, "_combined_loader", None)
    return [] if combined is None else combined.flattened


def is_stateful(loader: Any) -> bool:
    """Return whether a loader can save its position."""
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def keeps_order(loader: Any) -> bool:
    """Return whether a loader's state is enough to continue its epoch."""
    if not any(cls.__module__ == TORCHDATA for cls in type(loader).__mro__):
        return is_stateful(loader)
    # torchdata skips the finished batches of whatever order a source without a state gives then.
    source = order_source(loader)
    is_of_torchdata = type(source).__module__ == samplers.TORCHDATA
    return is_of_torchdata or is_stateful(source) or _iterates_as(source, *FIXED_SAMPLERS)


def order_source(loader: Any) -> Any:
    """Return the data set, batch sampler or sampler that decides a DataLoader's order."""
    if isinstance(loader.dataset, data.IterableDataset):
        return loader.dataset
    outer = loader._index_sampler
    is_of_torchdata = type(outer).__module__ == samplers.TORCHDATA
    only_cuts = is_of_torchdata or _iterates_as(outer, data.BatchSampler)
    _, sampler = samplers_of(loader)
    return sampler if only_cuts else outer


class WatchedLoader:
    """Stands for a training's loader in Lightning's iterator, and counts the batches.

    Attributes:
        delivered: the batches of the running pass. A short loader makes several in an epoch.
        state_before: the loader's state before its latest batch, if Lightning reads ahead.
    """

    def __init__(self, loader: Any, named: ByName, loop: Any):
        self.loader = loader
        self.order = None if keeps_order(loader) else _Order(loader, named)
        self.delivered = 0
        self.state_before = None
        self._loop = loop

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        order = self.order
        if order is None:
            return self._counted(iter(self.loader))
        if order.has_indices:
            with _sampling_from(self.loader, order):
                batches = iter(self.loader)
        else:
            batches = iter(order)
        self.delivered = order.replayed
        order.rest, order.replayed = None, 0
        return self._counted(batches)

    def _counted(self, batches: Iterator[Any]) -> Iterator[Any]:
        for batch in batches:
            self.delivered += 1
            yield batch
            # Without a length, Lightning holds a batch that it has not trained on.
            if self.order is None and self._loop._data_fetcher.length is None:
                self.state_before = copy.deepcopy(self.loader.state_dict())


class _Order:
    """A loader's indices or else its batches, with the notes that a replay needs.

    Attributes:
        rest: after a replay, what the next loop gets in place of a new pass.
    """

    def __init__(self, loader: Any, named: ByName):
        self.has_indices = _loads_by_indices(loader)
        self.rest: Iterator[Any] | None = None
        self.replayed = 0
        self._loader = loader
        self._named = named
        self._source = loader._index_sampler if self.has_indices else loader
        self._sampler: Any = order_source(loader) if self.has_indices else None

    def __len__(self) -> int:
        return len(self._source)

    def __iter__(self) -> Iterator[Any]:
        return self.rest or self._begin([])

    def position(self, batches: int) -> Position:
        """Return the position after so many batches of the running pass."""
        return Position(
            epoch=self._epoch if isinstance(self._epoch, int) else None,
            generators=[lightning_generators.encode(states) for states in self._starts],
            batches=batches,
            checksum=self._checksums[batches],
        )

    def replay(self, position: Position) -> bool:
        """Go to a position, and return whether the batches before it are the same as they were."""
        if position["epoch"] is not None:
            with contextlib.suppress(AttributeError):  # of a property, or of another sampler
                self._sampler.epoch = position["epoch"]
        self.rest = self._begin(list(position["generators"]))
        self.replayed = sum(1 for _ in itertools.islice(self.rest, position["batches"]))
        return self._checksums[-1] == position["checksum"]

    def _begin(self, saved: list[dict[str, str]]) -> Iterator[Any]:
        self._epoch = getattr(self._sampler, "epoch", None)
        self._starts: list[ByName] = []
        self._checksums = array.array("I", [0])
        if self.has_indices:  # the same indices mean other samples in another split
            dataset = self._loader.dataset
            subset = dataset.indices if type(dataset) is data.Subset else None
            with contextlib.suppress(TypeError, NotImplementedError):  # it may have no length
                self._checksums[0] = zlib.crc32(f"{len(self._sampler)}{subset!r}".encode())
        self._note_generators(saved)
        return self._checked(iter(self._source), saved)

    def _note_generators(self, saved: list[dict[str, str]]) -> None:
        if saved:
            lightning_generators.decode_into(self._named, saved.pop(0))
        self._starts.append(generators.states_of(self._named))

    def _checked(self, items: Iterator[Any], saved: list[dict[str, str]]) -> Iterator[Any]:
        self._note_generators(saved)
        for item in items:
            values = item if self.has_indices else list(map(_first_values, tree_leaves(item)))
            self._checksums.append(zlib.crc32(repr(values).encode(), self._checksums[-1]))
            yield item


def _first_values(leaf: Any) -> Any:
    """Return what a checksum takes of a batch's part. An object's repr may hold its address."""
    if isinstance(leaf, np.ndarray | torch.Tensor):
        with contextlib.suppress(RuntimeError):  # of sparse and nested tensors
            return leaf.reshape(-1)[:CHECKED_VALUES].tolist()
    return leaf if isinstance(leaf, int | float | str) else None


def _iterates_as(value: Any, *classes: Any) -> bool:
    return any(getattr(type(value), "__iter__", None) is cls.__iter__ for cls in classes)


def _loads_by_indices(loader: Any) -> bool:
    """Return whether a loader gives just the batches of its sampler's indices, in their order."""
    cls = type(loader)
    if getattr(cls, "_index_sampler", None) is not data.DataLoader._index_sampler:
        return False
    if not {cls.__iter__.__module__, cls._get_iterator.__module__} <= {PYTORCH, TORCHDATA}:
        return False
    is_in_order = getattr(loader, "in_order", True)
    return is_in_order and not isinstance(loader.dataset, data.IterableDataset)


@contextlib.contextmanager
def _sampling_from(loader: Any, order: _Order) -> Iterator[None]:
    """Give these indices to the iterator that is made in this context."""

    def use(sampler: Any) -> None:
        # DataLoader forbids setting these attributes after its __init__.
        vars(loader)["sampler" if loader.batch_sampler is None else "batch_sampler"] = sampler
        if loader._iterator is not None:  # of persistent workers
            loader._iterator._index_sampler = sampler

    original = loader._index_sampler
    use(order)
    try:
        yield
    finally:
        use(original)
