"""What NVIDIA's compiler makes of the CUDA kernels, which needs no GPU: whether registers suffice,
and how wide loads are.

NVRTC compiles, as for cupy. Machine code for further architectures comes from the same PTX if the
CUDA toolkit is here, whose ptxas must not be older than NVRTC; else NVRTC compiles for each, which
takes twice as long.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.util
import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.ops.gpu import compiled
from tests.cuda.emulator import CUDA

WIDE = r"\.global(?:\.nc|\.wb)?\.(?:v4\.[fbu]32|v2\.[fbu]64)"


class Made(NamedTuple):
    """What a compiler made of a file."""

    ptx: dict[str, str]
    """Kernel -> its PTX."""
    spilled: dict[int, dict[str, int]]
    """Architecture -> kernel -> bytes of registers that did not fit, and of arrays that were not
    held in registers.
    """


def nvrtc_library(volta: bool = False) -> Path | None:
    """NVRTC of PyPI's nvidia-cuda-nvrtc.

    volta: of nvidia-cuda-nvrtc-cu12 only, since CUDA 13 cannot compile for sm_70.
    """
    for package in ("nvidia.cuda_nvrtc",) if volta else ("nvidia.cu13", "nvidia.cuda_nvrtc"):
        actual = importlib.util.find_spec(package) if importlib.util.find_spec("nvidia") else None
        for folder in actual.submodule_search_locations or [] if actual else []:
            return next(Path(folder).glob("lib/libnvrtc.so.*"), None)
    return None


def made(file: str, architectures: Sequence[int]) -> Made:
    """Compile a file of kernels/cuda for each architecture, the oldest first."""
    if len(architectures) == 1:
        ptx, log = _compiled(file, f"sm_{architectures[0]}")
        return Made(_by_kernel(ptx), {architectures[0]: _spilled(log)})
    ptx, _ = _compiled(file, f"compute_{architectures[0]}")
    logs = {one: _assembled(ptx, one) or _compiled(file, f"sm_{one}")[1] for one in architectures}
    return Made(_by_kernel(ptx), {one: _spilled(log) for one, log in logs.items()})


def wide(ptx: str) -> tuple[int, int]:
    """The numbers of loads and stores of 16 bytes in the device's memory."""
    return len(re.findall(rf"ld{WIDE}", ptx)), len(re.findall(rf"st{WIDE}", ptx))


@functools.cache
def _nvrtc(volta: bool) -> ctypes.CDLL:
    library = nvrtc_library(volta)
    assert library, "nvidia-cuda-nvrtc is not installed"
    for builtins in library.parent.glob("libnvrtc-builtins.so.*"):
        ctypes.CDLL(str(builtins))  # else it is looked for elsewhere
    return ctypes.CDLL(str(library))


def _compiled(file: str, target: str) -> tuple[str, str]:
    """PTX, and what was said about the machine code if the target is a real architecture."""
    nvrtc = _nvrtc(target.endswith("_70"))
    program = ctypes.c_void_p()
    options = [
        option.encode()
        for option in (*compiled.options(file), f"-arch={target}", "--ptxas-options=-v")
    ]
    nvrtc.nvrtcCreateProgram(
        ctypes.byref(program), (CUDA / file).read_bytes(), file.encode(), 0, None, None
    )
    failed = nvrtc.nvrtcCompileProgram(
        program, len(options), (ctypes.c_char_p * len(options))(*options)
    )
    logs = _text(nvrtc, "ProgramLog", program)
    assert not failed, logs
    assert "warning" not in re.sub(r".*Architectures prior to .* are deprecated.*", "", logs), logs
    return _text(nvrtc, "PTX", program), logs


def _assembled(ptx: str, architecture: int) -> str:
    """What ptxas says about the machine code; nothing if it is not here, or too old."""
    if not shutil.which("ptxas"):
        return ""
    command = ["ptxas", "-v", f"-arch=sm_{architecture}", "-o", "/dev/null", "/dev/stdin"]
    done = subprocess.run(
        command, input=ptx, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    if "Unsupported .version" in done.stdout:
        return ""
    assert done.returncode == 0, done.stdout
    return done.stdout


def _text(nvrtc: ctypes.CDLL, kind: str, program: ctypes.c_void_p) -> str:
    size = ctypes.c_size_t()
    getattr(nvrtc, f"nvrtcGet{kind}Size")(program, ctypes.byref(size))
    held = ctypes.create_string_buffer(size.value)
    getattr(nvrtc, f"nvrtcGet{kind}")(program, held)
    return held.value.decode()


def _by_kernel(ptx: str) -> dict[str, str]:
    parts = re.split(r"^\.visible \.entry (\w+)", ptx, flags=re.M)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def _spilled(logs: str) -> dict[str, int]:
    about = r"entry function '(\w+)'.*?\n.*?(\d+) bytes stack frame, (\d+) bytes spill stores, (\d+) bytes"
    return {name: sum(map(int, numbers)) for name, *numbers in re.findall(about, logs, re.S)}
