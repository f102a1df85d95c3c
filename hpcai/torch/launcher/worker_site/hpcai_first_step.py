"""In a process that a rank has started: tells the rank of an optimizer's first step.

Every such Python loads this file, so it imports other modules only at that step.
"""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

VARIABLE = "_HPCAI_RANK"
"""The number of ranks, and the name of this rank's socket."""

ANSWER_S = 60.0
"""How long a worker waits for its rank to let it go on."""

_pid = os.getpid()
_rank = os.environ.get(VARIABLE, "")  # read now, since the program may clear its variables
_program = getattr(sys, "orig_argv", [])[-len(sys.argv) :]
if sys.argv[:1] in (["-m"], ["-c"]):
    _program.insert(0, sys.argv[0])
_has_reported: set[int] = set()


def install() -> None:
    """Watch the optimizers, once PyTorch is imported."""
    sys.meta_path.insert(0, _OptimizerWatcher())


class _OptimizerWatcher:
    """An import finder that finds nothing. PyTorch imports more after its optimizers' base."""

    is_done = False

    def find_spec(self, *_: object) -> None:
        optimizers = sys.modules.get("torch.optim.optimizer")
        register = getattr(optimizers, "register_optimizer_step_pre_hook", None)
        if register and not self.is_done:
            self.is_done = True
            register(_before_step)


def _before_step(optimizer: Any, *_: object) -> None:
    compiler = getattr(sys.modules["torch"], "compiler", None)
    if not getattr(compiler, "is_compiling", bool)():  # a system call would break the graph
        report(_rank, optimizer)


def report(rank: str, optimizer: Any) -> None:
    """Tell the rank that this process trains, once. rank: the value of VARIABLE."""
    if os.getpid() in _has_reported or not rank:
        return
    _has_reported.add(os.getpid())
    import json
    import socket

    ranks, _, address = rank.partition(" ")
    dist = sys.modules["torch"].distributed
    has_group = dist.is_available() and dist.is_initialized()
    # A child of fork or of multiprocessing runs a function, which its command line does not show.
    parent_process = getattr(sys.modules.get("multiprocessing"), "parent_process", bool)
    program = [] if os.getpid() != _pid or parent_process() else _program
    group_rank = dist.get_rank() if has_group else None
    size = dist.get_world_size() if has_group else int(ranks)
    worker = {"program": program, "group_rank": group_rank, "size": size}
    worker["state"] = "" if has_group else _state_of(optimizer)
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(ANSWER_S)
            connection.connect(f"\0{address}")
            connection.sendall(json.dumps({**worker, "variables": dict(os.environ)}).encode())
            connection.shutdown(socket.SHUT_WR)
            connection.recv(1)
    except OSError:  # the rank trains itself by now, or has ended
        pass


def _state_of(optimizer: Any) -> str:
    """Return the optimizer's settings, and the sums of its weights and gradients; or nothing."""
    try:
        settings = [{**group, "params": None} for group in optimizer.param_groups]
        weights = [x for group in optimizer.param_groups for x in group["params"]]
        gradients = [x.grad for x in weights if x.grad is not None]
        sums = [x.detach().sum().item() for x in (*weights, *gradients)]
    except Exception:  # any library may have made these tensors
        return ""
    return repr((settings, sums)) if gradients else ""  # a closure computes them later
