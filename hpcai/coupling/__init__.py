"""A channel between the ranks of a learner and groups of solver ranks in one MPI job.

Solvers in C include hpcai.h, solvers in Fortran use hpcai.f90, and solvers in Python make a
`Solver`. `python -m hpcai.coupling` prints the folder of the two files.
"""

from hpcai.coupling.channel import Channel, GroupReport
from hpcai.coupling.protocol import (
    ACTION,
    DIVERGED,
    OBSERVATION,
    RESET,
    RUNNING,
    STEP,
    STOP,
    TERMINATED,
    TRUNCATED,
)
from hpcai.coupling.solver import Solver

__all__ = ["Channel", "GroupReport", "Solver"]
__all__ += [
    "ACTION",
    "OBSERVATION",
    "STOP",
    "RESET",
    "STEP",
    "RUNNING",
    "TRUNCATED",
    "TERMINATED",
    "DIVERGED",
]
