"""Runs the text of CUDA kernels on the CPU, through the host's C++ compiler; emulator.hpp says how.

    module = compiled([CUDA / "fold.cu"])
    module.launch("fold_sum_f32", 4, 256, [acc, x, n], seed=1)

An argument is an array of numpy (its address is passed), an address or other whole number of 64 bits as an int, or a scalar of numpy
of just the parameter's type, as for cupy's RawKernel. What was compiled is kept in build/emulated.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

ROOT = Path(__file__).parents[2]
CUDA, INCLUDE = ROOT / "kernels/cuda", ROOT / "kernels/include"
HEADER = Path(__file__).with_name("emulator.hpp")
KEPT = ROOT / "build/emulated"
COMPILER = shutil.which(os.environ.get("CXX", "c++"))
ALIGNED = ("-fsanitize=alignment", "-fno-sanitize-recover=alignment")
FLAGS = ("-std=c++17", "-O1", "-fPIC", "-ffp-contract=off", "-fno-gnu-unique", "-fvisibility=hidden", "-w", *ALIGNED)
ENTRY = re.compile(r"__attribute__\(\(emulated_kernel\)\)\s*void\s+(\w+)\s*\(")


class Module:
    """Kernels by name; see `compiled`."""

    def __init__(self, path: Path) -> None:
        self.path, self._library = path, ctypes.CDLL(str(path))
        self._launch = self._library.emulated_launch
        self._launch.restype = ctypes.c_char_p
        self._library.emulated_names.restype = ctypes.c_char_p
        rows = [row.split(":") for row in self._library.emulated_names().decode().split()]
        self.kernels = {name: (i, list(zip(kinds, map(int, sizes), strict=True))) for i, (name, kinds, sizes) in enumerate(rows)}

    def launch(self, name: str, grid: Any, block: Any, arguments: Sequence[Any], shared_bytes: int = 0, seed: int = 0) -> None:
        """Run grid x block threads of kernel `name`. Raises RuntimeError where a GPU would hang or compute anything."""
        if shared_bytes:
            raise ValueError("the emulator has only shared memory of fixed size")
        number, parameters = self.kernels[name]
        if len(arguments) != len(parameters):
            raise TypeError(f"{name} takes {len(parameters)} arguments, got {len(arguments)}")
        held = [
            _packed(name, i, *expected, passed) for i, (expected, passed) in enumerate(zip(parameters, arguments, strict=True))
        ]
        places = (ctypes.c_void_p * len(held))(*(ctypes.addressof(argument) for argument in held))
        dims = [(ctypes.c_uint * 3)(*(*_three(size), 1, 1)[:3]) for size in (grid, block)]
        failed = self._launch(number, *dims, places, ctypes.c_uint64(seed))
        if failed:
            raise RuntimeError(f"{name}: {failed.decode()}")


def compiled(files: Sequence[Path], macros: Mapping[str, str] | None = None) -> Module:
    """The kernels of these files, compiled with these macros."""
    return compiled_text("".join(f'#include "{file}"\n' for file in files), tuple((macros or {}).items()))


@functools.cache
def compiled_text(text: str, macros: tuple[tuple[str, str], ...] = (), include: tuple[Path, ...] = (INCLUDE, CUDA)) -> Module:
    """The kernels of this text. Its headers are looked for in `include`."""
    assert COMPILER, "the emulator needs a C++ compiler"
    flags = [
        *FLAGS,
        *(f"-D{name}={value}" for name, value in macros),
        *(f"-I{folder}" for folder in include),
        f"-include{HEADER}",
    ]
    text = subprocess.run(
        [COMPILER, *flags, "-E", "-P", "-xc++", "-"], input=text, text=True, check=True, stdout=subprocess.PIPE
    ).stdout
    names = ENTRY.findall(text)
    rows = ", ".join(f'{{"{name}", E<::{name}>::signature, E<::{name}>::sizes, E<::{name}>::run}}' for name in names)
    text += f"""
template <auto entry> using E = emulated::Entry<entry>;
static const emulated::Row emulated_rows[] = {{{rows}}};
extern "C" __attribute__((visibility("default"))) const char* emulated_launch(
    int row, const unsigned* grid, const unsigned* block, void** given, std::uint64_t seed) {{
    return emulated::launch(emulated_rows[row], grid, block, given, seed);
}}
extern "C" __attribute__((visibility("default"))) const char* emulated_names() {{
    static const std::string all = [] {{  // made once, also where several threads come first
        std::string made;
        for (const auto& row : emulated_rows) made += std::string(row.name) + ":" + row.signature + ":" + row.sizes + " ";
        return made;
    }}();
    return all.c_str();
}}
"""
    return Module(_library(text))


def _library(text: str) -> Path:
    """Compile preprocessed text, unless that has been done. Processes that need the same wait for one of them."""
    library = KEPT / f"{hashlib.sha256(repr((text, FLAGS, COMPILER)).encode()).hexdigest()[:24]}.so"
    if library.exists():
        return library
    KEPT.mkdir(parents=True, exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            temporary = library.with_suffix(f".{os.getpid()}")
            command = [str(COMPILER), *FLAGS, "-shared", "-xc++-cpp-output", "-", "-o", str(temporary)]
            subprocess.run(command, input=text, text=True, check=True)
            temporary.replace(library)
    return library


def _three(size: Any) -> tuple[int, ...]:
    return (size,) if isinstance(size, int) else tuple(size)


def _packed(name: str, place: int, kind: str, size: int, passed: Any) -> Any:
    """The bytes of one argument, of just the parameter's type: a GPU would read whatever lies there."""
    if isinstance(passed, np.ndarray) and kind == "P":
        return ctypes.c_uint64(passed.__array_interface__["data"][0])
    if type(passed) is int and size == 8 and kind in "Piu":
        return ctypes.c_uint64(passed & (1 << 64) - 1)
    if type(passed) is float and (kind, size) == ("f", 8):
        return ctypes.c_double(passed)
    if isinstance(passed, (bool, np.bool_)) and kind == "b":
        return ctypes.c_bool(bool(passed))
    if isinstance(passed, np.generic) and passed.dtype.kind == kind and passed.itemsize == size:
        return ctypes.create_string_buffer(passed.tobytes(), size)
    raise TypeError(f"{name}: expected argument {place} of kind {kind}{size}, got {passed!r:.60}")
