"""The spaces of an agent as JSON, with all that its actions depend on: the order of parts, shapes,
first values and bounds.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.core.text import short_repr
from hpcai.core.xp import Array
from hpcai.rl.spaces import Box, Dict, Discrete, Tuple

Description = dict[str, Any]


def describe(space: Any, with_bounds: bool) -> Description:
    """Return a space as JSON.

    with_bounds: for actions, which are scaled to their bounds; observations are not.
    """
    if isinstance(space, Discrete):
        return {"kind": "Discrete", "n": int(space.n), "start": int(space.start)}
    if isinstance(space, Tuple):
        return {
            "kind": "Tuple",
            "parts": [[str(i), describe(part, with_bounds)] for i, part in enumerate(space)],
        }
    if isinstance(space, Dict):
        return {
            "kind": "Dict",
            "parts": [[str(key), describe(part, with_bounds)] for key, part in space.items()],
        }
    box = {"kind": "Box", "shape": list(space.shape)}
    if with_bounds:
        box |= {"low": _bounds(space.low), "high": _bounds(space.high)}
    return box


def _bounds(array: Array) -> list[str]:
    """Return bounds as texts, since JSON has no infinity; only one if all are equal."""
    texts = [repr(bound) for bound in array.ravel().tolist()]
    return texts[:1] if len(set(texts)) == 1 else texts


def _numbers(bounds: list[str], space: Any) -> Array:
    numbers = np.array([float(text) for text in bounds], space.dtype)
    return np.resize(numbers, space.shape)


def conformed(space: Any, stored: Description, where: str, takes_bounds: bool = False) -> Any:
    """Return the space with the stored order of parts and the stored bounds, which may differ from
    its own by rounding.

    where: names the space in an error. takes_bounds: whether its own bounds may be any, since they
    are only a default.
    Raises: ValueError that says how the space differs.
    """
    own = describe(space, with_bounds=False)
    for field in ("kind", "shape", "n", "start"):
        if own.get(field) != stored.get(field):
            raise ValueError(f"{where} with the {field} {stored.get(field)}, got {own.get(field)}")
    if "parts" in stored:
        return _conformed_parts(space, dict(stored["parts"]), where, takes_bounds)
    if "low" not in stored:
        return space
    box = Box(_numbers(stored["low"], space), _numbers(stored["high"], space), dtype=space.dtype)
    is_same = np.allclose([box.low, box.high], [space.low, space.high], rtol=1e-6, atol=0)
    if not is_same and not takes_bounds:
        raise ValueError(f"{where} {short_repr(box)}, got {short_repr(space)}")
    return box


def _conformed_parts(
    space: Any, parts: dict[str, Description], where: str, takes_bounds: bool
) -> Any:
    keys = {
        str(key): key for key in (space.keys() if isinstance(space, Dict) else range(len(space)))
    }
    if keys.keys() != parts.keys():
        raise ValueError(
            f"{where} with the parts {short_repr(list(parts))}, got {short_repr(list(keys))}"
        )
    ordered: dict[Any, Any] = {}
    for name, part in parts.items():
        ordered[keys[name]] = conformed(space[keys[name]], part, f"{where}[{name}]", takes_bounds)
    return Dict(list(ordered.items())) if isinstance(space, Dict) else Tuple(ordered.values())
