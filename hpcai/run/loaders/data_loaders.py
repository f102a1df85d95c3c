"""PyTorch's DataLoaders in `Run.batches`, and the choice of a loader's feed.

All ranks draw the same order for an epoch, and each loads its *share* of every global batch. So a
position in that order resumes on any number of ranks. Each share is loaded under a seed of its own,
so random transforms depend neither on the workers nor on restarts.

Data are *shared* if all ranks have the same data set, and *own* if each rank has another.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import io
import itertools
import os
import pickle
import sys
from collections.abc import Iterable, Iterator, Mapping, Sized
from functools import partial
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from hpcai.checkpoint.shards import checksum
from hpcai.comm import Communicator, votes
from hpcai.common.arguments import one_of, require
from hpcai.common.integers import ceil_div
from hpcai.common.log import advisory
from hpcai.common.text import counted
from hpcai.errors import DataError, UsageError
from hpcai.run.job import Job
from hpcai.run.loaders import batch_contents
from hpcai.run.loaders.feeds import BatchFeed, EpochBatches, LoaderFeed, SeekingFeed
from hpcai.run.loaders.loader_parts import (
    attributes_of,
    generators_of,
    is_data_loader,
    loaders_within,
    set_epoch,
)
from hpcai.run.loaders.wrapped_loaders import (
    PREPARED_LOADER,
    IterableFeed,
    PreparedFeed,
    WrapperFeed,
    WrapperHistory,
)
from hpcai.run.tracked import arrays, generators
from hpcai.run.tracked.forgotten import stored_members
from hpcai.run.tracked.implicit import digest_of
from hpcai.run.tracked.recovering import loader_within
from hpcai.run.tracked.tree import digest_of_text

ShareTask = tuple[tuple[int, ...], list[Any]]
"""The seeds and the indices of a rank's share of a batch. No seeds: the ranks compare it."""

DRAWN_AT_ONCE = 256
"""The batches that a sampler draws under one seed. Its epoch may be too long to list."""

COMPARED_SAMPLES = 9
"""The samples, from all over a data set, by which the ranks compare their data."""

MAX_PARTS = 10_000
MAX_MEMBERS = 32
"""Bound the walk through a data set, and through each list or dict within it."""

TORCH_DATA = "torch.utils.data"
SUBSET = (TORCH_DATA, "Subset")

_ITEMS = (int, float, str, os.PathLike, np.generic)
# A class is known by its `__iter__`: hpcai replaces that loop, so a subclass that overrides it
# would lose its own behavior.
_PLAIN_LOOPS = ("DataLoader.__iter__", "StatefulDataLoader.__iter__")
_DISTRIBUTED_LOOPS = ("DistributedSampler.__iter__", "StatefulDistributedSampler.__iter__")
_WORKER_OPTIONS = (
    *("num_workers", "persistent_workers", "prefetch_factor"),
    *("pin_memory", "pin_memory_device", "timeout", "multiprocessing_context"),
)


