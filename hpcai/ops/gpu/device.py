"""GPU arrays, and the choice of a rank's GPU.

This module works without cupy; it imports dispatch.py only when a GPU is used.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from hpcai.common.text import counted, one_line
from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.ops.gpu.memory import address as address
from hpcai.ops.gpu.memory import enable_peer_access as enable_peer_access
from hpcai.ops.shapes import Rule, describe_argument

CUDA_12_ADVICE = "for CUDA 12, install hpcai with the extra cuda12 in a new environment"
"""In the same one, the two builds of cupy, NCCL and cuDNN would overwrite each other's files."""

BF16_NUMPY = "2.1.2"
"""The oldest numpy with which cupy supports bfloat16."""

HOST_ONLY = {f"hpcai.ops.{name}" for name in ("generation", "lossless", "packed", "sparse")}
"""The modules whose operations run on CPUs only."""


def check_array(title: str, rule: Rule, x: Any) -> tuple[np.dtype, tuple[int, ...]]:
    """Check the memory of an array that is not numpy's, and return its dtype and shape.

    Raises: TypeError if it is not an array.
    """
    if namespace(x) is np:
        raise TypeError(
            f"{title}: expected {rule.name} as a numpy array, got {describe_argument(x)}"
        )
    contiguous = x.flags.c_contiguous or rule.strided
    aligned = x.data.ptr % x.itemsize == 0
    if not (contiguous and aligned):
        missing = "aligned" if contiguous else "contiguous"
        raise ValueError(
            f"{title}: expected {rule.name} to be contiguous and aligned, got an array of "
            f"{x.dtype}{list(x.shape)} on a device, which is not {missing}; pass a copy"
        )
    return x.dtype, x.shape


def implementation_for(
    operation: Callable[..., Any], rules: Sequence[Rule], args: Sequence[Any]
) -> Callable[..., Any] | None:
    """Return the function that runs an operation on GPU arrays; None for numpy arrays.

    Raises: TypeError if only some arrays are on a GPU, or the operation runs on CPUs only.
    """
    given = [rule for rule in rules if args[rule.position] is not None]
    on_host = [rule.name for rule in given if namespace(args[rule.position]) is np]
    if len(on_host) == len(given):
        return None
    if on_host:
        raise TypeError(
            f"{operation.__name__}: expected all arrays on one device, got {on_host[0]} in the "
            "host's memory; pass cupy.asarray of it"
        )
    if operation.__module__ in HOST_ONLY:
        raise TypeError(
            f"{operation.__name__}: expected numpy arrays, got arrays on a device; pass "
            "cupy.asnumpy of them"
        )
    from hpcai.ops.gpu.dispatch import implementation

    return implementation(operation, args[given[0].position].dtype)


def overlap(x: Array, y: Array) -> bool:
    """Return whether two arrays may share memory."""
    xp = namespace(x)
    return xp is namespace(y) and bool(xp.may_share_memory(x, y))


def import_cupy() -> Any:
    """Return cupy. Raises: UsageError if it cannot be imported."""
    if "cupy" not in sys.modules and importlib.util.find_spec("cupy"):
        from hpcai.ops.gpu.compiled import cache_folder

        os.environ["CUPY_CACHE_DIR"] = str(cache_folder())  # cupy fails unless it can write there
    try:
        from hpcai.ops.gpu.dispatch import library
    except (ImportError, OSError) as error:
        raise UsageError(
            f"cupy cannot be imported ({one_line(error)}); pip install 'cupy-cuda13x[ctk]', or "
            "'cupy-cuda12x[ctk]' if the driver or PyTorch is for CUDA 12"
        ) from None
    return library


