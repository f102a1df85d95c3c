"""The law of argument checks: an invalid argument is refused by name before anything is written,
and no guard byte is touched.

Every array of a call lies between guard bytes. `assert_checked(call, arrays)` makes the right call
and then, for each array, calls with that one wrong in every way that people report.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

import numpy as np

GUARD = 64
MARK = 0xA5


FORMS = ("other dtype", "not contiguous", "not aligned")
"""What `ops.signature.converting` converts in floats that are only read.

In integers it converts lists, but no floats.
"""


class Guarded:
    """Copies of arrays, each between guard bytes."""

    def __init__(self) -> None:
        self.buffers: list[tuple[np.ndarray, int]] = []

    def __call__(self, x: np.ndarray) -> np.ndarray:
        raw = np.full(x.nbytes + 2 * GUARD + 64, MARK, np.uint8)
        begin = GUARD + -(raw.ctypes.data + GUARD) % 64
        self.buffers.append((raw, begin))
        raw[begin : begin + x.nbytes] = np.ascontiguousarray(x).reshape(-1).view(np.uint8)
        self.buffers[-1] = (raw, begin | x.nbytes << 32)
        return raw[begin : begin + x.nbytes].view(x.dtype).reshape(x.shape)

    def intact(self) -> bool:
        for raw, packed in self.buffers:
            begin = packed & 0xFFFFFFFF
            nbytes = packed >> 32
            if (raw[:begin] != MARK).any() or (raw[begin + nbytes :] != MARK).any():
                return False
        return True


def wrong(x: np.ndarray, written: bool, limit: int | None) -> Iterator[tuple[str, Any]]:
    """Yield invalid variants of x, each with the name of its defect."""
    flat = x.reshape(-1)
    for axis in range(x.ndim):
        where = "first" if axis == 0 else f"{axis}."
        if x.shape[axis]:
            yield (
                f"{where} dim short",
                np.ascontiguousarray(np.take(x, range(x.shape[axis] - 1), axis)),
            )
        yield f"{where} dim long", np.concatenate([x, np.take(x, [0], axis)], axis)
    yield "empty", np.empty((0,) * x.ndim, x.dtype)
    yield "one dim more", x.reshape(*x.shape, 1)
    yield "0-d", np.array(flat[0])
    yield (
        "complex",
        x.astype(np.complex64)
        if x.dtype.itemsize > 2 or x.dtype.kind in "uf"
        else x.astype(np.float32).astype(np.complex64),
    )
    yield (
        "other dtype",
        x.astype(
            {"f4": "f8", "f8": "f4", "i8": "f8", "u4": "i8", "u1": "i2", "u2": "i4"}.get(
                x.dtype.str[1:], "i2"
            )
        ),
    )
    if x.dtype.kind in "iu":
        yield "NaN", np.full(x.shape, np.nan)
    yield "objects", x.astype(object)
    if x.dtype.itemsize > 1 and x.dtype.kind != "V":
        yield "big-endian", x.astype(x.dtype.newbyteorder(">"))
    spread = np.zeros((*x.shape[:-1], 2 * x.shape[-1]), x.dtype)
    spread[..., ::2] = x
    if not spread[..., ::2].flags.c_contiguous:
        yield "not contiguous", spread[..., ::2]
    raw = np.zeros(x.nbytes + 1, np.uint8)
    raw[1:] = np.ascontiguousarray(x).reshape(-1).view(np.uint8)
    if x.dtype.itemsize > 1:
        yield "not aligned", raw[1:].view(x.dtype).reshape(x.shape)
    if written:
        fixed = x.copy()
        fixed.flags.writeable = False
        yield "read-only", fixed
    yield "masked", np.ma.masked_array(x, np.zeros(x.shape, bool))
    if x.ndim == 2 and x.dtype.kind != "V":
        yield "matrix", x.view(np.matrix)
    yield "list", x.tolist()
    if limit is not None:
        for value in (-1, limit, np.iinfo(x.dtype).max, np.iinfo(x.dtype).min):
            if value < 0 and x.dtype.kind == "u":
                continue
            out = x.copy()
            out.reshape(-1)[-1] = value
            if not 0 <= value < limit:
                yield f"index {value}", out


def overlapping(x: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, np.ndarray] | None:
    """Return copies of both arrays, the second beginning within the first."""
    offset = max(x.itemsize, y.itemsize)
    if x.nbytes <= offset or not y.size:
        return None
    raw = np.zeros(x.nbytes + y.nbytes + offset + 64, np.uint8)
    raw = raw[-raw.ctypes.data % 64 :]
    first = raw[: x.nbytes].view(x.dtype).reshape(x.shape)
    second = raw[offset : offset + y.nbytes].view(y.dtype).reshape(y.shape)
    first[...], second[...] = x, y
    return first, second


def assert_checked(
    call: Callable[..., Any],
    arrays: dict[str, np.ndarray],
    *,
    writes: Collection[str] = (),
    limits: dict[str, int] | None = None,
    right: Collection[tuple[str, str]] = (),
    skip: Collection[tuple[str, str]] = (),
    partly: bool = False,
) -> int:
    """Check that `call(**arrays)` succeeds and is refused if one array is invalid.

    Return the number of refused calls.

    right: (name, defect) pairs that this operation accepts. skip: pairs that are not tried.
    partly: the call consists of several operations, so some may have written before one refuses.
    """
    guard = Guarded()
    call(**{name: guard(x) for name, x in arrays.items()})
    assert guard.intact(), "the right call wrote beside an array"
    calls = [
        (f"{name} {fault}", {name: bad}, (name, fault))
        for name, x in arrays.items()
        for fault, bad in wrong(x, name in writes, (limits or {}).get(name))
    ]
    for name in writes:
        for other in arrays:
            pair = overlapping(arrays[name], arrays[other]) if other != name else None
            if pair is not None:
                calls.append(
                    (
                        f"{name} overlaps {other}",
                        dict(zip((name, other), pair, strict=True)),
                        (name, f"overlaps {other}"),
                    )
                )
    refused = 0
    for fault, changed, case in calls:
        if case in skip:
            continue
        guard = Guarded()
        passed = {
            name: guard(x) if name not in changed else changed[name] for name, x in arrays.items()
        }
        before = {name: x.copy() for name, x in passed.items() if isinstance(x, np.ndarray)}
        if case in right:
            call(**passed)
            assert guard.intact(), f"{fault}: wrote beside an array"
            continue
        try:
            call(**passed)
        except (TypeError, ValueError) as error:
            words = str(error)
            assert "\n" not in words, f"{fault}: {words}"
            assert any(
                word in words for word in (" got ", "cannot reshape", "could not broadcast")
            ), f"{fault} does not say what it got: {words}"
            refused += 1
        else:
            raise AssertionError(f"{fault} was accepted")
        assert guard.intact(), f"{fault}: wrote beside an array"
        for name, x in before.items():
            assert partly or x.tobytes() == np.asarray(passed[name]).tobytes(), (
                f"{fault}: {name} was written though the call was refused"
            )
    return refused
