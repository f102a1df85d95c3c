"""Reads a list of GPU actions, for tests and benchmarks."""

from __future__ import annotations

from array import array
from collections.abc import Iterator

from hpcai.comm.gpu.actions import ACTIONS, VALUE


def decoded(encoded: array[int] | bytes) -> Iterator[tuple[str, list[int]]]:
    """Yield the name and the operands of each action."""
    words = iter(array("Q", encoded))
    for kind in words:
        count = next(words)
        yield ACTIONS[kind], [next(words) * VALUE + next(words) for _ in range(count)]
