"""The batch sampler of `StatefulDataLoader`, whose position is the same on all ranks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from hpcai.common.arguments import integer, require
from hpcai.common.text import counted, short_repr
from hpcai.common.xp import Array
from hpcai.data.loading import order
from hpcai.data.loading.loader import MAX_SEED, STATE_FORMAT, OrderState
from hpcai.errors import DataError, UsageError
from hpcai.run.tracked import generators
from hpcai.torch.data import samplers

PERMUTED_AT_ONCE = 256
"""The number of batches whose indices are computed at a time."""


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


class ResumableBatches:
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
        tell_lightning(self, self.arguments)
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
        """Return the number of samples that all ranks together have left in this epoch."""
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
        """Go to the start of an epoch, unless the position is in that epoch already."""
        require(epoch=(epoch, integer(0, order.MAX_EPOCH)))
        if epoch != self.epoch:
            self.epoch = int(epoch)
            self.position = 0
            self.version += 1

    def state(self) -> OrderState:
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
                f"{short_repr(state)}. If another loader wrote it, such as torchdata's, continue "
                "with that loader, or start a new run"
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


def tell_lightning(value: Any, keywords: dict[str, Any]) -> None:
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