def feed_of(
    loader: Any,
    job: Job,
    data: str | None,
    start: tuple[int, int],
    replays: WrapperHistory,
    before: Any = None,
) -> BatchFeed:
    """Return a loader's feed. Collective.

    A feed that can seek is preferred, since it resumes on any number of ranks without reading
    again. A replayed feed takes whatever cannot be divided.

    Args:
        data: as for `Run.batches`.
        start: the steps and the epochs of the run so far.
        before: an earlier state of this loop's feed, which tells whose the data are.
    """
    job.comm.require_same(data=data)
    require(data=(data, one_of(None, "shared", "own")))
    name = type(loader).__name__
    # Another library's wrapper may read ahead, so that the inner position would be past the step.
    is_known = type(loader).__module__.startswith(("hpcai.", "torch."))
    if is_known and (inner := loader_within(loader)) is not None:
        if data == "own" and inner.feed.ranks.size > 1:
            raise UsageError(
                "data='own' expected a loader of this rank alone, got an hpcai.data.loader that "
                "divides its samples among the ranks; leave data= out"
            )
        return LoaderFeed(loader, job, inner)
    # A path or a dict of loaders is iterable too, but would yield characters or keys as batches.
    if not isinstance(loader, Iterable) or isinstance(loader, (str, bytes, Mapping)):
        raise UsageError(f"batches expected a loader or another iterable of batches, got {name}")
    # accelerate has divided the batches already, so data="shared" gets the error below.
    if data != "shared" and arrays.is_subclass(type(loader), *PREPARED_LOADER):
        return PreparedFeed(loader, job, start, replays)
    is_wrapper = loaders_within(loader) and not is_data_loader(loader)
    replayed = WrapperFeed if is_wrapper else IterableFeed
    if data == "own":
        return replayed(loader, job, start, replays)
    reason = "which is not a plain DataLoader with batches of a map-style dataset"
    if _is_map_style(loader):
        # Only a SampledFeed's state has a "seed". Unless `data` says "shared", a resume keeps the
        # checkpoint's choice: a second guess might differ, and give the position another meaning.
        if data or before is None or "seed" in before:
            feed = SampledFeed(loader, job, start)
            if feed.is_shared(job.comm, compares_samples=not data, was_shared=before is not None):
                return feed
        reason = "whose samples or order differ between the ranks"
    if data:
        raise UsageError(
            f"data='shared' expected a loader that the ranks can divide, got a {name}, {reason}; "
            "divide the data yourself, and give data='own'"
        )
    return replayed(loader, job, start, replays, reason)


def samples_of(loader: Any) -> int | None:
    """Return the number of a loader's samples, if that is known.

    By this number a run that begins at another's checkpoint sees that it has other data.
    """
    if _is_map_style(loader):
        return len(loader.dataset)
    return getattr(loader_within(loader), "samples", None)


