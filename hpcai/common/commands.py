"""The commands of hpcai, and how they are started.

`hpcai train`, `python -m hpcai train` and `python -m hpcai.train` are equivalent.
"""

from __future__ import annotations

import os
import re
import sys
import traceback
from collections.abc import Sequence
from typing import NamedTuple

from hpcai.common.version import PACKAGE_DIR

COMMANDS = {
    "train": "train a model",
    "data": "inspect, verify and shard data sets in files; train a tokenizer",
    "predict": "predict all rows of a data set with a checkpoint",
    "generate": "continue a prompt with a language model",
    "recommend": "learn which items users click, on sharded embedding tables",
    "serve": "answer HTTP requests from a checkpoint",
    "shrink": "prune or quantize a checkpoint",
    "export": "convert a model to or from another library's format",
    "registry": "keep signed versions of models in a folder",
    "report": "show how runs went, as HTML or text",
    "monitor": "write configuration for Prometheus and Grafana",
    "submit": "write and submit a batch script for Slurm or PBS",
    "stage": "copy the Python environment to the nodes' own disks",
    "doctor": "check and tune MPI, memory and kernels on this machine",
    "bench": "compare hpcai with this site's MPI, or forecast a step on more nodes",
    "coupling": "print the folder of the C header and the Fortran module for solvers",
    "torch": "run a PyTorch program over MPI unchanged",
    "torch.horovod": "run a Horovod program unchanged",
}


class Invocation(NamedTuple):
    """How a process was started.

    Attributes:
        prefix: "hpcai" or "python -m hpcai".
        module: the command's module.
    """

    prefix: str
    module: str


invocation: Invocation | None = None
"""This process's invocation; None under `python -m hpcai.train` and in other programs.

hpcai/__main__.py sets it.
"""


def as_typed(command: str) -> str:
    """Return a command in the form in which the user started this process.

    Text that is not a command of hpcai is returned unchanged.

    >>> as_typed("hpcai.data inspect")
    'python -m hpcai.data inspect'
    """
    if not command.startswith("hpcai."):
        return command
    if invocation is None:
        return f"python -m {command}"
    return f"{invocation.prefix} {command.removeprefix('hpcai.')}"


def is_called_by_script() -> bool:
    """Return whether a user's code has called the running command, and may go on after its end."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = getattr(frame.f_globals.get("__spec__"), "name", "")
        is_console_script = os.path.basename(frame.f_code.co_filename) == "hpcai"
        if module.partition(".")[0] not in ("hpcai", "runpy") and not is_console_script:
            return True
    return False


def module_of(words: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the module that a command line runs, and the module's arguments.

    The module is empty for other command lines.

    >>> module_of("hpcai train --lr 1".split())
    ('hpcai.train', ['--lr', '1'])
    >>> module_of("python3 -m hpcai train".split())
    ('hpcai.train', [])
    >>> module_of("-m mine 1".split())
    ('mine', ['1'])
    """
    if words and re.fullmatch(r"python[\d.]*", os.path.basename(words[0])):
        words = words[1:]
    if len(words) > 1 and words[0] == "-m":
        module = words[1]
        arguments = words[2:]
    elif words and os.path.basename(words[0]) == "hpcai":
        module = "hpcai"
        arguments = words[1:]
    else:
        return "", ()
    if module == "hpcai" and arguments and arguments[0] in COMMANDS:
        return f"hpcai.{arguments[0]}", arguments[1:]
    return module, arguments


def is_shadowed() -> bool:
    """Return whether `python -m` would import another hpcai from the working folder.

    That may be a checkout without kernels.
    """
    return os.path.isfile("hpcai/__init__.py") and not os.path.samefile("hpcai", PACKAGE_DIR)


def python() -> list[str]:
    """Return the command that starts a Python which imports this hpcai, even if it is shadowed."""
    return [sys.executable, "-P"] if is_shadowed() else [sys.executable]


def add_working_folder() -> None:
    """Add the working folder to sys.path: first, like `python -m`, or last if it shadows hpcai.

    Processes that multiprocessing spawns inherit sys.path, and import hpcai anew.
    """
    try:
        folder = os.getcwd()
    except FileNotFoundError:
        return
    if is_shadowed():
        sys.path.append(folder)
    else:
        sys.path.insert(0, folder)
