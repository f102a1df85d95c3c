"""Feature hashing: a table's cells as sparse features, however many different values a column has.

A column of numbers is one feature, whose value is the standardised number. Each value of a column of categories is a feature that
is 1. A feature's number is a hash of its name, so that no list of values is kept, and those that training had not have a feature
too. Source: Weinberger et al., ICML 2009, arXiv:0902.2206.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import numpy as np

from hpcai.core.xp import Array
from hpcai.ops.reference.sparse import packed

MOST_VALUES = 1 << 24
"""The limit for different values of a column."""


def feature(name: str, value: str | None, bits: int) -> int:
    """Return the feature, below 2**bits, of a column of numbers, or of a value of a column of categories.

    >>> feature("age", None, 20), feature("city", "Bern", 20)
    (518911, 54566)
    """
    text = name if value is None else f"{name}\0{value}"
    digest = hashlib.blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> (64 - bits)


def cells(
    z: Array, numbers: Sequence[str], codes: Sequence[Array], values: Sequence[list[str]], texts: Sequence[str], bits: int
) -> Array:
    """Return the cells of a table's rows, (rows, columns).

    z: (rows, numbers) standardised numbers; codes, values: of the columns of categories, as in cells.Cells; numbers, texts: the
    columns' names.
    """
    found = np.empty((len(z), len(numbers) + len(texts)), np.int64)
    found[:, : len(numbers)] = packed(np.broadcast_to([feature(name, None, bits) for name in numbers], z.shape), z)
    for i, (name, one, known) in enumerate(zip(texts, codes, values, strict=False), start=len(numbers)):
        found[:, i] = packed(np.array([feature(name, value, bits) for value in known], np.int64)[one], np.ones(len(z)))
    return found
