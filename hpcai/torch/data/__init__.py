"""Data for PyTorch loops: each sample once an epoch, even after a resume on other ranks.

The number of ranks may change. Both classes work with any backend, also with Gloo under torchrun.
"""

from __future__ import annotations

import copy
import functools
import socket
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from torch.utils import data as torch_data

from hpcai.comm import NodeLayout, WorkGroup, votes
from hpcai.comm.launch.host import boot_id
from hpcai.core import log
from hpcai.core.arguments import integer, require
from hpcai.core.text import counted, short_repr
from hpcai.core.xp import Array
from hpcai.data.loading import order
from hpcai.data.loading.loader import MAX_BATCH, MAX_SEED, STATE_FORMAT, Loader
from hpcai.errors import DataError, UsageError
from hpcai.run.data_loaders import empty_batch
from hpcai.run.tracked import generators
from hpcai.torch.data import samplers

T = TypeVar("T")

PERMUTED_AT_ONCE = 256
"""The number of batches whose indices are computed at a time."""

BROADCAST_BYTES = 1 << 20
"""The bytes of one broadcast. Every rank receives them, though only one of a node keeps them."""


class _GroupRanks(WorkGroup):
    """The ranks of a process group that takes tensors on the CPU. Collective."""

    def __init__(self, group: Any):
        super().__init__()
        self._group = group
        self.rank = dist.get_rank(group)
        self.size = dist.get_world_size(group)
        self._root = 0 if group is None else dist.get_global_rank(group, 0)
        hosts = self.gather_object((socket.gethostname(), boot_id()))
        # Only rank 0 has the hosts; the other ranks' placeholder is replaced by the broadcast.
        self.layout = self.broadcast_object(NodeLayout(hosts or [0]))

    def broadcast_object(self, value: T) -> T:
        values = [value]
        dist.broadcast_object_list(values, self._root, self._group)
        return values[0]

    def gather_object(self, value: T) -> list[T] | None:
        values: list[Any] | None = [None] * self.size if self.rank == 0 else None
        dist.gather_object(value, values, self._root, self._group)
        return values

    def allreduce_object(self, value: T, combine: Callable[[T, T], T]) -> T:
        values = self.gather_object(value)
        return self.broadcast_object(value if values is None else functools.reduce(combine, values))

    def allgather_on_node(self, value: T) -> list[T]:
        """Return the values of this node's ranks: rank 0 gathers all, and scatters them by node."""
        values = self.gather_object(value)
        by_rank = None
        if values is not None:
            by_node = [[values[rank] for rank in members] for members in self.layout.nodes]
            by_rank = [by_node[self.layout.node_of(rank)] for rank in range(self.size)]
        received: list[Any] = [None]
        dist.scatter_object_list(received, by_rank, self._root, self._group)
        return list(received[0])

    def broadcast_bytes(self, content: Array, takes_part: bool) -> None:
        """Copy rank 0's bytes into `content` where `takes_part`; other ranks discard them."""
        scratch = np.empty(BROADCAST_BYTES, np.uint8)
        for start in range(0, len(content), BROADCAST_BYTES):
            part = content[start : start + BROADCAST_BYTES]
            target = part if takes_part else scratch[: len(part)]
            dist.broadcast(torch.from_numpy(target), self._root, self._group)
        votes.all_true(self, True)  # a barrier, after which the node's copy is complete

    def alltoallv(self, content: Array, counts: list[int]) -> tuple[Array, Array]:
        sent_counts = torch.tensor(counts, device="cpu")
        received_counts = torch.empty_like(sent_counts)
        dist.all_to_all_single(received_counts, sent_counts, group=self._group)
        received = torch.empty(int(received_counts.sum()), dtype=torch.uint8, device="cpu")
        dist.all_to_all_single(
            received, torch.from_numpy(content), received_counts.tolist(), counts, group=self._group
        )
        return received.numpy(), received_counts.numpy()


