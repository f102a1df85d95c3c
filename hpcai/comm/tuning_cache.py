"""What `python -m hpcai.doctor --tune` has measured: files of the cache, each with values for machines by their names."""

from __future__ import annotations

import contextlib
import json
import os
import platform
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from hpcai.core import files

T = TypeVar("T")


def cache_file(name: str) -> Path:
    """Return the path of a file in $HPCAI_CACHE, else $XDG_CACHE_HOME/hpcai, else ~/.cache/hpcai."""
    base = os.environ.get("HPCAI_CACHE") or os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "hpcai")
    return Path(os.path.expanduser(base)) / f"{name}.json"


def machine() -> str:
    """Return the processor and the number of its cores, in words."""
    return f"{_cpuinfo('model name') or platform.machine()}, {os.cpu_count()} cores"


def vendor() -> str:
    """Return the processor's vendor as it names itself, such as GenuineIntel; empty if it is not known."""
    return _cpuinfo("vendor_id")


def _cpuinfo(field: str) -> str:
    try:
        found = re.search(rf"{field}\s*: (.*)", Path("/proc/cpuinfo").read_text())
    except OSError:
        return ""
    return found[1] if found else ""


def read(name: str, made: Callable[[Mapping[str, Any]], T]) -> dict[str, T]:
    """Return the entries of a file that can be understood. Others may be a newer version's, whose entries have further fields."""
    found = {}
    for key, entry in _entries(name).items():
        with contextlib.suppress(ValueError, TypeError, AttributeError, KeyError):
            found[key] = made(entry)
    return found


def write(name: str, entries: Mapping[str, Mapping[str, Any]]) -> Path:
    """Add or replace entries of a file; the others stay. Returns its path. Raises: OSError."""
    path = cache_file(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.replacing(path) as beside:
        beside.write_text(json.dumps({**_entries(name), **entries}, indent=1, sort_keys=True))
    return path


def _entries(name: str) -> dict[str, Any]:
    """Return a file's entries as they are; none if the file is absent or damaged."""
    try:
        found = json.loads(cache_file(name).read_text())
    except (OSError, ValueError, RecursionError):
        return {}
    return {key: entry for key, entry in found.items() if isinstance(entry, dict)} if isinstance(found, dict) else {}
