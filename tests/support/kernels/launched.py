"""What tests of kernels share: where arrays lie, and how they are launched."""

from __future__ import annotations

import mmap
from collections.abc import Iterator

import numpy as np
import pytest

from tests.cuda import emulator
from tests.support import device as devices
from tests.support.kernels import pages

needs_compiler = pytest.mark.skipif(
    emulator.COMPILER is None, reason="the emulator needs a C++ compiler"
)


def shapes(warps: bool = False) -> Iterator[tuple[int, int, int, int, int]]:
    """(elements, elements before the array in a line of 16 bytes, blocks, threads of a block,
    seed).

    Grids are smaller and larger than what there is to do. warps: blocks are whole warps.
    """
    sizes = (0, 1, 255, 257, 1000, 5001) if warps else (0, 1, 7, 33, 1000)
    for seed, n in enumerate(sizes):
        yield n, 0, 1 + seed, 64, seed
        yield n, 1 + seed % 3, 2, 32 if warps else 24, seed
        yield n, 4, 1, 256 if warps else 96, seed


MARK = 0xA5
made: list[tuple[np.ndarray, int, int]] = []
"""The memory around arrays that `placed` made, and where they begin and end."""


def placed(x: np.ndarray, offset: int = 0) -> np.ndarray:
    """A copy that begins `offset` elements behind a multiple of 16 bytes, between marked bytes, in
    the last 16 before a guard page.
    """
    skipped = offset * x.itemsize
    used = pages.rounded_up(skipped + x.nbytes, 16)
    size = pages.rounded_up(64 + used, mmap.PAGESIZE)
    raw = np.frombuffer(mmap.mmap(-1, size + pages.GUARD_BYTES), np.uint8)[:size]
    pages.protect(raw.ctypes.data + size, pages.GUARD_BYTES, pages.CLOSED)
    raw[:] = MARK
    begin = size - used + skipped
    made.append((raw, begin, begin + x.nbytes))
    out = raw[begin : begin + x.nbytes].view(x.dtype)
    out[:] = x
    return out


def intact() -> bool:
    """Whether nothing was written beside the arrays."""
    return all(
        (raw[:begin] == MARK).all() and (raw[end:] == MARK).all() for raw, begin, end in made
    )


def on_device(xp, x, offset):
    """A copy on the device that begins `offset` elements behind a multiple of 16 bytes."""
    if not isinstance(x, np.ndarray):
        return x
    out = xp.empty(x.size + offset, x.dtype)[offset:].reshape(x.shape)
    out[...] = xp.asarray(x)
    return out


def placements(xp, arguments):
    """Yield copies on the device: that begin at a guard page, that are not aligned, and that end at
    a guard page.
    """
    for side, offset, is_exact in (("begin", 0, False), ("end", 1, False), ("end", 0, True)):
        copies = []
        for x in arguments:
            with devices.guarded(side, getattr(x, "itemsize", 1) if is_exact else 16):
                copies.append(on_device(xp, x, offset))
        yield copies


def assert_same(xp, operation, arguments, written, exact=False, loose=1e-5):
    """Call an operation on both; `written` are the places of arguments that it writes."""
    for device_arrays in placements(xp, arguments):
        here = [x.copy() if isinstance(x, np.ndarray) else x for x in arguments]
        actual = operation(*device_arrays)
        expected = operation(*here)
        results = [(device_arrays[at], here[at]) for at in written]
        if isinstance(expected, (tuple, float)):
            results += zip(
                *(x if isinstance(x, tuple) else (x,) for x in (actual, expected)), strict=True
            )
        for a, b in results:
            a = devices.off(a)
            b = np.asarray(b)
            if exact:
                np.testing.assert_array_equal(a, b)
            else:
                np.testing.assert_allclose(
                    a, b, rtol=loose, atol=loose * max(1.0, np.abs(b).max(initial=0))
                )