class SampledFeed(SeekingFeed):
    """A DataLoader of a map-style data set. The position counts the samples of all ranks.

    The program's DataLoader cannot begin within an epoch, so it is never iterated. A second one,
    `_loading`, has the same options for workers, and loads the shares that this feed asks for.
    """

    _is_in_doubt = False  # whether nothing shows that the ranks have the same data

    def __init__(self, loader: Any, job: Job, start: tuple[int, int]):
        super().__init__(loader, job)
        comm = job.comm
        torch = sys.modules["torch"]
        # A program's own batch sampler may have no inner sampler, and then draws the order itself.
        self._sampler: Any = getattr(loader.batch_sampler, "sampler", loader.batch_sampler)
        # hpcai's StatefulDataLoader has an order and a position, which its users read.
        self._is_stateful = hasattr(loader.batch_sampler, "whole_epoch")
        # Only these batch samplers are known to cut an order into equal batches. Another may group
        # the samples, as by length, and so must be run itself.
        self._cuts_evenly = self._is_stateful or (
            type(loader.batch_sampler).__iter__.__qualname__ == "BatchSampler.__iter__"
        )
        loop = getattr(type(self._sampler), "__iter__", object).__qualname__
        # hpcai replaces a DistributedSampler's order by a global one, which it must cut itself.
        self._is_distributed = self.is_per_rank = self._cuts_evenly and loop in _DISTRIBUTED_LOOPS
        # The program's sampler decides, since it may divide the data among fewer ranks than all.
        self._rank = self._sampler.rank if self._is_distributed else comm.rank
        self.size = self._sampler.num_replicas if self._is_distributed else comm.size
        self._first_step = start[0]
        self._own_generators = generators_of([loader.batch_sampler, self._sampler])
        seed = self._seed()
        # The position. A StatefulDataLoader's own is moved, so that its users see the right one.
        self._at: Any = (
            loader.batch_sampler
            if self._is_stateful
            else SimpleNamespace(seed=seed, epoch=start[1], position=0)
        )
        # Ranks are often seeded differently, for dropout, but must draw the same order.
        self._at.seed = comm.broadcast_object(self._at.seed)
        # Drawn twice under one seed, to see whether the sampler has a state. The ranks also compare
        # these batches; a whole epoch may be too long to list.
        self._first_batches, again = (list(itertools.islice(self._drawn(0), 100)) for _ in range(2))
        self._depends_on_past = self._first_batches != again  # as if it shuffles in place
        self._count_batches()
        self._tasks = _Tasks()
        shares = _Shares(loader)
        generator = torch.Generator(torch.empty(0).device)  # a DataLoader uses the default device
        self._loading = torch.utils.data.DataLoader(
            shares,
            # Each item is a collated share already.
            batch_size=None,
            sampler=self._tasks,
            collate_fn=_unchanged,
            worker_init_fn=shares.start_worker,
            # Without a generator of its own, each start would draw from the program's. The rank
            # gives each rank's workers other seeds.
            generator=generator.manual_seed(generators.mixed(seed, self._rank)),
            **{name: getattr(loader, name) for name in _WORKER_OPTIONS},
        )

    def state(self) -> dict[str, Any]:
        """Return the seed of the order, and the position in it."""
        state = {name: getattr(self._at, name) for name in ("seed", "epoch", "position")}
        return state | {"samples": len(self.loader.dataset)}

    def from_state(self, state: dict[str, Any]) -> None:
        """Take the seed and the position."""
        # Between two epochs the data set may change; within one, the position would be wrong.
        if state["position"] and state["samples"] != len(self.loader.dataset):
            raise DataError(
                f"expected the {counted(state['samples'], 'sample')} with which the epoch began, "
                f"got {len(self.loader.dataset):,}; resume with the same data"
            )
        self._at.seed = state["seed"]
        # Such a sampler's order builds on the earlier epochs', so those are drawn again.
        while self._depends_on_past and self._at.epoch < state["epoch"]:
            collections.deque(self._drawn(0), maxlen=0)
            self._at.epoch += 1
        self._at.epoch = state["epoch"]
        self._at.position = state["position"]

    def begin_epoch(self, epoch: int) -> None:
        """Also take the seed that the program has now.

        A resume makes a new feed, which would take that seed too. Both must draw the same order.
        """
        # A StatefulDataLoader's seed is part of its own position, and must stay.
        if not self._is_stateful:
            self._at.seed = self._comm.broadcast_object(self._seed())
        super().begin_epoch(epoch)

    def is_shared(self, comm: Communicator, compares_samples: bool, was_shared: bool) -> bool:
        """Return whether the ranks' data look alike, and note if that is in doubt. Collective.

        Dividing data that the program has divided already would silently skip samples.

        Args:
            compares_samples: False if the program has declared the data as shared.
            was_shared: whether this loop has divided them before. A mere tie-break must not undo
                that choice, since the stored position depends on it.
        """
        count = len(self.loader.dataset)
        if _differs(comm, (count, self._first_batches)):
            return False
        # One rank has nobody to differ from, and an empty data set has no sample to load.
        if comm.size == 1 or count == 0 or not compares_samples:
            return True
        # The workers load them, as in training. Loading twice reveals values that are random.
        indices = np.linspace(0, count - 1, COMPARED_SAMPLES, dtype=int).tolist()
        self._tasks.pending = iter([((), [index]) for index in indices * 2])
        try:
            loaded = list(map(_values_in, self._loading))
        except Exception:  # of the program's data set, which may take other keys
            # That leaves the data in doubt, which is dealt with below.
            loaded = []
        fields = [*itertools.zip_longest(*loaded)]  # each has its value in all these samples
        stable = {n: field for n, field in enumerate(fields) if field[: len(indices)] * 2 == field}
        # A random value may come twice by chance on one rank, and all must compare the same fields.
        everywhere = comm.allreduce_object(set(stable), set.intersection)
        if _differs(comm, [stable[n] for n in sorted(everywhere)]):
            return False
        # Values that are random, or the same in all samples, cannot show a difference. A
        # DistributedSampler removes the doubt, since it presumes one data set on all ranks.
        is_in_doubt = len(everywhere) < len(fields) or len(set(loaded)) < 2
        if was_shared or not votes.any_true(comm, is_in_doubt) or self._is_distributed:
            return True
        # Random transforms hide the samples, but not the arrays from which they are made.
        if _differs(comm, _first_items(self.loader.dataset)):
            return False
        held = _digests_of_held_samples(self.loader.dataset)
        self._is_in_doubt = _differs(comm, held) or not held
        return True

    def check_resumable(self, tracked: list[Any]) -> None:
        """Refuse data that may be each rank's own, since dividing those would skip samples."""
        if self._is_in_doubt:
            raise UsageError(
                "batches expected data='shared' or data='own', got neither, and the samples are "
                "too random or too alike to show whether all ranks have the same dataset; give "
                "data='shared' if they have, or data='own' if each rank has its own"
            )
        dataset = self.loader.dataset
        # A loader that can be tracked saves its dataset's state.
        is_saved = any(one is dataset or one is self.loader for one in tracked)
        if hasattr(type(dataset), "load_state_dict") and not is_saved:
            self._job.resume_only_if_asked(
                f"No checkpoint holds the state_dict() of the dataset {type(dataset).__name__}. "
                "Pass it to run.track(), as hpcai.per_rank(dataset) if the ranks' states differ"
            )
        self._warn_of_arguments()

    @advisory()
    def _warn_of_arguments(self) -> None:
        """Warn of arguments that are not obeyed."""
        if self._joined > 1:
            self._warn(
                f"The loader's batch has fewer samples than there are ranks, so {self._joined:,} "
                "batches make one step, and an epoch has fewer steps than len(loader). Write "
                f"DataLoader(..., batch_size={self.batch}) or more."
            )
        if not getattr(self.loader, "in_order", True):
            self._warn(
                "The DataLoader's in_order=False is ignored, since a resume needs a fixed order "
                "of batches. A slow worker may delay a step, but no action is needed."
            )
        batch = (self.loader.batch_size or 0) * (self.size if self.is_per_rank else 1)
        if self._drops_last and len(self.loader.dataset) < batch:
            self._warn(
                "The DataLoader's drop_last=True is ignored, since the dataset is smaller than "
                f"one batch of {batch:,}. Each epoch is one incomplete batch. Pass a smaller "
                "batch_size."
            )

    def whole_epoch(self) -> Iterable[tuple[Any, bool]]:
        """Deal out whole batches. A rank that lacks one repeats the first, which does not count.

        FSDP's forward pass is collective, so all ranks need equally many batches.
        """
        if self._is_in_doubt:  # the mean over all batches of all ranks is right in either case
            return super().whole_epoch()
        if self._is_distributed and self._sampler.drop_last:
            self._warn(
                "run.evaluate() ignores the sampler's drop_last=True and takes each sample once, "
                "so its result covers the whole dataset. No action is needed."
            )
        parts = self.size if self._is_distributed else 1
        # With a DistributedSampler, `batch_size` is one rank's, so a global batch is cut again.
        dealt = (
            batch[part::parts] for batch in self._drawn(0, drops=False) for part in range(parts)
        )
        # The last global batch may have fewer samples than parts, and leave some of them empty.
        tasks = [((number,), batch) for number, batch in enumerate(dealt) if batch]
        own = tasks[self._rank :: self.size]
        self._tasks.pending = iter((own + tasks[:1])[: ceil_div(len(tasks), self.size)])
        return ((batch, number < len(own)) for number, batch in enumerate(self._loading))

    def _count_batches(self) -> None:
        """Set `batch` and `steps`, from the size of the first batch."""
        # An empty loader gets a size that can be divided by; `take` raises its error.
        first = len(self._first_batches[0]) if self._first_batches else self.size
        # Each rank needs a sample in every step, so smaller batches are joined.
        self._joined = ceil_div(self.size, first)
        self.batch = self._joined * first
        # An estimate that counts a short last batch as full, unless the exact number is known.
        samples = len(self.loader) * first
        if self._is_stateful:
            samples = len(self.loader.dataset)
        elif self._is_distributed:
            samples = len(self._sampler.dataset)
        elif self._cuts_evenly and isinstance(self._sampler, Sized):
            samples = len(self._sampler)
        self.steps, rest = divmod(samples, self.batch)
        # As in `_at_least`: a rest with fewer samples than ranks joins the batch before it. An
        # epoch that is shorter than one batch still has a step.
        self.steps += not self.steps or (rest >= self.size and not self._drops_last)

    @property
    def _drops_last(self) -> bool:
        """A DataLoader that was given a `batch_sampler` has `drop_last` only there."""
        return self.loader.drop_last or getattr(self.loader.batch_sampler, "drop_last", False)

    def _seed(self) -> int:
        """Return a seed from the sampler's, if it has one, else from the loader's or PyTorch's.

        It uses initial seeds and not present states where it can, since a resume finds the same
        ones. The first step gives each of a program's loops another order.
        """
        own = self._own_generators
        # 0 is the sampler's default, and so no choice of the program's.
        if self._is_distributed and self._sampler.seed:
            seeds = [self._sampler.seed]
        elif own:
            # The generators of numpy and `random` keep no initial seed, so their state stands in.
            seeds = [getattr(one, "initial_seed", partial(digest_of, one))() for one in own]
        else:
            seeds = [(self.loader.generator or generators.global_ones()["torch"]).initial_seed()]
        return generators.mixed(*seeds, self._first_step)

    def _drawn(self, position: int, drops: bool = True) -> Iterator[list[Any]]:
        """Return the indices of this epoch's global batches, from a position on.

        drops: whether a DistributedSampler's `drop_last` is obeyed.
        """
        set_epoch(self.loader, self._at.epoch)
        batch_sampler = self.loader.batch_sampler
        if self._is_stateful:
            order = batch_sampler.whole_epoch()
            return _cut(order[position:], batch_sampler.batch, self.loader.drop_last)
        seed = generators.mixed(self._at.seed, self._at.epoch)
        if self._is_distributed:
            # The sampler itself yields one rank's part, padded with repeated samples. A global
            # order has each sample once, on any number of ranks.
            order = np.arange(len(self._sampler.dataset))
            if self._sampler.shuffle:
                # numpy refuses a negative seed, which PyTorch accepts.
                np.random.default_rng([seed, abs(self._sampler.seed)]).shuffle(order)
            rest = order[position:]
            # As in `_cut`, the only samples are never dropped, so that the epoch has a last batch.
            if drops and self._sampler.drop_last and len(rest) > self.size:
                rest = rest[: len(rest) - len(rest) % self.size]
            return _cut(rest, batch_sampler.batch_size * self.size, batch_sampler.drop_last)
        return _sampled(batch_sampler, self._own_generators, seed, position)

    def _rest_of_epoch(self) -> EpochBatches:
        at = self._at
        # The workers prefetch, so they read the order ahead of the position, with a copy of `at`.
        batches, ahead = itertools.tee(_at_least(self.size, self._drawn(at.position)))
        self._tasks.pending = _share_tasks(ahead, self._rank, self.size, copy.copy(at))
        # The following batch's size is 0 at the end, so the last batch is known as it is yielded.
        sizes = itertools.pairwise(itertools.chain(map(len, batches), [0]))
        for (size, following), share in zip(sizes, self._loading, strict=True):
            # For `StatefulDataLoader.last_batch`, by which a program divides a sum over the ranks.
            at.last_batch = size
            at.position = at.position + size if following else 0
            at.epoch += not following
            yield share, not following


