"""Compiles the CUDA kernels with NVRTC where they run, once per node, and caches them on disk.

They are compiled and loaded as cupy's own kernels are. But cupy's cache and its RawModule
always flush subnormal numbers to zero (cupy/cupy#9576), so a GPU would not give the CPU's bits.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import tempfile
import zlib
from pathlib import Path
from typing import Any

from hpcai.common import files, node_disk
from hpcai.common.version import PACKAGE_DIR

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
    return _module(xp, device, file).get_function(name)


@functools.cache
def _module(xp: Any, device: int, file: str) -> Any:
    module = xp.cuda.Module()
    module.load(_binary(xp, file, xp.cuda.Device(device).compute_capability))
    return module


def _binary(xp: Any, file: str, capability: str) -> bytes:
    """Return the compiled code of a file, from the cache if it is there and intact."""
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
    path = cache_folder() / f"hpcai-{stem}-{digest}.cubin.z"
    with node_disk.compile_lock(f"nvrtc-{stem}"):
        with contextlib.suppress(OSError, zlib.error):
            return zlib.decompress(path.read_bytes())
        shortened, _ = xp.cuda.compiler.compile_using_nvrtc(source, flags, filename=file)
        binary: bytes = shortened + b"\0"  # cupy takes the ELF file's last byte for a string's end
        with contextlib.suppress(OSError), files.atomic_write(path) as temporary:
            temporary.write_bytes(zlib.compress(binary))
        return binary


def cache_folder() -> Path:
    """Return cupy's folder for compiled kernels; one on the node if that is read-only or full."""
    folder = Path(os.path.expanduser(os.environ.get("CUPY_CACHE_DIR") or "~/.cupy/kernel_cache"))
    # A process on another node may have passed on its own choice.
    if folder != node_disk.private_path(folder.parent):
        with contextlib.suppress(OSError):
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=folder) as probe:
                probe.write(bytes(4096))
            return folder
    return node_disk.scratch_folder() or folder
