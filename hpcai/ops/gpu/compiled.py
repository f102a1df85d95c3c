"""Compiles the CUDA kernels with NVRTC where they run, once per node, and caches them on disk.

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
"""Files compiled with fused multiply-add: they are compute-bound, and need not match the CPU."""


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
    capability = xp.cuda.Device(device).compute_capability
    return _module(xp, file, capability).get_function(name).kernel


@functools.cache
def _module(xp: Any, file: str, capability: str) -> Any:
    """Load the compiled code of a file, and compile it first if it is not cached."""
    folder = source_folder()
    flags = options(file)
    headers = [
        path.read_bytes()
        for part in ("include", "cuda")
        for path in sorted((folder / part).rglob("*.hpp"))
    ]
    source = (folder / "cuda" / file).read_text()
    cache_key = repr((capability, xp.cuda.nvrtc.getVersion(), flags, source, headers)).encode()
    digest = hashlib.sha256(cache_key).hexdigest()[:24]
    stem = Path(file).stem
    cache_folder = Path(os.environ.get("CUPY_CACHE_DIR") or "~/.cupy/kernel_cache").expanduser()
    cubin = cache_folder / f"hpcai-{stem}-{digest}.cubin"

    def compile_source() -> bytes:
        # cupy returns (binary, mapping of mangled names).
        return xp.cuda.compiler.compile_using_nvrtc(source, flags, filename=file)[0]

    if not cubin.exists():
        with node_disk.compile_lock(f"nvrtc-{stem}"):
            cubin = _find_or_compile(cubin, compile_source)
    return xp.RawModule(path=str(cubin))


def _find_or_compile(preferred: Path, compile_source: Callable[[], bytes]) -> Path:
    """Return the file of the compiled code.

    That is `preferred`, or a file on the node's disk if the home folder is read-only or full.
    """
    candidates = [preferred]
    if scratch := node_disk.scratch_folder():
        candidates.append(scratch / "nvrtc" / preferred.name)
    for cubin in candidates:
        if cubin.exists():  # another rank of the node has compiled it meanwhile
            return cubin
    binary = compile_source()
    for cubin in candidates:
        with contextlib.suppress(OSError):
            _write(cubin, binary)
            return cubin
    cubin = Path(_folder_of_process().name) / preferred.name
    _write(cubin, binary)
    return cubin


@functools.cache
def _folder_of_process() -> tempfile.TemporaryDirectory[str]:
    """Return a temporary folder, which the cache keeps alive until the process ends."""
    return tempfile.TemporaryDirectory(prefix="hpcai-kernels-")


def _write(path: Path, binary: bytes) -> None:
    """Write a file atomically, since other ranks may write it at the same time."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.atomic_write(path) as temporary:
        temporary.write_bytes(binary)
