"""PyTorch's DataLoaders in `Run.batches`, and the choice of a loader's feed.

All ranks draw the same order for an epoch, and each loads its share of every batch. That is done
under a seed of its own, so random transforms depend neither on the workers nor on restarts.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable, Mapping, Sequence, Sized
from typing import Any

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.text import counted
from hpcai.errors import DataError, UsageError
from hpcai.run.feeds import BatchFeed, EpochBatches, LoaderFeed, ReplayFeed
from hpcai.run.tracked import arrays, generators
from hpcai.run.tracked.recovering import loader_within

TORCH_DATA = "torch.utils.data"

_PLAIN_LOOPS = ("DataLoader.__iter__", "StatefulDataLoader.__iter__")
_DISTRIBUTED_LOOPS = ("DistributedSampler.__iter__", "StatefulDistributedSampler.__iter__")
_WORKER_OPTIONS = (
    *("num_workers", "persistent_workers", "prefetch_factor"),
    *("pin_memory", "timeout", "multiprocessing_context"),
)


def feed_of(loader: Any, comm: Communicator, first_step: int, is_tracked: bool) -> BatchFeed:
    """Return a loader's feed, with a warning if it cannot resume exactly. Collective."""
    name = type(loader).__name__
    if (inner := loader_within(loader)) is not None:
        return LoaderFeed(loader, inner)
    if not isinstance(loader, Iterable) or isinstance(loader, (str, bytes, Mapping)):
        raise UsageError(f"batches expected a loader or another iterable of batches, got {name}")
    reason = "which is no plain DataLoader with batches of a map-style data set"
    if _is_map_style(loader):
        feed = SampledFeed(loader, comm, first_step)
        if len(votes.distinct(comm, feed.fingerprint())) == 1:
            if comm.rank == 0 and _has_state(dataset := feed.loader.dataset):
                log.warn(
                    f"the loader's {type(dataset).__name__} has a state or a generator of "
                    "its own, which batches does not resume; draw from the global generators"
                )
            return feed
        reason = "whose samples or order differ between the ranks"
    if is_tracked and not isinstance(loader, Sequence):
        raise UsageError(
            f"batches expected a {name} that is not tracked, since it keeps the position itself; "
            "leave it out of track, or take its batches within run.steps"
        )
    if comm.rank == 0 and (comm.size > 1 or not isinstance(loader, Sequence)):
        log.warn(
            f"batches can neither divide nor position this {name}, {reason}; each rank takes all "
            "its batches, and a resume skips those that are done, which is exact only on as many "
            "ranks and if the same batches come again"
        )
    return ReplayFeed(loader, comm, first_step)


