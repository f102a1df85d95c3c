"""Packed windows hold several sequences of tokens.

Their targets tell where a sequence ends, and which tokens the loss counts.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hpcai.common.xp import Array, namespace, to_host

IGNORED = -1
"""A target that the loss does not count."""

END = -2
"""A target that marks the last token of a sequence. The loss does not count it either."""


class Packing(NamedTuple):
    """How sequences are packed into a batch of windows, whose tokens are numbered as rows.

    Attributes:
        sequences: the rows of each sequence.
        counted: (n,) i64, the rows that have a target; logits are computed only for these.
    """

    sequences: list[slice]
    counted: Array


def packing_of(target: Array) -> Packing:
    """Return the packing of windows with these targets, (b, context).

    The end of a window ends a sequence too.

    >>> packing = packing_of(np.array([[7, END, 7], [IGNORED, 7, END]]))
    >>> packing.sequences
    [slice(0, 2, None), slice(2, 3, None), slice(3, 6, None)]
    >>> packing.counted
    array([0, 2, 4])
    """
    is_last = to_host(target) == END
    is_last[:, -1] = True
    stops = (np.flatnonzero(is_last) + 1).tolist()
    sequences = [slice(start, stop) for start, stop in zip([0, *stops], stops, strict=False)]
    return Packing(sequences, namespace(target).flatnonzero(target >= 0))
