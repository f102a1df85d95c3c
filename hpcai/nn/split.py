"""A layer's view of tensor parallelism: its part, and the operations that combine the parts.

hpcai/nn does not use communicators: parallel/tensor.py makes a Split from one. UNSPLIT is the Split
of a layer on a single rank.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.common.xp import Array


class Split(NamedTuple):
    """This rank has part `place` of `parts`.

    Between tensor-parallel layers each rank has 1/parts of the rows.

    Attributes:
        gather: name -> the layers that all-gather the rows before a column-parallel matmul.
        scatter: name -> the layers that reduce-scatter the partial sums of a row-parallel matmul.
        sum_into, max_into: all-reduce a small array in place, and return it.
    """

    place: int
    parts: int
    gather: Callable[[str], tuple[Any, ...]]
    scatter: Callable[[str], tuple[Any, ...]]
    sum_into: Callable[[Array], Array]
    max_into: Callable[[Array], Array]

    def share(self, n: int) -> slice:
        """Return this rank's part of n elements. The lengths of the parts differ by at most 1."""
        return slice(self.place * n // self.parts, (self.place + 1) * n // self.parts)


UNSPLIT = Split(
    place=0,
    parts=1,
    gather=lambda name: (),
    scatter=lambda name: (),
    sum_into=lambda x: x,
    max_into=lambda x: x,
)
"""The Split of one rank, which has everything."""
