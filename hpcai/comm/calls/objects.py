"""A communicator's collectives on Python values.

Each begins with a collective on a short array, which compares the ranks' calls and sends lengths
and short values. So they use shared memory on a node and schedules between nodes, as arrays do.
Values travel toward a root along base/tree.py.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import numpy as np

from hpcai.comm.base import pickles, tree
from hpcai.comm.base.tree import LENGTH_BYTES
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors.dispatch import Dispatch
from hpcai.common.integers import round_up
from hpcai.common.xp import Array
from hpcai.errors import UsageError

ROOT_INLINE_BYTES = 248
"""This many bytes of a broadcast's pickle travel with its length."""

INLINE_BYTES = 120
"""This many bytes of each rank's pickle travel with its length in an all-gather."""

HEAD = np.dtype([("length", np.int64), ("inline", f"V{INLINE_BYTES}")])

MAX_GATHERED_BYTES = 1 << 31
"""The limit of an all-gather's pickles, which every rank holds."""

EXTREMES = (
    (operator.or_, bool),
    (operator.and_, bool),
    (max, bool),
    (min, bool),
    (max, int),
    (min, int),
)
"""The functions and types whose all-reduce is a maximum (at even indices) or a minimum (odd)."""

MAX_EXTREME = 1 << 62
"""Integers from this magnitude on are pickled."""


def _begin(dispatch: Dispatch, kind: str, root: int = 0) -> CallRecord:
    """Check the root, count the call, and return what its first collective compares."""
    dispatch.check(kind, checks.root_problem(kind, root, dispatch.size))
    dispatch.checked_calls += 1
    return CallRecord(kind, choice=int(root))


def _run(
    dispatch: Dispatch, kind: str, x: Array, op: str = "", root: int = 0, outer: Any = None
) -> None:
    dispatch.run(CallRecord(kind, x, op, int(root)), x, outer)


def _unless_failed(dispatch: Dispatch, result: Any) -> Any:
    """Return a result, or raise the error that has replaced it on all ranks."""
    if type(result) is pickles.Failure:
        dispatch.guard.mark_collective_error(result.error)
        raise result.error
    return result


def broadcast(dispatch: Dispatch, value: Any, root: int, kind: str = "broadcast_object") -> Any:
    """Return the root's value. kind: the call that needs it."""
    call = _begin(dispatch, kind, root)
    raw: bytes | memoryview
    raw = pickles.pickled_or_failure(value, "broadcast_object") if dispatch.rank == root else b""
    raw = _broadcast_bytes(dispatch, raw, root, outer=call)
    value = pickles.unpickled(raw, "broadcast_object", dispatch.transport.ranks[root])
    return _unless_failed(dispatch, value)


def gather(dispatch: Dispatch, value: Any, root: int) -> Any:
    """Return the values on the root, and None elsewhere.

    If a rank cannot pickle its value, all ranks raise the error of the lowest such rank.
    """
    call = _begin(dispatch, "gather_object", root)
    failed_rank = np.array([dispatch.size], np.int64)  # `size` stands for none
    try:
        raw = pickles.pickled(value, "gather_object")
    except UsageError as error:
        raw = pickles.pickled(pickles.Failure(error), "gather_object")
        failed_rank[0] = dispatch.rank
    _run(dispatch, "allreduce", failed_rank, "min", outer=call)
    lowest_failed_rank = int(failed_rank[0])
    if lowest_failed_rank < dispatch.size:
        failure = _broadcast_bytes(dispatch, raw, lowest_failed_rank)
        return _unless_failed(dispatch, pickles.unpickled(failure, "gather_object"))
    parts = tree.gather_bytes(dispatch.transport, raw, int(root))
    if parts is None:
        return None
    return [
        pickles.unpickled(part, "gather_object", rank)
        for rank, part in zip(dispatch.transport.ranks, parts, strict=True)
    ]


def allreduce(dispatch: Dispatch, value: Any, combine: Callable[[Any, Any], Any]) -> Any:
    """Return the combined value.

    Rank 0 computes it and sends it to all, so it is the same on all. Votes need only the opening,
    which finds the maximum and the minimum of bools and integers.
    """
    if not callable(combine):
        expected = "allreduce_object expected a function of two values, such as max"
        dispatch.check("allreduce_object", TypeError(f"{expected}, got {combine!r}"))
    call = _begin(dispatch, "allreduce_object")
    row = _row_of_extremes(value, combine)
    number = 0 if row < 0 else int(value)
    # The maximum of the negated values gives the minimum, so one all-reduce finds both.
    maxima = np.array([row, -row, number, -number], np.int64)
    _run(dispatch, "allreduce", maxima, "max", outer=call)
    max_row, negated_min_row, largest, negated_smallest = maxima.tolist()
    all_have_this_row = max_row == -negated_min_row
    if all_have_this_row and row >= 0:
        is_minimum = row % 2
        return type(value)(-negated_smallest if is_minimum else largest)
    raw = pickles.pickled_or_failure(value, "allreduce_object")
    raw = tree.reduce_bytes(dispatch.transport, raw, partial(pickles.combined, combine))
    value = pickles.unpickled(_broadcast_bytes(dispatch, raw, 0), "allreduce_object")
    return _unless_failed(dispatch, value)


