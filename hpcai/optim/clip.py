"""Gradient clipping by global norm, as a factor that the optimizer's pass applies."""

from __future__ import annotations

from math import sqrt

from hpcai import ops
from hpcai.common.xp import Array, gpu_of
from hpcai.ops.signature import require_limit, require_not_negative


def norm(grads: Array) -> float:
    """Return the L2 norm of a flat gradient, summed in f64; not finite if an element is not."""
    with gpu_of(grads):
        square = float(ops.sum_of_squares(grads))
    return sqrt(square) if square >= 0 else square


def factor(norm: float, limit: float) -> float:
    """Return the factor that limits a gradient of this norm to `limit` (0: no limit).

    Raises: ValueError for a norm that is not finite, since no factor can limit it.
    Source: Pascanu, Mikolov & Bengio, arXiv:1211.5063.
    """
    require_not_negative(factor, norm=norm)
    require_limit(factor, limit=limit)
    return limit / norm if limit and norm > limit else 1.0
