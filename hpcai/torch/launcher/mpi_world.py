"""What a program and its libraries see of MPI, which under torchrun would not run.

Some libraries work in parallel if mpi4py is imported, or if its world has several ranks. A program
that imports mpi4py itself may want all ranks, so only `--mpi-world self` takes them away.
"""

from __future__ import annotations

import copy
import functools
import os
import socket
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from hpcai.comm import foreign_waits, job
from hpcai.comm.launch import launcher
from hpcai.common import importing, log, patches

MPI4PY_ADVICE = (
    ". If the program works under torchrun, where mpi4py has a world of one, put --mpi-world self "
    "before the program"
)


SERIAL_ASE_NOTICE = (
    "mpi4py is imported, but ASE stays serial, as under torchrun: every rank that calls ase.io or "
    "ase.db reads and writes by itself. If only rank 0 should, set "
    "ASE_PARALLEL_WORLD_HOOK=ase.hook_mpi4py"
)


def arrange(choice: str) -> None:
    """Show the program the world that `--mpi-world` names. Call it just before the program."""
    foreign_waits.mpi4py_advice = MPI4PY_ADVICE
    if choice == "all":
        return
    if choice == "self":
        patches.apply("world of one", MPI=_with_world_of_one)
        launcher.unset(launcher.MPI_VARIABLES)
    launcher.unset(launcher.CONNECTION_VARIABLES)
    importing.once_imported(
        "ase.parallel", functools.partial(_keep_ase_serial, choice, os.getpid())
    )
    importing.once_imported("deepmd.utils.hostlist", _keep_deepmd_serial)
    hide_mpi4py()


def hide_mpi4py() -> None:
    """Take mpi4py out of `sys.modules` until the program imports it."""
    patches.apply("hidden mpi4py", modules=_without_mpi4py)


def _without_mpi4py(modules: dict[str, ModuleType]) -> dict[str, ModuleType]:
    names = [name for name in list(modules) if name.partition(".")[0] == "mpi4py"]
    sys.meta_path.insert(0, _HiddenMpi4py({name: modules.pop(name) for name in names}))
    return modules


class _HiddenMpi4py:
    """An import finder and loader that puts mpi4py's modules back."""

    def __init__(self, modules: dict[str, ModuleType]):
        self._modules = modules

    def find_spec(self, name: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if name != "mpi4py" or name in sys.modules:
            return None
        spec: Any = copy.copy(self._modules[name].__spec__)
        spec.loader = self
        return spec

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python make a placeholder. An import returns whatever is in `sys.modules` after."""

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules.update(self._modules)


def _with_world_of_one(MPI: Any) -> ModuleType:
    """Return a copy of mpi4py's module for the program. hpcai keeps the original."""
    module = ModuleType(MPI.__name__)
    vars(module).update(vars(MPI), COMM_WORLD=MPI.COMM_SELF)
    sys.modules[MPI.__name__] = module
    return module


def _keep_ase_serial(choice: str, rank_pid: int) -> None:
    def serial_world() -> Any:
        # By itself ASE would now work in parallel, which the program may have meant.
        is_asked_for = "mpi4py" in sys.modules and choice != "self" and os.getpid() == rank_pid
        if is_asked_for and job.init().rank == 0 and job.init().size > 1:
            log.notice(SERIAL_ASE_NOTICE, "hpcai.torch")
        return sys.modules["ase.parallel"].DummyMPI()

    patches.apply("serial ASE", _get_comm=lambda _: serial_world)


def _keep_deepmd_serial() -> None:
    patches.apply("hosts of DeePMD-kit", get_host_names=lambda _: _own_host)


def _own_host() -> tuple[str, list[str]]:
    return socket.gethostname(), [socket.gethostname()]
