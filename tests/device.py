"""Device arrays for tests: from the stand-in for cupy in tests/standin, or from the installed cupy with HPCAI_CUPY=real."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from hpcai.core.xp import to_host, to_library

STANDIN = str(Path(__file__).with_name("standin"))
REAL = os.environ.get("HPCAI_CUPY") == "real"
only_standin = pytest.mark.skipif(REAL, reason="cupy counts no copies, and a GPU has no faults on request")


def library(name: str) -> Any:
    """Import and return "numpy" or "cupy"."""
    if name == "cupy" and "libasan" in os.environ.get("LD_PRELOAD", ""):
        pytest.skip("what a device runs is not compiled with AddressSanitizer")
    if not REAL and STANDIN not in sys.path:
        sys.path.insert(0, STANDIN)
    return importlib.import_module(name)


def on(xp: Any, x: Any) -> Any:
    """Move arrays, also within lists, tuples and dicts, to the library `xp`. Other values stay unchanged."""
    if isinstance(x, dict):
        return {key: on(xp, value) for key, value in x.items()}
    if isinstance(x, (list, tuple)):
        return type(x)(*map(partial(on, xp), x)) if hasattr(x, "_fields") else type(x)(map(partial(on, xp), x))
    return to_library(x, xp) if hasattr(x, "dtype") and hasattr(x, "reshape") and not isinstance(x, np.generic) else x


def off(x: Any) -> Any:
    """Move arrays to host memory, as `on` does."""
    return on(np, x)


def across(thing: Any) -> Any:
    """Wrap a function to run on a device while it takes, writes and returns numpy arrays, for laws that are written in numpy.

    For a codec, a layer and the like, wrap all its functions.
    """
    if hasattr(thing, "_fields"):
        return thing._replace(**{name: across(field) for name, field in thing._asdict().items() if callable(field)})

    def called(*args: Any) -> Any:
        device_args = on(library("cupy"), list(args))
        result = off(thing(*device_args))
        for x, written in zip(args, device_args, strict=True):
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
        for host_value, device_value in zip(x, written, strict=True):
            _write_back(host_value, device_value)


@contextmanager
def copies() -> Iterator[list[Any]]:
    """Yield a list that holds, after the body, its copies between host and device.

    The real cupy does not count copies, so the list then stays empty.
    """
    log, recorded = [] if REAL else library("cupy").copies.made, list[Any]()
    before = len(log)
    yield recorded
    recorded += log[before:]


class Call(NamedTuple):
    """One call of CUDA's runtime, driver or libraries.

    thread: the `threading.get_ident()` of the caller.
    kind, name:
        "kernel", with its name;
        "gemm", with the types as cuBLAS numbers them, such as "a=14 b=14 c=0 compute=68";
        "memset", or a copy "to host", "to device" or "on device";
        "wait" for a "stream", an "event", the "device" or a "copy"; "poll" of a "stream" or an "event";
        "allocation" of "device" or "pinned" memory.
    """

    thread: int
    kind: str
    name: str
    nbytes: int


@contextmanager
def calls(dry: bool = False) -> Iterator[list[Call]]:
    """Yield a list that holds, after the body, the calls of all threads. dry: count kernels and products, but run none."""
    library("cupy")
    simulated, recorded = sys.modules["cupy_on_cpu"], list[Call]()
    before, simulated.skip = len(simulated.log), dry
    try:
        yield recorded
    finally:
        simulated.skip = False
    recorded += map(Call._make, simulated.log[before:])


__all__ = ["REAL", "across", "calls", "copies", "library", "off", "on", "only_standin", "to_host"]
