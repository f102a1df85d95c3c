"""The arrays of numpy, cupy, PyTorch and JAX, behind one interface.

Libraries are looked up in sys.modules and never imported: they are optional and slow to import, and
a program that has an array has imported the array's library.

Checkpoints store all values as numpy's bytes. A *trait* is a string with what these bytes lose,
such as "requires_grad". A *spare* is the previous step's copy of an array: `Run.repeat` copies the
state in every step, and reuses that memory.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array, constant, copy_into, to_host
from hpcai.errors import CheckpointError

DTENSOR = "dtensor"
"""The trait of a DTensor, by which dtensors.py finds one even in a tree of numpy arrays."""

GPU = "gpu "
"""Begins the trait that names the GPU on which to make an array; -1 is the CPU. It is not saved."""


class ArrayLibrary(NamedTuple):
    """What tracking needs of a library's arrays.

    Attributes:
        module: the library's module.
        array_class: the name of its array class.
        traits: `traits(x)` returns what a new array must know besides its values. It raises
            TypeError, with the reason, if `x` cannot be saved.
        dtype: `dtype(x)` returns the dtype as numpy's.
        host: `host(x)` returns the values as a numpy array, which may be a view.
        copy: `copy(x, spare)` returns a copy in the same library. `spare` is None, or an earlier
            copy of the same shape and dtype whose memory may be reused.
        write: `write(x, values)` puts numpy values into `x`, and returns whether that was possible.
        make: `make(values, traits, like)` returns a new array with these numpy values. `like` is
            None, or an array on whose device it belongs.
    """

    module: str
    array_class: str
    traits: Callable[[Any], list[str]]
    dtype: Callable[[Any], np.dtype]
    host: Callable[[Any], Array]
    copy: Callable[[Any, Any], Any]
    write: Callable[[Any, Array], bool]
    make: Callable[[Array, Sequence[str], Any], Any]


def is_subclass(cls: type, module: str, name: str) -> bool:
    """Return whether a class derives from `module.name`, without importing the module.

    If the module is not imported, no subclass can exist.
    """
    base = getattr(sys.modules.get(module), name, None)
    return base is not None and issubclass(cls, base)


@functools.cache
def dtype_name(dtype: np.dtype) -> str:
    """Return a string from which numpy makes this dtype again.

    Neither attribute does for all dtypes: `name` loses the byte order and cannot be parsed for
    strings, and `str` turns bfloat16 into raw bytes.

    >>> dtype_name(np.dtype("f4")), dtype_name(np.dtype("U3"))
    ('float32', '<U3')
    """
    return dtype.name if dtype.isnative and dtype.kind not in "SU" else dtype.str


def number_in(traits: Sequence[str], prefix: str) -> int | None:
    """Return the number in the trait that begins with `prefix`; None if there is none."""
    return next((int(one.removeprefix(prefix)) for one in traits if one.startswith(prefix)), None)


def _numpy_traits(x: Array) -> list[str]:
    """Return no traits, since dtype, shape and bytes describe a plain array fully.

    Raises: TypeError for what would not come back from a checkpoint: a subclass's extras, such as a
    mask; Python objects, which need pickle; and the fields of a structured dtype.
    """
    # cupy's arrays also come here. A memmap is a subclass, but adds only where its elements lie.
    if isinstance(x, np.ndarray) and type(x) not in (np.ndarray, np.memmap):
        raise TypeError(
            f"a {type(x).__name__}, which is more than its elements; track plain arrays"
        )
    # The test is on `type`, since bfloat16 has the `kind` of structured dtypes too.
    if x.dtype.hasobject or x.dtype.type is np.void:
        raise TypeError(f"an array of dtype {x.dtype}; track a list, or an array for each field")
    return []


def _numpy_copy(x: Array, spare: Array | None) -> Array:
    if spare is None:
        return x.copy()
    spare[...] = x
    return spare


def _numpy_write(x: Array, values: Array) -> bool:
    # A broadcast array, say, is read-only, and the caller makes a new one. cupy's arrays also come
    # here, and have no such flag.
    if isinstance(x, np.ndarray) and not x.flags.writeable:
        return False
    copy_into(x, values)
    return True


def _between_streams(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function of a cupy array so that the array's GPU is synchronized before and after.

    The program may use the array on any stream. Without the first wait a checkpoint could miss a
    step's last kernels, and without the second the next step could overtake the copy.
    """

    def ordered(x: Any, *arguments: Any) -> Any:
        with x.device as gpu:
            gpu.synchronize()
            result = function(x, *arguments)
            gpu.synchronize()
        return result

    return ordered


def _cupy_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    """Return a new cupy array on the GPU of `like`, else of the traits, else on the current one."""
    cupy = sys.modules["cupy"]
    device = cupy.cuda.Device(number_in(traits, GPU)) if like is None else like.device
    with device:
        return constant(values, cupy)


