"""States of reducers as PyTorch saves them: tensors and numbers in tuples and dictionaries, without classes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from hpcai.core.xp import Array
from hpcai.errors import CheckpointError
from hpcai.reduce.combine import ErrorFeedbackState, ScatterState


def plain(state: Any) -> Any:
    """Return a reducer's state with dictionaries for named tuples, and tensors for arrays."""
    if hasattr(state, "_asdict"):
        return {name: plain(child) for name, child in state._asdict().items()}
    if isinstance(state, tuple):
        return tuple(plain(child) for child in state)
    return torch.from_numpy(state.copy()) if isinstance(state, np.ndarray) else state


def loaded(initial: Any, saved: Sequence[Any], rank: int, ranks: int) -> Any:
    """Return the state with which a reducer continues from the saved states of all ranks.

    On the same number of ranks each rank gets its own state. On another number each rank gets the mean of the saved residuals.

    initial: the reducer's initial state, which provides the structure. Raises: CheckpointError (the states belong to another
    compression).
    """
    return _filled(initial, saved[rank]) if len(saved) == ranks else _merged(initial, saved)


def _filled(initial: Any, saved: Any) -> Any:
    """Return `initial` with the values of `saved`."""
    if isinstance(initial, tuple):
        children = [_filled(child, saved_child) for child, saved_child in zip(initial, _parts(initial, saved), strict=True)]
        return type(initial)(*children) if hasattr(initial, "_fields") else tuple(children)
    if isinstance(initial, np.ndarray) and isinstance(saved, torch.Tensor) and initial.shape == tuple(saved.shape):
        return saved.numpy().astype(initial.dtype)
    if type(initial) is not type(saved) or isinstance(initial, np.ndarray):
        raise _other()
    return saved


def _parts(initial: tuple[Any, ...], saved: Any) -> list[Any]:
    """Return the saved children of a state that is a tuple."""
    names = getattr(initial, "_fields", None)
    kind = dict if names else (tuple, list)
    if not isinstance(saved, kind) or len(saved) != len(initial) or (names and tuple(saved) != names):
        raise _other()
    return list(saved.values() if isinstance(saved, dict) else saved)


def _merged(initial: Any, saved: Sequence[Any]) -> Any:
    """Return one state for all ranks, from the states of another number of ranks."""
    if isinstance(initial, ErrorFeedbackState):
        inner = [_parts(initial, state)[1] for state in saved]
        scattered = isinstance(initial.inner, ScatterState) or (
            isinstance(inner[0], dict) and tuple(inner[0]) == ScatterState._fields
        )
        return ErrorFeedbackState(_owed(initial.memory, saved), initial.inner if scattered else _merged(initial.inner, inner))
    if isinstance(initial, tuple):
        children = [
            _merged(child, saved_children)
            for child, *saved_children in zip(initial, *(_parts(initial, state) for state in saved), strict=True)
        ]
        return type(initial)(*children) if hasattr(initial, "_fields") else tuple(children)
    return _filled(initial, saved[0])


def _owed(like: Array, saved: Sequence[dict[str, Any]]) -> Array:
    """Return the mean of the saved residuals plus the chunk owners' residuals, which are in units of the mean."""
    total = np.zeros_like(like)
    for state in saved:
        total += _filled(like, state["memory"]) / np.float32(len(saved))
    for state in saved:
        if isinstance(state["inner"], dict) and "owed" in state["inner"]:
            total += state["inner"]["owed"].numpy()
    return total


def _other() -> CheckpointError:
    return CheckpointError("the saved residuals belong to another compression; load them with the compression that saved them")
