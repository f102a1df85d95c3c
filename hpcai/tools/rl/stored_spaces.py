"""An agent's spaces as JSON.

A description has all that actions depend on: the order of parts, shapes, start values and bounds.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.text import short_repr
from hpcai.common.xp import Array
from hpcai.tools.rl.spaces import Box, Dict, Discrete, Tuple

Description = dict[str, Any]


def describe(space: Any, with_bounds: bool) -> Description:
    """Return a space as JSON.

    with_bounds: for actions, which are scaled to their bounds; observations are not.
    """
    if isinstance(space, Discrete):
        return {"kind": "Discrete", "n": int(space.n), "start": int(space.start)}
    if isinstance(space, Tuple):
        parts = [[str(i), describe(part, with_bounds)] for i, part in enumerate(space)]
        return {"kind": "Tuple", "parts": parts}
    if isinstance(space, Dict):
        parts = [[str(key), describe(part, with_bounds)] for key, part in space.items()]
        return {"kind": "Dict", "parts": parts}
    box = {"kind": "Box", "shape": list(space.shape)}
    if with_bounds:
        box |= {"low": _encode_bounds(space.low), "high": _encode_bounds(space.high)}
    return box


def _encode_bounds(array: Array) -> list[str]:
    """Return bounds as strings, since JSON has no infinity; only one if all are equal."""
    texts = [repr(bound) for bound in array.ravel().tolist()]
    return texts[:1] if len(set(texts)) == 1 else texts


def _decode_bounds(bounds: list[str], space: Any) -> Array:
    numbers = np.array([float(text) for text in bounds], space.dtype)
    return np.resize(numbers, space.shape)


def conform(space: Any, stored: Description, where: str, has_default_bounds: bool = False) -> Any:
    """Return the space with the stored order of parts and the stored bounds.

    Args:
        space: its bounds may differ from the stored ones by rounding.
        stored: a result of `describe`.
        where: names the space in an error.
        has_default_bounds: accept any stored bounds, since those of the space are only a default.
    Raises: ValueError that says how the space differs.
    """
    actual = describe(space, with_bounds=False)
    for field in ("kind", "shape", "n", "start"):
        expected = stored.get(field)
        if actual.get(field) != expected:
            raise ValueError(f"{where} with the {field} {expected}, got {actual.get(field)}")
    if "parts" in stored:
        return _conform_parts(space, dict(stored["parts"]), where, has_default_bounds)
    if "low" not in stored:
        return space
    low = _decode_bounds(stored["low"], space)
    high = _decode_bounds(stored["high"], space)
    box = Box(low, high, dtype=space.dtype)
    is_same = np.allclose([box.low, box.high], [space.low, space.high], rtol=1e-6, atol=0)
    if not is_same and not has_default_bounds:
        raise ValueError(f"{where} {short_repr(box)}, got {short_repr(space)}")
    return box


def _conform_parts(
    space: Any, parts: dict[str, Description], where: str, has_default_bounds: bool
) -> Any:
    """Conform each part of a Dict or Tuple space to its stored description."""
    space_keys = space.keys() if isinstance(space, Dict) else range(len(space))
    keys = {str(key): key for key in space_keys}
    if keys.keys() != parts.keys():
        raise ValueError(
            f"{where} with the parts {short_repr(list(parts))}, got {short_repr(list(keys))}"
        )
    ordered: dict[Any, Any] = {}
    for name, part in parts.items():
        ordered[keys[name]] = conform(
            space[keys[name]], part, f"{where}[{name}]", has_default_bounds
        )
    return Dict(list(ordered.items())) if isinstance(space, Dict) else Tuple(ordered.values())
