"""The compiled module, and its elementwise operations for collectives.

Without the kernels the references run.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from hpcai.common.xp import CODES, FOLD_CODES, Array
from hpcai.ops.reference import layers
from hpcai.ops.signature import takes
from hpcai.ops.threads import SHORTEST_SHARED

_load_error = ""
try:
    import hpcai._native as _built
except ImportError as error:
    _built = None
    _load_error = "" if isinstance(error, ModuleNotFoundError) else str(error)

_native: Any = _built

T = TypeVar("T")

OPERATIONS = layers.FOLD_OPERATIONS
F32 = np.dtype(np.float32)


def is_native() -> bool:
    """Return whether the C++ kernels are built."""
    return _native is not None


def has_f32_kernel(x: Array) -> bool:
    """Return whether the C++ kernels are built and x is of f32, which most of them require."""
    return is_native() and x.dtype == F32


def kernels() -> Any:
    """Return the compiled module, or None if it is not built."""
    return _native


def remedy() -> str:
    """Return advice for the case that the kernels are missing.

    In a checkout, Python imports the checkout's package, not the installed one.
    """
    package = Path(__file__).parents[1]
    if _load_error:
        return f"they cannot be loaded: {_load_error}"
    note = package / "build_error.txt"  # written by setup.py
    if note.exists():
        build_error = note.read_text(encoding="utf-8")
        return f"their build failed with {build_error}; correct that and reinstall"
    for folder in (Path(entry).absolute() / "hpcai" for entry in sys.path):
        if folder != package and any(folder.glob("_native*.so")):
            advice = (
                f"start Python in another folder than {package.parent}, or use the command hpcai"
            )
            return f"the package in {folder} has them: {advice}"
    return "reinstall with a C++17 compiler"


def in_default_float_mode(function: Callable[..., T], /, *arguments: Any, **named: Any) -> T:
    """Call the function in the default floating-point mode.

    That mode keeps subnormal numbers and rounds to nearest. A library may have set another one for
    this thread.
    """
    if not is_native():
        return function(*arguments, **named)
    return _native.in_default_float_mode(function, *arguments, **named)


def lanes() -> str:
    """Return the name of the vector instructions that the kernels use."""
    return _native.lanes() if is_native() else "numpy's, as the kernels are not built"


def digest() -> str:
    """Return the SHA-256 of the kernels' file; empty if they are not built."""
    return hashlib.sha256(Path(_native.__file__).read_bytes()).hexdigest() if is_native() else ""


@takes(
    acc="A *",
    x="B *",
    writes="acc",
    same="acc x",
    where={
        "op in OPERATIONS": "op to be sum, max, min or prod",
        "A == (F32 if B.itemsize == 2 else B)": (
            "acc of x's dtype, or of f32 if x has 16-bit floats"
        ),
    },
)
def fold_into(acc: Array, x: Array, op: str) -> Array:
    """acc = acc OP x, elementwise, in place; acc may be x.

    op: "sum", "max", "min" or "prod"; NaN in either array gives NaN. Returns acc.
    Cost: reads both arrays and writes acc once: 12 bytes an element for f32.
    """
    if _native is None:
        return layers.fold_into(acc, x, op)
    _native.fold(FOLD_CODES[x.dtype], OPERATIONS[op], address(acc), address(x), x.size)
    return acc


@takes(
    out="A *",
    x="B *",
    writes="out",
    where={
        "A.itemsize + B.itemsize == 6 and F32 in (A, B)": "one array of f32 and one of f16 or bf16"
    },
)
def cast_into(out: Array, x: Array) -> Array:
    """out = x, cast between f32 and f16 or bf16, rounded to nearest even. Returns out."""
    if _native is None:
        return layers.cast_into(out, x)
    _native.cast(CODES[out.dtype], CODES[x.dtype], address(out), address(x), x.size)
    return out


@takes(
    x="f32|f64|i32|i64 *",
    writes="x",
    where={"0 < divisor < 2**31": "a divisor from 1 to below 2**31"},
)
def divide_into(x: Array, divisor: int) -> Array:
    """x = x / divisor in place, for means; integers truncate towards zero.

    Divide before rounding to 16 bits. Returns x.
    """
    if _native is None:
        return layers.divide_into(x, divisor)
    _native.divide(FOLD_CODES[x.dtype], address(x), divisor, x.size)
    return x


def fold_ranks_into(
    outs: list[int], xs: list[int], dtype: Any, op: str, start: int, stop: int
) -> None:
    """Fold elements start..stop of the arrays xs, in order, and write the result to all outs.

    outs and xs are addresses of contiguous arrays of a dtype of FOLD_CODES, which the caller has
    checked. outs may be xs.

    Cost: reads xs once, writes outs once.
    """
    divisor = 1
    _native.fold_ranks(FOLD_CODES[np.dtype(dtype)], OPERATIONS[op], outs, xs, divisor, start, stop)


def unify_nans(x: Array) -> None:
    """Replace every NaN of a contiguous array by the positive quiet NaN, as folds do."""
    if x.dtype.kind == "c":
        x = x.view(x.real.dtype)
    if _native is None:
        x[np.isnan(x)] = np.nan
    else:
        # max(x, x) changes only the NaNs.
        fold_ranks_into([address(x)], [address(x), address(x)], x.dtype, "max", 0, x.size)


def node(rank: int, size: int, slots: Array, timeout_s: float, crowded: bool) -> Any:
    """Return one rank's native collectives within its node; see hpcai.comm.split_by_node().

    slots: size * slot_bytes() zeroed bytes of shared memory.
    """
    return _native.Node(rank, size, address(slots), timeout_s, crowded)


def slot_bytes() -> int:
    """Return the bytes of shared memory that `node` needs for each rank."""
    return _native.SLOT_BYTES


def address(x: Array) -> int:
    """Return the address of the array's first byte."""
    return x.__array_interface__["data"][0]


def address_or_null(x: Array | None) -> int:
    """Return the address of an optional array; 0 for None."""
    return 0 if x is None else address(x)


if _native is not None:  # numpy takes 1 to 4 us to make the dict, several times in a call
    address = _native.address


def take_rows(rows: Array, index: Array) -> Array:
    """Return rows[index]. Threads share the copy of a long row of floats, such as a field."""
    is_plain = type(rows) is np.ndarray and rows.dtype.kind == "f" and rows.flags.c_contiguous
    if _native is None or not is_plain or rows[:1].nbytes < SHORTEST_SHARED:
        return rows[index]
    out = np.empty((len(index), *rows.shape[1:]), rows.dtype)
    for row, number in zip(out, index, strict=True):
        _native.copy(address(row), address(rows[number]), row.nbytes)
    return out
