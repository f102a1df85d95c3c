"""Hands the gradients of PyTorch's parameters to the gradient engine, or to a user's reducers.

A `state_dict` has, for each parameter, a list with an entry for each rank, of tensors and numbers
in tuples and dictionaries. The engine's entries are spans of residuals, and the very first also has
the rest of its state. Other entries are a reducer's state.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

from hpcai.comm import Communicator, WorkGroup, has_two_levels
from hpcai.common import arena, log
from hpcai.common.integers import round_up
from hpcai.common.xp import Array, namespace
from hpcai.compress.codec import Codec
from hpcai.errors import CheckpointError
from hpcai.reduce import (
    BUCKET_BYTES,
    Caller,
    EngineState,
    ErrorFeedbackState,
    GradientArrays,
    GradientEngine,
    Reducer,
    ResidualSpan,
    ScatterState,
    checked_codec,
    codec_table,
    dealt,
    holders,
    move_outside,
    owner_chunk,
    pack_spans,
    residuals,
    unpack_spans,
)
from hpcai.torch.backend.tensors import real_shape
from hpcai.torch.gradients.migration import migrate

ReducerFactory = Callable[[str, tuple[int, ...]], Reducer]
"""Returns the reducer of a parameter, from the parameter's name and shape."""

_RESIDUAL_FIELDS = ("memory", "owed")

_MIN_GAP = 4096
"""A stored residual leaves out stretches of at least this many zeros."""


@dataclass(frozen=True)
class NamedReducers:
    """A `ReducerFactory` whose work the gradient engine can do, in buckets."""

    compress: Any
    ranks: int
    seed: int
    feedback: bool

    def __call__(self, name: str, shape: tuple[int, ...]) -> Reducer:
        """Return the reducer of one parameter."""
        return codec_table.by_name(
            self.compress, self.ranks, [(0, shape)], self.seed, self.feedback
        )


def by_name(
    compress: str | Codec | None, ranks: int, *, seed: int = 0, feedback: bool = True
) -> ReducerFactory:
    """Return the factory for a value of `GradientReducer`'s `compress`. Raises: UsageError."""
    return NamedReducers(checked_codec(compress, seed), ranks, seed, feedback)


def views(x: Array, parameters: list[torch.Tensor]) -> dict[torch.Tensor, Array]:
    """Return each parameter's part of their concatenated gradients."""
    gradients = {}
    for parameter in parameters:
        shape = real_shape(parameter)
        gradients[parameter] = x[: shape.numel()].reshape(shape)
        x = x[shape.numel() :]
    return gradients


