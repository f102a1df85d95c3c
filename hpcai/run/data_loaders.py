"""PyTorch's DataLoaders in `Run.batches`, and the choice of a loader's feed.

All ranks draw the same order for an epoch, and each loads its share of every batch. That is done
under a seed of its own, so random transforms depend neither on the workers nor on restarts.
"""

from __future__ import annotations

import collections
import copy
import itertools
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.comm import Communicator, votes
from hpcai.core import log
from hpcai.core.text import counted
from hpcai.errors import DataError, UsageError
from hpcai.run.feeds import BatchFeed, EpochBatches, LoaderFeed, ReplayFeed
from hpcai.run.tracked import arrays, generators
from hpcai.run.tracked.recovering import loader_within

ShareTask = tuple[tuple[int, ...], list[Any]]
"""The seeds and the indices of a rank's share of a batch."""

DRAWN_AT_ONCE = 256
"""The batches that a sampler draws under one seed. Its epoch may be too long to list."""

TORCH_DATA = "torch.utils.data"

_ITEMS = (int, float, str, os.PathLike, np.generic)
_PLAIN_LOOPS = ("DataLoader.__iter__", "StatefulDataLoader.__iter__")
_DISTRIBUTED_LOOPS = ("DistributedSampler.__iter__", "StatefulDistributedSampler.__iter__")
_WORKER_OPTIONS = (
    *("num_workers", "persistent_workers", "prefetch_factor"),
    *("pin_memory", "timeout", "multiprocessing_context"),
)


def feed_of(loader: Any, comm: Communicator, start: tuple[int, int], is_tracked: bool) -> BatchFeed:
    """Return a loader's feed, with a warning if it cannot resume exactly. Collective.

    `start` has the steps and the epochs of the run so far.
    """
    name = type(loader).__name__
    is_known = type(loader).__module__.startswith(("hpcai.", "torch."))  # others may read ahead
    if is_known and (inner := loader_within(loader)) is not None:
        return LoaderFeed(loader, inner)
    if not isinstance(loader, Iterable) or isinstance(loader, (str, bytes, Mapping)):
        raise UsageError(f"batches expected a loader or another iterable of batches, got {name}")
    reason = "which is no plain DataLoader with batches of a map-style data set"
    if _is_map_style(loader):
        feed = SampledFeed(loader, comm, start)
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
    return ReplayFeed(loader, comm, start)


def samples_of(loader: Any) -> int | None:
    """Return the number of a loader's samples, if that is known."""
    if _is_map_style(loader):
        return len(loader.dataset)
    return getattr(loader_within(loader), "samples", None)


class SampledFeed(BatchFeed):
    """A DataLoader of a map-style data set. The position counts the samples of all ranks."""

    def __init__(self, loader: Any, comm: Communicator, start: tuple[int, int]):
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
        seed = generators.mixed(seed, start[0])
        self._at: Any = (
            loader.batch_sampler
            if self._is_stateful
            else SimpleNamespace(seed=seed, epoch=start[1], position=0)
        )
        self._at.seed = comm.broadcast_object(self._at.seed)
        self._first_batches, again = (list(itertools.islice(self._drawn(0), 100)) for _ in range(2))
        self._depends_on_past = self._first_batches != again  # as if it shuffles in place
        self._tasks = _Tasks()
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
        self._at.seed = state["seed"]
        while self._depends_on_past and self._at.epoch < state["epoch"]:
            collections.deque(self._drawn(0), maxlen=0)
            self._at.epoch += 1
        self._at.epoch = state["epoch"]
        self._at.position = state["position"]

    def fingerprint(self) -> str:
        """Return a text that differs between ranks which have divided the data themselves."""
        dataset = self.loader.dataset
        return checksum(repr((len(dataset), _beginning(dataset), self._first_batches)).encode())

    def _drawn(self, position: int) -> Iterator[list[Any]]:
        """Return the indices of this epoch's global batches, from a position on."""
        self._set_epoch(self._at.epoch)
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
            return _cut(order[position:], batch, batch_sampler.drop_last)
        attributes = [*_attributes(batch_sampler), *_attributes(self._sampler)]
        return _sampled(batch_sampler, list(filter(generators.type_of, attributes)), seed, position)

    def _rest_of_epoch(self) -> EpochBatches:
        at = self._at
        batches, ahead = itertools.tee(_at_least(self._size, self._drawn(at.position)))
        self._tasks.pending = _share_tasks(ahead, self._rank, self._size, copy.copy(at))
        sizes = itertools.pairwise(itertools.chain(map(len, batches), [0]))
        for (size, following), share in zip(sizes, self._loading, strict=True):
            at.last_batch = size
            at.position = at.position + size if following else 0
            at.epoch += not following
            yield share, not following


