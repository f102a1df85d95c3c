"""What all commands with --plot share."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any

from hpcai.errors import UsageError


def require_matplotlib(instead: str = "leave out --plot") -> None:
    """Raise UsageError if matplotlib is missing. Call this before any work is spent."""
    if find_spec("matplotlib") is None:
        raise UsageError(f"drawing needs matplotlib: pip install matplotlib, or {instead}")


def new_figure(width: float, height: float) -> Any:
    """Return a figure of this size in inches. Unlike pyplot's, it needs no backend."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")