def ranks(group: Any = None) -> Any:
    """Return the ranks of a process group as the argument `comm` of `hpcai.data.loader`.

    Collective.

    Args:
        group: by default all ranks, also beside NCCL. A given group must take tensors on the CPU,
            as new_group(..., backend="gloo") does.
    Raises: UsageError before init_process_group, and for a given group that has only NCCL.
    """
    if not dist.is_initialized():
        raise UsageError(
            "expected a process group; call torch.distributed.init_process_group first"
        )
    if group is None and dist.get_backend_config() == "cuda:nccl":
        group = dist.new_group(backend="gloo")
    if dist.get_backend(group) == "nccl":
        raise UsageError(
            "expected a group that takes tensors on the CPU, got NCCL; give "
            'ranks(new_group(backend="gloo"))'
        )
    return _GroupRanks(group)


class LoaderDataset(torch_data.IterableDataset):
    """A loader as an IterableDataset.

    Each item is this rank's share of a batch: a dict of tensors, and of lists for other cells.

    Give a DataLoader batch_size=None and no workers, since the loader has its own threads.
    """

    def __init__(self, loader: Loader):
        if not isinstance(loader, Loader):
            raise UsageError(
                f"expected the result of hpcai.data.loader, got {type(loader).__name__}"
            )
        self.loader = loader

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[dict[str, Any]]:
        """Iterate over the loader's batches, as tensors. Raises: UsageError in a worker."""
        if torch_data.get_worker_info() is not None:
            raise UsageError(
                "expected num_workers=0, since each worker would repeat the samples; give the "
                "loader workers=N"
            )
        return (
            {name: _as_tensors(values) for name, values in batch.items()} for batch in self.loader
        )

    def __getstate__(self) -> Any:
        raise UsageError(
            "a loader cannot go to another process; expected num_workers=0, and state_dict() for "
            "checkpoints"
        )

    def set_epoch(self, epoch: int) -> None:
        """See `Loader.set_epoch`."""
        self.loader.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        """See `Loader.state`."""
        return self.loader.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `Loader.from_state`."""
        self.loader.from_state(state)


def _as_tensors(values: Any) -> Any:
    """Return a column or a cell with tensors for its arrays of numbers, without a copy."""
    if not isinstance(values, np.ndarray) or values.dtype.kind not in "buifcO":
        return values
    if values.dtype == object:
        return [_as_tensors(cell) for cell in values]
    return torch.from_numpy(np.require(values, requirements=["C", "W"]))


class _SeedingIndices(list[int]):
    """A batch's indices, which seed the global generators of the worker that unpickles them."""

    def __init__(self, indices: list[int], seed: int):
        super().__init__(indices)
        self.seed = seed

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_worker, (list(self), self.seed)


def _seed_worker(indices: list[int], seed: int) -> list[int]:
    for name, generator in generators.global_ones().items():
        if kind := generators.type_of(generator):
            kind.seed(generator, generators.mixed(name, seed))
    return indices


