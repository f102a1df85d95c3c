"""Runs the text of CUDA kernels on the CPU, through the host's C++ compiler; emulator.hpp says how.

    module = compiled([CUDA / "fold.cu"])
    module.launch("fold_sum_f32", 4, 256, [acc, x, n], seed=1)

An argument is an array of numpy (its address is passed), an address or other integer of 64 bits as
an int, or a scalar of numpy of just the parameter's type, as for cupy's RawKernel. What was
compiled is kept in build/emulated.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
import re
import shutil
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from tests.support.kernels import pages

ROOT = Path(__file__).parents[2]
CUDA = ROOT / "kernels/cuda"
INCLUDE = ROOT / "kernels/include"
HEADER = Path(__file__).with_name("emulator.hpp")
KEPT = ROOT / "build/emulated"
COMPILER = shutil.which(os.environ.get("CXX", "c++"))
ALIGNED = ("-fsanitize=alignment", "-fno-sanitize-recover=alignment")
FLAGS = (
    "-std=c++17",
    "-O1",
    "-fPIC",
    "-ffp-contract=off",
    "-fno-gnu-unique",
    "-fvisibility=hidden",
    "-w",
    *ALIGNED,
)
ENTRY = re.compile(r"__attribute__\(\(emulated_kernel\)\)\s*void\s+(\w+)\s*\(")
EXPORTS = """
extern "C" __attribute__((visibility("default"))) const emulated::Row emulated_rows[] = {{{rows} {{}}}};
extern "C" __attribute__((visibility("default"))) const char* emulated_launch(const emulated::Launch* launch) {{
    return {launcher}(*launch);
}}
"""

_one_launch = threading.Lock()


class _Row(ctypes.Structure):
    _fields_ = (
        ("name", ctypes.c_char_p),
        ("kinds", ctypes.c_char_p),
        ("sizes", ctypes.POINTER(ctypes.c_uint)),
        ("run", ctypes.c_void_p),
    )


class Span(ctypes.Structure):
    """Memory that is closed to the host, and that a kernel may use."""

    _fields_ = ("begin", ctypes.c_void_p), ("bytes", ctypes.c_size_t), ("is_open", ctypes.c_bool)


class _Launch(ctypes.Structure):
    _fields_ = (
        ("row", ctypes.c_void_p),
        ("grid", ctypes.c_uint * 3),
        ("block", ctypes.c_uint * 3),
        ("arguments", ctypes.POINTER(ctypes.c_char_p)),
        ("seed", ctypes.c_uint64),
        ("spans", ctypes.POINTER(Span)),
        ("span_count", ctypes.c_size_t),
    )


class Kernel(NamedTuple):
    """row: the address of its entry in the library.

    parameters: of each its kind, such as "P" or "f", and its bytes.
    """

    row: int
    parameters: list[tuple[str, int]]


class Module:
    """Kernels by name; see `compiled`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._library = ctypes.CDLL(str(path))
        self._launch = self._library.emulated_launch
        self._launch.restype = ctypes.c_char_p
        self.kernels: dict[str, Kernel] = {}
        row = _Row.in_dll(self._library, "emulated_rows")
        while row.name:
            parameters = [(kind, row.sizes[i]) for i, kind in enumerate(row.kinds.decode())]
            self.kernels[row.name.decode()] = Kernel(ctypes.addressof(row), parameters)
            row = _Row.from_address(ctypes.addressof(row) + ctypes.sizeof(row))

    def launch(
        self,
        name: str,
        grid: Any,
        block: Any,
        arguments: Sequence[Any],
        shared_bytes: int = 0,
        seed: int = 0,
    ) -> None:
        """Run grid x block threads of kernel `name`.

        Raises RuntimeError where a GPU would hang or compute anything.
        """
        if shared_bytes:
            raise ValueError("the emulator has only shared memory of fixed size")
        self.run(
            name,
            _three(grid),
            _three(block),
            packed(name, self.kernels[name].parameters, arguments),
            seed,
        )

    def run(
        self,
        name: str,
        grid: Any,
        block: Any,
        values: Sequence[bytes],
        seed: int,
        spans: Any = None,
    ) -> None:
        """Launch with three dimensions each, and the bytes of the arguments.

        spans: a ctypes array of Span.
        """
        addresses = (ctypes.c_char_p * len(values))(*values)
        launch = _Launch(
            self.kernels[name].row, grid, block, addresses, seed, spans, len(spans or ())
        )
        with _one_launch:
            failed = self._launch(ctypes.byref(launch))
        if failed:
            raise RuntimeError(f"{name}: {failed.decode()}")


