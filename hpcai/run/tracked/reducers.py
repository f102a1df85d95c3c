"""A GradientReducer's state as per-rank state.

No rule of merging.py applies. The reducer itself deals the saved residuals out to another number of
ranks, so that their total stays.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.reduce import SavedReducer, saved
from hpcai.run.tracked import kinds
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode


def stored(state: SavedReducer) -> dict[str, Any]:
    """Return a reducer's state as checkpoints hold it.

    `meta` becomes an array, since only arrays are stored once if they are equal on all ranks. Plain
    values would be repeated in every rank's record.
    """
    return state._asdict() | {"meta": np.frombuffer(json.dumps(state.meta).encode(), np.uint8)}


def opened(tree: StateNode) -> SavedReducer:
    """Return the state in a tree of `stored`."""
    state = kinds.restore(None, tree)
    return SavedReducer(json.loads(state["meta"].tobytes()), state["shared"], state["own"])


def dealt(ranks: StateRanks, reference: SavedReducer, records: Sequence[StateNode]) -> SavedReducer:
    """Return this rank's share of the saved residuals, given the trees from SavedState.records.

    `meta` and `shared` are equal in all records. They are taken from `reference`, since with more
    ranks than before, some ranks have no `records`.

    Raises: CheckpointError.
    """

    def read_own(saved_rank: int) -> Any:
        return opened(records[saved_rank // ranks.size]).own  # this rank has every `size`-th record

    return saved.read(reference.meta, reference.shared, read_own, ranks.comm)
