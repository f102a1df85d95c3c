"""cupy.cuda.compiler on the emulator of tests/cuda: a binary holds the path of a library for the host."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from tests.cuda.emulator import KEPT, compiled_text

os.environ.setdefault("CUPY_CACHE_DIR", str(KEPT))


def compile_using_nvrtc(
    source: str, options: Sequence[str] = (), arch: str | None = None, filename: str = "kern.cu"
) -> tuple[bytes, None]:
    """Return the binary, and no names of templates."""
    macros = tuple(
        (name, value) for name, _, value in (option[2:].partition("=") for option in options if option.startswith("-D"))
    )
    folders = tuple(Path(option[2:]) for option in options if option.startswith("-I"))
    return str(compiled_text(source, macros, folders).path).encode(), None
