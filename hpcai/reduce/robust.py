"""Reducers that limit the harm of ranks with wrong arrays; RULES is the table of --robust.

A rank may contribute any values, NaN too, but must follow the protocol: it clips its own array, or
sorts a chunk of all arrays.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable

import numpy as np

from hpcai import ops
from hpcai.comm.base.protocols import Collectives
from hpcai.common.choices import Choice
from hpcai.common.text import did_you_mean
from hpcai.common.xp import Array, namespace
from hpcai.errors import UsageError
from hpcai.ops import signature
from hpcai.ops.signature import takes
from hpcai.reduce.reducers.lengths import with_length_check
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State, in_default_float_mode

SEGMENT = 1 << 18
"""Elements that are exchanged and sorted at a time, so that they stay in the cache."""

MAX_NETWORK_ROWS = 16
"""Up to this many ranks, a sorting network on rows is faster than numpy's sort of each column."""


def clip(limit: float | None = None) -> Reducer:
    """Return a reducer that clips each rank's array to a norm of `limit`, and takes the mean.

    Args:
        limit: above 0; None: the median of the ranks' norms. An array that is not finite counts as
            0.
    Returns: the reducer, without a state. Its result is NaN if half of the arrays or more are not
        finite.
    Cost: an all-reduce, a short message, and two passes over the array.
    Source: Sun et al., arXiv:1911.07963.

    >>> from hpcai.comm import threads
    >>> def program(comm):
    ...     x = np.float32([-1e9 if comm.rank == 2 else 1])
    ...     return clip().reduce(x, comm, None).mean.round(3)
    >>> threads.run(3, program)[0]
    array([0.333], dtype=float32)
    """
    _require_limit(clip, limit)

    @takes(x="T n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        return Reduced(_clipped_mean_into(x, comm, limit), None, state)

    return in_default_float_mode(Reducer("clip", lambda x: None, reduce))


def centered(limit: float | None = None) -> Reducer:
    """Return a reducer that does centered clipping.

    It clips each rank's difference from the previous result, and adds their mean to that result.

    Args:
        limit: the maximum norm of the difference, above 0; None: the median of the ranks' norms.
    Returns: the reducer. Its state is the previous result, equal on all ranks, and 0 at first.
    Cost: that of `clip`, and three more passes.
    Source: Karimireddy, He & Jaggi, arXiv:2012.10333.
    """
    _require_limit(centered, limit)

    @takes(x="T n", center="T n", writes="x center")
    def reduce(x: Array, comm: Collectives, center: Array) -> Reduced:
        with np.errstate(all="ignore"):
            x -= center
            _clipped_mean_into(x, comm, limit)
            x += center
        center[:] = x
        return Reduced(x, None, center)

    return in_default_float_mode(Reducer("centered", np.zeros_like, reduce))


def _require_limit(maker: Callable[..., Reducer], limit: float | None) -> None:
    if limit is not None:
        signature.require_positive(maker, limit=limit)


def _clipped_mean_into(x: Array, comm: Collectives, limit: float | None) -> Array:
    """Average `x` in place after clipping each rank's norm to `limit`, by default the median.

    An array that is not finite counts as zeros. If half of them or more are not finite, the result
    is NaN. Returns x. Collective.
    """
    norms = np.zeros(comm.size)
    norms[comm.rank] = math.sqrt(ops.sum_of_squares(x))
    comm.allgather(norms)
    norms[np.isnan(norms)] = math.inf
    median_norm = float(np.median(norms))
    norm = float(norms[comm.rank])
    limit = median_norm if limit is None else limit
    if median_norm == math.inf:
        x[:] = np.nan
        return x
    if norm == math.inf:
        x[:] = 0
    elif norm > limit:
        x *= limit / norm
    comm.allreduce(x, "mean")
    return x


def trimmed(f: int) -> Reducer:
    """Return a reducer that takes the trimmed mean of each element over the ranks.

    It drops the `f` smallest and the `f` largest values, and averages the rest.

    Args:
        f: the number of ranks that may be wrong. With 2f ranks or fewer the result is the median.
            NaN counts as largest.
    Returns: the reducer, without a state.
    Cost: an all-to-all and an all-gather, which send the bytes of an all-reduce. Each rank sorts
        its chunk of all arrays.
    Source: Yin et al., arXiv:1803.01498.

    >>> from hpcai.comm import threads
    >>> def program(comm):
    ...     x = np.float32([(1, 2, 4, 99)[comm.rank]])
    ...     return trimmed(1).reduce(x, comm, None).mean
    >>> threads.run(4, program)[0]
    array([3.], dtype=float32)
    """
    signature.require_counts(trimmed, 0, f=f)
    return _by_sorting(f"trimmed:{f}", f)


def median() -> Reducer:
    """Return a reducer that takes the median of each element over the ranks.

    Cost and source: as `trimmed`.
    """
    return _by_sorting("median", f=1 << 62)  # trims all but the middle one or two values


def _by_sorting(name: str, f: int) -> Reducer:
    """Return a reducer in which each rank sorts and trims one chunk of all ranks' arrays.

    Of each element, the `f` smallest and `f` largest values are dropped, but at least one is kept.
    """

    @takes(x="T n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        """Replace x by its trimmed mean over ranks, one cache-sized segment at a time."""
        ranks = comm.size
        segment_length = max(SEGMENT, 1024 * comm.size)
        dropped_per_end = min(f, (ranks - 1) // 2)
        for start in range(0, x.size, segment_length):
            segment = x[start : start + segment_length]
            padding = -segment.size % ranks
            padded = segment
            if padding:
                padded = np.concatenate([segment, namespace(x).zeros(padding, x.dtype)])
            rows = padded.reshape(ranks, -1)
            comm.alltoall(rows)
            total, *others = _sorted_rows(rows)[dropped_per_end : ranks - dropped_per_end]
            with np.errstate(all="ignore"):
                for row in others:
                    total += row
                np.divide(total, 1 + len(others), out=rows[comm.rank])
            comm.allgather(rows)
            if padded is not segment:
                segment[:] = padded[: segment.size]
        return Reduced(x, None, state)

    return with_length_check(Reducer(name, lambda x: None, reduce))


def _sorted_rows(rows: Array) -> list[Array]:
    """Return the rows with each column sorted, NaN last. `rows` is overwritten."""
    count = len(rows)
    if count > MAX_NETWORK_ROWS:
        rows.sort(axis=0)
        return list(rows)
    ordered = list(rows)
    spare = np.empty_like(rows[0])
    # Odd-even transposition sort. fmin ignores NaN and maximum propagates it, so NaN moves last.
    for phase in range(count):
        for i in range(phase % 2, count - 1, 2):
            np.fmin(ordered[i], ordered[i + 1], out=spare)
            np.maximum(ordered[i], ordered[i + 1], out=ordered[i + 1])
            ordered[i], spare = spare, ordered[i]
    return ordered


RULES = {
    "clip": Choice(
        "shorten each rank's gradient to the median of the ranks' norms; clip:X: to the norm X",
        lambda argument: clip(float(argument) if argument else None),
        source="arXiv:1911.07963",
    ),
    "centered": Choice(
        "as clip and clip:X, but for the difference from the previous step's result",
        lambda argument: centered(float(argument) if argument else None),
        source="arXiv:2012.10333",
    ),
    "median": Choice(
        "the median of each element over the ranks",
        lambda argument: median(),
        source="arXiv:1803.01498",
    ),
    "trimmed:F": Choice(
        "the mean of each element without its F smallest and F largest values",
        lambda argument: trimmed(int(argument)),
        source="arXiv:1803.01498",
    ),
}
"""Name, with its argument in capitals -> row. `make(argument)` returns a Reducer."""

_NORM = r"(:([0-9]*\.)?[0-9]+(e-?[0-9])?)?"
_ARGUMENTS = {
    "clip": (_NORM, "clip, or a norm above 0 as in clip:2.5"),
    "centered": (_NORM, "centered, or a norm above 0 as in centered:2.5"),
    "median": ("", "median without an argument"),
    "trimmed": (
        ":[1-9][0-9]{0,8}",
        "the number of ranks that may be wrong, from 1, as in trimmed:2",
    ),
}
"""Rule -> a pattern for its argument, including the colon, and what an error says was expected."""


def by_name(name: str) -> Reducer:
    """Return the reducer that a value of --robust names.

    Raises: UsageError, which names the choices.
    """
    base, colon, argument = name.partition(":")
    if base not in _ARGUMENTS:
        suggestion = did_you_mean(base, list(_ARGUMENTS))
        raise UsageError(
            f"--robust: expected one of {', '.join(RULES)}; got {name[:60]!r}{suggestion}"
        )
    pattern, expected = _ARGUMENTS[base]
    is_valid = re.fullmatch(pattern, colon + argument) is not None
    if is_valid and colon:
        is_valid = 0 < float(argument) < math.inf
    if not is_valid:
        raise UsageError(f"--robust {base}: expected {expected}; got {name[:60]!r}")
    rule = RULES.get(base) or RULES[f"{base}:F"]
    return rule.make(argument)


def min_ranks(name: str) -> int:
    """Return the fewest ranks with which the correct ones are a majority, for a valid --robust.

    >>> min_ranks("median"), min_ranks("trimmed:2")
    (3, 5)
    """
    base, _, argument = name.partition(":")
    faulty = int(argument) if base.startswith("trimmed") else 1
    return 2 * faulty + 1
