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
    """A state whose named tuples are dictionaries, and whose arrays are tensors."""
    if hasattr(state, "_asdict"):
        return {name: plain(part) for name, part in state._asdict().items()}
    if isinstance(state, tuple):
        return tuple(plain(part) for part in state)
    return torch.from_numpy(state.copy()) if isinstance(state, np.ndarray) else state


def loaded(new: Any, saved: Sequence[Any], rank: int, ranks: int) -> Any:
    """The state of a reducer that goes on with the saved states of all ranks.

    On as many ranks as before each gets its own. On another number each gets the mean of what the saved ones still owe.

    new: the reducer's state at the beginning, which has the form.
    Raises: CheckpointError (the states are of another compression).
    """
    return _filled(new, saved[rank]) if len(saved) == ranks else _merged(new, saved)


def _filled(new: Any, saved: Any) -> Any:
    """`new` with the values of `saved`."""
    if isinstance(new, tuple):
        parts = [_filled(one, other) for one, other in zip(new, _parts(new, saved), strict=True)]
        return type(new)(*parts) if hasattr(new, "_fields") else tuple(parts)
    if isinstance(new, np.ndarray) and isinstance(saved, torch.Tensor) and new.shape == tuple(saved.shape):
        return saved.numpy().astype(new.dtype)
    if type(new) is not type(saved) or isinstance(new, np.ndarray):
        raise _other()
    return saved


def _parts(new: tuple[Any, ...], saved: Any) -> list[Any]:
    """The saved parts of a state that has parts."""
    names = getattr(new, "_fields", None)
    kind = dict if names else (tuple, list)
    if not isinstance(saved, kind) or len(saved) != len(new) or (names and tuple(saved) != names):
        raise _other()
    return list(saved.values() if isinstance(saved, dict) else saved)


def _merged(new: Any, saved: Sequence[Any]) -> Any:
    """One state for all ranks, from those of another number of ranks."""
    if isinstance(new, ErrorFeedbackState):
        inner = [_parts(new, one)[1] for one in saved]
        scattered = isinstance(new.inner, ScatterState) or (
            isinstance(inner[0], dict) and tuple(inner[0]) == ScatterState._fields
        )
        return ErrorFeedbackState(_owed(new.memory, saved), new.inner if scattered else _merged(new.inner, inner))
    if isinstance(new, tuple):
        parts = [_merged(one, others) for one, *others in zip(new, *(_parts(new, one) for one in saved), strict=True)]
        return type(new)(*parts) if hasattr(new, "_fields") else tuple(parts)
    return _filled(new, saved[0])


def _owed(memory: Array, saved: Sequence[dict[str, Any]]) -> Array:
    """The mean of the memories, and what owners of shares owe in units of the mean."""
    total = np.zeros_like(memory)
    for one in saved:
        total += _filled(memory, one["memory"]) / np.float32(len(saved))
    for one in saved:
        if isinstance(one["inner"], dict) and "owed" in one["inner"]:
            total += one["inner"]["owed"].numpy()
    return total


def _other() -> CheckpointError:
    return CheckpointError("the memories of a hook are of another compression: load them with the one that they were saved with")
