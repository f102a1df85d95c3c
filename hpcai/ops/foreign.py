"""Views of other libraries' arrays (PyTorch, Numba, ...) as numpy or cupy arrays.

They are made by DLPack or `__cuda_array_interface__`.

On a GPU the array's library has a stream of its own. Work on the view waits for that stream, and
that stream for the work.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from operator import attrgetter
from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from hpcai.common.text import one_line
from hpcai.common.xp import Array, bfloat16, gpu_of, namespace, to_host
from hpcai.errors import UsageError
from hpcai.ops import native
from hpcai.ops.gpu.device import import_cupy

GPU_DEVICE_TYPES = (2, 13)
"""DLPack's kDLCUDA and kDLCUDAManaged."""

FLAGS_OFFSET = 24
READ_ONLY_FLAG = 1
"""In DLPack's DLManagedTensorVersioned."""

DEFAULT_STREAMS = (0, 1)
"""CUDA's legacy default stream has two numbers."""

UNORDERED = -1
"""DLPack's stream of a consumer that orders the streams itself."""

NOT_WRITABLE = "its library does not export it as writable"

EXPORT_ERRORS = (AttributeError, BufferError, KeyError, RuntimeError, TypeError, ValueError)
"""Libraries refuse to export an array with any of these."""

MAX_VIEWS_PER_TENSOR = 8

_kind_of_tensor = attrgetter("device", "layout", "requires_grad")
_shape_and_dtype = attrgetter("shape", "dtype")

viewed: Callable[[Any], Any] = getattr(native.kernels(), "viewed", lambda x: x)
"""Returns the kernels' view of a plain CPU tensor, and any other value as it is.

The fast paths of the communicator use the same view (kernels/cpu/python/tensors.cpp).
"""


class Borrowed:
    """A view of another library's array.

    Work that this thread queues on it follows that library's work so far.

    view: an array of numpy or cupy on the same memory. Call `give_back` after the work is queued.
    """

    def __init__(self, x: Any, writable: bool = True):
        """Raises: TypeError, with the reason, if there is no such view."""
        self.original = x
        self._stream: int | None = None
        if is_torch(x) and _has_no_memory(x):  # DLPack would export it all the same
            raise TypeError(
                "it has no memory of its own; of a DTensor, pass .to_local(). fully_shard averages "
                "gradients itself, and hpcai.torch.hook compresses them"
            )
        if is_torch(x) and x.requires_grad:  # a parameter is written only under no_grad
            if writable and sys.modules["torch"].is_grad_enabled():
                raise TypeError(
                    "it requires a gradient; use tensor.detach(), or call under torch.no_grad()"
                )
            x = x.detach()
        if is_torch(x):
            _require_its_values(x)
        self.view: Array = viewed(x)
        if self.view is not x:
            return
        try:
            self.view = self._gpu_view(x, writable) if is_on_gpu(x) else _host_view(x, writable)
        except (*EXPORT_ERRORS, UsageError) as error:
            raise TypeError(one_line(error)) from None

    def _gpu_view(self, x: Any, writable: bool) -> Array:
        """Return a cupy view of the foreign GPU array, by DLPack or the CUDA array interface."""
        cupy = import_cupy()
        interface = _interface_of(x)
        if writable and _is_read_only(x, interface):
            raise TypeError("it is read-only; pass y = cupy.array(x), which then holds the result")
        self._stream = _stream_of(x, interface)
        if hasattr(x, "__dlpack__"):  # only DLPack knows bf16
            return cupy_view(x)
        assert interface is not None
        # With a stream in the interface, cupy would make the host wait.
        view = cupy.asarray(
            SimpleNamespace(__cuda_array_interface__=interface | {"stream": None}, owner=x)
        )
        with gpu_of(view):
            # Versions 0 to 2 of the interface name no stream, and their arrays use the default one.
            producer = self._stream or DEFAULT_STREAMS[0]
            _order_streams(cupy, producer, cupy.cuda.get_current_stream().ptr)
        return view

    def give_back(self) -> None:
        """Make the array's library wait for the work that this thread has queued."""
        cupy = namespace(self.view)
        if cupy is np:
            return
        with gpu_of(self.view):
            current = cupy.cuda.get_current_stream()
            if self._stream is None:
                current.synchronize()
            else:
                _order_streams(cupy, current.ptr, self._stream)

    @contextlib.contextmanager
    def using(self) -> Iterator[Array]:
        """Yield the view, with its GPU as the current device, and give it back afterwards."""
        with gpu_of(self.view):
            yield self.view
        self.give_back()


