"""The orders of PyTorch's and torchdata's samplers, which hpcai resumes on any number of ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch.utils import data as torch_data

from hpcai.common.arguments import integer, require
from hpcai.data.loading.loader import MAX_SEED
from hpcai.errors import UsageError

TORCHDATA = "torchdata.stateful_dataloader.sampler"
LIGHTNING = ("lightning.fabric.", "lightning_fabric.")

ADVICE = "torchdata's StatefulDataLoader takes it, and resumes on the same number of ranks"


class SamplerOrder(NamedTuple):
    """An order that gives each of some indices once an epoch.

    Attributes:
        seed: of the shuffle.
        rank, size: of a DistributedSampler.
        multiple: an epoch's samples are cut to a multiple of this.
    """

    indices: Sequence[int]
    shuffles: bool = False
    seed: int = 0
    rank: int = 0
    size: int = 1
    multiple: int = 1


def shuffled(indices: Sequence[int], generator: torch.Generator | None) -> SamplerOrder:
    """Return a random order, with a seed from this generator or from PyTorch's global one."""
    seed = int(torch.empty((), dtype=torch.int64).random_(generator=generator))
    return SamplerOrder(indices, shuffles=True, seed=seed)


def order_of(sampler: Any) -> SamplerOrder:
    """Return a sampler's order. Raises: UsageError for a sampler whose order hpcai cannot know."""
    name = type(sampler).__name__
    inner = unwrapped(sampler)
    is_wrapper = inner is not sampler and not has_own_state(inner)
    if is_wrapper or _iterates_as(sampler, "DistributedSampler", "StatefulDistributedSampler"):
        whole = order_of(inner) if is_wrapper else SamplerOrder(range(len(sampler.dataset)))
        require(seed=(sampler.seed, integer(0, MAX_SEED)))
        size = sampler.num_replicas
        multiple = size if sampler.drop_last else 1
        return SamplerOrder(
            indices=whole.indices,
            shuffles=bool(sampler.shuffle) or whole.shuffles,
            seed=int(sampler.seed),
            rank=sampler.rank,
            size=size,
            multiple=multiple,
        )
    if _iterates_as(sampler, "SequentialSampler"):
        return SamplerOrder(range(len(sampler.data_source)))
    if _iterates_as(sampler, "SubsetRandomSampler"):
        return shuffled(sampler.indices, sampler.generator)
    if _iterates_as(sampler, "RandomSampler"):
        if sampler.replacement or sampler.num_samples != len(sampler.data_source):
            raise UsageError(
                f"sampler: expected each sample once, got {name} with replacement or num_samples; "
                f"{ADVICE}"
            )
        return shuffled(range(len(sampler.data_source)), sampler.generator)
    if type(sampler) in (list, tuple, range):
        return SamplerOrder(sampler)
    raise UsageError(
        "sampler: expected a DistributedSampler, RandomSampler, SubsetRandomSampler, "
        f"SequentialSampler or list of indices, got {name}, which has its own order; {ADVICE}"
    )


def unwrapped(sampler: Any) -> Any:
    """Return the sampler that Lightning's DistributedSamplerWrapper shards, or else this one."""
    cls = type(sampler)
    is_wrapper = cls.__name__ == "DistributedSamplerWrapper" and cls.__module__.startswith(
        LIGHTNING
    )
    return sampler.dataset._sampler if is_wrapper else sampler


def require_batch_sampler(batch_sampler: Any) -> None:
    """Raise UsageError unless it only cuts its sampler's indices into batches."""
    if not _iterates_as(batch_sampler, "BatchSampler"):
        name = type(batch_sampler).__name__
        raise UsageError(
            f"batch_sampler: expected a BatchSampler, got {name}, which has its own batches; "
            f"{ADVICE}"
        )


def has_own_state(value: Any) -> bool:
    """Return whether a data set or sampler has state.

    That of torchdata's samplers is a position, which hpcai keeps itself.
    """
    has_methods = hasattr(value, "state_dict") and hasattr(value, "load_state_dict")
    return has_methods and getattr(value.state_dict, "__module__", "") != TORCHDATA


def _iterates_as(sampler: Any, *names: str) -> bool:
    """Return whether the sampler has the `__iter__` of one of these PyTorch or torchdata classes.

    A subclass that overrides it has an order of its own.
    """
    owner = next((cls for cls in type(sampler).__mro__ if "__iter__" in vars(cls)), object)
    return owner.__name__ in names and owner.__module__.startswith((torch_data.__name__, TORCHDATA))