class _ResumableBatches:
    """A resumable batch sampler: the order of a map-style data set, and the position in it.

    Iterating yields this rank's indices of each batch.

    Attributes:
        batch: the size of a global batch.
        multiple: the rest of an epoch is cut to a multiple of this many samples.
        window: the number of samples that are shuffled together; 0 without shuffling.
        position: the samples of this epoch that all ranks together have consumed.
        sampler: for programs that call `loader.batch_sampler.sampler.set_epoch`.
        version: counts the changes of the position from outside a running loop.
        worker_seed: if set, a worker's random numbers depend only on it and on the batch.
    """

    def __init__(self, sampler: Any, batch_size: int, drop_last: bool):
        """`sampler` is a SamplerOrder, or the DistributedSampler that Lightning injects."""
        is_order = isinstance(sampler, samplers.SamplerOrder)
        sampled = sampler if is_order else samplers.order_of(sampler)
        self.arguments = {"sampler": sampler, "batch_size": batch_size, "drop_last": drop_last}
        _tell_lightning(self, self.arguments)
        self.indices = sampled.indices
        self.samples = len(sampled.indices)
        self.rank = sampled.rank
        self.size = sampled.size
        self.batch = batch_size * sampled.size
        self.multiple = self.batch if drop_last else sampled.multiple
        self.seed = sampled.seed
        self.window = self.samples if sampled.shuffles else 0
        self.epoch = 0
        self.position = 0
        self.last_batch = 0
        self.sampler: Any = None
        self.version = 0
        self.worker_seed: int | None = None

    def __len__(self) -> int:
        return len(self.totals(0))

    def remaining(self) -> int:
        return int(self.totals(self.position).sum())

    def totals(self, position: int) -> Array:
        """Return the size of each global batch from a position on.

        A remainder of less than one sample a rank joins the batch before it.
        """
        remaining = (self.samples - position) // self.multiple * self.multiple
        full, rest = divmod(remaining, self.batch)
        totals = np.full(full, self.batch)
        rest_is_batch = rest >= self.size or (rest > 0 and not full)
        if rest_is_batch:
            return np.append(totals, rest)
        totals[-1:] += rest  # a slice, since there may be no batch
        return totals

    def __iter__(self) -> Iterator[list[int]]:
        """Yield this rank's sample indices of each batch, from the position to the epoch's end."""
        permute = order.permutation(self.samples, self.seed, self.epoch if self.window else None)
        batch_sizes = self.totals(self.position)
        is_identity = isinstance(self.indices, range) and self.indices == range(self.samples)
        batch_starts = self.position + np.cumsum(batch_sizes) - batch_sizes
        for first_batch in range(0, len(batch_sizes), PERMUTED_AT_ONCE):
            part = slice(first_batch, first_batch + PERMUTED_AT_ONCE)
            starts = batch_starts[part] + batch_sizes[part] * self.rank // self.size
            stops = batch_starts[part] + batch_sizes[part] * (self.rank + 1) // self.size
            local = permute(order.ranges(starts, stops))
            for indices in np.split(local, np.cumsum(stops - starts)[:-1]):
                # An empty batch cannot be collated, so it gets a sample that the loader removes.
                numbers = indices.tolist() or [0]
                batch = numbers if is_identity else [self.indices[number] for number in numbers]
                if self.worker_seed is not None:
                    batch = _SeedingIndices(batch, generators.mixed(self.worker_seed, numbers[0]))
                yield batch

    def whole_epoch(self) -> list[int]:
        """Return the indices of all ranks in this epoch's order, for `Run.batches`."""
        permute = order.permutation(self.samples, self.seed, self.epoch if self.window else None)
        return [self.indices[number] for number in permute(np.arange(self.samples)).tolist()]

    def has_local_samples(self, batch_size: int) -> bool:
        """Return whether this rank gets any sample of a global batch of this size."""
        return batch_size * self.rank // self.size < batch_size * (self.rank + 1) // self.size

    def set_epoch(self, epoch: int) -> None:
        require(epoch=(epoch, integer(0, order.MAX_EPOCH)))
        if epoch != self.epoch:
            self.epoch = int(epoch)
            self.position = 0
            self.version += 1

    def state(self) -> dict[str, Any]:
        """Return the order and the position as a JSON value, equal on all ranks."""
        return {
            "format": STATE_FORMAT,
            "seed": self.seed,
            "epoch": self.epoch,
            "position": self.position,
            "window": self.window,
            "samples": self.samples,
        }

    def from_state(self, state: Any) -> None:
        """Continue from a result of `state`.

        Raises: UsageError (not such a state); DataError (another number of samples).
        """
        has_format = isinstance(state, Mapping) and state.get("format") == STATE_FORMAT
        if not has_format or state.keys() != self.state().keys():
            raise UsageError(
                "expected the state_dict() of hpcai's StatefulDataLoader for such a data set, got "
                f"{short_repr(state)}"
            )
        require(samples=(state["samples"], integer(min=0)))
        if state["samples"] != self.samples:
            raise DataError(
                f"expected the state's {counted(state['samples'], 'sample')}, got {self.samples:,}"
            )
        require(
            epoch=(state["epoch"], integer(0, order.MAX_EPOCH)),
            position=(state["position"], integer(0, self.samples)),
        )
        require(seed=(state["seed"], integer(0, MAX_SEED)))
        self.seed = int(state["seed"])
        self.window = state["window"]
        self.version += 1
        self.epoch = int(state["epoch"])
        self.position = int(state["position"])