class TensorViews:
    """Cached cupy views of PyTorch's GPU tensors. They keep no tensor alive.

    DLPack takes some 10 us a tensor, and gradients return to the same addresses step after step.
    """

    def __init__(self) -> None:
        self._views: dict[tuple[Any, ...], Array] = {}

    def of(self, tensors: list[Any]) -> list[Array] | None:
        """Return views, without ordering streams; None unless all are plain tensors on one GPU."""
        torch = sys.modules.get("torch")
        if torch is None or set(map(type, tensors)) != {torch.Tensor} or not is_on_gpu(tensors[0]):
            return None
        plain = {(tensors[0].device, torch.strided, False)}
        if set(map(_kind_of_tensor, tensors)) != plain or any(map(torch.Tensor.is_neg, tensors)):
            return None
        storages = map(torch.Tensor.untyped_storage, filter(torch.Tensor.numel, tensors))
        if not all(map(torch.UntypedStorage.nbytes, storages)):  # `Borrowed` says what is wrong
            return None
        addresses = map(torch.Tensor.data_ptr, tensors)
        layouts = map(torch.Tensor.stride, tensors), map(_shape_and_dtype, tensors)
        keys = list(zip(addresses, *layouts, strict=True))
        views = list(map(self._views.get, keys))
        if len(self._views) > MAX_VIEWS_PER_TENSOR * len(tensors):
            self._views.clear()
        for i, key in enumerate(keys):
            if views[i] is None:
                view = views[i] = cupy_view(tensors[i])
                if view.data.ptr and view.data.ptr == key[0]:
                    self._views[key] = unowned(view)
        return cast(list[Array], views)


def unowned(x: Any) -> Any:
    """Return a view of cupy's array that does not keep its memory alive."""
    cupy = sys.modules["cupy"]
    memory = cupy.cuda.UnownedMemory(x.data.ptr, 0, None, x.data.device_id)
    return cupy.ndarray(x.shape, x.dtype, cupy.cuda.MemoryPointer(memory, 0), x.strides)


@functools.cache
def dtype_of_tensors(dtype: Any) -> np.dtype:
    """Return numpy's dtype for one of PyTorch. Raises: TypeError if there is none."""
    return np.dtype(str(dtype).removeprefix("torch."))


def cupy_view(x: Any) -> Any:
    """Return cupy's view of another library's GPU array, by DLPack.

    cupy's current stream waits for that library's work so far.
    """
    cupy = sys.modules["cupy"]
    if not is_torch(x):
        return cupy.from_dlpack(x)
    # PyTorch would order the streams itself, but refuses the handle of a per-thread default stream.
    with _exporting(x):
        view = cupy.from_dlpack(x.__dlpack__(stream=UNORDERED))
        _order_streams(cupy, _stream_of(x, None) or 0, cupy.cuda.get_current_stream().ptr)
    return view


def _exporting(x: Any) -> Any:
    """Return a context for DLPack on a GPU array. PyTorch exports only from the current GPU."""
    return sys.modules["torch"].cuda.device_of(x) if is_torch(x) else contextlib.nullcontext()


def is_foreign(x: Any) -> bool:
    """Return whether `x` is an array of another library than numpy and cupy."""
    if isinstance(x, np.ndarray) or namespace(x) is not np:
        return False
    return hasattr(type(x), "__dlpack__") or is_on_gpu(x)


def is_on_gpu(x: Any) -> bool:
    """Return whether `x` is an array of any library in the memory of an NVIDIA GPU."""
    if not hasattr(type(x), "__dlpack_device__"):
        return hasattr(x, "__cuda_array_interface__")
    try:
        device_type, _ = x.__dlpack_device__()
        return device_type in GPU_DEVICE_TYPES
    except EXPORT_ERRORS:
        return False


def borrow(x: Any, writable: bool = True) -> Borrowed | None:
    """Return a view of a foreign array; None for other values, or if no view is possible."""
    if not is_foreign(x):
        return None
    try:
        return Borrowed(x, writable)
    except TypeError:
        return None


def why_not_writable(x: Any) -> str:
    """Return why a foreign array has no writable view; empty if it has one."""
    try:
        Borrowed(x)  # only to see whether it raises
    except TypeError as error:
        return str(error)
    return ""


def as_numpy(value: Any) -> Array:
    """Return `np.asarray(value)`; of a GPU array of any library, a copy in host memory.

    Raises: as `np.asarray`.
    """
    if type(value) is np.ndarray or not is_on_gpu(value):
        return np.asarray(value)
    view = Borrowed(value, writable=False).view if is_foreign(value) else value
    return to_host(view)


def is_jax(x: Any) -> bool:
    """Return whether `x` is an array of JAX, which is immutable."""
    return isinstance(x, getattr(sys.modules.get("jax"), "Array", ()))


def is_torch(x: Any) -> bool:
    """Return whether `x` is a tensor of PyTorch."""
    return isinstance(x, getattr(sys.modules.get("torch"), "Tensor", ()))


