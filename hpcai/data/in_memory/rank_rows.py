"""Compares the rows that the ranks give to `predictions`, and to `fit`, which reads only rank 0's.

Ranks that shuffle or split the same rows without a seed lose nothing by that. Ranks that each have
a shard would lose most rows.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.common import log
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import row_hashes
from hpcai.data.in_memory.arrays import as_frame, is_frame, is_label_name
from hpcai.errors import DataError
from hpcai.ops import foreign

_PROBED = 64
"""Ranks compare about this many rows of their arrays, and this many values of each row."""

MIN_SHARED = 1 / 3
"""A rank's rows are not a shard if rank 0 has this fraction of them.

Two random halves of the same rows share half.
"""


class RowHashes(NamedTuple):
    """Hashes of a rank's rows, in their order.

    Attributes:
        train: of the training rows with their targets.
        held_out: the same for the test and validation rows.
        targets: of all targets alone.
    """

    train: Array
    held_out: Array
    targets: Array

    @property
    def all(self) -> Array:
        """The hashes of all rows, sorted."""
        return np.sort(np.concatenate([self.train, self.held_out]))


def require_same(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a sample of a rank's rows differs from rank 0's. Collective.

    Args:
        comm: a Communicator.
        data: arrays in a tuple, list, dict or Dataset; ranks other than 0 may have None in their
            place. Functions and objects that produce samples are not compared.
        advice: ends the message.
    """
    if differing := _first_rank_where(comm, _differs_from_root(comm, data)):
        raise DataError(f"{differing} has other arrays than rank 0; {advice}")


def _first_rank_where(comm: Any, condition: bool) -> Any:
    """Return "rank N" for the lowest rank on which the condition holds, if any. Collective."""
    return votes.first(comm, condition and f"rank {comm.rank}")


def _is_frame_with_label_name(data: Any) -> bool:
    return len(data) == 2 and is_frame(data[0]) and is_label_name(data[1], data[0])


def _differs_from_root(comm: Any, data: Any) -> bool:
    """Return whether `require_same` would refuse this rank. Collective."""
    if comm.size == 1:
        return False
    root_probes = comm.on_root(lambda: _probes(data))
    local_probes = _probes(data)
    return (
        bool(root_probes)
        and any(rows for rows, _ in local_probes)
        and not _probes_match(root_probes, local_probes)
    )


def _probes(data: Any) -> list[tuple[int, Array]]:
    """Return the length and some values of each array; [] if the data cannot be compared."""
    if isinstance(data, Dataset):
        data = () if data.samples else (data.x_train, data.y_train, data.x_test, data.y_test)
    if isinstance(data, dict):
        data = [value for _, value in sorted(data.items())]
    if is_frame(data):
        data = [data]
    elif isinstance(data, (tuple, list)) and _is_frame_with_label_name(data):
        data = [data[0]]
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
    is_host_array = isinstance(value, (tuple, list)) or hasattr(value, "__array__")
    if not is_host_array and not foreign.is_on_gpu(value):
        raise TypeError(type(value).__name__)
    value = getattr(value, "iloc", value)  # pandas selects by position only with iloc
    picked = [
        foreign.as_numpy(value[row_number : row_number + 1]).reshape(-1)
        for row_number in range(0, rows, max(1, rows // _PROBED))
    ]
    values = np.concatenate([row[:: max(1, len(row) // _PROBED)] for row in picked])
    return rows, values.astype(str) if values.dtype.kind in "OS" else values


def _probes_match(first: list[tuple[int, Array]], second: list[tuple[int, Array]]) -> bool:
    """Return whether two ranks' probes are equal up to rounding, which differs between CPUs."""
    if [rows for rows, _ in first] != [rows for rows, _ in second]:
        return False
    for (_, left), (_, right) in zip(first, second, strict=True):
        if left.shape != right.shape or left.dtype.kind != right.dtype.kind:
            return False
        if left.dtype.kind == "f":
            tolerance = np.sqrt(np.finfo(left.dtype).eps)
            is_equal = np.allclose(left, right, rtol=tolerance, atol=tolerance, equal_nan=True)
        else:
            is_equal = (left == right).all()
        if not is_equal:
            return False
    return True


def require_no_shards(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank has other rows than rank 0. Collective.

    Only warn if it seems to have drawn them from the same rows. The arguments are as for
    `require_same`.

    Cost: a hash of each row, only if the ranks' arrays differ.
    """
    differs = _differs_from_root(comm, data)
    if not votes.any_true(comm, differs):
        return
    local = comm.on_all(lambda: _hashes(data) if differs or comm.rank == 0 else None, slow=True)
    root = comm.broadcast_object(local)
    is_same = not differs or (
        local is not None and root is not None and np.array_equal(local.all, root.all)
    )
    is_related = is_same or _has_same_origin(local, root)
    if unrelated := _first_rank_where(comm, not is_related):
        raise DataError(f"{unrelated} has other arrays than rank 0; {advice}")
    other = _first_rank_where(comm, not is_same)
    if other and comm.rank == 0:
        log.warn(
            f"{other} has rows that rank 0 lacks, as after a split without a seed, and only rank "
            f"0's are used; {advice}"
        )


def _has_same_origin(local: RowHashes | None, root: RowHashes | None) -> bool:
    """Return whether two ranks seem to have split the same rows differently.

    Each may then have dropped a part, or scaled its rows by its own statistics.
    """
    if local is None or root is None:
        return False
    if len(local.train) and np.isin(local.train, root.all).mean() >= MIN_SHARED:
        return True
    if np.array_equal(local.held_out, root.held_out) or np.array_equal(local.targets, root.targets):
        return False
    # The same targets in another order
    return np.array_equal(np.sort(local.targets), np.sort(root.targets))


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
    if _is_frame_with_label_name(data):
        return [(data[0], None)]
    return [(x, y) for x, y in zip(data[::2], data[1::2], strict=True) if x is not None]


def _hashes(data: Any) -> RowHashes | None:
    """Return the hashes of a rank's data; None if these are not pairs of rows and targets."""
    rows = []
    targets = []
    try:
        for x, y in _pairs(data):
            x_hashes = row_hashes(x)
            y_hashes = np.zeros_like(x_hashes) if y is None else row_hashes(y)
            targets.append(y_hashes)
            rows.append(x_hashes + np.uint64(3) * y_hashes)  # the factor tells (x, y) from (y, x)
        held_out = np.concatenate([rows[0][:0], *rows[1:]])  # the empty array sets the dtype
        return RowHashes(rows[0], held_out, np.concatenate(targets))
    except (TypeError, ValueError, IndexError):
        return None
