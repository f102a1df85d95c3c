"""The fold of all ranks' arrays on a device. On CPUs kernels do it, which know where the arrays lie (hpcai/fold_ranks.hpp)."""

from __future__ import annotations

import importlib
from collections.abc import Sequence

from hpcai.core.xp import Array


def fold_ranks_into(targets: Sequence[Array], sources: Sequence[Array], op: str, divisor: int) -> None:
    """Each of targets = (sources[0] OP sources[1] OP ...) / divisor, in this order.

    Arrays have one dimension, one length and one dtype, and may be the same ones. 16-bit values are folded in f32 and rounded
    once. Cost: reads each source and writes each target once.
    """
    importlib.import_module("hpcai.ops.gpu.dispatch").KERNELS["fold_ranks_into"](targets, sources, op, divisor)