def compiled(files: Sequence[Path], macros: Mapping[str, str] | None = None) -> Module:
    """The kernels of these files, compiled with these macros."""
    return compiled_text(
        "".join(f'#include "{file}"\n' for file in files), tuple((macros or {}).items())
    )


@functools.cache
def compiled_text(
    text: str, macros: tuple[tuple[str, str], ...] = (), include: tuple[Path, ...] = (INCLUDE, CUDA)
) -> Module:
    """The kernels of this text. Its headers are looked for in `include`."""
    assert COMPILER, "the emulator needs a C++ compiler"
    flags = [
        *FLAGS,
        *(f"-D{name}={value}" for name, value in macros),
        *(f"-I{folder}" for folder in include),
        f"-include{HEADER}",
    ]
    text = subprocess.run(
        [COMPILER, *flags, "-E", "-P", "-xc++", "-"],
        input=text,
        text=True,
        check=True,
        stdout=subprocess.PIPE,
    ).stdout
    text += exports({name: name for name in ENTRY.findall(text)}, "emulated::launch_on_fibers")
    return Module(built(text, (*FLAGS, "-shared", "-xc++-cpp-output")))


def exports(kernels: Mapping[str, str], launcher: str) -> str:
    """Return the text through which a Module finds kernels. kernels: C++ expressions by name."""
    rows = "".join(
        f'emulated::Entry<&::{kernel}>::row("{name}"), ' for name, kernel in kernels.items()
    )
    return EXPORTS.format(rows=rows, launcher=launcher)


def built(text: str, flags: Sequence[str]) -> Path:
    """Return the library of a text that includes no header of the project."""
    return kept((text, flags), ".so", lambda path: compile_into(path, text, flags))


def compile_into(path: Path, text: str, flags: Sequence[str]) -> None:
    """Compile a text.

    Raises: RuntimeError with the compiler's message; the text is then kept beside `path`.
    """
    done = subprocess.run(
        [str(COMPILER), *flags, "-", "-o", str(path)], input=text, text=True, capture_output=True
    )
    if done.returncode:
        path.with_suffix(".failed").write_text(text)
        raise RuntimeError(
            f"the host's compiler refuses {path.with_suffix('.failed')}:\n{done.stderr[:4000]}"
        )


def digest(content: object) -> str:
    return hashlib.sha256(repr((content, COMPILER)).encode()).hexdigest()[:24]


def kept(content: object, suffix: str, make: Callable[[Path], None]) -> Path:
    """Return the file that `make` writes for this content.

    Of the processes and threads that need it, one makes it.
    """
    path = KEPT / (digest(content) + suffix)
    if not path.exists():
        KEPT.mkdir(parents=True, exist_ok=True)
        with path.with_suffix(".lock").open("w") as lock, pages.locked(lock.fileno()):
            if not path.exists():
                temporary = path.with_suffix(f".{os.getpid()}")
                make(temporary)
                temporary.replace(path)
    return path


def _three(size: Any) -> tuple[int, ...]:
    given = (size,) if isinstance(size, int) else tuple(size)
    return (*given, 1, 1)[:3]


def packed(
    name: str, parameters: Sequence[tuple[str, int]], arguments: Sequence[Any]
) -> list[bytes]:
    """Return the bytes of the arguments.

    Raises: TypeError unless each has just its parameter's type.
    """
    if len(arguments) != len(parameters):
        raise TypeError(f"{name} takes {len(parameters)} arguments, got {len(arguments)}")
    values = []
    for place, ((kind, size), argument) in enumerate(zip(parameters, arguments, strict=True)):
        value = _bytes_of(argument, kind)
        if value is None or len(value) != size:
            raise TypeError(
                f"{name}: expected argument {place} of kind {kind}{size}, got {argument!r:.60}"
            )
        values.append(value)
    return values


def _bytes_of(argument: Any, kind: str) -> bytes | None:
    if isinstance(argument, (np.ndarray, np.generic)) and kind == "V":
        return argument.tobytes()
    if isinstance(argument, np.ndarray) and kind == "P":
        argument = argument.__array_interface__["data"][0]
    if type(argument) is int and kind in "Piu":
        return np.uint64(argument % (1 << 64)).tobytes()
    if type(argument) in (float, bool):
        argument = np.array(argument)[()]
    if isinstance(argument, np.generic) and argument.dtype.kind in ("iu" if kind == "P" else kind):
        return argument.tobytes()
    return None
