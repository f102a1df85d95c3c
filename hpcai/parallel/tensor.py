"""Tensor and sequence parallelism: how the ranks of one axis split layers.

A block's first matmul is column-parallel and its second is row-parallel, so a rank needs no data of
other ranks in between. Outside of the matmuls, in norms and sums too, ranks split the rows
(tokens), so that no two ranks compute or keep the same row. One allgather before the block and one
reduce-scatter after it send as many bytes as an all-reduce.
Source: Shoeybi et al., arXiv:1909.08053; Korthikanti et al., arXiv:2205.05198.
"""

from __future__ import annotations

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array, namespace
from hpcai.nn.layers import Cache, Layer, Params, buffer, supports_16_bits
from hpcai.nn.split import UNSPLIT, Split
from hpcai.parallel.waits import waiting


def split(comm: Communicator) -> Split:
    """Return a Split between the ranks of `comm`; UNSPLIT if there is only one rank."""
    if comm.size == 1:
        return UNSPLIT
    rows = _Rows(comm)

    def gather(name: str) -> tuple[Layer, ...]:
        layer = Layer(name, {}, forward=rows.all_gather, backward=rows.reduce_scatter)
        return (supports_16_bits(layer),)

    def scatter(name: str) -> tuple[Layer, ...]:
        layer = Layer(name, {}, forward=rows.reduce_scatter, backward=rows.all_gather)
        return (supports_16_bits(layer),)

    def allreduce(x: Array, op: str) -> Array:
        with waiting():
            return comm.allreduce(x, op, out=x)

    return Split(
        place=comm.rank,
        parts=comm.size,
        gather=gather,
        scatter=scatter,
        sum_into=lambda x: allreduce(x, "sum"),
        max_into=lambda x: allreduce(x, "max"),
    )


class _Rows:
    """All-gather and reduce-scatter of rows; each is the gradient of the other."""

    def __init__(self, comm: Communicator):
        self.comm = comm
        self._shared: Array = np.empty(0)

    def all_gather(self, params: Params, cache: Cache, x: Array) -> Array:
        """Gather x, (rows / P, width) of this rank. Return (rows, width) of all ranks."""
        y = buffer((self.comm.size * len(x), *x.shape[1:]), x)
        y[self.comm.rank * len(x) : (self.comm.rank + 1) * len(x)] = x
        with waiting():
            self.comm.allgather(y)
        return y

    def reduce_scatter(self, params: Params, cache: Cache, x: Array) -> Array:
        """Sum x, (rows, width), over ranks.

        Return this rank's (rows / P, width) of the sum; x is not changed.
        """
        if self._shared.size < x.size or self._shared.dtype != x.dtype:
            # Collectives on a node are faster in symmetric memory; the buffer is reused.
            self._shared = self.comm.symmetric_empty(x.size, x.dtype, namespace(x))
        summands = self._shared[: x.size]
        summands[:] = x.reshape(-1)
        y = buffer((len(x) // self.comm.size, *x.shape[1:]), x)
        with waiting():
            sums = self.comm.reduce_scatter(summands)
        y.reshape(-1)[:] = sums
        return y
