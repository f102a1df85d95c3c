"""Reduces PyTorch gradients with hpcai's reducers.

Each parameter has its own reducer, so that results do not depend on the buckets.

A `state_dict` holds the reducers' states as tensors and numbers in tuples and dictionaries, without
classes. Where a node has one residual, each rank's state holds only its own share of it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcai.comm.communicator import Communicator
from hpcai.comm.levels import has_two_levels
from hpcai.core.xp import Array, namespace
from hpcai.errors import CheckpointError
from hpcai.reduce import by_node, named
from hpcai.reduce.combine import ErrorFeedbackState, ScatterState, owner_chunk
from hpcai.reduce.power_sgd import Factors
from hpcai.reduce.reducer import Reducer

ReducerFactory = Callable[[str, tuple[int, ...]], Reducer]
"""Returns the reducer of a parameter, from the parameter's name and shape."""

_RESIDUAL_FIELDS = ("memory", "owed")

_MIN_GAP = 4096
"""A stored residual leaves out stretches of at least this many zeros."""


def by_name(compress: str, ranks: int, *, seed: int = 0, feedback: bool = True) -> ReducerFactory:
    """Return the factory of the reducers that --compress of hpcai.train knows by this name.

    Raises: UsageError (no such name).
    """

    def make(name: str, shape: tuple[int, ...]) -> Reducer:
        return named.by_name(compress, ranks, places=[(0, shape)], seed=seed, feedback=feedback)

    make("", (1,))  # rejects an unknown name now
    return make