class _Tasks:
    """A sampler that gets new tasks for each epoch.

    A DataLoader's sampler cannot be replaced, and a new DataLoader would restart persistent
    workers.
    """

    pending: Iterator[ShareTask]

    def __iter__(self) -> Iterator[ShareTask]:
        return self.pending


def _share_tasks(
    batches: Iterable[list[Any]], rank: int, size: int, at: Any
) -> Iterator[ShareTask]:
    """Yield a rank's share of each batch, with seeds for its random transforms.

    The seeds are the share's position in the epoch, which no worker and no restart changes.
    """
    position = at.position
    for batch in batches:
        start = len(batch) * rank // size
        stop = len(batch) * (rank + 1) // size
        yield (at.seed, at.epoch, position + start), batch[start:stop]
        position += len(batch)


class _Shares:
    """A data set whose items are a rank's collated shares of batches.

    One item is a whole share, so that loading and collating run under one seed, in any worker.
    """

    def __init__(self, loader: Any):
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self._worker_init = loader.worker_init_fn

    def start_worker(self, number: int) -> None:
        """Let `get_worker_info` show the program's data set, and call its `worker_init_fn`."""
        # WorkerInfo forbids assignments, and a `worker_init_fn` often opens files on `dataset`.
        object.__setattr__(sys.modules[TORCH_DATA].get_worker_info(), "dataset", self._dataset)
        if self._worker_init is not None:
            self._worker_init(number)

    def __getitem__(self, task: ShareTask) -> Any:
        seeds, indices = task
        # Samples are comparable only if the data set's own generators draw alike on all ranks too.
        own = [] if seeds else filter(generators.type_of, _parts_of([self._dataset, self._collate]))
        with generators.seeded(*(seeds or indices), others=own):
            if not indices:
                # An epoch has fewer samples than ranks. A `collate_fn` may fail on an empty list.
                return empty_batch(self._collate([self._dataset[0]]))
            # As PyTorch's own fetcher does, for data sets that read a batch at once.
            if getattr(self._dataset, "__getitems__", None):
                return self._collate(self._dataset.__getitems__(indices))
            return self._collate([self._dataset[index] for index in indices])


