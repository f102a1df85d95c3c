"""The arrays of numpy, cupy, PyTorch and JAX.

A library is looked up in sys.modules: whoever has its array has imported it.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.xp import Array, copy_into, to_host
from hpcai.errors import CheckpointError


class ArrayLibrary(NamedTuple):
    """What tracking needs of a library's arrays.

    traits(x): what a new array must know besides its values.
    Raises: TypeError, with the reason, if `x` cannot be saved. dtype(x): as numpy's.
    host(x): the values as a numpy array, which may be a view.
    copy(x, spare): a copy in the same library; spare is None, or an earlier copy of the same shape
    and dtype. write(x, values): put numpy's values into `x`, and return whether that is possible.
    make(values, traits, like): a new array with numpy's values; like is None, or an array on whose
    device it belongs.
    """

    module: str
    array_class: str
    traits: Callable[[Any], list[str]]
    dtype: Callable[[Any], np.dtype]
    host: Callable[[Any], Array]
    copy: Callable[[Any, Any], Any]
    write: Callable[[Any, Array], bool]
    make: Callable[[Array, Sequence[str], Any], Any]


def is_of(cls: type, module: str, name: str) -> bool:
    """Return whether a class derives from this class of a module.

    It does not if the module is not imported.
    """
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and issubclass(cls, base)


@functools.cache
def dtype_name(dtype: np.dtype) -> str:
    """Return a text from which numpy makes this dtype again.

    >>> dtype_name(np.dtype("f4")), dtype_name(np.dtype("U3"))
    ('float32', '<U3')
    """
    return dtype.name if dtype.isnative and dtype.kind not in "SU" else dtype.str


def _numpy_traits(x: Array) -> list[str]:
    if isinstance(x, np.ndarray) and type(x) not in (np.ndarray, np.memmap):
        raise TypeError(
            f"a {type(x).__name__}, which is more than its elements; track plain arrays"
        )
    if x.dtype.hasobject or x.dtype.type is np.void:
        raise TypeError(f"an array of dtype {x.dtype}; track a list, or an array for each field")
    return []


def _numpy_copy(x: Array, spare: Array | None) -> Array:
    if spare is None:
        return x.copy()
    spare[...] = x
    return spare


def _numpy_write(x: Array, values: Array) -> bool:
    if isinstance(x, np.ndarray) and not x.flags.writeable:
        return False
    copy_into(x, values)
    return True


def _cupy_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    cupy = sys.modules["cupy"]
    with cupy.cuda.Device() if like is None else like.device:
        return cupy.array(values)


def _torch_traits(x: Any) -> list[str]:
    torch = sys.modules["torch"]
    if type(x) not in (torch.Tensor, torch.nn.Parameter):
        raise TypeError(
            f"a {type(x).__name__}; track plain tensors, and the local part of a DTensor by "
            "hpcai.sharded"
        )
    if x.layout != torch.strided or x.is_quantized or x.is_meta or x.is_nested:
        raise TypeError("a sparse, quantized, nested or meta tensor; track dense tensors")
    _torch_dtype(x.dtype)
    return [trait for trait in ("requires_grad", "is_cuda") if getattr(x, trait)]


@functools.cache
def _torch_dtype(dtype: Any) -> np.dtype:
    try:
        return np.dtype(str(dtype).removeprefix("torch."))
    except TypeError:
        raise TypeError(
            f"a tensor of {dtype}, which numpy does not have; track a view of it as integers"
        ) from None


def _torch_host(x: Any) -> Array:
    dtype = _torch_dtype(x.dtype)
    x = x.detach().cpu().resolve_conj().resolve_neg()
    if dtype.isbuiltin != 1:  # such as bf16, which PyTorch does not give to numpy
        x = x.view(getattr(sys.modules["torch"], f"int{8 * dtype.itemsize}"))
    return x.numpy().view(dtype)


def _torch_copy(x: Any, spare: Any) -> Any:
    if spare is None or spare.device != x.device:
        return x.detach().clone()
    return spare.copy_(x.detach())


def _tensor_of(values: Array) -> Any:
    torch = sys.modules["torch"]
    copy = np.array(values, order="C")
    if values.dtype.isbuiltin == 1:
        return torch.from_numpy(copy)
    return torch.from_numpy(copy.view(f"i{values.itemsize}")).view(
        getattr(torch, values.dtype.name)
    )


def _torch_write(x: Any, values: Array) -> bool:
    is_expanded = any(
        stride == 0 and length > 1 for stride, length in zip(x.stride(), x.shape, strict=True)
    )
    if (is_expanded and x.numel()) or x.is_inference():
        return False
    x.detach().copy_(_tensor_of(values))
    if x.is_leaf and x.grad is not None:
        # a step that is made again must not add to the gradient of its first attempt
        x.grad.detach().zero_()
    return True


def _torch_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    tensor = _tensor_of(values)
    if like is not None:
        tensor = tensor.to(like.device)
    elif "is_cuda" in traits and sys.modules["torch"].cuda.is_available():
        tensor = tensor.cuda()
    return tensor.requires_grad_("requires_grad" in traits)


def require_present(x: Any) -> None:
    """Raise TypeError unless this process has all values of an array of JAX."""
    if isinstance(x, sys.modules["jax"].core.Tracer):
        raise TypeError("a tracer of JAX; call track outside of jit")
    if x.is_deleted():
        raise TypeError(
            "an array that JAX has deleted, as after a donation; give its successor to run.track "
            "in each step"
        )
    if not x.is_fully_addressable:
        raise TypeError(
            "an array of JAX that spans processes; track its local part by hpcai.sharded"
        )


def _jax_traits(x: Any) -> list[str]:
    require_present(x)
    return ["weak_type"] if x.weak_type else []


def _jax_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    jax = sys.modules["jax"]
    array = jax.numpy.asarray(np.array(values))
    if "weak_type" in traits:  # only a Python number makes a weak type, and an update keeps it
        array = jax.numpy.full(values.shape, values.dtype.type(0).item()).at[...].set(array)
    if like is not None and like.committed and like.shape == values.shape:
        return jax.device_put(array, like.sharding)
    return array


def _own_dtype(x: Any) -> np.dtype:
    return x.dtype


LIBRARIES = {
    library.module: library
    for library in (
        ArrayLibrary(
            "numpy",
            "ndarray",
            _numpy_traits,
            _own_dtype,
            np.asarray,
            _numpy_copy,
            _numpy_write,
            lambda x, *_: np.array(x),
        ),
        ArrayLibrary(
            "cupy",
            "ndarray",
            _numpy_traits,
            _own_dtype,
            to_host,
            _numpy_copy,
            _numpy_write,
            _cupy_make,
        ),
        ArrayLibrary(
            "torch",
            "Tensor",
            _torch_traits,
            lambda x: _torch_dtype(x.dtype),
            _torch_host,
            _torch_copy,
            _torch_write,
            _torch_make,
        ),
        # JAX's arrays do not change, but a step may donate them.
        ArrayLibrary(
            "jax",
            "Array",
            _jax_traits,
            _own_dtype,
            np.asarray,
            lambda x, _: x.copy(),
            lambda *_: False,
            _jax_make,
        ),
    )
}


@functools.lru_cache(256)
def library_of(cls: type) -> ArrayLibrary | None:
    """Return the library whose arrays have this class; None if there is none."""
    return next(
        (
            library
            for library in LIBRARIES.values()
            if is_of(cls, library.module, library.array_class)
        ),
        None,
    )


def _library(x: Any) -> ArrayLibrary:
    cls: type = type(x)
    library = library_of(cls)
    assert library is not None
    return library


def host(x: Any) -> Array:
    """Return the values of an array of any library as a numpy array, which may be a view."""
    return _library(x).host(x)


def form(x: Any) -> tuple[np.dtype, tuple[int, ...]]:
    """Return the dtype and the shape of an array of any library."""
    return _library(x).dtype(x), tuple(x.shape)


def as_bytes(values: Array) -> Array:
    """Return the bytes of a numpy array in C order, as int8; a view if it is contiguous."""
    return np.ascontiguousarray(values).reshape(-1).view(np.int8)


def copied(x: Any, spare: Any) -> Any:
    """Return a copy of an array. spare: None or an earlier copy, whose memory is used if it fits."""
    fits = (
        spare is not None
        and _library(spare) is _library(x)
        and (spare.shape, spare.dtype) == (x.shape, x.dtype)
    )
    return _library(x).copy(x, spare if fits else None)


def require_imported(module: str, path: str) -> None:
    """Raise CheckpointError unless arrays of this library can be made."""
    if module not in sys.modules:
        raise CheckpointError(
            f"{path}: expected {module} to be imported, since the checkpoint has an array of it; "
            "import it"
        )
