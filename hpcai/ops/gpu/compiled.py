"""The CUDA kernels, compiled where they run, by NVRTC, and kept on disk.

cupy.RawModule would compile text too. But it rounds subnormal numbers to zero, whatever one asks for (cupy/cupy#9576), so that a
GPU would not give the CPU's bits, and its cache does not see that a header has changed.
"""

from __future__ import annotations

import functools
import hashlib
import os
import tempfile
from pathlib import Path
from typing import Any

from hpcai.core import files
from hpcai.core.version import PACKAGE_DIR

FUSED = {"attention.cu"}
"""Files with fused multiply-add: they compute more than they load, and promise no bits."""


def source_folder() -> Path:
    """Return the folder of the kernels' text: in the installed package, else in the checkout."""
    installed = Path(PACKAGE_DIR) / "kernels"
    return installed if installed.is_dir() else Path(PACKAGE_DIR).parent / "kernels"


def options(file: str) -> tuple[str, ...]:
    """Return NVRTC's options for a file of kernels/cuda."""
    folder = source_folder()
    return "-std=c++17", f"--fmad={str(file in FUSED).lower()}", f"-I{folder / 'include'}", f"-I{folder / 'cuda'}"


@functools.cache
def kernel(xp: Any, device: int, file: str, name: str) -> Any:
    """Return a kernel of a file of kernels/cuda for the current device, whose number is `device`.

    Cost: seconds at the first use of a file on a machine.
    """
    return _module(xp, file, xp.cuda.Device(device).compute_capability).get_function(name)


@functools.cache
def _module(xp: Any, file: str, capability: str) -> Any:
    folder, given = source_folder(), options(file)
    texts = [path.read_bytes() for part in ("include", "cuda") for path in sorted((folder / part).rglob("*.hpp"))]
    text = (folder / "cuda" / file).read_text()
    known = repr((capability, xp.cuda.nvrtc.getVersion(), given, text, texts)).encode()
    name = f"hpcai-{Path(file).stem}-{hashlib.sha256(known).hexdigest()[:24]}.cubin"
    kept = Path(os.environ.get("CUPY_CACHE_DIR") or "~/.cupy/kernel_cache").expanduser() / name
    if not kept.exists():
        binary, _ = xp.cuda.compiler.compile_using_nvrtc(text, given, filename=file)
        try:
            _write(kept, binary)
        except OSError:  # a home that is read-only, or full
            kept = Path(_folder_of_process().name) / name
            _write(kept, binary)
    return xp.RawModule(path=str(kept))


@functools.cache
def _folder_of_process() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="hpcai-kernels-")


def _write(path: Path, binary: bytes) -> None:
    """Write a file that other ranks write too: threads, and processes of other hosts."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.replacing(path) as beside:
        beside.write_bytes(binary)
