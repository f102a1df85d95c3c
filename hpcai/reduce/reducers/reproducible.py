"""Sums in fixed point, whose bits do not depend on the number of ranks, topology or chunking.

All contributions are rounded to integer multiples of one power of two, the unit, and added as i64.
The largest magnitude of all contributions decides the unit, so neither unit nor sum depends on
order. A contribution is an array that is computed in one piece: one rank's, or that of a fixed
micro-batch if the result must be the same for any number of ranks
(train/optional/fixed_micro_batches.py).

Source: the idea of Demmel & Nguyen, ARITH 2013, doi:10.1109/ARITH.2013.9, with one bin, which the
    maximum chooses.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import frexp, isnan
from typing import Any

import numpy as np

from hpcai.comm.base.protocols import Collectives
from hpcai.common.xp import Array, namespace
from hpcai.ops import integers, native
from hpcai.ops.gpu import payload_launches
from hpcai.ops.signature import takes
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State, in_default_float_mode

BITS = 46
"""Bits of the largest magnitude; the sum of 2**16 contributions of this size stays below 2**62."""

MAX_CONTRIBUTIONS = 1 << 16
"""The largest number of contributions to one sum."""


def reproducible() -> Reducer:
    """Return a reducer that sums in i64, exact to 2**-46 of the largest magnitude.

    Only that rounding and the last rounding to f32 lose anything, so there is no residual. A NaN or
    infinity makes the whole mean NaN.
    Cost: 16(P-1)/P bytes an element sent per rank.
    """

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        """Replace x by its mean, summed in fixed point with a unit that all ranks agree on."""
        if namespace(x) is not np:
            return Reduced(_mean_on_gpu(x, comm), None, state)
        largest = global_largest_magnitude(x, comm)
        if not np.isfinite(largest):
            x[:] = np.nan
            return Reduced(x, None, state)
        unit_exponent = unit_for(exponent_of(largest))
        sums = integers.add_fixed_into(np.zeros(x.size, np.int64), x, unit_exponent)
        comm.allreduce(sums, "sum")
        integers.from_fixed_into(x, sums, unit_exponent)
        x /= np.float32(comm.size)
        return Reduced(x, None, state)

    return in_default_float_mode(Reducer("reproducible", lambda x: None, reduce))


def _mean_on_gpu(x: Array, comm: Collectives) -> Array:
    """Replace x by the same mean as on CPUs.

    The kernels derive the unit themselves, so that the host need not wait for it.
    """
    xp = namespace(x)
    largest = xp.zeros(1, np.float64)
    payload_launches.raise_to_largest_magnitude(largest, x)
    comm.allreduce(largest, "max")
    sums = xp.empty(x.size, np.int64)
    payload_launches.to_fixed_below(sums, x, largest, BITS)
    comm.allreduce(sums, "sum")
    payload_launches.mean_of_fixed(x, sums, largest, BITS, comm.size)
    return x


def global_largest_magnitude(x: Array, comm: Collectives) -> float:
    """Return the largest magnitude on any rank; NaN if any rank has a NaN. Collective."""
    largest = np.array([largest_magnitude(x)])
    comm.allreduce(largest, "max")
    return float(largest[0])


def largest_magnitude(x: Array) -> float:
    """Return the largest magnitude of f32 values, as f64; NaN if one is NaN, 0 for an empty array.

    >>> largest_magnitude(np.float32([1, -3])), largest_magnitude(np.float32([]))
    (3.0, 0.0)
    """
    xp = namespace(x)
    if xp is np:
        return largest_on_host([x])
    if x.dtype == np.float32 and x.flags.c_contiguous:
        return largest_on_gpu([x], xp)
    return _largest_without_kernel(x)


def _largest_without_kernel(x: Array) -> float:
    return max(abs(float(x.max())), abs(float(x.min()))) if x.size else 0.0


def largest_on_host(arrays: Iterable[Array]) -> float:
    """Return the largest magnitude in numpy's arrays; NaN as soon as one has a NaN."""
    kernels = native.kernels()
    largest = 0.0
    for x in arrays:
        if kernels and x.dtype == np.float32 and x.flags.c_contiguous and x.flags.aligned:
            magnitude: float = kernels.absmax(native.address(x), x.size)
        else:
            magnitude = _largest_without_kernel(x)
        if isnan(magnitude):
            return magnitude
        largest = max(largest, magnitude)
    return largest


def largest_on_gpu(arrays: Iterable[Array], xp: Any) -> float:
    """Return the largest magnitude in contiguous f32 arrays, with one wait for their GPU."""
    largest = xp.zeros(1, np.float64)
    for x in arrays:
        payload_launches.raise_to_largest_magnitude(largest, x)
    return float(largest[0])


def exponent_of(largest: float) -> int:
    """Return the smallest e with largest < 2**e; -149 for 0.

    >>> exponent_of(1.0), exponent_of(0.75), exponent_of(0.0)
    (1, 0, -149)
    """
    _, exponent = frexp(largest)
    return exponent if largest else -149  # 2**-149 is the smallest f32 above 0


def unit_for(exponent: int) -> int:
    """Return the exponent of the unit for contributions below 2**exponent."""
    return exponent - BITS
