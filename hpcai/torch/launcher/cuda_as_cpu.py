"""`--cuda-as-cpu`: runs a DistributedDataParallel program for CUDA on a node without a GPU.

The node pretends to have a GPU for each of its ranks. All memory is the CPU's, but each storage
remembers the GPU on which the program believes it to be, so a move copies exactly when it would
with real GPUs. `torch.cuda.is_available()` stays False, so PyTorch switches off CUDA's autocast and
GradScaler. Streams, events, CUDA graphs and device meshes of "cuda" fail.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import inspect
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from hpcai.common import patches

CPU = torch.device("cpu")
BEFORE_CUDA_LOADER = 19
"""The priority of the function that loads saved CUDA tensors. PyTorch's own function has 20."""

FRAMEWORKS = (
    "torch",
    "hpcai",
    "accelerate",
    "transformers",
    "lightning",
    "lightning_fabric",
    "pytorch_lightning",
)
"""Packages that would start CUDA if they counted a device. They get PyTorch's own answers."""

MOVES = (
    torch.Tensor.to,
    torch.Tensor.cuda,
    torch.Tensor.cpu,
    torch.Tensor.type_as,
    torch.as_tensor,
    torch.asarray,
)
"""The functions that copy their first argument only if its device or its dtype changes."""


class _Gpus:
    """The pretended GPUs.

    Attributes:
        devices: for each GPU a CPU device, recognized by its identity.
        current: the program's current GPU.
    """

    def __init__(self) -> None:
        self.devices: dict[int, torch.device] = collections.defaultdict(lambda: torch.device("cpu"))
        self.current = 0

    def index_of(self, device: Any) -> int | None:
        """Return the GPU that a number, a string or a torch.device names; else None."""
        if type(device) is int:
            return device
        if not isinstance(device, (str, torch.device)):
            return None
        kind, _, index = str(device).partition(":")
        if kind == "cuda":
            return int(index) if index else self.current
        return next((gpu for gpu, known in list(self.devices.items()) if known is device), None)

    def select(self, device: Any) -> None:
        """Make a GPU the current one. None and negative numbers change nothing."""
        gpu = self.index_of(device)
        if gpu is not None and gpu >= 0:
            self.current = gpu

    @contextlib.contextmanager
    def selected(self, device: Any) -> Iterator[None]:
        """Make a GPU the current one within this context."""
        before = self.current
        self.select(device)
        try:
            yield
        finally:
            self.current = before


_gpus = _Gpus()


def _storage(tensor: Any) -> Any:
    """Return the storage of a dense tensor on the CPU; None for anything else."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or not tensor.is_cpu:
        return None
    try:
        return tensor.untyped_storage()
    except (RuntimeError, NotImplementedError):  # sparse, or within vmap
        return None


def _gpu_of(tensor: Any) -> int | None:
    return getattr(_storage(tensor), "pretended_gpu", None)


def _flatten(arguments: Sequence[Any]) -> Iterator[Any]:
    """Yield the arguments, with lists of tensors unpacked."""
    for argument in arguments:
        is_list = isinstance(argument, (list, tuple))
        if is_list and argument and isinstance(argument[0], torch.Tensor):
            yield from argument
        else:
            yield argument


def _place(outputs: Any, gpu: int, inputs: Sequence[Any] = ()) -> None:
    """Record that a function's outputs are on this GPU, except its inputs and their views."""
    for output in _flatten([outputs]):
        storage = _storage(output)
        if storage is not None and not any(storage is _storage(each) for each in inputs):
            storage.pretended_gpu = gpu


