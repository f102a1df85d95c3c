"""Runs that are mostly 0: the elements that are not 0, one after the other, and a bit for each element that says which these are.

The bits are in the order of compressed-tensors' format "sparse-bitmask". For the pattern 2:4 they take as much as the places of
what is left would: 4 bits for 4 weights.
"""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array

WORTH = 15 / 16
"""Runs are stored so if that takes at most this part of their bytes."""


def nbytes(size: int, itemsize: int, count: int) -> int:
    """Return the bytes of a run with `count` of `size` elements that are not 0; the bits take whole elements, so that all that
    follows is aligned.

    >>> nbytes(64, 4, 32), nbytes(65, 4, 0)
    (136, 12)
    """
    return itemsize * (count + -(-size // (8 * itemsize)))


def packed(values: Array) -> tuple[Array, int] | None:
    """Return the bytes of a run and how many of its elements they have; None if there are too few zeros. values: of numpy.

    -0.0 counts as not 0, so that all bits come back.
    """
    there = values.view(f"u{values.itemsize}") != 0
    count = int(np.count_nonzero(there))
    size = nbytes(values.size, values.itemsize, count)
    if size > WORTH * values.nbytes:
        return None
    made, bits = np.zeros(size, np.uint8), np.packbits(there, bitorder="little")
    kept = count * values.itemsize
    made[:kept] = values[there].view(np.uint8)
    made[kept : kept + bits.size] = bits
    return made, count


def unpacked(raw: bytes, size: int, dtype: np.dtype, count: int) -> Array:
    """Return the elements of a run. Raises: ValueError if its bits are not those of `count` elements."""
    there = np.unpackbits(np.frombuffer(raw, np.uint8, offset=count * dtype.itemsize), count=size, bitorder="little")
    if np.count_nonzero(there) != count:
        raise ValueError
    values = np.zeros(size, dtype)
    values[there.view(bool)] = np.frombuffer(raw, dtype, count)
    return values
