"""Resumes a plain DataLoader within an epoch, by skipping the indices of the finished batches.

PyTorch's own samplers give an epoch's order again, if they get the epoch and the random state with
which it began. No other sampler is touched, since it may have any state.
"""

from __future__ import annotations

import contextlib
import itertools
import zlib
from collections.abc import Callable, Iterator
from typing import Any, TypedDict

import torch
from torch.utils import data

from hpcai.run.tracked import generators
from hpcai.torch.data import samplers

FIXED_SAMPLERS = (data.DistributedSampler, data.SequentialSampler, list, tuple, range)
RANDOM_SAMPLERS = (data.RandomSampler, data.SubsetRandomSampler, data.WeightedRandomSampler)


class OrderStart(TypedDict):
    """A DistributedSampler's epoch and a random sampler's state, when they gave the first index."""

    epoch: int | None
    random_state: torch.Tensor | None


class Position(TypedDict):
    """A loader's part of a checkpoint: the finished batches, and a checksum of their indices."""

    start: OrderStart
    batches: int
    checksum: int


def loaders_of(loop: Any) -> list[Any]:
    """Return the loaders that a loop has set up."""
    combined = getattr(loop, "_combined_loader", None)
    return [] if combined is None else combined.flattened


def is_stateful(loader: Any) -> bool:
    """Return whether a loader can save its position."""
    return hasattr(loader, "state_dict") and hasattr(loader, "load_state_dict")


def shuffling_generator(loader: Any) -> torch.Generator | None:
    """Return the generator of a DataLoader's sampler, if that is one of RANDOM_SAMPLERS."""
    sampler = samplers.unwrapped(_sampler_of(loader))
    if not _iterates_as(sampler, *RANDOM_SAMPLERS):
        return None
    return getattr(sampler, "generator", None) or torch.default_generator


def inner_sampler(loader: Any) -> Any:
    """Return the sampler within a loader's batch sampler and Lightning's wrapper, or None."""
    return samplers.unwrapped(_outer_sampler(loader))


def has_unsaved_order(loader: Any) -> bool:
    """Return whether the state of a loader such as torchdata's may lack the epoch's order.

    PyTorch's random samplers have no state, and Lightning's wrapper hides that of any sampler.
    """
    sampler = inner_sampler(loader)
    if sampler is _outer_sampler(loader):
        return _iterates_as(sampler, *RANDOM_SAMPLERS) and not is_stateful(sampler)
    return not _iterates_as(sampler, *FIXED_SAMPLERS)


def _outer_sampler(loader: Any) -> Any:
    own = getattr(loader, "sampler", None)
    return getattr(getattr(loader, "batch_sampler", None), "sampler", own)


class PlainLoaders:
    """The loaders without a state of one `fit`, by their index among the training's loaders.

    Attributes:
        lost_position: whether the checkpoint had no position that fits one of them.
        rewinds: by a hook such as "train_dataloader", a function that sets the global generators
            as they were before Lightning reloaded the hook's loaders, of whatever class.
    """

    def __init__(self, loop: Any):
        self.loop = loop
        self.lost_position = False
        self.rewinds: dict[str, Callable[[], None]] = {}
        self._starts: dict[int, OrderStart] = {}

    def note_starts(self, with_workers: bool) -> None:
        """Note how the orders begin: with workers before `iter`, otherwise before `next`."""
        loaders = loaders_of(self.loop)
        for index, loader in enumerate(loaders):
            # A random order would depend on what the other loaders draw in between.
            if not _has_known_order(loader) or (len(loaders) > 1 and shuffling_generator(loader)):
                self._starts.pop(index, None)
            elif bool(loader.num_workers) == with_workers:
                has_resumed = not with_workers and self._iterator(index)._num_yielded
                if not has_resumed:
                    self._starts[index] = _start_of(loader)

    def resumable(self) -> dict[int, Any]:
        """Return the loaders whose position is known. Each step must fetch just its own batch."""
        fetcher = self.loop._data_fetcher
        if type(fetcher).__name__ != "_PrefetchDataFetcher" or fetcher.length is None:
            return {}
        return {
            index: one for index, one in enumerate(loaders_of(self.loop)) if index in self._starts
        }

    def positions(self) -> dict[int, Position]:
        """Return the positions within the running epoch."""
        found = {}
        for index, loader in self.resumable().items():
            start, batches = self._starts[index], self._iterator(index)._num_yielded
            _, checksum = _skip(loader, start, batches)
            found[index] = Position(start=start, batches=batches, checksum=checksum)
        return found

    @contextlib.contextmanager
    def resuming(self, positions: dict[int, Position]) -> Iterator[None]:
        """Let the iterators that Lightning makes in this context begin at these positions."""
        resumed = []
        with contextlib.ExitStack() as stack:
            for index, loader in enumerate(loaders_of(self.loop)):
                if (position := positions.get(index)) and _has_known_order(loader):
                    rest, checksum = _skip(loader, position["start"], position["batches"])
                    if checksum == position["checksum"]:
                        stack.enter_context(_loading_only(loader, rest))
                        resumed.append(index)
                self.lost_position |= index not in resumed and not is_stateful(loader)
            yield
        for index in resumed:  # for another preemption in this epoch
            self._starts[index] = positions[index]["start"]
            self._iterator(index)._num_yielded = positions[index]["batches"]

    def _iterator(self, index: int) -> Any:
        return self.loop._combined_loader._iterator.iterators[index]