def empty_batch(batch: Any) -> Any:
    """Return a batch without samples, from a collated batch of one.

    A rank without samples must still make the step, since the others wait in its collectives.
    """
    if hasattr(batch, "ndim"):
        # A scalar has no axis of samples to cut.
        return batch[:0] if batch.ndim else batch
    if isinstance(batch, Mapping):
        return {name: empty_batch(values) for name, values in batch.items()}
    if not isinstance(batch, (list, tuple)):
        raise UsageError("expected a sample for each rank to collate; give drop_last=True")
    # A list of plain values has one for each sample. Any other list has the sample's fields.
    if not batch or isinstance(batch[0], (str, bytes, int, float)):
        return batch[:0]
    parts = [empty_batch(part) for part in batch]
    # A namedtuple takes its fields as separate arguments.
    return type(batch)(*parts) if hasattr(batch, "_fields") else type(batch)(parts)


def _unchanged(batch: Any) -> Any:
    """A `collate_fn` for shares that are collated already. Spawned workers cannot get a lambda."""
    return batch


def _is_map_style(loader: Any) -> bool:
    """Return whether a loader's batches follow from indices alone, so that a feed can seek."""
    return (
        arrays.is_subclass(type(loader), TORCH_DATA, "DataLoader")
        and type(loader).__iter__.__qualname__ in _PLAIN_LOOPS
        and not arrays.is_subclass(type(loader.dataset), TORCH_DATA, "IterableDataset")
        # A BatchSampler always has `__len__`, which raises if its sampler has none.
        and all(isinstance(part, Sized) for part in (loader.dataset, loader.sampler))
        and isinstance(loader.batch_sampler, Sized)  # without a length it may never end
    )


