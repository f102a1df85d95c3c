"""The record of the calls that reach the simulated GPU; tests read it through tests/support/device.py."""

from __future__ import annotations

import itertools
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple


class Copy(NamedTuple):
    """One copy between host and device. way: "to host" or "to device"."""

    thread: int
    way: str
    nbytes: int


copies: list[Copy] = []
"""All such copies of this process."""

dry = os.environ.get("STANDIN_DRY") == "1"
"""Whether kernels, products and large copies are only counted."""


class _Thread(threading.local):
    latest = "", ""


_thread = _Thread()
_records: dict[int, list[tuple[int, str, str, int]]] = {}


def note(kind: str, name: str = "", nbytes: int = 0) -> None:
    """Count a call of this thread."""
    if kind in ("to host", "to device"):
        copies.append(Copy(threading.get_ident(), kind, nbytes))
    if _records:
        is_repeated = (kind, name) == ("wait", "stream") and _thread.latest == ("wait", "copy")
        _thread.latest = kind, name
        if is_repeated:  # ndarray.get() synchronizes the stream after a copy that has waited for it
            return
        for record in list(_records.values()):
            record.append((threading.get_ident(), kind, name, nbytes))


def note_poll(name: str) -> None:
    """Count a query. The first of a `streams.synchronize`, which waits by polling, is also a wait."""
    for frame, _ in itertools.islice(traceback.walk_stack(sys._getframe()), 7 if _records else 0):
        if frame.f_code.co_name == "synchronize" and frame.f_locals.get("_") == 0:
            note("wait", "polling")
            break
    note("poll", name)


@contextmanager
def recording(only_count: bool) -> Iterator[list[tuple[int, str, str, int]]]:
    """Yield a list to which the calls of all threads are added: thread, kind, name, bytes."""
    global dry
    record: list[tuple[int, str, str, int]] = []
    makes_dry = only_count and not dry
    _records[id(record)] = record
    dry = dry or makes_dry
    try:
        yield record
    finally:
        del _records[id(record)]
        if makes_dry:
            dry = False
