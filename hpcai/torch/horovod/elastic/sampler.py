"""A sampler that continues within an epoch after the number of ranks has changed."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any

import torch

from hpcai.common.integers import ceil_div
from hpcai.torch.horovod import process_sets
from hpcai.torch.horovod.states import allgather_object


class ElasticSampler(torch.utils.data.Sampler[int]):
    """This rank's part of the epoch's remaining samples.

    All ranks get equally many, so some samples may occur twice.

    A program reports finished samples with `record_batch`, and calls `set_epoch` at the end of an
    epoch, not at its start.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0):
        """shuffle, seed: decide the order, which differs by epoch and is equal on all ranks."""
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.set_epoch(0)

    def set_epoch(self, epoch: int) -> None:
        """Begin an epoch, with all samples."""
        self.epoch = epoch
        self.processed_indices = set[int]()
        self.reset()

    def reset(self) -> None:
        """Divide the remaining samples among the current ranks."""
        self.rank = process_sets.rank()
        self.num_replicas = process_sets.size()
        self.remaining_indices = [
            i for i in range(len(self.dataset)) if i not in self.processed_indices
        ]
        self.num_samples = ceil_div(len(self.remaining_indices), self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas
        order = list(self.remaining_indices)
        if self.shuffle:
            rng = torch.Generator().manual_seed(self.seed + self.epoch)
            order = [order[i] for i in torch.randperm(len(order), generator=rng).tolist()]
        self.indices = [
            order[i % len(order)] for i in range(self.rank, self.total_size, self.num_replicas)
        ]

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Mark the samples of a batch as processed."""
        self.record_indices(self.get_indices(batch_idx, batch_size))

    def record_indices(self, indices: Iterable[int]) -> None:
        """Mark samples as processed."""
        self.processed_indices.update(indices)

    def get_indices(self, batch_idx: int, batch_size: int) -> list[int]:
        """Return the samples of a batch."""
        return self.indices[batch_idx * batch_size : (batch_idx + 1) * batch_size]

    def gather(self) -> None:
        """Add the samples that other ranks have processed.

        The next `reset` divides the remaining samples. Collective.
        """
        self.processed_indices = set().union(*allgather_object(self.processed_indices))

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch and its processed samples."""
        return {"epoch": self.epoch, "processed_indices": self.processed_indices}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from a `state_dict`."""
        self.epoch = state_dict["epoch"]
        self.processed_indices = set(state_dict["processed_indices"])
        self.reset()

    def __iter__(self) -> Iterator[int]:
        return iter(self.indices)

    def __len__(self) -> int:
        return self.num_samples
