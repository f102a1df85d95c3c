"""Compiles the CUDA kernels with NVRTC on the machine where they run, once a node, and caches them
on disk.

cupy.RawModule can compile source too. But it always flushes subnormal numbers to zero
(cupy/cupy#9576), so a GPU would not give the CPU's bits, and its cache does not notice a changed
header.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.core import files, node_disk
from hpcai.core.version import PACKAGE_DIR

FUSED = {"attention.cu"}
"""Files compiled with fused multiply-add: they are bound by arithmetic, and need not give the CPU's
bits.
"""


def source_folder() -> Path:
    """Return the folder of the kernels' source: in the installed package, else in the checkout."""
    installed = Path(PACKAGE_DIR) / "kernels"
    return installed if installed.is_dir() else Path(PACKAGE_DIR).parent / "kernels"


def options(file: str) -> tuple[str, ...]:
    """Return NVRTC's options for a file of kernels/cuda."""
    folder = source_folder()
    return (
        "-std=c++17",
        f"--fmad={str(file in FUSED).lower()}",
        f"-I{folder / 'include'}",
        f"-I{folder / 'cuda'}",
    )


@functools.cache
def kernel(xp: Any, device: int, file: str, name: str) -> Any:
    """Return a kernel of a file of kernels/cuda for the current device, whose number is `device`.

    Cost: seconds at the first use of a file on a machine.
    """
    # of this device
    return _module(xp, file, xp.cuda.Device(device).compute_capability).get_function(name).kernel


@functools.cache
def _module(xp: Any, file: str, capability: str) -> Any:
    folder = source_folder()
    flags = options(file)
    headers = [
        path.read_bytes()
        for part in ("include", "cuda")
        for path in sorted((folder / part).rglob("*.hpp"))
    ]
    source = (folder / "cuda" / file).read_text()
    cache_key = repr((capability, xp.cuda.nvrtc.getVersion(), flags, source, headers)).encode()
    name = f"hpcai-{Path(file).stem}-{hashlib.sha256(cache_key).hexdigest()[:24]}.cubin"
    cubin = Path(os.environ.get("CUPY_CACHE_DIR") or "~/.cupy/kernel_cache").expanduser() / name
    if not cubin.exists():
        with node_disk.turn_to_compile(f"nvrtc-{Path(file).stem}"):
            cubin = _find_or_compile(
                cubin, lambda: xp.cuda.compiler.compile_using_nvrtc(source, flags, filename=file)[0]
            )
    return xp.RawModule(path=str(cubin))


def _find_or_compile(preferred: Path, compile_source: Callable[[], bytes]) -> Path:
    """Return the file of the compiled code: `preferred`, or one on the node's disk if the home is
    read-only or full.
    """
    places = [preferred]
    if scratch := node_disk.scratch_folder():
        places.append(scratch / "nvrtc" / preferred.name)
    for cubin in places:
        if cubin.exists():  # another rank of the node had its turn first
            return cubin
    binary = compile_source()
    for cubin in places:
        with contextlib.suppress(OSError):
            _write(cubin, binary)
            return cubin
    cubin = Path(_folder_of_process().name) / preferred.name
    _write(cubin, binary)
    return cubin


@functools.cache
def _folder_of_process() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="hpcai-kernels-")


def _write(path: Path, binary: bytes) -> None:
    """Write a file atomically: other ranks, as threads or on other hosts, may write the same file."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.replacing(path) as temporary:
        temporary.write_bytes(binary)
