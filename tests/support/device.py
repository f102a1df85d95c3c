"""Device arrays for tests: cupy on the simulated GPU of tests/standin.

HPCAI_CUPY=real takes the installed cupy and a real GPU. With HPCAI_CUPY=required, tests fail where
the simulated GPU cannot run, instead of being skipped.
"""

from __future__ import annotations

import importlib
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from hpcai.common.xp import to_host as to_host
from hpcai.common.xp import to_library
from tests.standin.simulated import calls as simulated_calls
from tests.standin.simulated import install, wheel

STANDIN = str(Path(__file__).parents[1] / "standin")
REAL = os.environ.get("HPCAI_CUPY") == "real"
REQUIRED = os.environ.get("HPCAI_CUPY") == "required"
PROBLEM = "" if REAL else wheel.problem()

needs_gpu = pytest.mark.skipif(bool(PROBLEM) and not REQUIRED, reason=PROBLEM)
"""For tests that start processes with cupy. `library` skips the others."""

only_standin = (
    pytest.mark.skipif(REAL, reason="a real GPU counts no calls, and has no faults on request")
    if REAL
    else needs_gpu
)


def library(name: str) -> Any:
    """Import and return "numpy" or "cupy"."""
    if name == "cupy":
        if "libasan" in os.environ.get("LD_PRELOAD", ""):
            pytest.skip("what a device runs is not compiled with AddressSanitizer")
        if PROBLEM and not REQUIRED:
            pytest.skip(PROBLEM, allow_module_level=True)
        if not REAL and STANDIN not in sys.path:
            sys.path.insert(0, STANDIN)
        if not REAL and threading.current_thread() is threading.main_thread():
            _prepare_main_thread()
    return importlib.import_module(name)


@cache
def _prepare_main_thread() -> None:
    """The import prepares only its own thread, which may have been a rank's."""
    install.make_room_for_devices(importlib.import_module("cupy"))


@contextmanager
def guarded(side: str = "end", alignment: int = 16) -> Iterator[None]:
    """Let each array that this thread makes "end" or "begin" at a guard page, so that a kernel that
    reads beside it fails.

    alignment: of an array's first byte. With its itemsize, nothing lies between its end and the
    page. A real GPU has no guards.
    """
    cupy = library("cupy")
    if REAL:
        yield
        return
    from tests.standin.simulated import guards

    with cupy.cuda.using_allocator(guards.allocator(side, alignment)):
        yield


def pretend_capability(monkeypatch: pytest.MonkeyPatch, capability: str) -> None:
    """Let `cupy.cuda.Device` report another compute capability, such as "75"."""
    cuda = library("cupy").cuda
    monkeypatch.setattr(
        cuda, "Device", type("Device", (cuda.device.Device,), {"compute_capability": capability})
    )


def on(xp: Any, x: Any) -> Any:
    """Move arrays, also within lists, tuples and dicts, to the library `xp`.

    Other values stay unchanged.
    """
    if isinstance(x, dict):
        return {key: on(xp, value) for key, value in x.items()}
    if isinstance(x, (list, tuple)):
        return (
            type(x)(*map(partial(on, xp), x))
            if hasattr(x, "_fields")
            else type(x)(map(partial(on, xp), x))
        )
    return (
        to_library(x, xp)
        if hasattr(x, "dtype") and hasattr(x, "reshape") and not isinstance(x, np.generic)
        else x
    )


def off(x: Any) -> Any:
    """Move arrays to host memory, as `on` does."""
    return on(np, x)


def across(thing: Any) -> Any:
    """Wrap a function to run on a device while it takes, writes and returns numpy arrays, for laws
    that are written in numpy.

    For a codec, a layer and the like, wrap all its functions.
    """
    if hasattr(thing, "_fields"):
        return thing._replace(
            **{name: across(field) for name, field in thing._asdict().items() if callable(field)}
        )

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

    A real GPU does not count copies, so the list then stays empty.
    """
    log = [] if REAL else library("cupy").copies.made
    recorded = list[Any]()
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
        "wait" for a "stream", an "event", the "device" or a "copy", or by "polling";
        "poll" of a "stream" or an "event";
        "allocation" of "device" or "pinned" memory.
    """

    thread: int
    kind: str
    name: str
    nbytes: int


@contextmanager
def calls(dry: bool = False) -> Iterator[list[Call]]:
    """Yield a list that holds, after the body, the calls of all threads.

    dry: count kernels and products, but run none.
    """
    if REAL:
        pytest.skip("a real GPU counts no calls")
    library("cupy")
    recorded: list[Call] = []
    with simulated_calls.recording(only_count=dry) as record:
        yield recorded
    recorded += map(Call._make, record)
