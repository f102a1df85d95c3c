"""Gradients by the reducers of hpcai: each parameter by itself, so that nothing depends on how gradients are cut into buckets."""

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
"""Makes the reducer of a parameter from its name and shape."""


def by_name(compress: str, ranks: int, *, seed: int = 0, feedback: bool = True) -> ReducerFactory:
    """The maker of reducers that --compress of hpcai.train knows by this name. Raises: UsageError (no such name)."""

    def make(name: str, shape: tuple[int, ...]) -> Reducer:
        return named.by_name(compress, ranks, places=[(0, shape)], seed=seed, feedback=feedback)

    make("", (1,))  # so that a name that does not exist is refused now
    return make


class ParameterReducers:
    """The reducers of a model's parameters and their memories: what compression has left out of the gradients of this rank."""

    def __init__(self, enter: Callable[[], Communicator], names: Mapping[torch.Tensor, str], make: ReducerFactory, smallest: int):
        """enter: gives the communicator for a call. names: of the parameters, to which more may come. smallest: parameters of
        fewer elements are not compressed.
        """
        self._enter, self._names = enter, names
        self._make, self._smallest = make, smallest
        self._reducers: dict[str, tuple[Reducer, Any]] = {}
        self._loaded: dict[str, list[Any]] = {}

    def reduce(self, x: Array, parameters: list[torch.Tensor]) -> None:
        """Replace the gradients in `x`, f32 and one behind the other, by their means: those that are compressed one by one, and
        those between them together.
        """
        comm, begin, at = self._enter(), 0, 0
        for parameter in parameters:
            end = at + parameter.numel()
            if parameter.numel() >= max(1, self._smallest):
                if begin < at:
                    comm.allreduce(x[begin:at], "mean")
                self._reduce_one(comm, x[at:end], parameter)
                begin = end
            at = end
        if begin < at:
            comm.allreduce(x[begin:at], "mean")

    def _reduce_one(self, comm: Communicator, x: Array, parameter: torch.Tensor) -> None:
        name = self._names[parameter]
        if name not in self._reducers:
            self._reducers[name] = self._begin(comm, name, x, tuple(parameter.shape))
        reducer, state = self._reducers[name]
        done = reducer.reduce(x, comm, state)
        if done.mean is not x:
            x[:] = done.mean
        self._reducers[name] = reducer, done.state

    def _begin(self, comm: Communicator, name: str, x: Array, shape: tuple[int, ...]) -> tuple[Reducer, Any]:
        reducer = self._make(name, shape)
        state = reducer.init(x)
        saved = self._loaded.pop(name, None)
        return reducer, state if saved is None else memories.loaded(state, saved, comm.rank, comm.size)

    def state_dict(self) -> dict[str, Any]:
        """The memories of all ranks, by parameter, equal on all ranks, so that one rank can save them. Collective.

        Cost: as many elements as all ranks' gradients have together.
        """
        comm = self._enter()
        return {
            **self._loaded,
            **{name: comm.allgather_object(memories.plain(state)) for name, (_, state) in sorted(self._reducers.items())},
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Go on with memories that `state_dict` gave. On another number of ranks each begins with the mean of what is missing.

        Raises: CheckpointError (memories of parameters that the model does not have).
        """
        if strange := sorted(set(saved) - set(self._names.values())):
            raise CheckpointError(f"the memories are of {strange[0]!r}, which the model does not have")
        self._loaded, self._reducers = dict(saved), {}
