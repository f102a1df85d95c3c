"""Brings a hook's stored states of reducers into today's form. No other module knows a release.

Versions before 0.3 differ in three ways:

- A residual without its zeros is one span, which begins at "start".
- A wire format has the state of `by_scatter`, with a second residual for the owner of a chunk.
- PowerSGD has only the factors of the arrays with two axes.
"""

from __future__ import annotations

from typing import Any

import torch

from hpcai.reduce import ErrorFeedbackState, Factors


def migrate(saved: Any, initial: Any, ranks: int) -> Any:
    """Return one rank's stored state for a reducer. What does not fit stays, and is refused later.

    Args:
        initial: the reducer's initial state, or () if there is no reducer.
        ranks: how many ranks have stored a state.
    """
    match saved, initial:
        case {"size": size, "start": start, "values": torch.Tensor() as values}, _:
            return torch.nn.functional.pad(values, (start, size - start - len(values)))
        # The state of a wire format is a count or None. The owner's residual counts for all ranks.
        case {"inner": {"first": first, "owed": owed}}, ErrorFeedbackState(inner=int() | None):
            residual = migrate(saved["memory"], (), ranks)
            owner_residual = migrate(owed, (), ranks)
            if torch.is_tensor(residual):
                return {"memory": residual + ranks * owner_residual, "inner": first}
        case {"first": first, "owed": _}, int() | None:  # without feedback, that residual is zero
            return first
        case [*matrices], Factors():
            return {"matrices": matrices, "reshaped": [*map(torch.from_numpy, initial.reshaped)]}
        case [*children], tuple() if len(children) == len(initial):
            return [migrate(*pair, ranks) for pair in zip(children, initial, strict=True)]
        case dict(), tuple():
            return {key: migrate(saved[key], getattr(initial, key, ()), ranks) for key in saved}
    return saved
