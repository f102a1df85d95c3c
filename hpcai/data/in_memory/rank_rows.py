"""Compares the rows that the ranks give to `predictions`, and to `fit`, which reads only rank 0's.

Ranks that pass the same rows, shuffled or split without a seed, lose nothing by that. Any row that
rank 0 lacks would be lost.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.comm import votes
from hpcai.common.xp import Array
from hpcai.data.dataset import Dataset
from hpcai.data.fingerprint import row_hashes
from hpcai.data.in_memory.arrays import as_frame, is_frame, is_label_name
from hpcai.errors import DataError
from hpcai.ops import foreign

_PROBED = 64
"""Ranks compare about this many rows of their arrays, and this many values of each row."""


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
            # An absolute tolerance would make all small quantities equal, such as lengths in m.
            size = np.abs(left[np.isfinite(left)]).max(initial=0)
            is_equal = np.allclose(left, right, tolerance, tolerance * min(size, 1), equal_nan=True)
        else:
            is_equal = (left == right).all()
        if not is_equal:
            return False
    return True


def require_no_shards(comm: Any, data: Any, advice: str) -> None:
    """Raise DataError on all ranks if a rank has other rows than rank 0. Collective.

    Their order and their split may differ. The arguments are as for `require_same`.

    Cost: a hash of each row, only if the ranks' arrays differ.
    """
    differs = _differs_from_root(comm, data)
    if not votes.any_true(comm, differs):
        return
    local = comm.on_all(lambda: _hashes(data) if differs or comm.rank == 0 else None, slow=True)
    root = comm.broadcast_object(local)
    is_same = not differs or (local is not None and np.array_equal(local, root))
    if other := _first_rank_where(comm, not is_same):
        raise DataError(
            f"{other} has other arrays than rank 0; {advice}; if you split them at random, give "
            "every rank the same seed"
        )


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


def _hashes(data: Any) -> Array | None:
    """Return the sorted hashes of all rows; None if the data are not pairs of rows and targets."""
    try:
        # The factor tells (x, y) from (y, x).
        hashes = [
            row_hashes(x) if y is None else row_hashes(x) + np.uint64(3) * row_hashes(y)
            for x, y in _pairs(data)
        ]
        return np.sort(np.concatenate(hashes))
    except (TypeError, ValueError, IndexError):
        return None
