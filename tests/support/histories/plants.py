"""Planted missing waits: the waits that one line of hpcai asks for are left out.

A line asks cupy for a wait, or puts one into a prepared list. A stream whose wait is left out goes
before the stream that it should have waited for, so the fault does not hide by chance.
"""

from __future__ import annotations

import contextlib
import linecache
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import hpcai
from hpcai.comm.gpu.actions import STREAM, ActionList
from tests.support import device

WAITS = "streamSynchronize", "eventSynchronize", "deviceSynchronize", "eventQuery", "streamQuery"
"""The host's. An ignored call returns 0, which for a query means that the work is done."""

NAMES_A_WAIT = re.compile(r"wait_on_|wait_event|WaitEvent|synchronize\(|[qQ]uery\(|\.done\b")
"""Tells hpcai's waits from those that cupy makes for itself, as in `get` or in its pinned pool."""

HELPERS = {"synchronize", "is_done", "_Query.done", "NodeGpus.barrier", "CopyStream.copy"}
"""Functions that wait for their callers, whose lines are the sites."""

PACKAGE = f"{Path(hpcai.__file__).parent}/"


def _site() -> str:
    """Return the line of hpcai that is waiting, as "file:line function"; empty if there is none."""
    frame: Any = sys._getframe()
    while frame is not None and not frame.f_code.co_filename.startswith(PACKAGE):
        frame = frame.f_back
    if not frame or not NAMES_A_WAIT.search(
        linecache.getline(frame.f_code.co_filename, frame.f_lineno)
    ):
        return ""
    while frame.f_code.co_qualname in HELPERS:
        frame = frame.f_back
    code = frame.f_code
    return f"{code.co_filename.removeprefix(PACKAGE)}:{frame.f_lineno} {code.co_qualname}"


@contextlib.contextmanager
def ignoring(is_ignored: Callable[[str], bool]) -> Iterator[set[str]]:
    """Ignore the waits of the chosen sites. Yield a set that collects all sites that wait."""
    runtime = device.library("cupy").cuda.runtime
    from tests.standin.simulated.runtime import _overtake

    sites = set[str]()

    def filtered(wait: Callable[..., Any], instead: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            if site := _site():
                sites.add(site)
            return (instead if site and is_ignored(site) else wait)(*arguments)

        return call

    def overtake_in_list(actions: ActionList, event: int, stream: int = STREAM) -> None:
        actions.callback(_overtake, stream, event)

    replaced = [(runtime, name, lambda *_: 0) for name in WAITS]
    replaced += [
        (runtime, "streamWaitEvent", _overtake),
        (ActionList, "wait_on_stream", overtake_in_list),
        (ActionList, "wait_on_host", lambda *_: None),
    ]
    with pytest.MonkeyPatch.context() as patch:
        for owner, name, instead in replaced:
            patch.setattr(owner, name, filtered(getattr(owner, name), instead))
        yield sites
