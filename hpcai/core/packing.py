"""Packed windows hold several sequences of tokens.

Their targets tell where a sequence ends, and which tokens the loss counts.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from hpcai.core.xp import Array, namespace, to_host

IGNORED, END = -1, -2
"""Targets that the loss does not count. END also marks the last token of a sequence."""


class Packing(NamedTuple):
    """sequences: the rows of each sequence.

    counted: (n,) i64, the rows that have a target; only these get scores.
    """

    sequences: list[slice]
    counted: Array


def packing_of(target: Array) -> Packing:
    """Return the packing of windows with these targets, (b, context).

    The end of a window ends a sequence too.

    >>> packing_of(np.array([[7, END, 7], [IGNORED, 7, END]]))
    Packing(sequences=[slice(0, 2, None), slice(2, 3, None), slice(3, 6, None)], counted=array([0, 2, 4]))
    """
    is_last = to_host(target) == END
    is_last[:, -1] = True
    stops = (np.flatnonzero(is_last) + 1).tolist()
    sequences = [slice(start, stop) for start, stop in zip([0, *stops], stops, strict=False)]
    return Packing(sequences, namespace(target).flatnonzero(target >= 0))