class _OnCpu(TorchFunctionMode):
    """Replaces CUDA devices in the arguments of PyTorch's functions, on the current thread."""

    def __torch_function__(
        self,
        func: Any,
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        """Call `func` on the CPU, and record on which pretended GPU its outputs lie."""
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            return _on_cpu(func, args, kwargs)
        if func is torch.device:
            return _device(args, kwargs)
        if func is torch._C._nn._parse_to:  # Module.to
            gpu = _target_gpu(args, kwargs)
            device, *rest = _on_cpu(func, args, kwargs)
            return (device if gpu is None else _gpus.devices[gpu], *rest)
        if func is torch.Tensor.pin_memory:
            return args[0].clone()
        if args and func in MOVES:
            return _move(func, args, kwargs)

        outputs = _on_cpu(func, args, kwargs)
        inputs = [
            each for each in _flatten([*args, *kwargs.values()]) if isinstance(each, torch.Tensor)
        ]
        gpu = _output_gpu(func, inputs, kwargs)
        if gpu is None:
            return outputs
        if isinstance(outputs, torch.device):  # Tensor.device
            return _gpus.devices[gpu]
        _place(outputs, gpu, inputs)
        return outputs


def _output_gpu(func: Any, inputs: Sequence[torch.Tensor], kwargs: Mapping[str, Any]) -> int | None:
    """Return the GPU on which a function would put its outputs; None for the CPU."""
    if kwargs.get("device") is not None:
        return _gpus.index_of(kwargs["device"])
    default = torch.utils._device.CURRENT_DEVICE
    if default is not None and func in torch.utils._device._device_constructors():
        return _gpus.index_of(default)
    return next((gpu for gpu in map(_gpu_of, inputs) if gpu is not None), None)


def _is_cuda(device: Any) -> bool:
    return type(device) is int or (
        isinstance(device, (str, torch.device)) and str(device).startswith("cuda")
    )


def _on_cpu(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call a function of PyTorch with the CPU in place of CUDA devices."""
    if func is torch.Tensor.cuda or func is torch.Tensor.pin_memory:
        return args[0]
    if func is torch.device and args and _is_cuda(args[0]):
        return CPU
    if func is torch.Tensor.to and len(args) > 1 and _is_cuda(args[1]):
        args = (args[0], CPU, *args[2:])
    elif func is torch._C._nn._parse_to and args and _is_cuda(args[0]):
        args = (CPU, *args[1:])
    if _is_cuda(kwargs.get("device")):
        kwargs = {**kwargs, "device": CPU}
    if kwargs.get("pin_memory"):
        kwargs = {**kwargs, "pin_memory": False}
    return func(*args, **kwargs)


def _device(args: Sequence[Any], kwargs: Mapping[str, Any]) -> torch.device:
    """Return what `torch.device` returns for these arguments."""
    gpu = _gpus.index_of(args[0] if args else kwargs.get("type", kwargs.get("device")))
    if gpu is None:
        return torch.device(*args, **kwargs)
    index = args[1] if len(args) > 1 else kwargs.get("index")
    return _gpus.devices[gpu if index is None else index]


def _destination(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the device or the tensor that the arguments of `to` name, if any."""
    destination = kwargs.get("device", args[0] if args else None)
    return destination if isinstance(destination, (int, str, torch.device, torch.Tensor)) else None


def _target_gpu(args: Sequence[Any], kwargs: Mapping[str, Any]) -> int | None:
    """Return the GPU that the arguments of `to` name; None if they name none."""
    destination = _destination(args, kwargs)
    if isinstance(destination, torch.Tensor):
        return _gpu_of(destination)
    return _gpus.index_of(destination)


def _move(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Call one of MOVES, and copy if the tensor changes its pretended device."""
    source, *options = args
    origin = _gpu_of(source)
    if _destination(options, kwargs) is not None:
        gpu = _target_gpu(options, kwargs)
    elif func is torch.Tensor.cuda:
        gpu = _gpus.current
    elif func is torch.Tensor.cpu:
        gpu = None
    else:
        gpu = origin
    moved = _on_cpu(func, args, kwargs)
    storage = _storage(moved)
    if storage is None:
        return moved
    # A tensor made from a numpy array may share the array's memory.
    is_alias = storage is _storage(source) or not isinstance(source, torch.Tensor)
    if is_alias and gpu != origin:
        moved = moved.clone()
    if gpu is not None:
        _place(moved, gpu)
    return moved


def install(count: int) -> None:
    """Keep all tensors on the CPU from now on. count: the number of GPUs to pretend.

    Raises: LaunchError if PyTorch lacks a name that this needs.
    """
    # torch.compile needs another function for each name
    patches.apply(
        "pretended GPUs",
        set_device=lambda _: lambda device: _gpus.select(device),
        current_device=lambda _: lambda: _gpus.current,
        device_count=_for_program(lambda: count),
        synchronize=lambda _: lambda device=None: None,
        reset_peak_memory_stats=lambda _: lambda device=None: None,
        __init__=lambda _: lambda self, device: setattr(self, "idx", device),
        __enter__=lambda _: _enter_device,
        __exit__=lambda _: lambda self, *error: _gpus.select(self.prev_idx),
    )
    patches.apply(
        "pretended accelerators",
        device_count=_for_program(lambda: count),
        current_accelerator=_for_program(
            lambda check_available=False: _gpus.devices[_gpus.current]
        ),
        current_device_index=_for_program(lambda: _gpus.current),
        set_device_index=_for_program(_gpus.select),
        device_index=_for_program(_gpus.selected),
        synchronize=_for_program(lambda device=None: None),
    )
    patches.apply(
        "pretended GPUs in arguments",
        __init__=lambda original: _ignoring_arguments(original, "device_ids", "output_device"),
        init_process_group=lambda original: _ignoring_arguments(original, "device_id"),
        _get_restore_location=_by_name,
    )
    patches.apply("pretended GPUs on threads", _bootstrap_inner=_entering_mode)
    # The second function tags storages for saving; None leaves that to PyTorch.
    torch.serialization.register_package(BEFORE_CUDA_LOADER, lambda storage: None, _restore)
    _OnCpu().__enter__()  # never exited: the mode lasts as long as the process


def _enter_device(context: Any) -> None:
    context.prev_idx = _gpus.current
    _gpus.select(context.idx)


def _entering_mode(bootstrap: Callable[..., None]) -> Callable[..., None]:
    """Replace devices on the program's threads too, such as one that prefetches batches."""

    def bootstrap_on_cpu(thread: threading.Thread) -> None:
        mode = contextlib.nullcontext() if thread.name.startswith("hpcai") else _OnCpu()
        with mode:
            bootstrap(thread)

    return bootstrap_on_cpu


def _for_program(override: Callable[..., Any]) -> Callable[[Any], Any]:
    """Return a replacer by which all callers but FRAMEWORKS get this function."""

    def replace(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original, updated=())
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
            function = original if package in FRAMEWORKS else override
            return function(*args, **kwargs)

        return wrapper

    return replace


def _restore(storage: Any, location: str) -> Any:
    """Let `torch.load` read a CUDA tensor's storage. None leaves others to PyTorch."""
    gpu = _gpus.index_of(location)
    if gpu is None:
        return None
    storage.pretended_gpu = gpu
    return storage


def _by_name(restore_location: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Let `torch.load` accept a pretended GPU as `map_location`."""

    def by_name(map_location: Any) -> Any:
        gpu = _gpus.index_of(map_location)
        return restore_location(map_location if gpu is None else f"cuda:{gpu}")

    return by_name


def _ignoring_arguments(function: Callable[..., Any], *names: str) -> Any:
    """Return the function, changed to pass None for these arguments."""
    signature = inspect.signature(function)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(*args, **kwargs)
        bound.arguments.update(dict.fromkeys(names))
        return function(*bound.args, **bound.kwargs)

    return wrapper
