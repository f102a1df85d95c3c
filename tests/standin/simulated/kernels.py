"""Compiles CUDA source for the emulator of tests/cuda, with the host's compiler.

hpcai's kernels are compiled as in their own tests. What cupy compiles, its own kernels and its
users', needs cupy's headers, which are precompiled. Libraries are kept under a hash of their
content, so checkouts can share build/emulated.
"""

from __future__ import annotations

import functools
import json
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.cuda import emulator

from . import wheel

INCLUDE = Path(__file__).with_name("include")

FLAGS = (
    *(
        "-std=c++17",
        "-O0",
        "-pipe",
        "-w",
        "-fPIC",
        "-fpermissive",
        "-fno-strict-aliasing",
        "-ffp-contract=off",
    ),
    *(
        "-fno-gnu-unique",
        "-fvisibility=hidden",
        "-fno-exceptions",
        "-fno-rtti",
        "-ftoplevel-reorder",
    ),
)
"""For the time of compiling: tests run each of cupy's kernels on few elements."""

KERNEL = re.compile(r"__global__\s+void\s+(?:__launch_bounds__\([^)]*\)\s*)?(\w+)\s*\(")
BARRIER = re.compile(r"__syncthreads|__syncwarp|__shfl|__ballot|__any_sync|__reduce_")
DYNAMIC_SHARED_MEMORY = re.compile(r"extern\s+(__shared__[^;\[]*)\[\]")


class Program(NamedTuple):
    """What NVRTC was given. templates: the instances of kernel templates that were asked for."""

    source: str
    options: list[str]
    templates: list[str]

    @classmethod
    def from_binary(cls, binary: bytes) -> Program:
        return cls(*json.loads(binary.removesuffix(b"\0")))

    def binary(self) -> bytes:
        return json.dumps(self).encode()

    def lowered_name(self, template: str) -> str:
        return f"template{self.templates.index(template)}"

    def values_of(self, flag: str) -> list[str]:
        return [option.removeprefix(flag) for option in self.options if option.startswith(flag)]


@functools.cache
def compiled(binary: bytes) -> emulator.Module:
    """Return the kernels of a binary of nvrtc.py."""
    program = Program.from_binary(binary)
    is_by_cupy = "-ftz=true" in program.options  # which cupy always adds
    return emulator.Module(_library_with_cupy(program) if is_by_cupy else _library_of_own(program))


def _library_of_own(program: Program) -> Path:
    """The emulator finds its library by the preprocessed text.

    A link under the hash of all headers saves the preprocessor.
    """
    folders = tuple(map(Path, program.values_of("-I")))
    macros = tuple(definition.partition("=")[::2] for definition in program.values_of("-D"))

    def link(path: Path) -> None:
        path.symlink_to(
            emulator.compiled_text.__wrapped__(program.source, macros, folders).path.name
        )

    return emulator.kept(
        (program.source, macros, _contents(*folders), _contents_of_emulator()), ".so", link
    )


def _library_with_cupy(program: Program) -> Path:
    kernels = {program.lowered_name(template): template for template in program.templates}
    kernels = kernels or {name: name for name in KERNEL.findall(program.source)}
    source = DYNAMIC_SHARED_MEMORY.sub(r"\1[4096]", program.source)
    has_barriers = bool(BARRIER.search(source))
    text = source + emulator.exports(kernels, f"launch_as_cupy<{str(has_barriers).lower()}>")
    macros = [f"-D{definition}" for definition in program.values_of("-D")]

    def build(path: Path) -> None:
        emulator.compile_into(
            path, text, (*_flags(), *macros, "-include", str(_prelude()), "-shared", "-xc++")
        )

    return emulator.kept((text, macros, _key_of_prelude()), ".so", build)


def _flags() -> tuple[str, ...]:
    folders = INCLUDE, emulator.HEADER.parent, wheel.folder() / "cupy/_core/include"
    return *FLAGS, *(f"-I{folder}" for folder in folders)


def _prelude() -> Path:
    """Return the name under which the compiler finds the precompiled header."""

    def build(path: Path) -> None:
        command = [
            str(emulator.COMPILER),
            *_flags(),
            "-xc++-header",
            str(INCLUDE / "prelude.hpp"),
            "-o",
            str(path),
        ]
        subprocess.run(command, check=True)

    return emulator.kept(_key_of_prelude(), ".gch", build).with_suffix("")


@functools.cache
def _key_of_prelude() -> str:
    return emulator.digest((FLAGS, wheel.VERSION, _contents(INCLUDE), emulator.HEADER.read_bytes()))


def _contents_of_emulator() -> tuple[bytes, bytes]:
    return emulator.HEADER.read_bytes(), Path(emulator.__file__).read_bytes()


def _contents(*folders: Path) -> list[bytes]:
    return [
        path.read_bytes()
        for folder in folders
        for path in sorted(folder.rglob("*.*"))
        if path.is_file()
    ]