def _differs(comm: Communicator, value: Any) -> bool:
    """Return whether any rank's value differs from rank 0's. Collective.

    Only a digest travels, and no rank gathers a list of all ranks' values.
    """
    digest = digest_of_text(repr(value))
    return votes.any_true(comm, comm.broadcast_object(digest) != digest)


def _first_items(value: Any, depth: int = 5) -> Any:
    """Return the first items of a data set's lists and arrays, before any random transform.

    It only breaks a tie when the samples tell nothing. The limits keep it cheap for any data set.
    """
    with contextlib.suppress(Exception):  # a sparse tensor, say, which then tells nothing
        if isinstance(value, _ITEMS):
            return value
        if arrays.library_of(value.__class__):
            items = value[:1].reshape(-1)[:1000].tolist() if value.ndim else []
            # An array of objects may hold some whose `repr` has an address, which differs by rank.
            return [item for item in items if isinstance(item, _ITEMS)]
        # A range may be a Subset's indices, by which a program divides the data itself.
        if (stored := value if type(value) is range else stored_members(value)) is not None:
            members = [*itertools.islice(stored, 4)]
        elif arrays.is_subclass(type(value), "pandas", "DataFrame"):
            members = [value.head(1).to_numpy()]
        elif hasattr(type(value), "__getitem__"):  # a data set, whose plain settings may differ
            members = [x for x in attributes_of(value).values() if not isinstance(x, _ITEMS)]
        else:
            return None
        # `depth` ends cycles among the attributes.
        return [_first_items(member, depth - 1) for member in members] if depth else None
    return None


