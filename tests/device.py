"""Arrays of a device in tests: of the stand-in for cupy below tests/standin, or of the installed cupy with HPCAI_CUPY=real."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hpcai.core.xp import to_host, to_library

STANDIN = str(Path(__file__).with_name("standin"))
REAL = os.environ.get("HPCAI_CUPY") == "real"
only_standin = pytest.mark.skipif(REAL, reason="cupy counts no copies, and a GPU has no faults on request")


def library(name: str) -> Any:
    """The module of that name: "numpy" or "cupy"."""
    if name == "cupy" and "libasan" in os.environ.get("LD_PRELOAD", ""):
        pytest.skip("what a device runs is not compiled with AddressSanitizer")
    if not REAL and STANDIN not in sys.path:
        sys.path.insert(0, STANDIN)
    return importlib.import_module(name)


def on(xp: Any, x: Any) -> Any:
    """Arrays, and arrays in lists, tuples and dicts, in the library `xp`; all else as it is."""
    if isinstance(x, dict):
        return {key: on(xp, value) for key, value in x.items()}
    if isinstance(x, (list, tuple)):
        return type(x)(*map(partial(on, xp), x)) if hasattr(x, "_fields") else type(x)(map(partial(on, xp), x))
    return to_library(x, xp) if hasattr(x, "dtype") and hasattr(x, "reshape") and not isinstance(x, np.generic) else x


def off(x: Any) -> Any:
    """The same in the host's memory."""
    return on(np, x)


def across(thing: Any) -> Any:
    """A function that works on a device, for laws that are written in numpy: it takes and gives arrays of numpy, also those that it
    writes. Of a codec, a layer and the like: the same with all its functions.
    """
    if hasattr(thing, "_fields"):
        return thing._replace(**{name: across(one) for name, one in thing._asdict().items() if callable(one)})

    def called(*args: Any) -> Any:
        there = on(library("cupy"), list(args))
        result = off(thing(*there))
        for x, written in zip(args, there, strict=True):
            _write_back(x, written)
        return result

    return called


def _write_back(x: Any, written: Any) -> None:
    if isinstance(x, np.ndarray):
        if x.flags.writeable:
            x[...] = off(written)
    elif isinstance(x, dict):
        kept = {key: value for key, value in x.items() if key in written}
        x.clear()
        for key, value in written.items():
            if isinstance(kept.get(key), np.ndarray) and kept[key].shape == value.shape:
                _write_back(kept[key], value)
                x[key] = kept[key]
            else:
                x[key] = off(value)
    elif isinstance(x, (list, tuple)):
        for one, there in zip(x, written, strict=True):
            _write_back(one, there)


@contextmanager
def copies() -> Iterator[list[Any]]:
    """The copies between host and device that are made in the body, in a list that is full when it has ended.

    cupy itself does not count them: there the list stays empty.
    """
    made, found = [] if REAL else library("cupy").copies.made, list[Any]()
    before = len(made)
    yield found
    found += made[before:]


__all__ = ["REAL", "across", "copies", "library", "off", "on", "only_standin", "to_host"]
