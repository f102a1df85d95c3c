"""A warning for programs that use ASE, which works in parallel once hpcai has imported mpi4py."""

from __future__ import annotations

import os
import sys

from hpcai.common import importing, log

WARNING = (
    "ASE sees that MPI runs, so only rank 0 reads and writes in ase.io and ase.db. Every rank gets "
    "rank 0's samples, and a read on only some ranks hangs. To let each rank read its own, begin "
    "the program with `import ase.parallel; ase.parallel.world.comm = ase.parallel.DummyMPI()`. "
    "If you want ASE's parallel mode, set ASE_PARALLEL_WORLD_HOOK=ase.hook_mpi4py"
)

is_wanted = True
"""False under `hpcai torch`, whose option --mpi-world decides on ASE's mode."""


def install() -> None:
    """Warn when the program has imported ASE, unless it has chosen ASE's world."""
    if is_wanted:
        importing.once_imported("ase.parallel", _warn)


@log.advisory()
def _warn() -> None:
    world = sys.modules["ase.parallel"].world
    if "ASE_PARALLEL_WORLD_HOOK" in os.environ or "mpi4py" not in sys.modules:
        return
    if world.comm is None or world.comm.size > 1:  # None: ASE chooses at its first use
        log.warn(WARNING)