def allgather(dispatch: Dispatch, value: Any) -> list[Any]:
    """Return the values of all ranks.

    Raises: UsageError on all ranks if together they are too long.
    """
    try:
        raw = pickles.pickled(value, "allgather_object")
    except UsageError as problem:
        dispatch.check("allgather_object", problem)
    call = _begin(dispatch, "allgather_object")
    heads = np.zeros(dispatch.size, HEAD)
    heads[dispatch.rank] = len(raw), raw[:INLINE_BYTES].ljust(INLINE_BYTES)
    _run(dispatch, "allgather", heads, outer=call)
    lengths = heads["length"].tolist()
    total = sum(lengths)
    if total >= MAX_GATHERED_BYTES:
        raise UsageError(
            f"allgather_object expected less than 2 GiB over all ranks, got {total:,} bytes: "
            "use arrays, gather_object or broadcast_object"
        )
    rest_lengths = [max(0, length - INLINE_BYTES) for length in lengths]
    rests = _gather_rests(dispatch, dispatch.rank, raw[INLINE_BYTES:], rest_lengths)
    parts = zip(dispatch.transport.ranks, lengths, heads["inline"].tolist(), rests, strict=True)
    return [
        pickles.unpickled(inline[:length] + rest, "allgather_object", rank)
        for rank, length, inline, rest in parts
    ]


def _row_of_extremes(value: Any, combine: Callable[[Any, Any], Any]) -> int:
    """Return the index in EXTREMES of this function and this value's type; -1 if there is none."""
    for row, (function, kind) in enumerate(EXTREMES):
        is_match = combine is function and type(value) is kind
        if is_match and -MAX_EXTREME < cast(int, value) < MAX_EXTREME:
            return row
    return -1


def _broadcast_bytes(
    dispatch: Dispatch, raw: bytes, root: int, outer: CallRecord | None = None
) -> memoryview:
    """Return the root's bytes.

    A long value is sent in full after its head, so that no rank has to join two parts.
    """
    inline = raw[:ROOT_INLINE_BYTES].ljust(ROOT_INLINE_BYTES)
    head = bytearray(len(raw).to_bytes(LENGTH_BYTES, "little") + inline)
    _run(dispatch, "broadcast", np.frombuffer(head, np.uint8), root=root, outer=outer)
    length = int.from_bytes(head[:LENGTH_BYTES], "little")
    if length <= ROOT_INLINE_BYTES:
        return memoryview(head)[LENGTH_BYTES : LENGTH_BYTES + length]
    buffer = _padded_zeros(length)
    if len(raw) == length:  # true on the root, and harmless elsewhere
        buffer[:length] = np.frombuffer(raw, np.uint8)
    _run(dispatch, "broadcast", buffer, root=root)
    return buffer.data[:length]


def _gather_rests(
    dispatch: Dispatch, rank: int, local_rest: bytes, lengths: list[int]
) -> list[bytes]:
    """Return every rank's bytes.

    If only one rank has any, it broadcasts them. Otherwise each rank writes its own into an array
    of zeros, and the arrays are summed.
    """
    holders = [holder for holder, length in enumerate(lengths) if length]
    if not holders:
        return [b""] * len(lengths)
    starts = np.cumsum([0, *lengths]).tolist()
    joined = _padded_zeros(starts[-1])
    joined[starts[rank] : starts[rank + 1]] = np.frombuffer(local_rest, np.uint8)
    if len(holders) == 1:
        _run(dispatch, "broadcast", joined, root=holders[0])
    else:
        _run(dispatch, "allreduce", joined.view(np.uint64), "sum")
    return [
        joined[start : start + length].tobytes()
        for start, length in zip(starts, lengths, strict=False)
    ]


def _padded_zeros(nbytes: int) -> Array:
    """Return at least `nbytes` zero bytes, a multiple of 8.

    They are padded by up to an eighth, so that few lengths occur and few schedules are built.
    """
    step = 1 << max(3, nbytes.bit_length() - 4)
    return np.zeros(round_up(nbytes, step) // 8, np.uint64).view(np.uint8)