def is_dtensor(x: Any) -> bool:
    """Return whether a value is a DTensor. Its `host` values are only this rank's part."""
    return is_subclass(type(x), "torch.distributed.tensor", "DTensor")


def _local(x: Any) -> Any:
    """Return this rank's part of a tensor, after the collective that makes it has ended."""
    x = x.detach().to_local() if is_dtensor(x) else x
    # An asynchronous collective returns a tensor subclass whose values are valid only after `wait`.
    return x.wait() if hasattr(x, "wait") else x


def _torch_traits(x: Any) -> list[str]:
    """Return which of "requires_grad" and "is_cuda" hold for a tensor.

    Raises: TypeError if the tensor cannot be saved.
    """
    torch = sys.modules["torch"]
    if is_dtensor(x):
        return [*_torch_traits(_local(x)), DTENSOR]
    # A subclass may hold more than its elements, or no values yet, as a lazy module's parameter.
    if type(x) not in (torch.Tensor, torch.nn.Parameter):
        raise TypeError(f"a {type(x).__name__}; track plain tensors or DTensors")
    # None of these has one dense block of values that numpy could take.
    if x.layout != torch.strided or x.is_quantized or x.is_meta or x.is_nested:
        raise TypeError("a sparse, quantized, nested or meta tensor; track dense tensors")
    _torch_dtype(x.dtype)  # raises TypeError if numpy lacks the dtype
    return [trait for trait in ("requires_grad", "is_cuda") if getattr(x, trait)]


@functools.cache
def _torch_dtype(dtype: Any) -> np.dtype:
    """Return numpy's dtype of the same name. ml_dtypes teaches numpy bfloat16 and float8."""
    try:
        return np.dtype(str(dtype).removeprefix("torch."))
    except TypeError:
        raise TypeError(
            f"a tensor of {dtype}, which numpy does not have; track a view of it as integers"
        ) from None


def _between_torch_streams(function: Callable[..., Any]) -> Callable[..., Any]:
    """As `_between_streams`, for a tensor."""

    def ordered(x: Any, *arguments: Any) -> Any:
        if not x.is_cuda:
            return function(x, *arguments)
        sys.modules["torch"].cuda.synchronize(x.device)
        result = function(x, *arguments)
        sys.modules["torch"].cuda.synchronize(x.device)
        return result

    return ordered


def _torch_host(x: Any) -> Array:
    dtype = _torch_dtype(x.dtype)
    # `numpy()` refuses a tensor whose conjugation or negation is still pending.
    x = _local(x).detach().cpu().resolve_conj().resolve_neg()
    if dtype.isbuiltin != 1:  # such as bf16, which PyTorch does not give to numpy
        x = x.view(getattr(sys.modules["torch"], f"int{8 * dtype.itemsize}"))
    return x.numpy().view(dtype)


def _torch_copy(x: Any, spare: Any) -> Any:
    # The program may have moved the tensor to another device since the last copy.
    if spare is None or spare.device != x.device:
        return x.detach().clone()
    return spare.copy_(x.detach())


def _tensor_of(values: Array) -> Any:
    """Return a copy of a numpy array as a tensor on the CPU.

    `from_numpy` shares memory, and `values` may be a view of the checkpoint's bytes or of the copy
    for recovery, which training must not change.
    """
    torch = sys.modules["torch"]
    # A sharded array comes with moved axes, and a tensor with such strides would refuse `view`.
    copy = np.array(values, order="C")
    # `isbuiltin` is 1 for numpy's own dtypes, and 2 for those that ml_dtypes adds.
    if values.dtype.isbuiltin == 1:
        return torch.from_numpy(copy)
    # PyTorch does not take dtypes such as bf16 from numpy, so they pass as integers.
    as_integers = torch.from_numpy(copy.view(f"i{values.itemsize}"))
    return as_integers.view(getattr(torch, values.dtype.name))


def _torch_write(x: Any, values: Array) -> bool:
    """Copy numpy values into a tensor and zero its gradient; return False if it is not writable.

    An expanded tensor, whose elements share memory, and an inference tensor are not writable.
    """
    is_expanded = any(
        stride == 0 and length > 1 for stride, length in zip(x.stride(), x.shape, strict=True)
    )
    # An empty tensor may have strides of 0 too, but has no elements that could overlap.
    if (is_expanded and x.numel()) or x.is_inference():
        return False
    # Autograd forbids writing into a leaf that requires a gradient, but not into a detached alias.
    x.detach().copy_(_tensor_of(values))
    # Only a leaf accumulates a gradient, and PyTorch warns if another tensor's `grad` is read.
    if x.is_leaf and x.grad is not None:
        # A repeated step must not add to the gradient of its first attempt.
        x.grad.detach().zero_()
    return True