class StatefulDataLoader(torch_data.DataLoader):
    """A drop-in replacement for torchdata's StatefulDataLoader.

    Its state is the same on all ranks, and loads on any number of ranks.

    With a DistributedSampler no sample is repeated as padding. The last batch of an epoch may be
    smaller, or take a few samples more so that no rank's batch is empty. As in PyTorch a new loop
    begins its epoch again, except after `load_state_dict`. The state includes the `state_dict()` of
    a data set or sampler that has one. That part may differ between ranks.

    Lightning can inject its DistributedSampler, as into a DataLoader.

    Args:
        dataset: a data set with indices, a result of `hpcai.data.loader`, or a LoaderDataset. A
            loader keeps its own batch, order and ranks, and always continues from its position.
        batch_size, shuffle, drop_last, collate_fn, options: as for a DataLoader.
        sampler: a DistributedSampler, which gives its ranks, seed, shuffle, drop_last and epoch; a
            RandomSampler, SubsetRandomSampler or SequentialSampler; or a list of indices. The
            option batch_sampler takes a BatchSampler of these. They may be PyTorch's or
            torchdata's. A shuffled order is hpcai's.
    Raises: UsageError for other samplers and other iterable data sets, whose position hpcai cannot
        know.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int | None = 1,
        shuffle: bool | None = None,
        sampler: Any = None,
        *,
        drop_last: bool = False,
        collate_fn: Callable[..., Any] | None = None,
        **options: Any,
    ):
        options.pop("snapshot_every_n_steps", None)  # the state costs nothing
        dataset = LoaderDataset(dataset) if isinstance(dataset, Loader) else dataset
        batch_sampler = options.pop("batch_sampler", None)
        if isinstance(batch_sampler, _ResumableBatches) and batch_sampler.sampler is None:
            batch_sampler = torch_data.BatchSampler(**batch_sampler.arguments)  # Lightning made it
        _name_arguments(self)
        self._stateful: dict[str, Any] = {}
        self._resumes = False
        self._framework_epoch: int | None = None
        if isinstance(dataset, LoaderDataset):
            _refuse_with_loader(
                batch_size=batch_size not in (None, 1),
                shuffle=shuffle,
                sampler=sampler,
                drop_last=drop_last,
                num_workers=options.get("num_workers"),
                batch_sampler=batch_sampler,
            )
            super().__init__(dataset, None, collate_fn=collate_fn or _identity, **options)
            self._order: Any = dataset.loader
            return
        if isinstance(dataset, torch_data.IterableDataset) or not hasattr(dataset, "__len__"):
            name = type(dataset).__name__
            raise UsageError(
                f"expected a data set with __len__ and indices, or hpcai.data.loader, got {name}; "
                f"{samplers.ADVICE}"
            )
        if not options.get("in_order", True):
            raise UsageError(
                "expected no in_order=False, since the state is a position in hpcai's order"
            )
        if batch_sampler is not None:
            if batch_size != 1 or shuffle or sampler is not None or drop_last:
                raise UsageError(
                    "expected no batch_size, shuffle, sampler or drop_last with a batch_sampler, "
                    "which has its own"
                )
            samplers.require_batch_sampler(batch_sampler)
            sampler = batch_sampler.sampler
            batch_size = batch_sampler.batch_size
            drop_last = batch_sampler.drop_last
        require(batch_size=(batch_size, integer(1, MAX_BATCH)))
        self._is_distributed = isinstance(sampler, torch_data.DistributedSampler)
        if sampler is not None:
            sampled = samplers.order_of(sampler)
        elif shuffle:
            sampled = samplers.shuffled(range(len(dataset)), options.get("generator"))
        else:
            sampled = samplers.SamplerOrder(range(len(dataset)))
        if shuffle and not sampled.shuffles and not self._is_distributed:
            raise UsageError(
                f"expected shuffle=True or a sampler, got both; {type(sampler).__name__} does not "
                "shuffle"
            )
        self._order = _ResumableBatches(sampled, int(batch_size or 1), drop_last)
        super().__init__(dataset, batch_sampler=self._order, collate_fn=collate_fn, **options)
        # DataLoader forbids setting these attributes after its __init__.
        self.__dict__.update(
            batch_size=batch_size,
            drop_last=drop_last,
            sampler=self.sampler if sampler is None else sampler,
        )
        self._order.sampler = self.sampler
        parts = {"dataset": dataset, "sampler": sampler, "batch_sampler": batch_sampler}
        self._stateful = {
            name: part for name, part in parts.items() if samplers.has_own_state(part)
        }
        self._sampler_epoch = 0

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override, unused-ignore]
        """Yield this rank's batches, and advance the position by each global batch.

        After the last batch the position moves to the start of the next epoch.
        """
        batches = self._order
        resumes = self._resumes
        if not isinstance(batches, _ResumableBatches):
            self._resumes = False
            yield from self._start_loading(resumes)
            return
        self._position_for_new_loop(batches)
        batches.version += 1
        version = batches.version
        global_sizes = batches.totals(batches.position).tolist()
        if (
            global_sizes
            and global_sizes[0] < batches.size
            and self.collate_fn is not torch_data.default_collate
        ):
            raise UsageError(
                f"expected a sample for each rank to collate, got {global_sizes[0]}; give "
                "drop_last=True"
            )
        epoch_end = batches.position + sum(global_sizes)
        try:
            for batch, global_size in zip(self._start_loading(resumes), global_sizes, strict=True):
                if batches.version != version:
                    raise UsageError(
                        "expected one loop at a time, but another loop or a state has moved the "
                        "position"
                    )
                batches.position += global_size
                batches.last_batch = global_size
                yield batch if batches.has_local_samples(global_size) else empty_batch(batch)
        finally:
            if batches.version == version and batches.position == epoch_end:
                batches.set_epoch(batches.epoch + 1)

    def _start_loading(self, resumes: bool) -> Iterator[Any]:
        """Return PyTorch's iterator, which draws a seed for its workers when it is made."""
        if self._framework_epoch is None:
            return super().__iter__()
        if self.num_workers:
            source = self.generator or torch.default_generator
            batches = self._order
            numbers = (source.initial_seed(), batches.seed, batches.epoch, batches.rank)
            batches.worker_seed = generators.mixed(self._framework_epoch, *numbers)
        put_back = generators.keep([torch.default_generator, self.generator])
        iterator = super().__iter__()
        if resumes or self.persistent_workers:  # an undisturbed run makes no iterator here
            put_back()
        return iterator

    def repeat_random_numbers(self, epoch: int) -> None:
        """Make random augmentations in this epoch independent of resumes.

        Workers are then seeded for each batch. hpcai calls this under Lightning, where it also
        restores the global generators.
        """
        self._framework_epoch = epoch

    def set_loop_unfinished(self, is_unfinished: bool) -> None:
        """After `load_state_dict`, say whether the next loop continues the one that was saved."""
        self._resumes = is_unfinished
        if is_unfinished:
            self._sampler_epoch = getattr(self.sampler, "epoch", 0)
        elif not self.remaining():
            self.set_epoch(self.epoch + 1)

    def _position_for_new_loop(self, batches: _ResumableBatches) -> None:
        """Follow the sampler's epoch, and restart an unfinished epoch unless a state was loaded."""
        sampler: Any = self.sampler
        if getattr(sampler, "next_yielded", None) is not None:
            # set by load_state_dict of torchdata's sampler
            if not self._resumes:
                raise UsageError(
                    "expected load_state_dict on the loader, which keeps the position, got it "
                    "only on its sampler"
                )
            sampler.next_yielded = None
        epoch = getattr(sampler, "epoch", 0)
        if epoch != self._sampler_epoch:
            self._sampler_epoch = epoch
            batches.set_epoch(epoch)
        if batches.position and not self._resumes:
            batches.position = 0
            if not self._is_distributed:  # without a DistributedSampler, PyTorch shuffles anew
                batches.epoch += 1
        self._resumes = False

    @property
    def epoch(self) -> int:
        """The number of epochs that have ended."""
        return int(self._order.epoch)

    @property
    def last_batch(self) -> int:
        """The size of the latest global batch, by which to divide a sum over samples."""
        return int(self._order.last_batch)

    def remaining(self) -> int:
        """Return the number of samples that all ranks together have left in this epoch."""
        return int(self._order.remaining())

    def set_epoch(self, epoch: int) -> None:
        """Go to the start of an epoch, unless the position is in that epoch already."""
        self._order.set_epoch(epoch)

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the latest batch, as a small JSON value.

        It includes the states of the data set and the sampler, if they have any. That of a data set
        in workers is left out, with a warning.
        """
        state = dict(self._order.state())
        for name, part in self._stateful.items():
            if name != "dataset" or not self.num_workers:
                state[name] = copy.deepcopy(part.state_dict())
            elif self._order.rank == 0:
                warnings.warn(
                    f"the state_dict of {type(part).__name__} is not saved, since each DataLoader "
                    "worker has its own copy. A resume will not restore the dataset's state. If "
                    "that state changes during training, give num_workers=0 to StatefulDataLoader",
                    stacklevel=2,
                )
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue with the sample that was next when the state was taken. All ranks call this.

        Raises: UsageError, DataError.
        """
        position = state
        if isinstance(state, Mapping):
            position = {name: value for name, value in state.items() if name not in self._stateful}
        self._order.from_state(position)
        for name, part in self._stateful.items():
            if name in state:
                part.load_state_dict(copy.deepcopy(state[name]))
                self._iterator = None  # persistent workers have copies with the earlier state
            elif self._order.rank == 0:
                log.warn(
                    f"the loader's saved state lacks the state_dict of {type(part).__name__}, so "
                    "that object is not restored; the loader's position is. If the object does "
                    "not change during training, no action is needed. Otherwise the samples may "
                    "differ: save and load its state_dict yourself"
                )
        self._resumes = True


def _tell_lightning(value: Any, keywords: dict[str, Any]) -> None:
    """Note the arguments with which Lightning makes an object again, to inject its sampler.

    Lightning would also take a batch sampler with a `batch_size`, but from that other libraries
    conclude that all its batches have this size.
    """
    vars(value).update(
        __pl_saved_args=(),
        __pl_saved_arg_names=(),
        __pl_saved_kwargs=keywords,
        __pl_saved_default_kwargs={},
    )


def _name_arguments(loader: Any) -> None:
    """Turn the arguments that Lightning has noted into keywords, or it passes batch_size twice."""
    noted = vars(loader)
    names, values = noted.get("__pl_saved_arg_names", ()), noted.get("__pl_saved_args", ())
    if values and len(names) == len(values):
        _tell_lightning(loader, dict(zip(names, values, strict=True)) | noted["__pl_saved_kwargs"])


def _refuse_with_loader(**arguments: Any) -> None:
    """Raise UsageError if any of these arguments of a DataLoader is set."""
    for name, value in arguments.items():
        if value:
            raise UsageError(
                f"expected no {name} with a loader, which has its own; give hpcai.data.loader "
                "that argument"
            )


def _identity(batch: T) -> T:
    return batch
