"""Finds the Python file of a user's program: a script, or a command that pip has installed."""

from __future__ import annotations

import os
import re
import shutil
import sysconfig
import zipfile
from collections.abc import Sequence

from hpcai.common.text import short_repr
from hpcai.errors import UsageError

LAUNCHERS = re.compile(
    r"torchrun|accelerate|deepspeed|torch\.distributed\.(run|launch)|accelerate\.commands\.\w+"
)
"""Programs and modules that start ranks themselves."""


def check_words(name: str, is_module: bool, arguments: Sequence[str]) -> None:
    """Raise UsageError for a command line that is wrong whatever files there are."""
    if LAUNCHERS.fullmatch(name if is_module else os.path.basename(name)):
        raise UsageError(
            f"expected a training program, got the launcher {name}: mpirun starts the ranks, so "
            "omit it"
        )
    if re.fullmatch(r"python[\d.]*", os.path.basename(name)):
        raise UsageError(
            f"expected a training program, got {name}: this command starts Python itself, so "
            "omit it"
        )
    for word in arguments:
        if re.fullmatch(r"--local[-_]rank(=.*)?", word):
            raise UsageError(
                f"{word} would be equal on all ranks: omit it, and put --pass-local-rank before "
                "the program"
            )


def find(name: str, prefers_command: bool = False) -> str:
    """Return the path of a script, of a folder with a __main__.py, or else of a command.

    Commands are looked for on PATH, and then in this Python's environment.

    Raises: UsageError if there is none, or if Python cannot run it.
    """
    is_here = os.path.isfile(name) or os.path.isfile(os.path.join(name, "__main__.py"))
    path = name if is_here else None
    if prefers_command or not is_here:
        path = _command(name) or path
    if path is None:
        raise UsageError(
            f"expected a Python file or an installed command, got {short_repr(name)}, which is "
            "not a file and not on PATH. Check its spelling and chmod +x, or install its package; "
            "for a module use -m"
        )
    if not os.access(path, os.R_OK):
        raise UsageError(f"expected a Python file, got {short_repr(path)}, which you may not read")
    if _is_other_language(path):
        raise UsageError(
            f"expected a program in Python, got {path}, which is a shell script or a binary. If a "
            "script starts your Python program, put `hpcai torch` before that program in the "
            "script, and give the script itself to mpirun or to hpcai submit"
        )
    return path


def _command(name: str) -> str | None:
    path = shutil.which(name)
    if path is None or _is_other_language(path):  # such as a shim of pyenv
        return shutil.which(name, path=sysconfig.get_path("scripts")) or path
    return path


def _is_other_language(path: str) -> bool:
    if os.path.isdir(path) or path.endswith(".py") or not os.access(path, os.R_OK):
        return False
    with open(path, "rb") as file:
        first_line = file.readline(4096)
        is_binary = first_line.startswith(b"\x7fELF")
        names_other = first_line.startswith(b"#!") and b"python" not in first_line
        if not (is_binary or names_other or path.endswith(".sh")) or zipfile.is_zipfile(path):
            return False
        # If the interpreter's path is long, pip's commands begin with #!/bin/sh too.
        return is_binary or not _compiles(first_line + file.read())


def _compiles(source: bytes) -> bool:
    try:
        compile(source, "", "exec")
    except (SyntaxError, ValueError):
        return False
    return True