class ParameterReducers:
    """The reducers of a model's parameters, with this rank's residuals."""

    def __init__(
        self,
        enter: Callable[[], Communicator],
        names: Mapping[torch.Tensor, str],
        make: ReducerFactory,
        smallest: int,
        bucket_bytes: int = BUCKET_BYTES,
        check_finite: bool = True,
    ):
        """Start without residuals.

        Args:
            enter: returns the communicator for a call.
            names: the parameters' names; more may be added later.
            make: creates a parameter's reducer.
            smallest: parameters with fewer elements are not compressed.
            check_finite: as for `GradientReducer`.
        """
        self.caller = Caller()
        self._enter = enter
        self._comm: Communicator | None = None  # of the engine's groups
        self._empty_state: dict[str, Any] = {}  # the latest `state_dict` that had no residuals
        self._names = names
        self._make = make
        self._min_elements = smallest
        self._bucket_bytes = bucket_bytes
        self._reducers: dict[str, tuple[Reducer, Any]] = {}
        self._loaded: dict[str, list[Any]] = {}
        self._has_engine = isinstance(make, NamedReducers)
        if isinstance(make, NamedReducers):
            self._engine = GradientEngine(
                make.compress,
                smallest,
                check_finite,
                bucket_bytes=bucket_bytes,
                min_elements=0,
                error_feedback=make.feedback,
                seed=make.seed,
            )
        else:
            holders.add(self)
        self.holder = self._engine if self._has_engine else self  # see reduce/engine/live.py
        self.calls = 0

    def buckets(self, parameters: Container[torch.Tensor]) -> list[list[torch.Tensor]]:
        """Return these parameters in buckets, the model's last first."""
        by_name = {name: p for p, name in self._names.items() if p in parameters}
        layout = arena.layout({name: real_shape(p) for name, p in by_name.items()})
        return [
            [
                by_name[slot.name]
                for slot in layout.slots
                if bucket.start <= slot.start < bucket.stop
            ]
            for bucket in arena.buckets(layout, 4, self._bucket_bytes)
        ]

    def reduce(self, x: Array, parameters: list[torch.Tensor]) -> None:
        """Replace the concatenated f32 gradients in `x` by their means. Collective."""
        self.mean(views(x, parameters))

    def mean(self, gradients: Mapping[torch.Tensor, Any]) -> None:
        """Replace the gradients of some parameters by their means. Collective."""
        comm = self._enter()
        if not self._has_engine:
            self.calls += 1
            _take_over_levels(comm)
            for parameter, x in gradients.items():
                if x.size >= max(1, self._min_elements):
                    self._reduce_one(comm, x.reshape(-1), parameter)
                else:
                    comm.allreduce(x, "mean")
            return
        # After a failure the ranks may have made different calls.
        if self._comm not in (None, comm):
            state = self._engine.state()
            self._engine.restore(EngineState(shapes=state.shapes, residuals=state.residuals))
        self._comm = comm
        if self._loaded:
            self._engine.restore(self._engine_state(comm))
            self._loaded = {}
        names = list(map(self._names.__getitem__, gradients))
        values = list(gradients.values())
        key = (*names, *map(operator.attrgetter("dtype"), values))
        groups = self._engine.groups
        if key in groups and groups[key].reduce_views(values):
            return
        _take_over_levels(comm)
        arrays = GradientArrays(names, values)
        if key not in groups:
            self._engine.add(key, arrays.describe(), comm, namespace(arrays.arrays[0]), self.caller)
        with np.errstate(all="ignore"):
            self._engine.groups[key].reduce(arrays)

    def _engine_state(self, comm: Communicator) -> EngineState:
        """Return this rank's share of the loaded state. Raises: CheckpointError."""
        state = EngineState(**_engine_fields(self._loaded))
        sizes = {name: real_shape(parameter).numel() for parameter, name in self._names.items()}
        for name, by_rank in self._loaded.items():
            spans_of = partial(_stored_spans, by_rank, sizes[name])
            padded_size = round_up(sizes[name], arena.ALIGN)
            state.residuals[name] = dealt(spans_of, len(by_rank), padded_size, comm)
            match _map_leaves(by_rank[:1], torch.Tensor, torch.Tensor.numpy):
                case [{"inner": [np.ndarray() as factor]} | [np.ndarray() as factor]]:  # PowerSGD's
                    state.shared[name] = factor
        return state

    def _reduce_one(self, comm: Communicator, x: Array, parameter: torch.Tensor) -> None:
        """Replace one parameter's gradient `x` by what the user's reducer makes of it."""
        name = self._names[parameter]
        if name not in self._reducers:
            self._reducers[name] = self._new_reducer(comm, name, x, tuple(real_shape(parameter)))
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
        comm = self._enter()
        gathered = {name: comm.gather_object(entry) for name, entry in self._entries(comm)}
        shared = WorkGroup(comm).share(lambda: gathered)
        self._empty_state = {}
        return {**self._loaded, **_map_leaves(shared, np.ndarray, _as_tensor)} or self._empty_state

    def _entries(self, comm: Communicator) -> Iterator[tuple[str, Any]]:
        """Yield this rank's entries of `state_dict`, with numpy arrays. Collective."""
        for name, (_, state) in sorted(self._reducers.items()):
            entry = to_state_dict(state, trim=has_two_levels(comm.layout))
            yield name, _map_leaves(entry, torch.Tensor, torch.Tensor.numpy)
        if self._has_engine:
            common = vars(self._engine.state())
            spans = common.pop("residuals")
            names = comm.allreduce_object({name for name in spans if spans[name]}, operator.or_)
            first = {"engine": common} if comm.rank == 0 else {}
            for name in sorted(names) or list(common["shapes"])[:1]:
                yield name, pack_spans(spans.get(name, [])) | first
                first = {}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Continue with the residuals from `state_dict`.

        On another number of ranks each rank starts with their mean.

        Raises: CheckpointError (residuals of parameters that the model does not have).
        """
        compresses = getattr(self._make, "compress", "") != "none"
        if saved is self._empty_state and not saved and compresses and self._enter().rank == 0:
            log.warn(
                "the state of gradient compression was not restored (no residuals were loaded), "
                "so the resumed run may differ slightly. torch.distributed.checkpoint loads "
                "nothing into a new hook's empty state_dict. Wrap it in a tuple: save and "
                'load state = {"hook": (hook.state_dict(),)}, and then call '
                'hook.load_state_dict(*state["hook"])'
            )
        unknown = sorted(set(saved) - set(self._names.values()))
        if unknown:
            raise CheckpointError(
                f"the saved residuals belong to {unknown[0]!r}, which the model does not have"
            )
        shapes = _engine_fields(saved).get("shapes", {})
        for parameter, name in self._names.items():
            shape = real_shape(parameter)
            if name in saved and tuple(shapes.get(name, shape)) != shape:
                raise CheckpointError(
                    f"{name}: expected residuals of shape {list(shape)}, got "
                    f"{shapes[name]}; start another model without them"
                )
        self._loaded = dict(saved)
        self._reducers = {}
        if self._has_engine:
            self._engine.restore(EngineState())


def _engine_fields(saved: Mapping[str, Any]) -> Any:
    """Return a `state_dict`'s fields of `EngineState`, except for the residuals."""
    for by_rank in saved.values():
        match by_rank:
            case [{"engine": fields}, *_]:
                return _map_leaves(fields, torch.Tensor, torch.Tensor.numpy)
    return {}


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
        move_outside(state.inner.owed, owned, state.memory, comm.size)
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
    """Return the array that `_trimmed` has stored."""
    if like.shape != (saved["size"],):
        raise _mismatch_error()
    residual = np.zeros(like.shape, like.dtype)
    values = saved["values"].numpy()
    for start, stop in saved["spans"]:
        residual[start:stop], values = np.split(values, [stop - start])
    return residual


