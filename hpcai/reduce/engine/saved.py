"""The stored form of a `GradientReducer`'s state. Its spans are those of residuals.py."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.common import arena
from hpcai.common.text import counted, one_line
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError
from hpcai.reduce.advice import SAFE_CODECS
from hpcai.reduce.buckets import residuals
from hpcai.reduce.buckets.residuals import ResidualSpan
from hpcai.reduce.engine.engine import EngineState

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


def write(state: EngineState, ranks: int) -> SavedReducer:
    """Return a copy of one rank's state."""
    meta: dict[str, Any] = {"format": FORMAT, "ranks": ranks, "shapes": None}
    shapes = dict(sorted(state.shapes.items()))
    if shapes:
        meta.update(
            shapes=shapes, settings=state.settings, counters=state.counters, choice=state.choice
        )
    spans = residuals.joined(state.residuals, arena.layout(shapes))
    return SavedReducer(meta, state.shared, pack_spans(spans))


def opened(saved: SavedReducer) -> EngineState:
    """Return the state that `write` or `read` has returned in its stored form."""
    meta = saved.meta
    if meta["shapes"] is None:
        return EngineState()
    layout = arena.layout(meta["shapes"])
    by_name = residuals.by_array(unpack_spans(saved.own, layout.size), layout)
    return EngineState(
        meta["settings"],
        meta.get("choice", ""),
        meta["shapes"],
        by_name,
        meta["counters"],
        saved.shared,
    )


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
        return write(EngineState(), comm.size)
    spans = dealt(lambda rank: unpack_spans(read_own(rank), size), meta["ranks"], size, comm)
    copies = {name: np.array(array, np.float32).reshape(-1) for name, array in shared.items()}
    return SavedReducer({**meta, "ranks": comm.size}, copies, pack_spans(spans))


def dealt(
    spans_of: Callable[[int], Iterable[ResidualSpan]], ranks: int, size: int, comm: Communicator
) -> list[ResidualSpan]:
    """Return the spans of every P-th of so many old ranks; of several, their sum."""
    old_ranks = range(comm.rank, ranks, comm.size)
    spans = (span for rank in old_ranks for span in spans_of(rank))
    if len(old_ranks) > 1:
        return [ResidualSpan(0, residuals.flat(spans, size, ranks), ranks)]
    return list(spans)


def pack_spans(spans: Sequence[ResidualSpan]) -> dict[str, Array]:
    """Return copies of spans in the format of `SavedReducer.own`."""
    rows = [(span.start, span.where.stop, span.divisor) for span in spans]
    values = np.concatenate([np.empty(0), *(span.values for span in spans)], dtype=np.float32)
    return {"spans": np.array(rows, np.int64).reshape(-1), "values": values}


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
        if meta.get("choice", "") not in ("", *SAFE_CODECS):
            raise ValueError("an unknown codec")
        if not all(0 <= prod(shape) <= MAX_ELEMENTS for shape in meta["shapes"].values()):
            raise ValueError("an impossible shape")
        return arena.layout(meta["shapes"]).size
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise CheckpointError(
            f"expected the state of a GradientReducer, got a damaged one: {one_line(error)}"
        ) from None


def unpack_spans(own: Mapping[str, Array], size: int) -> list[ResidualSpan]:
    """Return the spans that `pack_spans` has stored, as views.

    Raises: CheckpointError unless they fit a flat gradient of this size.
    """
    table = np.asarray(own.get("spans", [0]), np.int64)  # the default fails the check below
    values = np.asarray(own.get("values", []), np.float32).reshape(-1)
    if table.size % 3 == 0:  # (start, stop, divisor) of each span
        starts, stops, divisors = table.reshape(-1, 3).T
        are_inside = np.all((starts >= 0) & (starts <= stops) & (stops <= size) & (divisors > 0))
        if are_inside and (stops - starts).sum() == values.size:
            pieces = np.split(values, np.cumsum(stops - starts))
            return list(map(ResidualSpan, starts.tolist(), pieces, divisors.tolist()))
    raise CheckpointError(
        f"expected a reducer's residuals within {counted(size, 'element')}, got damaged ones; use "
        "an older checkpoint"
    )
