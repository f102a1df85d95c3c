"""Sums of gradients over data-parallel ranks, in which 16-bit floats travel as 16 bits.

Each rank has rounded its gradient already. Rounding a node's sum adds an error of the same size.
"""

from __future__ import annotations

from typing import Any

from hpcai.comm import Communicator
from hpcai.common.xp import Array


def allreduce(comm: Any, x: Array, algorithm: str) -> None:
    """Sum x in place. Collective. comm: a communicator, or the checked collectives of --guard."""
    if _rounds(comm, x):
        comm.reduce_rounding("allreduce", x, "sum", algorithm=algorithm)
    else:
        comm.allreduce(x, algorithm=algorithm)


def reduce_scatter(comm: Communicator, x: Array) -> Array:
    """Sum the flat x in place, and return this rank's chunk, which alone is valid. Collective."""
    if not _rounds(comm, x):
        return comm.reduce_scatter(x)
    comm.reduce_rounding("reduce_scatter", x, "sum")
    return x[comm.chunk(x.size)]


def _rounds(comm: Any, x: Array) -> bool:
    return x.itemsize == 2 and getattr(comm, "gains_by_rounding", False)
