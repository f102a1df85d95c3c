"""The gradient scale of an update: a number, or a `DeviceScale`, which can also skip the step.

The fused passes read a DeviceScale themselves. Updates that consist of array expressions use the
functions here.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np

from hpcai.common.xp import Array, namespace
from hpcai.ops.gpu.memory import DeviceScale, Scale

__all__ = ["DeviceScale", "Scale", "as_operand", "unless_skipped"]


def as_operand(scale: Scale, dtype: np.dtype) -> Any:
    """Return the scale as a factor for arrays of this dtype: a number, or a 0-d array."""
    return scale.value.astype(dtype) if isinstance(scale, DeviceScale) else scale


@contextlib.contextmanager
def unless_skipped(scale: Scale, array: Array) -> Iterator[None]:
    """Undo the body's changes of the array if the GPU skips the step. The host does not wait."""
    if not isinstance(scale, DeviceScale):
        yield
        return
    xp = namespace(array)
    before = array.copy()
    yield
    xp.copyto(array, before, where=xp.isnan(scale.value))
