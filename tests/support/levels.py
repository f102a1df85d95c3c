"""Derives the marker `slow` from a test's folder and its other markers.

CONTRIBUTING.md explains the markers. Nothing is drawn: `make test` always has the same tests.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]

IN_DEPTH = {
    *("common", "ops", "comm", "compress", "reduce", "checkpoint", "run"),
    *("nn", "optim", "parallel", "strategies", "train", "released"),
}
"""The folders of the core and the main job. In the others all tests are slow but those marked
`smoke`.
"""


def is_in_depth(path: Path) -> bool:
    """Return whether the tests of this file are quick unless they are marked otherwise."""
    if not path.is_relative_to(TESTS):
        return True
    return path.parent == TESTS or path.relative_to(TESTS).parts[0] in IN_DEPTH


def mark(cases: list[pytest.Function]) -> None:
    """Mark those cases of one test function as slow that `make test` leaves out."""
    quick = set(_with_each_value(cases) if cases[0].get_closest_marker("each_value") else cases)
    if not is_in_depth(cases[0].path) and not cases[0].get_closest_marker("smoke"):
        quick = set()
    for case in cases:
        if case not in quick or case.get_closest_marker("open_mpi"):
            case.add_marker("slow")


def _with_each_value(cases: list[pytest.Function]) -> list[pytest.Function]:
    """Return few cases among which each parameter has each of its values, about equally often."""
    values = {
        case: [(name, id(value)) for name, value in case.callspec.params.items()] for case in cases
    }
    uses = Counter()
    chosen = []
    while left := [case for case in cases if not all(uses[value] for value in values[case])]:
        case = min(left, key=lambda case: sum(uses[value] for value in values[case]))
        uses.update(values[case])
        chosen.append(case)
    return chosen
