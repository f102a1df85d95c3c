"""The sorts that cupy takes from Thrust, by numpy. Each sorts along the last axis, and is stable."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from . import calls, machine
from .memory import array_at


def sort(
    dtype: np.dtype, data: int, keys: int, shape: Sequence[int], descending: bool = False
) -> None:
    assert not descending, "only ascending sorts are simulated"
    calls.note("kernel", "thrust_sort")
    if not calls.dry:
        shape = tuple(shape)
        machine.launch_queue().give(lambda: array_at(data, dtype, shape).sort(kind="stable"))


def argsort(
    dtype: np.dtype,
    indices: int,
    data: int,
    keys: int,
    shape: Sequence[int],
    descending: bool = False,
) -> None:
    assert not descending, "only ascending sorts are simulated"

    def work() -> None:
        array_at(indices, np.int64, shape)[...] = array_at(data, dtype, shape).argsort(
            kind="stable"
        )

    calls.note("kernel", "thrust_argsort")
    if not calls.dry:
        shape = tuple(shape)
        machine.launch_queue().give(work)