class ParameterReducers:
    """The reducers of a model's parameters, with this rank's residuals."""

    def __init__(
        self,
        enter: Callable[[], Communicator],
        names: Mapping[torch.Tensor, str],
        make: ReducerFactory,
        smallest: int,
    ):
        """Start without residuals.

        Args:
            enter: returns the communicator for a call.
            names: the parameters' names; more may be added later.
            make: creates a parameter's reducer.
            smallest: parameters with fewer elements are not compressed.
        """
        self._enter = enter
        self._names = names
        self._make = make
        self._min_elements = smallest
        self._reducers: dict[str, tuple[Reducer, Any]] = {}
        self._loaded: dict[str, list[Any]] = {}

    def reduce(self, x: Array, parameters: list[torch.Tensor]) -> None:
        """Replace the concatenated f32 gradients in `x` by their means.

        Large gradients are compressed one by one; each run of small gradients between them is
        reduced by one all-reduce.
        """
        comm = self._enter()
        small_run_start = 0
        offset = 0
        _take_over_levels(comm)
        for parameter in parameters:
            end = offset + parameter.numel()
            if parameter.numel() >= max(1, self._min_elements):
                if small_run_start < offset:
                    comm.allreduce(x[small_run_start:offset], "mean")
                self._reduce_one(comm, x[offset:end], parameter)
                small_run_start = end
            offset = end
        if small_run_start < offset:
            comm.allreduce(x[small_run_start:offset], "mean")

    def _reduce_one(self, comm: Communicator, x: Array, parameter: torch.Tensor) -> None:
        """Replace one parameter's gradient `x` by its compressed mean, and keep the new state."""
        name = self._names[parameter]
        if name not in self._reducers:
            self._reducers[name] = self._new_reducer(comm, name, x, tuple(parameter.shape))
        reducer, state = self._reducers[name]
        reduced = reducer.reduce(x, comm, state)
        if reduced.mean is not x:
            x[:] = reduced.mean
        # A GradScaler skips a step that overflows. A residual that kept the NaN would make it skip
        # all later steps too.
        is_finite = namespace(x).isfinite(x).all()
        state = reduced.state if is_finite else reducer.init(x)
        self._reducers[name] = reducer, state

    def _new_reducer(
        self, comm: Communicator, name: str, x: Array, shape: tuple[int, ...]
    ) -> tuple[Reducer, Any]:
        """Return a parameter's reducer and its state: the loaded one if any, else the initial."""
        reducer = self._make(name, shape)
        state = reducer.init(x)
        saved = self._loaded.pop(name, None)
        if saved is not None:
            state = from_state_dicts(state, saved, comm.rank, comm.size)
            _release_former_chunks(state, comm)
        return reducer, state

    def state_dict(self) -> dict[str, Any]:
        """Return the residuals of all ranks, by parameter.

        The result is equal on all ranks, so that one rank can save it. Collective.

        Cost: as many elements as all ranks' gradients have together; with compression by node, as
            one gradient for each node. The ranks of a node share them, so do not change the tensors
            in place.
        """
        # Imported here, so that importing hpcai.torch does not import hpcai.data.
        from hpcai.data.loading.ranks import CommunicatorRanks

        comm = self._enter()
        gathered = {}
        for name, (_, state) in sorted(self._reducers.items()):
            local = to_state_dict(state, trim=has_two_levels(comm.layout))
            gathered[name] = comm.gather_object(
                _map_leaves(local, torch.Tensor, torch.Tensor.numpy)
            )
        shared = CommunicatorRanks(comm).share(lambda: gathered)
        return {**self._loaded, **_map_leaves(shared, np.ndarray, _as_tensor)}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue with the residuals from `state_dict`.

        On another number of ranks each rank starts with their mean.

        Raises: CheckpointError (residuals of parameters that the model does not have).
        """
        unknown = sorted(set(saved) - set(self._names.values()))
        if unknown:
            raise CheckpointError(
                f"the saved residuals belong to {unknown[0]!r}, which the model does not have"
            )
        self._loaded = dict(saved)
        self._reducers = {}


def _map_leaves(tree: Any, kind: type, convert: Callable[[Any], Any]) -> Any:
    """Return nested dictionaries, lists and tuples with their values of this kind converted."""
    if isinstance(tree, dict):
        return {name: _map_leaves(child, kind, convert) for name, child in tree.items()}
    if isinstance(tree, list | tuple):
        return type(tree)(_map_leaves(child, kind, convert) for child in tree)
    return convert(tree) if isinstance(tree, kind) else tree


def _as_tensor(array: Array) -> torch.Tensor:
    """Return a tensor without a copy.

    An empty array has the address of the next one, which torch.save may refuse.
    """
    return torch.from_numpy(array if array.size else array.copy())


def _take_over_levels(comm: Communicator) -> None:
    """Make this thread the owner of the node and the rail of `comm`, as it is of `comm`.

    The first call is collective.
    """
    levels = comm.levels()
    if levels is None:
        return
    for level in (levels.node, levels.rail):
        if level.guard.ident != threading.get_ident():
            level.guard.hand_over()


def _release_former_chunks(state: Any, comm: Communicator) -> None:
    """Move a chunk owner's residual of elements that it no longer owns into its ordinary residual.

    Ownership changes when a run resumes on another layout.
    """
    if isinstance(state, ErrorFeedbackState) and isinstance(state.inner, ScatterState):
        owned = owner_chunk(comm.layout, state.memory.size, comm.rank)
        by_node.move_outside(state.inner.owed, owned, state.memory, comm.size)
    elif isinstance(state, tuple):
        for child in state:
            _release_former_chunks(child, comm)


def to_state_dict(state: Any, trim: bool = False) -> Any:
    """Return a reducer's state with dictionaries for named tuples, and tensors for arrays.

    trim: store residuals without their stretches of zeros, which are the shares of other ranks.
    """
    if hasattr(state, "_asdict"):
        has_residuals = isinstance(state, ErrorFeedbackState | ScatterState)
        fields = {}
        for name, child in state._asdict().items():
            if trim and has_residuals and name in _RESIDUAL_FIELDS:
                fields[name] = _trimmed(child)
            else:
                fields[name] = to_state_dict(child, trim)
        return fields
    if isinstance(state, tuple):
        return tuple(to_state_dict(child, trim) for child in state)
    return torch.from_numpy(state.copy()) if isinstance(state, np.ndarray) else state


def _trimmed(residual: Array) -> dict[str, Any]:
    """Return a flat array's size, the spans between its stretches of zeros, and their values."""
    nonzero = np.flatnonzero(residual.view(np.uint32))
    groups = np.split(nonzero, 1 + np.flatnonzero(np.diff(nonzero) > _MIN_GAP))
    spans = [(int(group[0]), int(group[-1]) + 1) for group in groups if group.size]
    values = np.concatenate([residual[:0], *(residual[start:stop] for start, stop in spans)])
    return {"size": residual.size, "spans": spans, "values": torch.from_numpy(values)}


def _untrimmed(like: Array, saved: dict[str, Any]) -> Array:
    """Return the array that `_trimmed` has stored. Before version 0.3 it had one span."""
    if like.shape != (saved["size"],):
        raise _mismatch_error()
    residual = np.zeros(like.shape, like.dtype)
    values = saved["values"].numpy()
    spans = saved["spans"] if "spans" in saved else [(saved["start"], saved["start"] + len(values))]
    for start, stop in spans:
        residual[start:stop], values = np.split(values, [stop - start])
    return residual


