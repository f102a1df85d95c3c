"""Compares the rows that the ranks give to `fit`, which reads only rank 0's.

Ranks that shuffle or split the same rows without a seed lose nothing by that. Ranks that each have a shard would lose most rows.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.core import log
from hpcai.core.xp import Array
from hpcai.data.arrays import differs_from_root, is_frame, is_label_name
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import row_hashes
from hpcai.errors import DataError

MIN_SHARED = 1 / 3
"""A rank's rows are no shard if rank 0 has this fraction of them. Two random halves of the same rows share half."""


class RowHashes(NamedTuple):
    """Hashes of a rank's rows with their targets, for training and held out; and of the targets alone, in their order."""

    train: Array
    held_out: Array
    targets: Array

    @property
    def all(self) -> Array:
        """The hashes of all rows, sorted."""
        return np.sort(np.concatenate([self.train, self.held_out]))


def require_no_shards(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank has other rows than rank 0; warn if it seems to have drawn them from the same rows.

    Collective. comm, data: as for `arrays.require_same`. Cost: a hash of each row, only if the ranks' arrays differ.
    """
    differs = differs_from_root(comm, data)
    if not votes.any_true(comm, differs):
        return
    own = comm.on_all(lambda: _hashes(data) if differs or comm.rank == 0 else None)
    root = comm.broadcast_object(own)
    is_same = not differs or (own is not None and root is not None and np.array_equal(own.all, root.all))
    is_related = is_same or _has_same_origin(own, root)
    if unrelated := votes.first(comm, not is_related and f"rank {comm.rank}"):
        raise DataError(f"{unrelated} has other arrays than rank 0; {advice}")
    other = votes.first(comm, not is_same and f"rank {comm.rank}")
    if other and comm.rank == 0:
        log.warn(f"{other} has rows that rank 0 lacks, as after a split without a seed, and only rank 0's are used; {advice}")


def _has_same_origin(own: RowHashes | None, root: RowHashes | None) -> bool:
    """Return whether two ranks seem to have split the same rows, and then left a part out or scaled it by its own statistics."""
    if own is None or root is None:
        return False
    if len(own.train) and np.isin(own.train, root.all).mean() >= MIN_SHARED:
        return True
    is_split_anew = not np.array_equal(own.held_out, root.held_out) and not np.array_equal(own.targets, root.targets)
    return is_split_anew and np.array_equal(np.sort(own.targets), np.sort(root.targets))


def _pairs(data: Any) -> list[tuple[Any, Any]]:
    """Return (x, y) for training, and then for the rows that are held out. y is None if a DataFrame has its labels."""
    if isinstance(data, Dataset):
        data = data._asdict()
    if isinstance(data, dict):
        keys = [("x", "y"), ("x_train", "y_train"), ("x_test", "y_test"), ("x_validation", "y_validation")]
        return [(data[x], data.get(y)) for x, y in keys if data.get(x) is not None]
    if is_frame(data):
        return [(data, None)]
    if len(data) == 2 and is_frame(data[0]) and is_label_name(data[1], data[0]):
        return [(data[0], None)]
    return [(x, y) for x, y in zip(data[::2], data[1::2], strict=True) if x is not None]


def _hashes(data: Any) -> RowHashes | None:
    """Return the hashes of a rank's data; None if these are not pairs of rows and targets."""
    rows = []
    targets = []
    try:
        for x, y in _pairs(data):
            of_x = row_hashes(x)
            targets.append(np.zeros_like(of_x) if y is None else row_hashes(y))
            rows.append(of_x + np.uint64(3) * targets[-1])
        return RowHashes(rows[0], np.concatenate([rows[0][:0], *rows[1:]]), np.concatenate(targets))
    except (TypeError, ValueError, IndexError):
        return None
