"""The contents of a manifest, as types.

Its size grows with the nodes and the arrays, not with the ranks or the runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Literal, NamedTuple

from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.shards import StoredRun, name_and_copy

Kind = Literal["training", "model", "agent", "embeddings", "state"]
"""What a checkpoint holds. It decides which fields `meta` must have (see manifest.schema.json)."""


class KindWords(NamedTuple):
    """For messages: what a checkpoint of a kind holds, and how it is used."""

    holds: str
    use: str


KINDS: dict[Kind, KindWords] = {
    "training": KindWords(
        "a run of hpcai.train or hpcai.fit", "use hpcai.load, or give another folder"
    ),
    "model": KindWords("parameters alone", "begin a run from it with --weights"),
    "agent": KindWords("an agent of hpcai.rl", "use hpcai.rl.load, or give another folder"),
    "embeddings": KindWords(
        "tables of hpcai.Embeddings", "use Embeddings.restore, or give another folder"
    ),
    "state": KindWords(
        "the state that an hpcai.Run tracks",
        "resume it with its own program, or give another folder",
    ),
}


class FlatLayout(NamedTuple):
    """The layout of a writer's flat arrays: their length in elements, and the parts in them."""

    size: int
    parts: tuple[ArrayPart, ...]


class ArraySpan(NamedTuple):
    """A summary of a shard's runs of one array in one layout.

    Attributes:
        start, stop: the elements between which the runs lie. Other shards may have elements there
            too.
        elements, nbytes: the totals of these runs.
        zeros: the number of elements that bitmasks leave out.
        copies: if each rank or node has its own copy, the numbers of those in this shard.
    """

    array: str
    layout: int
    dtype: str
    start: int
    stop: int
    elements: int
    nbytes: int
    zeros: int
    copies: tuple[range, ...] = ()


class Shard(NamedTuple):
    """A file of a checkpoint.

    `runs` is set only if the manifest lists them (see migration.py); else the header has them.
    """

    file: str
    nbytes: int
    header_bytes: int
    header_checksum: str
    spans: tuple[ArraySpan, ...]
    runs: tuple[StoredRun, ...] = ()


class Manifest(NamedTuple):
    """The description of a checkpoint.

    Attributes:
        meta: JSON with everything that is not an array.
        layouts: one for each position along the pipeline and tensor axes.
    """

    kind: Kind
    step: int
    meta: dict[str, Any]
    layouts: Sequence[FlatLayout]
    shards: Sequence[Shard] = ()


def spans_of(runs: Iterable[StoredRun]) -> tuple[ArraySpan, ...]:
    """Return the spans of a shard that has these runs."""
    grouped: dict[tuple[str, int, str], list[StoredRun]] = {}
    for run in runs:
        name, _ = name_and_copy(run.array)
        grouped.setdefault((name, run.layout, run.dtype), []).append(run)
    return tuple(_span(*key, array_runs) for key, array_runs in grouped.items())


def _span(array: str, layout: int, dtype: str, runs: list[StoredRun]) -> ArraySpan:
    """Summarize the stored runs of one array as a span for the manifest."""
    names_and_copies = map(name_and_copy, {run.array for run in runs})
    copy_numbers = [copy for _, copy in names_and_copies]
    return ArraySpan(
        array,
        layout,
        dtype,
        start=min(run.start for run in runs),
        stop=max(run.stop for run in runs),
        elements=sum(run.stop - run.start for run in runs),
        nbytes=sum(run.nbytes for run in runs),
        zeros=sum(run.stop - run.start - run.nonzero for run in runs if run.nonzero is not None),
        copies=_as_ranges(sorted(number for number in copy_numbers if number is not None)),
    )


def _as_ranges(numbers: list[int]) -> tuple[range, ...]:
    """Return ascending numbers as ranges.

    The ranks of a node are one range, whether they are placed in blocks or round-robin.

    >>> _as_ranges([1, 4, 7, 8])
    (range(1, 8, 3), range(8, 9))
    """
    ranges: list[range] = []
    for number in numbers:
        last = ranges[-1] if ranges else range(0)
        if len(last) == 1:  # the second number sets the step
            ranges[-1] = range(last.start, number + 1, number - last.start)
        elif last and number == last[-1] + last.step:
            ranges[-1] = range(last.start, number + 1, last.step)
        else:
            ranges.append(range(number, number + 1))
    return tuple(ranges)
