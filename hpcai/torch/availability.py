"""Importing this module reports a missing PyTorch in one line. The package imports it first."""

from __future__ import annotations

import importlib.util
import sys
import time

from hpcai.comm.launch.launcher import launch
from hpcai.common import commands
from hpcai.errors import LaunchError

MISSING = (
    "expected PyTorch, which this Python does not have: pip install torch, or beside CUDA 12 "
    "pip install 'torch<2.11'"
)
COMMANDS = ("hpcai.torch", "hpcai.torch.horovod")


def _starting_module() -> str:
    """Return the module of `python -m` while Python imports its parent packages; else ""."""
    if sys.argv[:1] != ["-m"]:
        return ""
    # sys.argv has "-m" in the module's place, and both lists end with the same arguments.
    return commands.invocation.module if commands.invocation else sys.orig_argv[-len(sys.argv)]


def _require_torch() -> None:
    """Without PyTorch, end this package's commands, and raise ModuleNotFoundError in programs."""
    if importlib.util.find_spec("torch") is not None:
        return
    command = _starting_module()
    if command in COMMANDS:
        if launch().rank == 0:
            print(f"{command}: error: {MISSING}", file=sys.stderr, flush=True)
        else:
            time.sleep(1.0)  # the launcher ends all ranks when the first has ended
        raise SystemExit(LaunchError.exit_code)
    raise ModuleNotFoundError(f"hpcai.torch {MISSING}", name="torch")


_require_torch()