class _Tasks:
    """A sampler that gets new tasks for each epoch, so that workers can stay."""

    pending: Iterator[ShareTask]

    def __iter__(self) -> Iterator[ShareTask]:
        return self.pending


def _share_tasks(
    batches: Iterable[list[Any]], rank: int, size: int, at: Any
) -> Iterator[ShareTask]:
    position = at.position
    for batch in batches:
        start = len(batch) * rank // size
        stop = len(batch) * (rank + 1) // size
        yield (at.seed, at.epoch, position + start), batch[start:stop]
        position += len(batch)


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

    def __getitem__(self, task: ShareTask) -> Any:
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


def _beginning(value: Any, depth: int = 5) -> Any:
    """Return the first few items of a data set's lists and arrays, without loading a sample."""
    if isinstance(value, _ITEMS):
        return value
    if arrays.library_of(value.__class__):
        items = value[:1].reshape(-1)[:1000].tolist() if value.ndim else []
        return [item for item in items if isinstance(item, _ITEMS)]
    if isinstance(value, (list, tuple, range, dict)):
        members = [*itertools.islice(value.values() if isinstance(value, dict) else value, 4)]
    elif arrays.is_subclass(type(value), "pandas", "DataFrame"):
        members = [value.head(1).to_numpy()]
    elif hasattr(type(value), "__getitem__"):  # a data set, whose plain settings may differ
        members = [member for member in _attributes(value) if not isinstance(member, _ITEMS)]
    else:
        return None
    return [_beginning(member, depth - 1) for member in members] if depth else None


def _sampled(batch_sampler: Any, own: list[Any], seed: int, skipped: int) -> Iterator[list[Any]]:
    """Yield a sampler's batches after `skipped` samples. `own` has its generators."""
    batches = itertools.chain(batch_sampler)  # starts the sampler only under the seed
    for number in itertools.count():
        with generators.seeded(seed, number, others=own):
            drawn = [list(batch) for batch in itertools.islice(batches, DRAWN_AT_ONCE)]
        if not drawn:
            return
        for batch in drawn:
            if skipped < len(batch):
                yield batch[max(0, skipped) :]
            skipped -= len(batch)


def _cut(order: Any, size: int, drop_last: bool) -> Iterator[list[Any]]:
    """Cut indices into batches. A short one stays if it is the only one, so that the epoch ends."""
    stop = len(order) - len(order) % size if drop_last and len(order) > size else len(order)
    return (np.asarray(order[start : start + size]).tolist() for start in range(0, stop, size))


def _at_least(size: int, batches: Iterable[list[Any]]) -> Iterator[list[Any]]:
    """Join batches until each has `size` samples.

    >>> list(_at_least(2, [[0], [1], [2, 3], [4]]))
    [[0, 1], [2, 3, 4]]
    """
    full: list[Any] = []
    growing: list[Any] = []
    for batch in batches:
        growing += batch
        if len(growing) >= size:
            if full:
                yield full
            full = growing
            growing = []
    if full or growing:
        yield full + growing
