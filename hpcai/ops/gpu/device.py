"""Arrays of a device, and the choice of the device. What runs there is in cuda.py, which is loaded at the first such array."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

import numpy as np

from hpcai.core.text import counted, one_line
from hpcai.core.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.ops.shapes import Rule, described

PEER_ACCESS_ALREADY_ENABLED = 704
"""cudaErrorPeerAccessAlreadyEnabled."""

BF16_NUMPY = "2.1.2"
"""The oldest numpy with which cupy supports bfloat16."""


def check_array(title: str, rule: Rule, x: Any) -> tuple[np.dtype, tuple[int, ...]]:
    """Check the memory of an array that is not numpy's, and return its dtype and shape. Raises: TypeError if it is no array."""
    if namespace(x) is np:
        raise TypeError(f"{title} wants {rule.name} as a numpy array, got {described(x)}")
    whole, aligned = x.flags.c_contiguous or rule.strided, x.data.ptr % x.itemsize == 0
    if not (whole and aligned):
        raise ValueError(
            f"{title} wants {rule.name} contiguous and aligned, got an array of {x.dtype}{list(x.shape)} on a device, which is "
            f"not {'aligned' if whole else 'contiguous'}; pass a copy"
        )
    return x.dtype, x.shape


def implementation_for(
    verb: Callable[..., Any], names: Sequence[str], arrays: Sequence[Array | None]
) -> Callable[..., Any] | None:
    """Return the function that runs a verb on these arrays if they lie on a device; None for arrays of numpy.

    Raises: TypeError if only some lie on a device.
    """
    found = {name: namespace(x) for name, x in zip(names, arrays, strict=True) if x is not None}
    if all(xp is np for xp in found.values()):
        return None
    if host := [name for name, xp in found.items() if xp is np]:
        raise TypeError(
            f"{verb.__name__} wants all arrays on one device, got {host[0]} in the host's memory; pass cupy.asarray of it"
        )
    function: Callable[..., Any] = import_module("hpcai.ops.gpu.dispatch").implementation(verb)
    return function


def overlap(x: Array, y: Array) -> bool:
    """Return whether two arrays may share memory."""
    xp = namespace(x)
    return xp is namespace(y) and bool(xp.may_share_memory(x, y))


def address(x: Array) -> int:
    """Return the address of the array's first byte, in the host's memory or on its device."""
    return x.__array_interface__["data"][0] if namespace(x) is np else x.data.ptr  # type: ignore[attr-defined]


def gpu(local_rank: int) -> Any:
    """Return cupy, for a rank that trains on a GPU.

    The rank's device becomes the current one: the visible devices in turn, by the rank's number on its node. So nothing may have
    been allocated on a device before. CUDA_VISIBLE_DEVICES is not changed.
    Raises: UsageError, with the reason, if there is no GPU that works.
    """
    try:
        cupy = import_module("hpcai.ops.gpu.dispatch").library
    except ImportError as error:
        raise UsageError(
            f"cupy cannot be imported ({one_line(error)}); pip install 'cupy-cuda13x[ctk]', or cupy-cuda12x for older drivers"
        ) from None
    runtime = cupy.cuda.runtime
    driver, built = (version() // 1000 for version in (runtime.driverGetVersion, runtime.runtimeGetVersion))
    if not driver:
        raise UsageError("there is no NVIDIA driver on this node")
    if driver < built:
        raise UsageError(
            f"cupy is built for CUDA {built}, but this node's driver is for CUDA {driver}; pip install 'cupy-cuda{driver}x[ctk]'"
        )
    try:
        count = runtime.getDeviceCount()
        cupy.cuda.Device(local_rank % count).use()
        one, capability = cupy.zeros(1), int(cupy.cuda.Device().compute_capability)
    except MemoryError as error:
        raise UsageError(f"expected free memory on the GPU, got none ({one_line(error)}); nvidia-smi lists its users") from None
    except (runtime.CUDARuntimeError, ZeroDivisionError) as error:
        raise UsageError(f"no GPU can be used ({one_line(error)}); is $CUDA_VISIBLE_DEVICES right?") from None
    if built >= 13 and capability < 75:
        raise UsageError(
            f"expected a GPU of compute capability 7.5 or later for CUDA {built}, got {capability / 10:.1f}; "
            f"pip uninstall cupy-cuda{built}x, then pip install 'cupy-cuda12x[ctk]'"
        )
    try:
        cupy.add(one, 1)
    except Exception as error:  # libraries or headers of CUDA that are not there, each by an error of its own kind
        raise UsageError(
            f"cupy cannot compile ({one_line(error)}); pip install 'cupy-cuda{built}x[ctk]' brings what it needs"
        ) from None
    return cupy


def bf16_problem() -> str:
    """Return why cupy does not support bfloat16 in this environment; empty if it does."""
    if np.lib.NumpyVersion(np.__version__) >= BF16_NUMPY:
        return ""
    return f"expected numpy {BF16_NUMPY} or later for bf16 on GPUs, got {np.__version__}; pip install 'numpy>={BF16_NUMPY}'"


def enable_peer_access(xp: Any, peer: int) -> bool:
    """Let kernels on the current GPU address the memory of GPU `peer`. Return False if the hardware cannot."""
    runtime, current = xp.cuda.runtime, xp.cuda.get_device_id()
    if peer == current:
        return True
    if not runtime.deviceCanAccessPeer(current, peer):
        return False
    try:
        runtime.deviceEnablePeerAccess(peer)
    except runtime.CUDARuntimeError as error:
        if error.status != PEER_ACCESS_ALREADY_ENABLED:
            raise
    return True


def use_device_of(x: Array) -> None:
    """Make the device of `x` the one on which this thread makes arrays; each thread begins with the first device."""
    if namespace(x) is not np:
        x.device.use()  # type: ignore[attr-defined]


def synchronize(x: Array) -> None:
    """Wait until the device of `x` has done all its work, as before a time is taken."""
    if namespace(x) is not np:
        x.device.synchronize()  # type: ignore[attr-defined]


def free_bytes(xp: Any) -> int:
    """Return the bytes that are free on the current device of a library other than numpy."""
    free: int = xp.cuda.Device().mem_info[0]
    return free


def describe(xp: Any) -> str:
    """Name the device that arrays of this library are made on; empty for the host.

    >>> describe(np)
    ''
    """
    if xp is np:
        return ""
    device = xp.cuda.Device()
    name = xp.cuda.runtime.getDeviceProperties(device.id)["name"].decode()
    return f"{name}, device {device.id} of {counted(xp.cuda.runtime.getDeviceCount(), 'device')}"


# The fold of all ranks' arrays on a device. On CPUs kernels do it, which know where the arrays lie (hpcai/fold_ranks.hpp).


def fold_ranks_into(targets: Sequence[Array], sources: Sequence[Array], op: str, divisor: int) -> None:
    """Each of targets = (sources[0] OP sources[1] OP ...) / divisor, in this order.

    Arrays have one dimension, one length and one dtype, and may be the same ones. 16-bit values are folded in f32 and rounded
    once. Cost: reads each source and writes each target once.
    """
    importlib.import_module("hpcai.ops.gpu.dispatch").KERNELS["fold_ranks_into"](targets, sources, op, divisor)