def _parts_of(value: Any) -> list[Any]:
    """Return a data set and what it holds, such as inner data sets, transforms and arrays."""
    found = {id(value): value}
    pending = collections.deque([value])
    while pending and len(found) < MAX_PARTS:
        part = pending.popleft()
        if not isinstance(part, (type, ModuleType)):
            # The first members of a long list of samples stand for the rest.
            members = itertools.islice(stored_members(part) or (), MAX_MEMBERS)
            attributes = attributes_of(part).values()
            new = {id(x): x for x in (*members, *attributes) if id(x) not in found}
            found |= new
            pending += new.values()
    return list(found.values())


def _digests_of_held_samples(dataset: Any) -> list[str]:
    """Return what identifies a data set that lists its samples; nothing for any other data set.

    Such a data set has an array or a list with an entry for every sample. It may read paths too.
    """
    with contextlib.suppress(Exception):  # of the program's objects, which then tell nothing
        parts = _parts_of(dataset)
        # Indices, as a Subset has them, say nothing about the samples.
        indices = [id(part.indices) for part in parts if arrays.is_subclass(type(part), *SUBSET)]
        tables = [part for part in parts if _rows(part) >= len(dataset) and id(part) not in indices]
        held = [part for part in parts if arrays.library_of(part.__class__)]
        paths = [os.fspath(part) for part in parts if isinstance(part, (str, os.PathLike))]
        if tables:
            return [*map(batch_contents.digest_of, tables + held), *paths]
    return []


def _rows(value: Any) -> int:
    """Return the length of a list, an array or a table; 0 for any other value."""
    is_array = isinstance(getattr(value, "shape", None), tuple) and value.shape
    return len(value) if is_array or isinstance(value, (list, tuple, range)) else 0


def _values_in(batch: Any) -> tuple[str, ...]:
    """Return a digest of each array, number and text in an object of any class.

    Pickle serves as a walk that reaches the members of any class. Each value gets its own digest,
    so that the random ones can be left out of the comparison.
    """
    found = []

    class ValueFinder(pickle.Pickler):
        def persistent_id(self, value: Any) -> int | None:
            if arrays.library_of(value.__class__):
                # Pickle takes a sparse tensor apart, into its indices and its values.
                with contextlib.suppress(TypeError, RuntimeError, ValueError):
                    found.append(checksum(arrays.as_bytes(arrays.host(value))))
                    # Any id keeps pickle from entering the array.
                    return 0
            if isinstance(value, (int, float, str, bytes)):
                found.append(digest_of_text(repr(value)))
            return None

    ValueFinder(io.BytesIO()).dump(batch)
    return tuple(found)


def _sampled(batch_sampler: Any, own: list[Any], seed: int, skipped: int) -> Iterator[list[Any]]:
    """Yield a sampler's batches after `skipped` samples. `own` has its generators.

    The sampler draws in chunks, each under its own seed. So the order does not depend on what the
    steps draw in between, and the program's generators stay as they are.
    """
    batches = itertools.chain(batch_sampler)  # starts the sampler only under the seed
    for number in itertools.count():
        with generators.seeded(seed, number, others=own):
            # Copied into lists, since a sampler may refill one list, or yield arrays.
            drawn = [list(batch) for batch in itertools.islice(batches, DRAWN_AT_ONCE)]
        if not drawn:
            return
        for batch in drawn:
            if skipped < len(batch):
                # `skipped` is negative behind the position, and would then count from the end.
                yield batch[max(0, skipped) :]
            skipped -= len(batch)


def _cut(order: Any, size: int, drop_last: bool) -> Iterator[list[Any]]:
    """Cut indices into batches. A short one stays if it is the only one, so that the epoch ends."""
    stop = len(order) - len(order) % size if drop_last and len(order) > size else len(order)
    # `tolist` gives Python's ints, as PyTorch's samplers do; a data set may refuse numpy's.
    return (np.asarray(order[start : start + size]).tolist() for start in range(0, stop, size))


def _at_least(size: int, batches: Iterable[list[Any]]) -> Iterator[list[Any]]:
    """Join batches until each has `size` samples.

    A full batch is held back until the next is full, so that a short rest can join it.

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
