"""The arithmetic of Muon (optimizers.muon), in separate stages, since ranks may shard a matrix.

    momentum    m = mu m + (1 - mu) g
    heading     h = mu m + (1 - mu) g                                     Nesterov's momentum
    step        p = (1 - lr weight_decay) p - lr RMS sqrt(max(rows, columns)) orthogonalize(h)

Only `orthogonalize` needs the full matrix; the other stages are elementwise.
Sources: Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024; the size of
    steps from Liu et al., arXiv:2502.16982.
"""

from __future__ import annotations

from math import sqrt

from hpcai.common.xp import Array, namespace

ITERATIONS = 5
"""The number of Newton-Schulz iterations, which bring singular values near 1."""

A, B, C = 3.4445, -4.7750, 2.0315
"""The coefficients of an iteration: X <- A X + (B G + C G^2) X, with G = X X^T."""

RMS = 0.2
"""The root mean square of a step in units of the learning rate: about that of AdamW's steps."""

SMALLEST_NORM = 1e-7
"""A matrix of a smaller norm is divided by this instead, so that zeros stay zeros."""


def momentum_into(m: Array, g: Array, mu: float, scale: float) -> None:
    """m = mu m + (1 - mu) scale g."""
    m += (1 - mu) * (scale * g - m)


def nesterov_direction(m: Array, g: Array, mu: float, scale: float) -> Array:
    """Return Nesterov's momentum. m: the momentum, already updated with this gradient."""
    return mu * m + ((1 - mu) * scale) * g


def orthogonalize(x: Array) -> Array:
    """Return a matrix with the singular vectors of x and singular values near 1, of the shape of x.

    Cost: 10 k^2 n + 5 k^3 multiplications for k rows and n >= k columns, or the other way round.
    """
    xp = namespace(x)
    wide = x if x.shape[0] <= x.shape[1] else x.T
    y = wide / xp.maximum(xp.sqrt(xp.sum(x * x)), SMALLEST_NORM)
    for _ in range(ITERATIONS):
        gram = y @ y.T
        y = A * y + (B * gram + C * (gram @ gram)) @ y
    return y if wide is x else y.T


def step_into(
    p: Array, direction: Array, shape: tuple[int, ...], lr: float, weight_decay: float
) -> None:
    """Update p, a part of a matrix of this shape, along the same part of its direction."""
    p *= 1 - lr * weight_decay
    p -= (lr * RMS * sqrt(max(shape))) * direction
