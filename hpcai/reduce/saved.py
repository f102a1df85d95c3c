"""The saved state of a `GradientReducer`, for checkpoints and for a change of ranks.

A rank's residuals are *spans* of the flat gradient, each with a divisor. The *total
residual* is the sum, over all ranks and spans, of the values divided by their divisor: what the
means so far have left out. It is the same on any ranks, so it is what a resumed run keeps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core import arena
from hpcai.core.text import counted, one_line
from hpcai.core.xp import Array, to_host
from hpcai.errors import CheckpointError, UsageError
from hpcai.reduce.bucket import BucketReducer
from hpcai.reduce.combine import owner_chunk
from hpcai.reduce.gradient_arrays import GradientSpec, assign
from hpcai.reduce.gradient_means import CompressedMean

FORMAT = 1

MAX_ELEMENTS = 1 << 40
"""No array in a state that is read may have more."""


class SavedReducer(NamedTuple):
    """One rank's state of a `GradientReducer`. All arrays are flat and in host memory.

    Attributes:
        meta: JSON, equal on all ranks. "shapes" is None if there is no state.
        shared: arrays that are equal on all ranks, such as PowerSGD's factors.
        own: this rank's residuals. "spans" has (start, stop, divisor) for each span, and "values"
            their concatenated values.
    """

    meta: dict[str, Any]
    shared: dict[str, Array]
    own: dict[str, Array]


class ResidualSpan(NamedTuple):
    """Residuals of the flat gradient from `start` on. The mean still lacks values / divisor."""

    start: int
    values: Array
    divisor: int


def empty(ranks: int) -> SavedReducer:
    """Return the state of a reducer that has nothing to keep."""
    return SavedReducer({"format": FORMAT, "ranks": ranks, "shapes": None}, {}, _pack_spans([]))


def capture(
    mean: CompressedMean,
    specs: Sequence[GradientSpec],
    settings: dict[str, Any],
    comm: Communicator,
) -> SavedReducer:
    """Return a copy of this rank's state."""
    meta = {
        "format": FORMAT,
        "ranks": comm.size,
        "shapes": _shapes(specs),
        "settings": settings,
        "counters": [reducer.counters() for reducer in mean.reducers],
    }
    shared = {
        name: to_host(array).flatten() for name, array in _shared_arrays(mean.reducers).items()
    }
    return SavedReducer(meta, shared, _pack_spans(_live_spans(mean, comm)))


def read(
    meta: Mapping[str, Any],
    shared: Mapping[str, Array],
    read_own: Callable[[int], Mapping[str, Array]],
    comm: Communicator,
) -> SavedReducer:
    """Return this rank's share of the state that any number of ranks have saved.

    Args:
        meta, shared: as in `SavedReducer`.
        read_own: returns `SavedReducer.own` of one of the old ranks.
        comm: the new ranks, among which the old ones are dealt round-robin.
    Raises: CheckpointError.
    Cost: reads every P-th of the old ranks' residuals, and holds one of them and their sum.
    """
    size = _checked_size(meta)
    if meta["shapes"] is None:
        return empty(comm.size)
    old_ranks = range(comm.rank, meta["ranks"], comm.size)
    if len(old_ranks) > 1:
        total = np.zeros(size, np.float32)
        for old_rank in old_ranks:
            _accumulate(total, _checked_spans(read_own(old_rank), size))
        spans = [ResidualSpan(start=0, values=total, divisor=1)]
    else:
        spans = []
        for old_rank in old_ranks:
            spans.extend(_checked_spans(read_own(old_rank), size))
    copies = {name: np.array(array, np.float32).reshape(-1) for name, array in shared.items()}
    return SavedReducer({**meta, "ranks": comm.size}, copies, _pack_spans(spans))


def require_shapes(saved: SavedReducer, specs: Sequence[GradientSpec]) -> None:
    """Raise UsageError unless the state belongs to gradients of these names and shapes."""
    expected = saved.meta["shapes"]
    got = _shapes(specs)
    for name in sorted(expected.keys() | got.keys()):
        if expected.get(name) != got.get(name):
            raise UsageError(
                f"{name}: expected {expected.get(name, 'nothing')}, the shape in the reducer's "
                f"restored state, got {got.get(name, 'nothing')}; resume with the same model, or "
                "start a new run"
            )


def load_into(
    saved: SavedReducer, mean: CompressedMean, settings: dict[str, Any], comm: Communicator
) -> None:
    """Load the state into new buckets. Collective.

    If every rank has the same spans as before, it gets its residuals back. Otherwise the total
    residual is added to every rank's next gradient, and so to the mean; error feedback then leaves
    the new residuals where this layout needs them.
    """
    if saved.meta["settings"] == settings:
        for reducer, counters in zip(mean.reducers, saved.meta["counters"], strict=False):
            reducer.load_counters(counters)
        for name, array in _shared_arrays(mean.reducers).items():
            if name in saved.shared and saved.shared[name].size == array.size:
                assign(array, saved.shared[name].reshape(array.shape))
    live_spans = _live_spans(mean, comm)
    has_same_spans = np.array_equal(_span_table(live_spans), saved.own["spans"])
    if votes.all_true(comm, has_same_spans):
        for live, stored in zip(live_spans, _unpack_spans(saved.own), strict=True):
            assign(live.values, stored.values)
    else:
        mean.carried = total_residual(saved, mean.size, comm)


