"""`StatefulDataLoader`: a DataLoader that resumes on any number of ranks."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

import torch
from torch.utils import data as torch_data

from hpcai.common import log
from hpcai.common.arguments import integer, require
from hpcai.data.loading.loader import MAX_BATCH, Loader
from hpcai.errors import UsageError
from hpcai.run.loaders.data_loaders import empty_batch
from hpcai.run.tracked import generators
from hpcai.torch.data import samplers
from hpcai.torch.data.batch_sampler import ResumableBatches, tell_lightning
from hpcai.torch.data.loader_dataset import LoaderDataset

T = TypeVar("T")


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
        if isinstance(batch_sampler, ResumableBatches) and batch_sampler.sampler is None:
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
        self._order = ResumableBatches(sampled, int(batch_size or 1), drop_last)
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
        if not isinstance(batches, ResumableBatches):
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
            has_begun = self._order.state()["position"] or (self.persistent_workers and self.epoch)
            is_extra = resumes and has_begun
        else:
            is_extra = resumes or self.persistent_workers
            if self.num_workers:
                source = self.generator or torch.default_generator
                batches = self._order
                numbers = (source.initial_seed(), batches.seed, batches.epoch, batches.rank)
                batches.worker_seed = generators.mixed(self._framework_epoch, *numbers)
        put_back = generators.keep([torch.default_generator, self.generator])
        iterator = super().__iter__()
        if is_extra:  # an undisturbed run makes no iterator here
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

    def _position_for_new_loop(self, batches: ResumableBatches) -> None:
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

    def unsaved_state(self) -> str:
        """Return what `state_dict` leaves out, with the cure; "" if it is whole."""
        if not (self.num_workers and "dataset" in self._stateful):
            return ""
        return (
            f"each DataLoader worker has its own copy of {type(self.dataset).__name__}, so no "
            "checkpoint holds what the workers change in that dataset's state_dict. Give "
            "num_workers=0 to StatefulDataLoader"
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the latest batch, as a small JSON value.

        It includes the states of the data set and the sampler, if they have any. What workers have
        changed in their copies of the data set is left out, with a warning.
        """
        if self.unsaved_state() and self._order.rank == 0:
            warnings.warn(self.unsaved_state(), stacklevel=2)
        states = {name: copy.deepcopy(part.state_dict()) for name, part in self._stateful.items()}
        return {**self._order.state(), **states}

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


def _name_arguments(loader: Any) -> None:
    """Turn the arguments that Lightning has noted into keywords, or it passes batch_size twice."""
    noted = vars(loader)
    names, values = noted.get("__pl_saved_arg_names", ()), noted.get("__pl_saved_args", ())
    if values and len(names) == len(values):
        tell_lightning(loader, dict(zip(names, values, strict=True)) | noted["__pl_saved_kwargs"])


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