def _iterates_as(value: Any, *classes: Any) -> bool:
    return any(getattr(type(value), "__iter__", None) is cls.__iter__ for cls in classes)


def _sampler_of(loader: Any) -> Any:
    """Return what decides a DataLoader's order; None if it has a loop of its own."""
    members = ("__iter__", "_get_iterator", "_index_sampler")
    if any(
        getattr(type(loader), one, None) is not getattr(data.DataLoader, one) for one in members
    ):
        return None
    outer = loader._index_sampler
    return outer.sampler if _iterates_as(outer, data.BatchSampler) else outer


def _has_known_order(loader: Any) -> bool:
    if is_stateful(loader) or not getattr(loader, "in_order", True):
        return False
    sampler = samplers.unwrapped(_sampler_of(loader))
    if sampler is not _sampler_of(loader) and loader.batch_sampler is None:
        return False  # Lightning's wrapper then draws at each `iter`, and not at the first index
    if _iterates_as(sampler, data.RandomSampler) and getattr(sampler, "generator", None):
        # Otherwise it draws throughout the epoch, from a generator that others may use too.
        return not sampler.replacement and len(sampler) <= len(sampler.data_source)
    return _iterates_as(sampler, *FIXED_SAMPLERS, *RANDOM_SAMPLERS)


def _start_of(loader: Any) -> OrderStart:
    sampler = _sampler_of(loader)
    epoch = int(sampler.epoch) if isinstance(sampler, data.DistributedSampler) else None
    generator = shuffling_generator(loader)
    if generator is None:
        return OrderStart(epoch=epoch, random_state=None)
    copy = torch.Generator(generator.device).set_state(generator.get_state())
    starts_workers = loader.num_workers and loader._iterator is None
    if starts_workers and generator is (loader.generator or torch.default_generator):
        # The DataLoader first draws its workers' seed.
        torch.empty((), dtype=torch.int64, device=copy.device).random_(generator=copy)
    return OrderStart(epoch=epoch, random_state=copy.get_state())


def _skip(loader: Any, start: OrderStart, batches: int) -> tuple[Iterator[Any], int]:
    """Return an epoch's indices after so many batches, and a checksum of the skipped ones."""
    sampler, generator = _sampler_of(loader), shuffling_generator(loader)
    with contextlib.ExitStack() as stack:
        stack.callback(generators.keep([generator]))
        if generator and start["random_state"] is not None:
            generator.set_state(start["random_state"].cpu())
        if isinstance(sampler, data.DistributedSampler) and start["epoch"] is not None:
            stack.callback(setattr, sampler, "epoch", sampler.epoch)
            sampler.epoch = start["epoch"]
        rest = iter(loader._index_sampler)
        subset = loader.dataset.indices if type(loader.dataset) is data.Subset else None
        checksum = 0
        for part in itertools.chain([len(sampler), subset], itertools.islice(rest, batches)):
            checksum = zlib.crc32(repr(part).encode(), checksum)
    return rest, checksum


class _RestOfEpoch:
    """Stands for a sampler. It has the whole epoch's length, by which Lightning ends the epoch."""

    def __init__(self, indices: Iterator[Any], length: int):
        self._indices = indices
        self._length = length

    def __iter__(self) -> Iterator[Any]:
        return self._indices

    def __len__(self) -> int:
        return self._length


@contextlib.contextmanager
def _loading_only(loader: Any, indices: Iterator[Any]) -> Iterator[None]:
    """Give these indices to the iterator that is made in this context."""

    def use(sampler: Any) -> None:
        # DataLoader forbids setting these attributes after its __init__.
        vars(loader)["sampler" if loader.batch_sampler is None else "batch_sampler"] = sampler
        if loader._iterator is not None:  # of persistent workers
            loader._iterator._index_sampler = sampler

    original = loader._index_sampler
    use(_RestOfEpoch(indices, len(original)))
    try:
        yield
    finally:
        use(original)