def total_residual(saved: SavedReducer, size: int, comm: Communicator) -> Array:
    """Return what the means so far have left out, (size,) f32, on all ranks. Collective."""
    total = np.zeros(size, np.float32)
    _accumulate(total, _unpack_spans(saved.own))
    comm.allreduce(total)
    return total


def _live_spans(mean: CompressedMean, comm: Communicator) -> list[ResidualSpan]:
    """Return views of all residuals that this rank can have.

    These are its own, or its chunk of its node's, and those that it has as the owner of a chunk.
    """
    spans = []
    for bucket, reducer in zip(mean.buckets, mean.reducers, strict=True):
        for part in reducer.parts:
            if part.residual is None:
                continue
            start = bucket.start + part.where.start
            for chunk in part.node_shares(comm.layout, comm.rank) or [slice(0, part.residual.size)]:
                spans.append(ResidualSpan(start + chunk.start, part.residual[chunk], comm.size))
            if part.owner_residual is not None:
                owned = owner_chunk(comm.layout, part.residual.size, comm.rank)
                spans.append(ResidualSpan(start + owned.start, part.owner_residual[owned], 1))
    return [span for span in spans if span.values.size]


def _shared_arrays(reducers: Sequence[BucketReducer]) -> dict[str, Array]:
    return {
        f"{i}.{k}": array
        for i, reducer in enumerate(reducers)
        for k, array in enumerate(reducer.shared_arrays())
    }


def _shapes(specs: Sequence[GradientSpec]) -> dict[str, list[int]]:
    return {spec.name: list(spec.shape) for spec in specs}


def _span_table(spans: Sequence[ResidualSpan]) -> Array:
    """Return (start, stop, divisor) of all spans in one flat array."""
    rows = [(span.start, span.start + span.values.size, span.divisor) for span in spans]
    return np.array(rows, np.int64).reshape(-1)


def _pack_spans(spans: Sequence[ResidualSpan]) -> dict[str, Array]:
    """Return copies of spans in the format of `SavedReducer.own`."""
    pieces = [to_host(span.values) for span in spans]
    values = np.concatenate([np.empty(0, np.float32), *pieces], dtype=np.float32)
    return {"spans": _span_table(spans), "values": values}


def _unpack_spans(own: Mapping[str, Array]) -> Iterator[ResidualSpan]:
    """Yield the spans of `SavedReducer.own`, as views."""
    offset = 0
    for start, stop, divisor in own["spans"].reshape(-1, 3).tolist():
        yield ResidualSpan(start, own["values"][offset : offset + stop - start], divisor)
        offset += stop - start


def _accumulate(total: Array, spans: Iterator[ResidualSpan]) -> None:
    for start, values, divisor in spans:
        total[start : start + values.size] += values / np.float32(divisor)


def _checked_size(meta: Mapping[str, Any]) -> int:
    """Return the length of the flat gradient that `meta` describes. Raises: CheckpointError."""
    try:
        if meta["format"] != FORMAT:
            raise CheckpointError(
                f"expected a reducer's state of format {FORMAT}, got {meta['format']!r}; use a "
                "newer hpcai"
            )
        if type(meta["ranks"]) is not int or meta["ranks"] < 1:
            raise ValueError("no number of ranks")
        if meta["shapes"] is None:
            return 0
        if not isinstance(meta["settings"], dict) or not isinstance(meta["counters"], list):
            raise ValueError("no settings or counters")
        if not all(0 <= prod(shape) <= MAX_ELEMENTS for shape in meta["shapes"].values()):
            raise ValueError("an impossible shape")
        return arena.layout(meta["shapes"]).size
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise CheckpointError(
            f"expected the state of a GradientReducer, got a damaged one: {one_line(error)}"
        ) from None


def _checked_spans(own: Mapping[str, Array], size: int) -> Iterator[ResidualSpan]:
    """Return the spans of one rank.

    Raises: CheckpointError unless they fit a flat gradient of this size.
    """
    table = np.asarray(own.get("spans", [0]), np.int64)  # the default fails the check below
    values = np.asarray(own.get("values", []), np.float32).reshape(-1)
    if table.size % 3 == 0:  # (start, stop, divisor) of each span
        starts, stops, divisors = table.reshape(-1, 3).T
        are_inside = np.all((starts >= 0) & (starts <= stops) & (stops <= size) & (divisors > 0))
        if are_inside and (stops - starts).sum() == values.size:
            return _unpack_spans({"spans": table, "values": values})
    raise CheckpointError(
        f"expected a reducer's residuals within {counted(size, 'element')}, got damaged ones; use "
        "an older checkpoint"
    )