def from_state_dicts(initial: Any, saved: Sequence[Any], rank: int, ranks: int) -> Any:
    """Return the state with which a reducer continues from the saved states of all ranks.

    On the same number of ranks each rank gets its own state. On another number each rank gets the
    mean of the saved residuals.

    initial: the reducer's initial state, which provides the structure.
    Raises: CheckpointError (the states belong to another compression).
    """
    saved = [migrate(state, initial, len(saved)) for state in saved]
    if len(saved) == ranks:
        return _fill_state(initial, saved[rank])
    return _merge_states(initial, saved)


def _fill_state(initial: Any, saved: Any) -> Any:
    """Return `initial` with the values of `saved`."""
    if isinstance(initial, tuple):
        children = [
            _fill_state(child, saved_child)
            for child, saved_child in zip(initial, _saved_children(initial, saved), strict=True)
        ]
        return _tuple_like(initial, children)
    if isinstance(initial, np.ndarray):
        if isinstance(saved, dict) and "spans" in saved:
            return _untrimmed(initial, saved)
        if isinstance(saved, torch.Tensor) and initial.shape == tuple(saved.shape):
            return saved.numpy().astype(initial.dtype)
        raise _mismatch_error()
    if type(initial) is not type(saved):
        raise _mismatch_error()
    return saved


def _tuple_like(like: tuple[Any, ...], children: list[Any]) -> tuple[Any, ...]:
    """Return the children in a tuple or named tuple of the same type as `like`."""
    return type(like)(*children) if hasattr(like, "_fields") else tuple(children)


def _saved_children(initial: tuple[Any, ...], saved: Any) -> list[Any]:
    """Return the saved children of a state that is a tuple."""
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
        size = initial.memory.size
        spans = (span for rank in range(len(saved)) for span in _stored_spans(saved, size, rank))
        residual = residuals.flat(spans, size)
        # The chunk owners' residuals are in the mean, so they start anew.
        if isinstance(initial.inner, ScatterState):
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


def _stored_spans(by_rank: Sequence[Any], size: int, rank: int) -> list[ResidualSpan]:
    """Return the residuals in one rank's entry of a parameter with `size` elements."""
    like = np.empty(size, np.float32)
    match migrate(by_rank[rank], (), len(by_rank)):
        case {"spans": _} as packed:
            return unpack_spans(packed, round_up(size, arena.ALIGN))
        case {"memory": memory, "inner": inner}:
            spans = [ResidualSpan(0, _fill_state(like, memory), len(by_rank))]
            if isinstance(inner, dict) and "owed" in inner:
                spans.append(ResidualSpan(0, _fill_state(like, inner["owed"]), 1))
            return spans
        case [_, dict()] | {"states": _}:  # of a user's `policy` or `by_parts`
            raise _mismatch_error()
    return []


def _mismatch_error() -> CheckpointError:
    return CheckpointError(
        "the saved residuals belong to another compression; load them with the compression that "
        "saved them"
    )