def _torch_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    """Return a new tensor with these values, on the device of `like`, else as the traits say."""
    tensor = _tensor_of(values)
    gpu = number_in(traits, GPU)
    if like is not None:
        tensor = tensor.to(like.device)
    # Not by "is_cuda": the present ranks may have no GPU, or other ones. gpus.py decides that.
    elif gpu is not None and gpu >= 0:
        tensor = tensor.cuda(gpu)
    return tensor.requires_grad_("requires_grad" in traits)


def require_present(x: Any) -> None:
    """Raise TypeError unless this process has all values of an array of JAX.

    Reading such an array would fail later, with an error of JAX that names no tracked value.
    """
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
    """Note a weak type, since it decides the dtype of results, which a resume must not change."""
    require_present(x)
    return ["weak_type"] if x.weak_type else []


def _jax_make(values: Array, traits: Sequence[str], like: Any) -> Any:
    """Return a new JAX array with these values, placed like the array `like` if that fits."""
    jax = sys.modules["jax"]
    # Copy first: on the CPU, JAX may share the memory of a numpy array.
    array = jax.numpy.asarray(np.array(values))
    if "weak_type" in traits:  # only a Python number makes a weak type, and an update keeps it
        zero = values.dtype.type(0).item()
        array = jax.numpy.full(values.shape, zero).at[...].set(array)
    # `device_put` commits an array to its devices, so an uncommitted one is left free to move. A
    # sharding may not fit another shape.
    if like is not None and like.committed and like.shape == values.shape:
        return jax.device_put(array, like.sharding)
    return array


def _plain_dtype(x: Any) -> np.dtype:
    return x.dtype


_NUMPY = ArrayLibrary(
    module="numpy",
    array_class="ndarray",
    traits=_numpy_traits,
    dtype=_plain_dtype,
    host=np.asarray,
    copy=_numpy_copy,
    write=_numpy_write,
    make=lambda values, traits, like: np.array(values),
)
_CUPY = _NUMPY._replace(
    module="cupy",
    host=_between_streams(to_host),
    copy=_between_streams(_numpy_copy),
    write=_between_streams(_numpy_write),
    make=_cupy_make,
)
_TORCH = ArrayLibrary(
    module="torch",
    array_class="Tensor",
    traits=_torch_traits,
    dtype=lambda x: _torch_dtype(x.dtype),
    host=_between_torch_streams(_torch_host),
    copy=_between_torch_streams(_torch_copy),
    write=_between_torch_streams(_torch_write),
    make=_torch_make,
)
_JAX = ArrayLibrary(
    module="jax",
    array_class="Array",
    traits=_jax_traits,
    dtype=_plain_dtype,
    host=np.asarray,
    copy=lambda x, spare: x.copy(),  # JAX's arrays do not change, but a step may donate them
    write=lambda x, values: False,
    make=_jax_make,
)

LIBRARIES = {library.module: library for library in (_NUMPY, _CUPY, _TORCH, _JAX)}


@functools.lru_cache(256)
def library_of(cls: type) -> ArrayLibrary | None:
    """Return the library whose arrays have this class; None if there is none.

    It is cached because `Run.repeat` asks for every array of the state in every step.
    """
    for library in LIBRARIES.values():
        if is_subclass(cls, library.module, library.array_class):
            return library
    return None


def _library(x: Any) -> ArrayLibrary:
    cls: type = type(x)
    library = library_of(cls)
    assert library is not None
    return library


def host(x: Any) -> Array:
    """Return the values of an array of any library as a numpy array, which may be a view."""
    return _library(x).host(x)


def dtype_and_shape(x: Any) -> tuple[np.dtype, tuple[int, ...]]:
    """Return the dtype and the shape of an array of any library."""
    return _library(x).dtype(x), tuple(x.shape)


def as_bytes(values: Array) -> Array:
    """Return the bytes of a numpy array in C order, as int8; a view if it is contiguous.

    int8 is the dtype of the two arrays of a checkpoint (see encoding.py).
    """
    return np.ascontiguousarray(values).reshape(-1).view(np.int8)


def copy_array(x: Any, spare: Any) -> Any:
    """Return a copy of an array, in the memory of the earlier copy `spare` if that fits."""
    # A name may change its library between steps, and numpy's and cupy's dtypes compare equal.
    fits = (
        spare is not None
        and _library(spare) is _library(x)
        and (spare.shape, spare.dtype) == (x.shape, x.dtype)
    )
    return _library(x).copy(x, spare if fits else None)


def require_imported(module: str, path: str) -> None:
    """Raise CheckpointError unless arrays of this library can be made.

    A resume checks this before it restores anything, since this module imports no library.
    """
    if module not in sys.modules:
        raise CheckpointError(
            f"{path}: expected {module} to be imported, since the checkpoint has an array of it; "
            "import it"
        )
