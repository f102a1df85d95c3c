"""One launch for many cases: a rank takes longer to import PyTorch than to train a small set-up."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

import pytest

Launch = Callable[[int, Path, tuple[str, ...]], None]
"""Runs set-ups on some ranks, each into the subfolder with its name."""


def folder_of_case(request: pytest.FixtureRequest, launch: Launch) -> Path:
    """Return the results of a case with the parameters `name` and `ranks`, for a fixture.

    The launch serves all selected cases of this file that have that fixture and those ranks. If it
    fails, each set-up gets a launch of its own, so that the report names all that fail and no others.
    """
    own = request.node.callspec.params
    cases = [
        item.callspec.params
        for item in request.session.items
        if item.path == request.path and request.fixturename in item.fixturenames
    ]
    names = tuple(dict.fromkeys(case["name"] for case in cases if case["ranks"] == own["ranks"]))
    folders = request.getfixturevalue("tmp_path_factory")

    folder, error = _launched(launch, own["ranks"], names, folders)
    if error is None:
        return folder / own["name"]
    folder, own_error = _launched(launch, own["ranks"], (own["name"],), folders)
    if own_error is not None:
        raise own_error
    return folder / own["name"]


@functools.cache
def _launched(
    launch: Launch, ranks: int, names: tuple[str, ...], folders: pytest.TempPathFactory
) -> tuple[Path, Exception | None]:
    folder = folders.mktemp("set-ups")
    try:
        launch(ranks, folder, names)
    except AssertionError as error:
        return folder, error
    return folder, None