def from_state_dicts(initial: Any, saved: Sequence[Any], rank: int, ranks: int) -> Any:
    """Return the state with which a reducer continues from the saved states of all ranks.

    On the same number of ranks each rank gets its own state. On another number each rank gets the
    mean of the saved residuals.

    initial: the reducer's initial state, which provides the structure.
    Raises: CheckpointError (the states belong to another compression).
    """
    if len(saved) == ranks:
        return _fill_state(initial, saved[rank])
    return _merge_states(initial, saved)


def _fill_state(initial: Any, saved: Any) -> Any:
    """Return `initial` with the values of `saved`."""
    if isinstance(initial, int | None) and _is_scattered(saved):
        # Before version 0.3 the wire formats had owners of chunks. Their reducer takes this over.
        owed = saved["owed"]
        size = owed["size"] if isinstance(owed, dict) else len(owed)
        initial = ScatterState(initial, initial, np.zeros(size, np.float32))
    if isinstance(initial, tuple):
        children = [
            _fill_state(child, saved_child)
            for child, saved_child in zip(initial, _saved_children(initial, saved), strict=True)
        ]
        return _tuple_like(initial, children)
    if isinstance(initial, np.ndarray):
        if isinstance(saved, dict) and saved.keys() > {"size", "values"}:
            return _untrimmed(initial, saved)
        if isinstance(saved, torch.Tensor) and initial.shape == tuple(saved.shape):
            return saved.numpy().astype(initial.dtype)
        raise _mismatch_error()
    if type(initial) is not type(saved):
        raise _mismatch_error()
    return saved


def _is_scattered(saved: Any) -> bool:
    return isinstance(saved, dict) and tuple(saved) == ScatterState._fields


def _tuple_like(like: tuple[Any, ...], children: list[Any]) -> tuple[Any, ...]:
    """Return the children in a tuple or named tuple of the same type as `like`."""
    return type(like)(*children) if hasattr(like, "_fields") else tuple(children)


def _saved_children(initial: tuple[Any, ...], saved: Any) -> list[Any]:
    """Return the saved children of a state that is a tuple."""
    if isinstance(initial, Factors) and isinstance(saved, tuple | list):  # from before version 0.3
        return [saved, to_state_dict(initial.reshaped)]
    names = getattr(initial, "_fields", None)
    kind = dict if names else (tuple, list)
    if not isinstance(saved, kind) or len(saved) != len(initial):
        raise _mismatch_error()
    if names and tuple(saved) != names:
        raise _mismatch_error()
    return list(saved.values() if isinstance(saved, dict) else saved)


def _merge_states(initial: Any, saved: Sequence[Any]) -> Any:
    """Return one state for all ranks, from the states of another number of ranks."""
    if isinstance(initial, ErrorFeedbackState):
        inner = [_saved_children(initial, state)[1] for state in saved]  # field 1 is `inner`
        scattered = isinstance(initial.inner, ScatterState) or _is_scattered(inner[0])
        residual = _mean_residual(initial.memory, saved)
        if scattered:  # the chunk owners' residuals are in the mean, so they start anew
            return ErrorFeedbackState(residual, initial.inner)
        return ErrorFeedbackState(residual, _merge_states(initial.inner, inner))
    if isinstance(initial, tuple):
        by_rank = [_saved_children(initial, state) for state in saved]
        children = [
            _merge_states(child, saved_children)
            for child, *saved_children in zip(initial, *by_rank, strict=True)
        ]
        return _tuple_like(initial, children)
    return _fill_state(initial, saved[0])


def _mean_residual(like: Array, saved: Sequence[dict[str, Any]]) -> Array:
    """Return the mean of the saved residuals, plus those of the chunk owners.

    The saved key "memory" is a rank's residual, and "owed" a chunk owner's, which is in units of
    the mean already.
    """
    total = np.zeros_like(like)
    for state in saved:
        total += _fill_state(like, state["memory"]) / np.float32(len(saved))
    for state in saved:
        if isinstance(state["inner"], dict) and "owed" in state["inner"]:
            total += _fill_state(like, state["inner"]["owed"])
    return total


def _mismatch_error() -> CheckpointError:
    return CheckpointError(
        "the saved residuals belong to another compression; load them with the compression that "
        "saved them"
    )
