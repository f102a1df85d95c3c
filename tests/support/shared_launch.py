"""One launch for many cases: a rank takes longer to import PyTorch than to train a small set-up."""

from __future__ import annotations

import functools
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

Launch = Callable[[int, Path, tuple[str, ...]], None]
"""Runs set-ups on some ranks, each into the subfolder with its name, and asserts that they ended."""


def folder_of_case(request: pytest.FixtureRequest, launch: Launch) -> Path:
    """Return the results of a case with the parameters `name` and `ranks`, for a fixture.

    The launch serves all selected cases of this file that have that fixture and those ranks. If it
    fails, each set-up gets a launch of its own, so that the report names those that fail.
    """
    name, ranks = (request.node.callspec.params[key] for key in ("name", "ranks"))
    cases = [
        item.callspec.params
        for item in request.session.items
        if item.path == request.path and request.fixturename in item.fixturenames
    ]
    names = tuple(dict.fromkeys(case["name"] for case in cases if case["ranks"] == ranks))
    below = request.getfixturevalue("tmp_path_factory").getbasetemp()
    launched = functools.partial(_launched, launch, ranks, below)

    together = launched(names)
    folder = together if isinstance(together, Path) else launched((name,))
    if isinstance(folder, Exception):
        raise folder
    if isinstance(together, Exception) and name == names[-1]:
        alone = [launched((other,)) for other in names]
        if all(isinstance(result, Path) for result in alone):  # or the failure would be lost
            raise together
    return folder / name


@functools.cache
def _launched(launch: Launch, ranks: int, below: Path, names: tuple[str, ...]) -> Path | Exception:
    folder = Path(tempfile.mkdtemp(prefix="set-ups-", dir=below))
    try:
        launch(ranks, folder, names)
    except (AssertionError, subprocess.TimeoutExpired) as error:
        return error
    return folder
