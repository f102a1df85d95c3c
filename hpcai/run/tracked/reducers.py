"""A GradientReducer's state as per-rank state.

No rule of merging.py applies. The reducer itself deals the saved residuals out to another number of
ranks, so that their total stays.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.reduce import GradientReducer
from hpcai.run.tracked import kinds
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode


def describe(reducer: GradientReducer, name: str) -> StateNode:
    """Return the tree of a reducer's state.

    `meta` becomes an array, since only arrays are stored once if they are equal on all ranks. Plain
    values would be repeated in every rank's record.
    """
    saved = reducer.save()
    meta = np.frombuffer(json.dumps(saved.meta).encode(), np.uint8)
    return kinds.describe({"meta": meta, "shared": saved.shared, "own": saved.own}, name)


def read(
    reducer: GradientReducer, ranks: StateRanks, reference: StateNode, records: Sequence[StateNode]
) -> Any:
    """Return what `reducer.restore` takes, given the trees from SavedState.records.

    `meta` and `shared` are equal in all records. They are taken from `reference`, since with more
    ranks than before, some ranks have no `records`.

    Raises: CheckpointError.
    """
    state = kinds.restore(None, reference)
    meta = json.loads(state["meta"].tobytes())

    def read_own(saved_rank: int) -> Any:
        record = records[saved_rank // ranks.size]  # this rank has every `size`-th record
        return kinds.restore(None, record.members["own"])

    return reducer.read(meta, state["shared"], read_own)
