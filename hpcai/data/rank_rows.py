"""Compares the rows that the ranks give to `predictions`, and to `fit`, which reads only rank 0's.

Ranks that shuffle or split the same rows without a seed lose nothing by that. Ranks that each have
a shard would lose most rows.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.core import log
from hpcai.core.xp import Array
from hpcai.data.arrays import as_frame, is_frame, is_label_name
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import row_hashes
from hpcai.errors import DataError
from hpcai.ops import foreign

_PROBED = 64
"""Ranks compare about this many rows of their arrays, and this many values of each row."""

MIN_SHARED = 1 / 3
"""A rank's rows are no shard if rank 0 has this fraction of them.

Two random halves of the same rows share half.
"""


class RowHashes(NamedTuple):
    """Hashes of a rank's rows with their targets, for training and held out; and of the targets
    alone, in their order.
    """

    train: Array
    held_out: Array
    targets: Array

    @property
    def all(self) -> Array:
        """The hashes of all rows, sorted."""
        return np.sort(np.concatenate([self.train, self.held_out]))


def require_same(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank's arrays differ from rank 0's, judged by some of their
    rows.

    Collective.

    comm: a Communicator; data: arrays in a tuple, list, dict or Dataset; ranks other than 0 may
    have None in their place. Functions and objects that produce samples are not compared.
    """
    if differing := votes.first(comm, _differs_from_root(comm, data) and f"rank {comm.rank}"):
        raise DataError(f"{differing} has other arrays than rank 0; {advice}")


def _differs_from_root(comm: Any, data: Any) -> bool:
    """Return whether `require_same` would refuse this rank. Collective."""
    if comm.size == 1:
        return False
    first = comm.on_root(lambda: _probes(data))
    own = _probes(data)
    return bool(first) and any(rows for rows, _ in own) and not _probes_match(first, own)


def _probes(data: Any) -> list[tuple[int, Array]]:
    """Return the length and some values of each array; an empty list if there are none that can be
    compared.
    """
    if isinstance(data, Dataset):
        data = () if data.samples else (data.x_train, data.y_train, data.x_test, data.y_test)
    if isinstance(data, dict):
        data = [value for _, value in sorted(data.items())]
    if is_frame(data) or (
        isinstance(data, (tuple, list))
        and len(data) == 2
        and is_frame(data[0])
        and is_label_name(data[1], data[0])
    ):
        data = [data if is_frame(data) else data[0]]
    if not isinstance(data, (tuple, list)):
        return []
    try:
        return [_probe(as_frame(array)) for array in data]
    except (TypeError, ValueError, RuntimeError, DataError):
        # not arrays, or arrays that from_arrays rejects
        return []


def _probe(value: Any) -> tuple[int, Array]:
    """Return the length of an array, and some values of some rows.

    Raises: TypeError if the value is not an array.
    """
    rows = 0 if value is None else len(value)
    if not rows:
        return 0, np.zeros(0)
    if (
        not isinstance(value, (tuple, list))
        and not hasattr(value, "__array__")
        and not foreign.is_on_gpu(value)
    ):
        raise TypeError(type(value).__name__)
    value = getattr(value, "iloc", value)  # pandas selects by position only with iloc
    picked = [
        foreign.as_numpy(value[row_number : row_number + 1]).reshape(-1)
        for row_number in range(0, rows, max(1, rows // _PROBED))
    ]
    values = np.concatenate([row[:: max(1, len(row) // _PROBED)] for row in picked])
    return rows, values.astype(str) if values.dtype.kind in "OS" else values


def _probes_match(first: list[tuple[int, Array]], second: list[tuple[int, Array]]) -> bool:
    """Return whether two ranks' probes are equal except for rounding, which differs between
    processors.
    """
    if [rows for rows, _ in first] != [rows for rows, _ in second]:
        return False
    for (_, left), (_, right) in zip(first, second, strict=True):
        if left.shape != right.shape or left.dtype.kind != right.dtype.kind:
            return False
        tolerance = np.sqrt(np.finfo(left.dtype).eps) if left.dtype.kind == "f" else 0
        if not (
            np.allclose(left, right, tolerance, tolerance, equal_nan=True)
            if tolerance
            else (left == right).all()
        ):
            return False
    return True


def require_no_shards(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank has other rows than rank 0; warn if it seems to have
    drawn them from the same rows.

    Collective. comm, data: as for `require_same`.
    Cost: a hash of each row, only if the ranks' arrays differ.
    """
    differs = _differs_from_root(comm, data)
    if not votes.any_true(comm, differs):
        return
    own = comm.on_all(lambda: _hashes(data) if differs or comm.rank == 0 else None, slow=True)
    root = comm.broadcast_object(own)
    is_same = not differs or (
        own is not None and root is not None and np.array_equal(own.all, root.all)
    )
    is_related = is_same or _has_same_origin(own, root)
    if unrelated := votes.first(comm, not is_related and f"rank {comm.rank}"):
        raise DataError(f"{unrelated} has other arrays than rank 0; {advice}")
    other = votes.first(comm, not is_same and f"rank {comm.rank}")
    if other and comm.rank == 0:
        log.warn(
            f"{other} has rows that rank 0 lacks, as after a split without a seed, and only rank "
            f"0's are used; {advice}"
        )


def _has_same_origin(own: RowHashes | None, root: RowHashes | None) -> bool:
    """Return whether two ranks seem to have split the same rows, and then left a part out or scaled
    it by its own statistics.
    """
    if own is None or root is None:
        return False
    if len(own.train) and np.isin(own.train, root.all).mean() >= MIN_SHARED:
        return True
    is_split_anew = not np.array_equal(own.held_out, root.held_out) and not np.array_equal(
        own.targets, root.targets
    )
    return is_split_anew and np.array_equal(np.sort(own.targets), np.sort(root.targets))


def _pairs(data: Any) -> list[tuple[Any, Any]]:
    """Return (x, y) for training, and then for the rows that are held out.

    y is None if a DataFrame has its labels.
    """
    if isinstance(data, Dataset):
        data = data._asdict()
    if isinstance(data, dict):
        keys = [
            ("x", "y"),
            ("x_train", "y_train"),
            ("x_test", "y_test"),
            ("x_validation", "y_validation"),
        ]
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
