"""States of reducers as PyTorch saves them: tensors and numbers in tuples and dictionaries, without classes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from hpcai.core.xp import Array
from hpcai.errors import CheckpointError
from hpcai.reduce.combine import ErrorFeedbackState, ScatterState


def to_state_dict(state: Any) -> Any:
    """Return a reducer's state with dictionaries for named tuples, and tensors for arrays."""
    if hasattr(state, "_asdict"):
        return {name: to_state_dict(child) for name, child in state._asdict().items()}
    if isinstance(state, tuple):
        return tuple(to_state_dict(child) for child in state)
    return torch.from_numpy(state.copy()) if isinstance(state, np.ndarray) else state


def from_state_dicts(initial: Any, saved: Sequence[Any], rank: int, ranks: int) -> Any:
    """Return the state with which a reducer continues from the saved states of all ranks.

    On the same number of ranks each rank gets its own state. On another number each rank gets the mean of the saved residuals.

    initial: the reducer's initial state, which provides the structure. Raises: CheckpointError (the states belong to another
    compression).
    """
    return _fill_state(initial, saved[rank]) if len(saved) == ranks else _merge_states(initial, saved)


def _fill_state(initial: Any, saved: Any) -> Any:
    """Return `initial` with the values of `saved`."""
    if isinstance(initial, tuple):
        children = [
            _fill_state(child, saved_child) for child, saved_child in zip(initial, _saved_children(initial, saved), strict=True)
        ]
        return type(initial)(*children) if hasattr(initial, "_fields") else tuple(children)
    if isinstance(initial, np.ndarray) and isinstance(saved, torch.Tensor) and initial.shape == tuple(saved.shape):
        return saved.numpy().astype(initial.dtype)
    if type(initial) is not type(saved) or isinstance(initial, np.ndarray):
        raise _mismatch_error()
    return saved


def _saved_children(initial: tuple[Any, ...], saved: Any) -> list[Any]:
    """Return the saved children of a state that is a tuple."""
    names = getattr(initial, "_fields", None)
    kind = dict if names else (tuple, list)
    if not isinstance(saved, kind) or len(saved) != len(initial) or (names and tuple(saved) != names):
        raise _mismatch_error()
    return list(saved.values() if isinstance(saved, dict) else saved)


def _merge_states(initial: Any, saved: Sequence[Any]) -> Any:
    """Return one state for all ranks, from the states of another number of ranks."""
    if isinstance(initial, ErrorFeedbackState):
        inner = [_saved_children(initial, state)[1] for state in saved]
        scattered = isinstance(initial.inner, ScatterState) or (
            isinstance(inner[0], dict) and tuple(inner[0]) == ScatterState._fields
        )
        return ErrorFeedbackState(
            _mean_residual(initial.memory, saved), initial.inner if scattered else _merge_states(initial.inner, inner)
        )
    if isinstance(initial, tuple):
        children = [
            _merge_states(child, saved_children)
            for child, *saved_children in zip(initial, *(_saved_children(initial, state) for state in saved), strict=True)
        ]
        return type(initial)(*children) if hasattr(initial, "_fields") else tuple(children)
    return _fill_state(initial, saved[0])


def _mean_residual(like: Array, saved: Sequence[dict[str, Any]]) -> Array:
    """Return the mean of the saved residuals plus the chunk owners' residuals, which are in units of the mean."""
    total = np.zeros_like(like)
    for state in saved:
        total += _fill_state(like, state["memory"]) / np.float32(len(saved))
    for state in saved:
        if isinstance(state["inner"], dict) and "owed" in state["inner"]:
            total += state["inner"]["owed"].numpy()
    return total


def _mismatch_error() -> CheckpointError:
    return CheckpointError("the saved residuals belong to another compression; load them with the compression that saved them")
