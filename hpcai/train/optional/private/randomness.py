"""The secret randomness of private training: Poisson samples and Gaussian noise.

All bits come from OpenSSL's cryptographic generator, which the operating system seeds. There is no
key and no seed, so no file can reveal one, and a step that is made again never meets its earlier
noise.
"""

from __future__ import annotations

import math
import ssl

import numpy as np

from hpcai.common.xp import Array

PAIRS = 1 << 14
"""Noise is made in blocks of this many pairs of numbers, which stay in the processor's cache."""

FEW_BITS = 1 << 16
"""A random word below this number gets a second word as its fraction."""


def secret_bytes(count: int) -> bytes:
    """Return bytes of the cryptographic generator."""
    return ssl.RAND_bytes(count)


def secret_number() -> int:
    """Return an integer of 128 bits."""
    return int.from_bytes(secret_bytes(16))


def _words(count: int, itemsize: int) -> Array:
    return np.frombuffer(secret_bytes(count * itemsize), f"u{itemsize}")


def _uniform(count: int, dtype: np.dtype) -> Array:
    """Return numbers in (0, 1].

    Small numbers have all their digits too, since they make the tails of the distributions.
    """
    words = _words(count, dtype.itemsize)
    unit = 2.0 ** (-8 * dtype.itemsize)
    numbers = words.astype(dtype)
    if words.min() < FEW_BITS:
        small = np.flatnonzero(words < FEW_BITS)
        numbers[small] += (_words(len(small), 8) + 0.5) * 2.0**-64
    numbers *= unit
    return numbers


def poisson_sample(n: int, rate: float) -> Array:
    """Return the sorted indices of a batch that has each of n samples with probability `rate`.

    Cost: proportional to the batch, since the gaps between indices are drawn, which have a
        geometric distribution.
    """
    if rate >= 1:
        return np.arange(n)
    parts = []
    last_index = -1
    while last_index < n:
        count = int(1.2 * n * rate) + 16  # nearly always enough for one pass
        gaps = np.log(_uniform(count, np.dtype(np.float64))) / math.log1p(-rate)
        parts.append(last_index + np.cumsum(gaps.astype(np.int64) + 1))
        last_index = int(parts[-1][-1])
    indices = np.concatenate(parts)
    return indices[indices < n]


def add_noise_into(x: Array, std: float) -> Array:
    """Add Gaussian noise to x, (n,) f32 or f64, by the Box-Muller transform, and return x."""
    for begin in range(0, len(x), 2 * PAIRS):
        block = x[begin : begin + 2 * PAIRS]
        half = (len(block) + 1) // 2
        radius = _uniform(half, x.dtype)
        np.log(radius, out=radius)
        radius *= -2
        np.sqrt(radius, out=radius)
        radius *= std
        angle = _words(half, x.itemsize).view(f"i{x.itemsize}").astype(x.dtype)
        angle *= math.tau * 2.0 ** (-8 * x.itemsize)
        block[:half] += np.cos(angle) * radius
        block[half:] += (np.sin(angle, out=angle) * radius)[: len(block) - half]
    return x
