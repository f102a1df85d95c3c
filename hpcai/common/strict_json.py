"""Standard JSON, which has no NaN and no infinity.

These become null, and the key "not_finite" says where they were.
"""

from __future__ import annotations

import json
import math
from typing import Any


def dumps(value: Any, indent: int | None = None) -> str:
    """Return the JSON text of a value.

    >>> dumps({"loss": float("nan"), "steps": [1, float("-inf")]})
    '{"loss": null, "steps": [1, null], "not_finite": {"loss": "nan", "steps.1": "-inf"}}'
    """
    try:
        return json.dumps(value, indent=indent, allow_nan=False)
    except ValueError:
        not_finite: dict[str, str] = {}
        finite = _replace_non_finite(value, (), not_finite)
        if isinstance(finite, dict):
            finite["not_finite"] = not_finite
        return json.dumps(finite, indent=indent, allow_nan=False)


def _replace_non_finite(value: Any, path: tuple[str, ...], not_finite: dict[str, str]) -> Any:
    """Return a copy with None for NaN and infinities, and record their paths in `not_finite`."""
    if isinstance(value, float) and not math.isfinite(value):
        not_finite[".".join(path)] = str(float(value))
        return None
    if isinstance(value, dict):
        return {
            key: _replace_non_finite(element, (*path, str(key)), not_finite)
            for key, element in value.items()
        }
    if isinstance(value, (list, tuple)):
        return [
            _replace_non_finite(element, (*path, str(i)), not_finite)
            for i, element in enumerate(value)
        ]
    return value
