"""CUDA's driver: each public function takes the place of the one in cupy.cuda.driver."""

from __future__ import annotations

import ctypes
import itertools
from pathlib import Path

from . import arguments, calls, kernels, machine, memory

MAX_THREADS = 1024
MAX_GRID = (1 << 31) - 1, 65535, 65535

_handles = itertools.count(0x5000, 16)
_seeds = itertools.count()
_binaries: dict[int, tuple[bytes, int]] = {}
_functions: dict[int, tuple[bytes, int, str]] = {}


def ctxGetCurrent() -> int:
    return 1


def ctxGetDevice() -> int:
    return machine.device()


def moduleLoad(filename: str) -> int:
    return moduleLoadData(Path(filename).read_bytes())


def moduleLoadData(image: bytes) -> int:
    handle = next(_handles)
    _binaries[handle] = image, machine.device()
    return handle


def moduleUnload(module: int) -> None:
    del _binaries[module]


def moduleGetFunction(module: int, funcname: str) -> int:
    handle = next(_handles)
    _functions[handle] = *_binaries[module], funcname
    return handle


def funcGetAttribute(attribute: int, f: int) -> int:
    """Answer cupy's one question: the most threads of a block."""
    return MAX_THREADS


def launchKernel(
    function: int,
    grid_x: int,
    grid_y: int,
    grid_z: int,
    block_x: int,
    block_y: int,
    block_z: int,
    shared_bytes: int,
    stream: int,
    addresses_of_arguments: int,
    extra: int,
    ends_with_null: bool = False,
) -> None:
    """ends_with_null: whether a null pointer follows the arguments, which shows their number."""
    binary, device, name = _functions[function]
    if device != machine.device():
        raise RuntimeError(f"CUDA_ERROR_INVALID_HANDLE: {name} was loaded on GPU {device}")
    calls.note("kernel", name)
    if machine.DRY:
        return
    grid = (grid_x, grid_y, grid_z)
    block = (block_x, block_y, block_z)
    _check_shape(name, grid, block)
    queue = machine.launch_queue(stream)
    if calls.dry:
        return
    module = kernels.compiled(binary)
    if name not in module.kernels:
        raise RuntimeError(
            f"CUDA_ERROR_NOT_FOUND: expected one of the kernels {sorted(module.kernels)}, got "
            f"{name}"
        )
    parameters = module.kernels[name].parameters
    arguments.check(name, parameters)
    addresses = (ctypes.c_void_p * len(parameters)).from_address(addresses_of_arguments)
    after_last = addresses_of_arguments + ctypes.sizeof(addresses)
    if ends_with_null and (not all(addresses) or ctypes.c_void_p.from_address(after_last).value):
        raise TypeError(f"{name}: expected {len(parameters)} arguments, got another number")
    values = [
        ctypes.string_at(address, size)
        for address, (_, size) in zip(addresses, parameters, strict=True)
    ]
    seed = next(_seeds)
    memory.follow_awareness()
    queue.give(lambda: module.run(name, grid, block, values, seed, memory.spans(queue.device)))


def _check_shape(name: str, grid: tuple[int, int, int], block: tuple[int, int, int]) -> None:
    fits_grid = all(1 <= blocks <= limit for blocks, limit in zip(grid, MAX_GRID, strict=True))
    if not fits_grid or not 1 <= block[0] * block[1] * block[2] <= MAX_THREADS:
        raise RuntimeError(
            f"CUDA_ERROR_INVALID_VALUE: {name} is launched with grid {grid} and block {block}"
        )
