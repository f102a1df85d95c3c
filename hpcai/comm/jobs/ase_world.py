"""Keeps ASE serial, which would take hpcai's import of mpi4py as the order to work in parallel.

In ASE's parallel mode only rank 0 reads and writes, and every rank gets rank 0's samples.
"""

from __future__ import annotations

import sys
from typing import Any

from hpcai.comm.transport.mpi import library
from hpcai.common import importing, patches
from hpcai.errors import UsageError

UNDECIDED_ERROR = (
    "the program uses both MPI and ASE, so ASE would give rank 0's samples to every rank, and "
    "write only on rank 0. If you want that, set ASE_PARALLEL_WORLD_HOOK=ase.hook_mpi4py. To let "
    "each rank read and write its own files, begin the program with "
    "`import ase.parallel; ase.parallel.world.comm = ase.parallel.DummyMPI()`"
)

PARALLEL_CALCULATORS = {"_gpaw", "_asap"}
"""The modules besides mpi4py for which ASE works in parallel."""

is_wanted = True
"""False under `hpcai torch`, whose option --mpi-world decides on ASE's mode."""


def install() -> None:
    """Keep ASE serial, unless the program chooses ASE's world. Raises: as `_serial_world`."""
    if is_wanted:
        importing.once_imported("ase.parallel", _patch)


def _patch() -> None:
    parallel = sys.modules["ase.parallel"]
    chooses_itself = isinstance(parallel.world, getattr(parallel, "MPI", ()))  # not with a hook
    if not chooses_itself:
        return
    if isinstance(parallel.world.comm, getattr(parallel, "MPI4PY", ())):  # used before hpcai.init
        raise UsageError(UNDECIDED_ERROR)
    patches.apply("serial ASE", _get_comm=lambda _: _serial_world)


def _serial_world() -> Any:
    """Return the world that ASE would have without hpcai.

    Raises: UsageError if that is parallel. The program may rely on it, or use MPI only for hpcai.
    """
    if not library.is_imported_by_hpcai or sys.modules.keys() & PARALLEL_CALCULATORS:
        raise UsageError(UNDECIDED_ERROR)
    return sys.modules["ase.parallel"].DummyMPI()