class SampledFeed(BatchFeed):
    """A DataLoader of a map-style data set. The position counts the samples of all ranks."""

    def __init__(self, loader: Any, comm: Communicator, first_step: int):
        super().__init__(loader)
        torch = sys.modules["torch"]
        self._sampler: Any = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
        # hpcai's StatefulDataLoader has an order and a position, which its users read.
        self._is_stateful = hasattr(loader.batch_sampler, "whole_epoch")
        cuts_evenly = self._is_stateful or (
            type(loader.batch_sampler).__iter__.__qualname__ == "BatchSampler.__iter__"
        )
        loop = getattr(type(self._sampler), "__iter__", object).__qualname__
        self._is_distributed = cuts_evenly and loop in _DISTRIBUTED_LOOPS
        self._rank = self._sampler.rank if self._is_distributed else comm.rank
        self._size = self._sampler.num_replicas if self._is_distributed else comm.size
        seed = (loader.generator or torch.default_generator).initial_seed()
        seed = generators.mixed(seed, first_step)
        self._at = loader.batch_sampler if self._is_stateful else _Position(seed)
        self._at.seed = comm.broadcast_object(self._at.seed)
        self._tasks: list[tuple[tuple[int, ...], list[Any]]] = []
        shares = _Shares(loader)
        self._loading = torch.utils.data.DataLoader(
            shares,
            batch_size=None,
            sampler=self._tasks,
            collate_fn=_unchanged,
            worker_init_fn=shares.start_worker,
            generator=torch.Generator().manual_seed(generators.mixed(seed, self._rank)),
            **{name: getattr(loader, name) for name in _WORKER_OPTIONS},
        )

    def state(self) -> dict[str, Any]:
        """Return the seed of the order, and the position in it."""
        state = {name: getattr(self._at, name) for name in ("seed", "epoch", "position")}
        return state | {"samples": len(self.loader.dataset)}

    def from_state(self, state: dict[str, Any]) -> None:
        """Take the seed and the position."""
        if state["position"] and state["samples"] != len(self.loader.dataset):
            raise DataError(
                f"expected the {counted(state['samples'], 'sample')} with which the epoch began, "
                f"got {len(self.loader.dataset):,}; resume with the same data"
            )
        for name in ("seed", "epoch", "position"):
            setattr(self._at, name, state[name])

    def fingerprint(self) -> str:
        """Return a text that differs between ranks which have divided the data themselves."""
        dataset = self.loader.dataset
        parts = (dataset if isinstance(dataset, Sequence) else None, *_attributes(dataset))
        beginnings = [_beginning(part) for part in parts]
        return checksum(repr((len(dataset), beginnings, self._batches_from(0)[:100])).encode())

    def _batches_from(self, position: int) -> list[list[Any]]:
        """Return the indices of this epoch's global batches, from a position on."""
        batch_sampler = self.loader.batch_sampler
        if self._is_stateful:
            order = batch_sampler.whole_epoch()
            return _cut(order[position:], batch_sampler.batch, self.loader.drop_last)
        seed = generators.mixed(self._at.seed, self._at.epoch)
        if self._is_distributed:
            order = np.arange(len(self._sampler.dataset))
            if self._sampler.shuffle:
                np.random.default_rng([seed, abs(self._sampler.seed)]).shuffle(order)
            batch = batch_sampler.batch_size * self._size
            return _cut(order[position:].tolist(), batch, batch_sampler.drop_last)
        own: list[Any] = []
        for sampler in (batch_sampler, self._sampler):
            own += filter(generators.type_of, _attributes(sampler))
            if hasattr(sampler, "set_epoch"):
                sampler.set_epoch(self._at.epoch)
        with generators.seeded(seed, others=own):
            batches = [list(batch) for batch in batch_sampler]
        ends = itertools.accumulate(map(len, batches))
        pairs = zip(batches, ends, strict=True)
        return [batch[position - end :] for batch, end in pairs if end > position]

    def _rest_of_epoch(self) -> EpochBatches:
        at = self._at
        batches = _at_least(self._size, self._batches_from(at.position))
        self._tasks.clear()
        position = at.position
        for batch in batches:
            start, stop = (len(batch) * (self._rank + i) // self._size for i in (0, 1))
            self._tasks.append(((at.seed, at.epoch, position + start), batch[start:stop]))
            position += len(batch)
        for batch, share in zip(batches, self._loading, strict=True):
            is_last = batch is batches[-1]
            at.last_batch = len(batch)
            at.position = 0 if is_last else at.position + len(batch)
            at.epoch += is_last
            yield share, is_last


class _Position:
    def __init__(self, seed: int):
        self.seed = seed
        self.epoch = self.position = self.last_batch = 0


class _Shares:
    """A data set whose items are a rank's collated shares of batches."""

    def __init__(self, loader: Any):
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self._worker_init = loader.worker_init_fn

    def start_worker(self, number: int) -> None:
        """Let `get_worker_info` show the program's data set, and call its `worker_init_fn`."""
        object.__setattr__(sys.modules[TORCH_DATA].get_worker_info(), "dataset", self._dataset)
        if self._worker_init is not None:
            self._worker_init(number)

    def __getitem__(self, task: tuple[tuple[int, ...], list[Any]]) -> Any:
        seeds, indices = task
        with generators.seeded(*seeds):
            if not indices:
                return empty_batch(self._collate([self._dataset[0]]))
            if getattr(self._dataset, "__getitems__", None):
                return self._collate(self._dataset.__getitems__(indices))
            return self._collate([self._dataset[index] for index in indices])


def empty_batch(batch: Any) -> Any:
    """Return a batch without samples, from a collated batch of one."""
    if hasattr(batch, "ndim"):
        return batch[:0] if batch.ndim else batch
    if isinstance(batch, Mapping):
        return {name: empty_batch(values) for name, values in batch.items()}
    if not isinstance(batch, (list, tuple)):
        raise UsageError("expected a sample for each rank to collate; give drop_last=True")
    if not batch or isinstance(batch[0], (str, bytes, int, float)):
        return batch[:0]
    parts = [empty_batch(part) for part in batch]
    return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)


def _unchanged(batch: Any) -> Any:
    return batch


def _is_map_style(loader: Any) -> bool:
    return (
        arrays.is_subclass(type(loader), TORCH_DATA, "DataLoader")
        and type(loader).__iter__.__qualname__ in _PLAIN_LOOPS
        and not arrays.is_subclass(type(loader.dataset), TORCH_DATA, "IterableDataset")
        and all(isinstance(part, Sized) for part in (loader.dataset, loader.sampler))
        and isinstance(loader.batch_sampler, Sized)  # without a length it may never end
    )


def _attributes(value: Any) -> Iterable[Any]:
    return getattr(value, "__dict__", {}).values()


def _has_state(dataset: Any) -> bool:
    return hasattr(dataset, "state_dict") or any(map(generators.type_of, _attributes(dataset)))


def _beginning(value: Any, depth: int = 3) -> Any:
    """Return the first few numbers of an array or a sequence, in a form that can be compared."""
    if isinstance(value, (list, tuple, range)) and depth:
        return [item if type(item) is int else _beginning(item, depth - 1) for item in value[:4]]
    if arrays.library_of(value.__class__) and value.ndim and value.dtype != object:
        return str(value[0]) if len(value) else ""
    return None


def _cut(order: list[Any], size: int, drop_last: bool) -> list[list[Any]]:
    """Cut indices into batches. A short one stays if it is the only one, so that the epoch ends."""
    stop = len(order) - len(order) % size if drop_last and len(order) > size else len(order)
    return [order[start : start + size] for start in range(0, stop, size)]


def _at_least(size: int, batches: list[list[Any]]) -> list[list[Any]]:
    """Join batches until each has `size` samples.

    >>> _at_least(2, [[0], [1], [2, 3], [4]])
    [[0, 1], [2, 3, 4]]
    """
    joined: list[list[Any]] = []
    left = sum(map(len, batches))
    for batch in batches:
        if not joined or min(len(joined[-1]), left) >= size:
            joined.append([])
        joined[-1] += batch
        left -= len(batch)
    return joined
