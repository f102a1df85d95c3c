"""The cache of measurements by `python -m hpcai.doctor`: a JSON file per topic, by machine."""

from __future__ import annotations

import contextlib
import json
import os
import platform
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from hpcai.common import files, linux
from hpcai.common.files import cache_folder

T = TypeVar("T")

CPUINFO = "/proc/cpuinfo"


def cache_file(name: str) -> Path:
    """Return a file's path in $HPCAI_CACHE, else $XDG_CACHE_HOME/hpcai, else ~/.cache/hpcai."""
    return cache_folder() / f"{name}.json"


def machine() -> str:
    """Return the processor's name and its number of cores, as text."""
    processor = linux.read_field(CPUINFO, "model name") or platform.machine()
    return f"{processor}, {os.cpu_count()} cores"


def vendor() -> str:
    """Return the processor's vendor ID, such as GenuineIntel; empty if it is not known."""
    return linux.read_field(CPUINFO, "vendor_id")


def read(name: str, parse: Callable[[Mapping[str, Any]], T]) -> dict[str, T]:
    """Return the entries of a file that `parse` accepts.

    Other entries may come from a newer version and have more fields.
    """
    try:
        entries = _entries(name)
    except OSError:  # a job runs without measurements too
        return {}
    parsed = {}
    for key, entry in entries.items():
        with contextlib.suppress(ValueError, TypeError, AttributeError, KeyError):
            parsed[key] = parse(entry)
    return parsed


def write(name: str, entries: Mapping[str, Mapping[str, Any]]) -> Path:
    """Add or replace entries of a file; the others stay. Returns its path. Raises: OSError."""
    path = cache_file(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.atomic_write(path) as temporary:
        temporary.write_text(json.dumps({**_entries(name), **entries}, indent=1, sort_keys=True))
    return path


def _entries(name: str) -> dict[str, Any]:
    """Return a file's entries as they are; none if the file is absent or damaged.

    Raises: OSError if it cannot be read now, so that `write` drops no other machine's entries.
    """
    try:
        content = json.loads(cache_file(name).read_text())
    except (FileNotFoundError, ValueError, RecursionError):
        return {}
    if not isinstance(content, dict):
        return {}
    return {key: entry for key, entry in content.items() if isinstance(entry, dict)}
