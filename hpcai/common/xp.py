"""Array libraries (numpy and cupy) and dtypes.

Code asks an array for its library, instead of testing for a GPU.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias, TypeVar

import ml_dtypes
import numpy as np

T = TypeVar("T")

Array: TypeAlias = np.ndarray[Any, np.dtype[Any]]
"""An array of numpy, or of cupy, which has the same methods; type checkers see numpy's."""

bfloat16 = np.dtype(ml_dtypes.bfloat16)
float8 = np.dtype(ml_dtypes.float8_e4m3fn)
int4 = np.dtype(ml_dtypes.int4)

DTYPES: dict[str, np.dtype] = {
    "f16": np.dtype(np.float16),
    "bf16": bfloat16,
    "f32": np.dtype(np.float32),
    "f64": np.dtype(np.float64),
    "i32": np.dtype(np.int32),
    "i64": np.dtype(np.int64),
}
"""The element types that collectives and kernels support on CPUs and GPUs, by short name."""

CPU_DTYPES: dict[str, np.dtype] = {
    "i8": np.dtype(np.int8),
    "i16": np.dtype(np.int16),
    "ui8": np.dtype(np.uint8),
    "ui16": np.dtype(np.uint16),
    "ui32": np.dtype(np.uint32),
    "ui64": np.dtype(np.uint64),
    "c64": np.dtype(np.complex64),
    "c128": np.dtype(np.complex128),
}
"""Additional element types that collectives reduce in host memory only."""

CODES: dict[np.dtype, int] = {dtype: code for code, dtype in enumerate(DTYPES.values())}
"""The number of each element type, the same as in `Type` of kernels/cpu/fold/fold.hpp."""

FOLD_CODES: dict[np.dtype, int] = CODES | {
    dtype: code for code, dtype in enumerate(CPU_DTYPES.values(), len(CODES))
}
"""CODES, followed by the numbers of CPU_DTYPES."""


_LIBRARIES: dict[type, Any] = {np.ndarray: np}
"""The library of each type of array that `namespace` has seen."""


def namespace(x: Any) -> Any:
    """Return the library of `x`: cupy for a cupy array, else numpy."""
    if type(x) in _LIBRARIES:
        return _LIBRARIES[type(x)]
    cupy = sys.modules.get("cupy")
    if cupy is None or not isinstance(x, cupy.ndarray):
        return np
    _LIBRARIES[type(x)] = cupy
    return cupy


def subclass_problem(x: Any) -> str:
    """Return what to do about a subclass of numpy's array; "" for any other value.

    Its mask, units or other rules for its elements would be lost with the bytes that travel.
    """
    if not isinstance(x, np.ndarray) or type(x) in (np.ndarray, np.memmap):
        return ""
    # `np.ma` is not imported for this. A view would expose the values under the mask.
    advice = "x.filled(0)" if hasattr(x, "recordmask") else "x.view(np.ndarray)"
    return f"expected a plain numpy array, got {type(x).__qualname__}; first assign x = {advice}"


def gpu_of(x: Any) -> Any:
    """Return a context in which the GPU of `x` is the current one, if `x` is an array of cupy.

    cupy queues work on the current GPU, and does not order it with the work on the array's GPU.
    """
    return contextlib.nullcontext() if namespace(x) is np else x.device


def on_its_gpu(function: Callable[..., T]) -> Callable[..., T]:
    """Let a function run on the GPU of its first argument: an array, or a sequence of arrays."""

    @functools.wraps(function)
    def call(*arguments: Any, **named: Any) -> T:
        x = arguments or tuple(named.values())
        while type(x) in (tuple, list) and x:
            x = x[0]
        if namespace(x) is np:
            return function(*arguments, **named)
        with gpu_of(x):
            return function(*arguments, **named)

    return call


def on_any_gpu(functions: T) -> T:
    """Apply `on_its_gpu` to each function of a named tuple, such as a codec or an optimizer."""
    fields: Any = functions
    return type(functions)(*(on_its_gpu(field) if callable(field) else field for field in fields))


def to_host(x: Array) -> Array:
    """Return `x` itself if it is a numpy array, else a host copy, which waits for the device."""
    if namespace(x) is np:
        return x
    with gpu_of(x):
        return x.get()  # type: ignore[attr-defined]


def to_library(x: Array, xp: Any) -> Array:
    """Return `x` as an array of the library `xp`, copied between host and device if necessary."""
    if namespace(x) is xp:
        return x
    if xp is np:
        return to_host(x)
    return xp.asarray(x)


def constant(x: Array, xp: Any) -> Array:
    """As `to_library`, for an array that is kept, and that later calls may read on any stream."""
    x = to_library(x, xp)
    if xp is not np:
        xp.cuda.get_current_stream().synchronize()
    return x


def copy_into(out: Array, x: Array) -> None:
    """Copy `x` into `out`, of the same shape and dtype. Each may be on a device or on the host."""
    xp = namespace(out)
    if namespace(x) is not np and (xp is np or x.device != out.device):
        # Without a temporary array if possible. cupy's `get` takes only a contiguous `out`.
        is_direct = xp is np and out.flags.c_contiguous
        with gpu_of(x):
            x = x.get(out=out if is_direct else None)  # type: ignore[attr-defined]
    if xp is np and out.ndim == 1 and out.strides != x.strides and np.may_share_memory(out, x):
        x = x.copy()  # numpy's assignment would overwrite elements before it reads them
    if x is not out:
        with gpu_of(out):
            out[...] = to_library(x, xp)


def accumulation_dtype(dtype: np.dtype) -> np.dtype:
    """Return the dtype in which values are summed: f32 for 16-bit floats, else `dtype` itself."""
    return np.dtype(np.float32) if dtype.itemsize == 2 and dtype.kind not in "iu" else dtype


@contextlib.contextmanager
def on_host(arrays: Sequence[Any]) -> Iterator[list[Any]]:
    """Yield the list with host copies of its GPU arrays, and copy these back afterwards."""
    copies = [x if namespace(x) is np else to_host(x) for x in arrays]
    yield copies
    for x, copy in zip(arrays, copies, strict=True):
        if copy is not x:
            copy_into(x, copy)