def library_of(x: Any) -> str:
    """Return the name by which `in_library` makes arrays like `x`.

    Unknown libraries count as numpy, on a GPU as cupy.
    """
    if is_jax(x):
        return "jax"
    if is_torch(x):
        return "torch.cuda" if x.is_cuda else "torch"
    return "cupy" if is_on_gpu(x) else "numpy"


def in_library(values: Array, library: str, like: Any = None) -> Any:
    """Convert a numpy array that nothing else uses to an array of a library.

    Args:
        values: the array, whose memory the result may share.
        library: as `library_of` names it.
        like: an array of that library, whose device the result gets; by default the current one.
    """
    if library == "numpy":
        return values
    if library == "cupy":
        with gpu_of(like):
            return import_cupy().asarray(values)
    if library == "jax":
        jax = importlib.import_module("jax")
        sharding = None
        is_committed = like is not None and like.committed
        if is_committed and (like.shape == values.shape or len(like.devices()) == 1):
            sharding = like.sharding
        return jax.device_put(values, sharding)
    torch = importlib.import_module("torch")
    if values.dtype == bfloat16:
        tensor = torch.from_numpy(values.view(np.int16)).view(torch.bfloat16)
    else:
        tensor = torch.from_numpy(values)
    if library == "torch":
        return tensor
    return tensor.to("cuda" if like is None else like.device)


def _interface_of(x: Any) -> dict[str, Any] | None:
    """Return the array's `__cuda_array_interface__`; None if it has none."""
    try:
        return getattr(x, "__cuda_array_interface__", None)
    except KeyError:  # PyTorch's error for a dtype that the interface has no name for
        return None


def _has_no_memory(tensor: Any) -> bool:
    """Return whether a tensor only wraps other tensors."""
    return hasattr(tensor, "__tensor_flatten__")


def _require_its_values(tensor: Any) -> None:
    """Raise TypeError if a tensor's memory does not hold its values, on whichever device."""
    if tensor.is_neg():  # DLPack would drop the sign
        raise TypeError("its negation is pending; first assign x = x.resolve_neg()")
    if _is_freed(tensor):
        raise TypeError("its storage has been freed; first resize that")


def _is_freed(tensor: Any) -> bool:
    """Return whether a tensor has elements but no memory, as FSDP leaves a parameter."""
    if not tensor.numel() or tensor.layout is not sys.modules["torch"].strided:
        return False
    with contextlib.suppress(RuntimeError):  # it has no storage, which DLPack reports
        return not tensor.untyped_storage().nbytes()
    return False


def _host_view(x: Any, writable: bool) -> Array:
    view = _tensor_view(x) if is_torch(x) else np.from_dlpack(x)
    if writable and not view.flags.writeable:
        raise TypeError(NOT_WRITABLE)
    return view


def _tensor_view(tensor: Any) -> Array:
    """View a CPU tensor of PyTorch, also one of bf16, which numpy's DLPack lacks."""
    torch = sys.modules["torch"]
    if tensor.dtype == torch.bfloat16:
        return _tensor_view(tensor.view(torch.int16)).view(bfloat16)
    view = np.from_dlpack(tensor)
    # With a DLPack older than 1.0, every view is read-only.
    return view if view.flags.writeable else tensor.numpy()


def _is_read_only(x: Any, interface: dict[str, Any] | None) -> bool:
    if interface is None:
        with _exporting(x):
            return _is_read_only_by_dlpack(x)
    return interface["data"][1]  # "data" is (address, read-only)


def _is_read_only_by_dlpack(x: Any) -> bool:
    """Read DLPack's flag, which cupy ignores.

    Before version 1.0 there was no flag, so such an array may be immutable.
    """
    signature = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)
    capsule_pointer = signature(("PyCapsule_GetPointer", ctypes.pythonapi))
    try:
        capsule = x.__dlpack__(max_version=(1, 0))
        tensor = capsule_pointer(capsule, b"dltensor_versioned")
    except (TypeError, ValueError):
        return True
    return bool(ctypes.c_uint64.from_address(tensor + FLAGS_OFFSET).value & READ_ONLY_FLAG)


def _stream_of(x: Any, interface: dict[str, Any] | None) -> int | None:
    """Return the stream on which the array's library works; None if it does not say."""
    if is_torch(x):  # its interface names no stream
        return int(sys.modules["torch"].cuda.current_stream(x.device).cuda_stream)
    return None if interface is None else interface.get("stream")


def _order_streams(cupy: Any, producer: int, consumer: int) -> None:
    """Make the stream `consumer` wait for the work that `producer` has been given so far."""
    if producer == consumer or (producer in DEFAULT_STREAMS and consumer in DEFAULT_STREAMS):
        return
    event = cupy.cuda.Event(disable_timing=True)
    cupy.cuda.runtime.eventRecord(event.ptr, producer)
    cupy.cuda.runtime.streamWaitEvent(consumer, event.ptr)
