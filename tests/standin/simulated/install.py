"""Puts the simulated GPU beneath cupy, and imports cupy."""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import PathFinder
from types import ModuleType, SimpleNamespace

from tests.cuda import emulator

from . import wheel

MAX_ADDED_DEVICES = 8


def load_cupy_into(cupy: ModuleType) -> None:
    """Run the real cupy's code in the module that is being imported, for which other threads may
    already wait.

    Raises: ImportError without the wheel or a compiler.
    """
    if problem := wheel.problem():
        raise ImportError(problem)
    folder = str(wheel.folder())
    if folder not in sys.path:
        sys.path.append(folder)
    os.environ["CUPY_ACCELERATORS"] = ""  # CUB is compiled into the wheel, for real GPUs
    os.environ["CUPY_CACHE_IN_MEMORY"] = "1"  # kernels.py keeps what was compiled
    os.environ["CUPY_CACHE_DIR"] = str(emulator.KEPT)
    _replace_cuda()

    real = PathFinder.find_spec("cupy", [folder])
    cupy.__file__ = cupy.__spec__.origin = real.origin
    cupy.__path__[:] = real.submodule_search_locations
    cupy.__loader__ = cupy.__spec__.loader = real.loader
    real.loader.exec_module(cupy)
    _complete(cupy)


def _replace_cuda() -> None:
    """Replace runtime, driver and libraries.

    cupy's compiled modules read the tables of functions when they are imported.
    """
    from . import tables

    for name, package in (("runtime", "api"), ("driver", "api"), ("nvrtc", "libs")):
        real = importlib.import_module(f"cupy_backends.cuda.{package}.{name}")
        tables.replace(real, importlib.import_module(f"{__package__}.{name}"))

    from cupy_backends.cuda import libs

    for name in ("cublas", "cusolver", "nccl"):
        library = importlib.import_module(f"{__package__}.{name}")
        sys.modules[f"{libs.__name__}.{name}"] = library
        setattr(libs, name, library)


def _complete(cupy: ModuleType) -> None:
    """Replace what cupy itself has compiled for real GPUs, and add what tests look at."""
    from hpcai.ops.gpu import libraries

    from . import arguments, by_address, calls, machine, thrust

    # A library of the real name would also be found by Numba, JAX and cupy's own runtime.
    libraries.driver = lambda: by_address.DRIVER
    libraries.nccl = lambda: by_address.NCCL
    cupy.cuda.runtime.check_status = by_address.check_status
    cupy.cuda.thrust.sort = thrust.sort
    cupy.cuda.thrust.argsort = thrust.argsort
    if not machine.DRY:
        cupy.RawModule = arguments.checking(cupy.RawModule)
        cupy.cuda.Module = arguments.checking(cupy.cuda.Module)
    cupy.copies = SimpleNamespace(made=calls.copies)
    cupy.cuda.machine = machine
    make_room_for_devices(cupy)
    _show_headers(cupy)


def _show_headers(cupy: ModuleType) -> None:
    """Answer cupy's one search for CUDA's headers.

    Other libraries in this process, such as numba-cuda, find the real ones.
    """
    from cuda import pathfinder

    from . import kernels

    find = pathfinder.find_nvidia_header_directory
    pathfinder.find_nvidia_header_directory = lambda name: str(kernels.INCLUDE)
    try:
        cupy._core.core.assemble_cupy_compiler_options(())
    finally:
        pathfinder.find_nvidia_header_directory = find


def make_room_for_devices(cupy: ModuleType) -> None:
    """cupy's pool, and each thread's table of streams, count the devices at their first use; but
    tests add devices later.
    """
    from . import machine

    devices = machine.devices
    machine.devices = max(devices, MAX_ADDED_DEVICES)
    cupy.get_default_memory_pool().used_bytes()
    cupy.cuda.get_current_stream()
    cupy.cuda.Stream.null.use()
    machine.devices = devices
