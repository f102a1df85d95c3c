"""Reduces PyTorch gradients with hpcai's reducers, each parameter separately, so that results do not depend on the buckets.

A `state_dict` holds the reducers' states as tensors and numbers in tuples and dictionaries, without classes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError
from hpcai.reduce import named
from hpcai.reduce.reducer import Reducer
from hpcai.torch import memories

ReducerFactory = Callable[[str, tuple[int, ...]], Reducer]
"""Returns the reducer of a parameter, from the parameter's name and shape."""


def by_name(compress: str, ranks: int, *, seed: int = 0, feedback: bool = True) -> ReducerFactory:
    """Return the factory of the reducers that --compress of hpcai.train knows by this name. Raises: UsageError (no such name)."""

    def make(name: str, shape: tuple[int, ...]) -> Reducer:
        return named.by_name(compress, ranks, places=[(0, shape)], seed=seed, feedback=feedback)

    make("", (1,))  # rejects an unknown name now
    return make


class ParameterReducers:
    """The reducers of a model's parameters, with this rank's residuals."""

    def __init__(self, enter: Callable[[], Communicator], names: Mapping[torch.Tensor, str], make: ReducerFactory, smallest: int):
        """enter: returns the communicator for a call. names: the parameters' names; more may be added later. smallest: parameters
        with fewer elements are not compressed.
        """
        self._enter, self._names = enter, names
        self._make, self._smallest = make, smallest
        self._reducers: dict[str, tuple[Reducer, Any]] = {}
        self._loaded: dict[str, list[Any]] = {}

    def reduce(self, x: Array, parameters: list[torch.Tensor]) -> None:
        """Replace the concatenated f32 gradients in `x` by their means. Large gradients are compressed one by one; each run of
        small gradients between them is reduced by one all-reduce.
        """
        comm, begin, offset = self._enter(), 0, 0
        for parameter in parameters:
            end = offset + parameter.numel()
            if parameter.numel() >= max(1, self._smallest):
                if begin < offset:
                    comm.allreduce(x[begin:offset], "mean")
                self._reduce_one(comm, x[offset:end], parameter)
                begin = end
            offset = end
        if begin < offset:
            comm.allreduce(x[begin:offset], "mean")

    def _reduce_one(self, comm: Communicator, x: Array, parameter: torch.Tensor) -> None:
        name = self._names[parameter]
        if name not in self._reducers:
            self._reducers[name] = self._begin(comm, name, x, tuple(parameter.shape))
        reducer, state = self._reducers[name]
        reduced = reducer.reduce(x, comm, state)
        if reduced.mean is not x:
            x[:] = reduced.mean
        self._reducers[name] = reducer, reduced.state

    def _begin(self, comm: Communicator, name: str, x: Array, shape: tuple[int, ...]) -> tuple[Reducer, Any]:
        reducer = self._make(name, shape)
        state = reducer.init(x)
        saved = self._loaded.pop(name, None)
        return reducer, state if saved is None else memories.from_state_dicts(state, saved, comm.rank, comm.size)

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of all ranks, by parameter. The result is equal on all ranks, so that one rank can save it.
        Collective.

        Cost: as many elements as all ranks' gradients have together.
        """
        comm = self._enter()
        return {
            **self._loaded,
            **{name: comm.allgather_object(memories.to_state_dict(state)) for name, (_, state) in sorted(self._reducers.items())},
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue with the residuals from `state_dict`. On another number of ranks each rank starts with their mean.

        Raises: CheckpointError (residuals of parameters that the model does not have).
        """
        if unknown := sorted(set(saved) - set(self._names.values())):
            raise CheckpointError(f"the saved residuals belong to {unknown[0]!r}, which the model does not have")
        self._loaded, self._reducers = dict(saved), {}
