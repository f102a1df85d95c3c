"""Derives the markers `slow` and `long` from a test's folder and its other markers.

pyproject.toml explains each marker. Nothing is drawn: a level always has the same tests.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]

IN_DEPTH = {
    *("core", "ops", "comm", "compress", "reduce", "checkpoint", "run"),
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
    """Add the derived markers to all cases of one test function."""
    chosen = set(_chosen(cases))
    is_quick = is_in_depth(cases[0].path) or cases[0].get_closest_marker("smoke")
    for case in cases:
        if case not in chosen:
            case.add_marker("long")
        if not is_quick or case.get_closest_marker("long") or case.get_closest_marker("open_mpi"):
            case.add_marker("slow")
    if cases[0].get_closest_marker("every_third"):
        _keep_every_third(cases)


def _keep_every_third(cases: list[pytest.Function]) -> None:
    slow = [case for case in cases if case.get_closest_marker("slow")]
    for index, case in enumerate([case for case in slow if not case.get_closest_marker("long")]):
        if index % 3:
            case.add_marker("long")


def _chosen(cases: list[pytest.Function]) -> list[pytest.Function]:
    if marker := cases[0].get_closest_marker("long_except"):
        by_id = {case.callspec.id: case for case in cases}
        if unknown := [name for name in marker.args if name not in by_id]:
            raise pytest.UsageError(
                f"{cases[0].originalname}: long_except expected some of {list(by_id)}, "
                f"got {unknown}"
            )
        return [by_id[name] for name in marker.args]
    if cases[0].get_closest_marker("each_value"):
        return _with_each_value(cases)
    return cases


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