def gpu(local_rank: int) -> Any:
    """Select this rank's GPU, check that it works, and return the module cupy.

    Side effects: the GPU becomes this thread's current device, its CUDA context is created, and one
    small kernel is compiled and run. CUDA_VISIBLE_DEVICES is not changed.

    Ranks take the visible devices round-robin, by `local_rank`, their number on the node. Nothing
    may have been allocated on a device before.

    Raises: UsageError, with the reason, if no GPU works.
    """
    cupy = import_cupy()
    runtime = cupy.cuda.runtime
    if runtime.is_hip:
        raise UsageError(
            "expected cupy for NVIDIA's CUDA, got cupy for AMD's ROCm, on which hpcai's kernels "
            "do not run"
        )
    driver_cuda = runtime.driverGetVersion() // 1000  # major versions of CUDA
    cupy_cuda = runtime.runtimeGetVersion() // 1000
    if not driver_cuda:
        raise UsageError("there is no NVIDIA driver on this node")
    if driver_cuda < cupy_cuda:
        raise UsageError(
            f"cupy is built for CUDA {cupy_cuda}, but this node's driver is for CUDA "
            f"{driver_cuda}; {CUDA_12_ADVICE}"
        )
    try:
        device_count = runtime.getDeviceCount()
        cupy.cuda.Device(local_rank % device_count).use()
        probe = cupy.zeros(1)  # fails if the GPU is full or cannot be used
        capability = int(cupy.cuda.Device().compute_capability)  # 75 means 7.5
    except MemoryError as error:
        raise UsageError(
            f"expected free memory on the GPU, got none ({one_line(error)}); nvidia-smi lists its "
            "users"
        ) from None
    except (runtime.CUDARuntimeError, ZeroDivisionError) as error:  # the latter: 0 devices
        raise UsageError(
            f"no GPU can be used ({one_line(error)}); is $CUDA_VISIBLE_DEVICES right?"
        ) from None
    if cupy_cuda >= 13 and capability < 75:
        raise UsageError(
            f"expected a GPU of compute capability 7.5 or later for CUDA {cupy_cuda}, got "
            f"{capability / 10:.1f}; {CUDA_12_ADVICE}"
        )
    try:
        cupy.add(probe, 1)  # only to test that cupy can compile a kernel
    except Exception as error:
        # each missing library or header of CUDA raises another type of error
        raise UsageError(
            f"cupy cannot compile ({one_line(error)}); pip install 'cupy-cuda{cupy_cuda}x[ctk]' "
            "brings what it needs"
        ) from None
    return cupy


def current_gpu() -> int:
    """Return the number of this thread's GPU; 0 also if cupy is not imported, or has no GPU."""
    try:
        return int(sys.modules["cupy"].cuda.runtime.getDevice())
    except (KeyError, AttributeError, RuntimeError):
        return 0


def chosen_streams() -> list[Any]:
    """Return this thread's streams on the GPUs that are not current, except default streams."""
    with contextlib.suppress(KeyError, AttributeError, RuntimeError):  # no cupy, or no GPU
        cuda = sys.modules["cupy"].cuda
        others = set(range(cuda.runtime.getDeviceCount())) - {cuda.get_device_id()}
        return [stream for stream in map(cuda.get_current_stream, others) if stream.device_id >= 0]
    return []


def bf16_problem() -> str:
    """Return why cupy does not support bfloat16 in this environment; empty if it does."""
    if np.lib.NumpyVersion(np.__version__) >= BF16_NUMPY:
        return ""
    return (
        f"expected numpy {BF16_NUMPY} or later for bf16 on GPUs, got {np.__version__}; pip install "
        f"'numpy>={BF16_NUMPY}'"
    )


def use_device_of(x: Array) -> None:
    """Make the device of `x` this thread's current device; a new thread starts with device 0."""
    if namespace(x) is not np:
        x.device.use()  # type: ignore[attr-defined]


def synchronize(x: Array) -> None:
    """Wait until the device of `x` has finished all its work."""
    if namespace(x) is not np:
        x.device.synchronize()  # type: ignore[attr-defined]


def free_bytes(xp: Any) -> int:
    """Return the bytes that are free on the current device of a library other than numpy."""
    free: int
    free, _total = xp.cuda.Device().mem_info
    return free


def used_bytes(xp: Any) -> int:
    """Return the bytes in use on the current GPU: their peak, since cupy's pool keeps them."""
    free, total = xp.cuda.Device().mem_info
    return int(total - free)


def describe(xp: Any) -> str:
    """Return the name of the library's current device; empty for numpy.

    >>> describe(np)
    ''
    """
    if xp is np:
        return ""
    device = xp.cuda.Device()
    name = xp.cuda.runtime.getDeviceProperties(device.id)["name"].decode()
    return f"{name}, device {device.id} of {counted(xp.cuda.runtime.getDeviceCount(), 'device')}"
