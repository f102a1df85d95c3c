"""Reducers and codecs by the names that --compress accepts. Their table is in codec_table.py."""

from __future__ import annotations

from collections.abc import Sequence

from hpcai.compress.codec import Codec
from hpcai.compress.dynamiq import DEFAULT_BITS, dynamiq
from hpcai.reduce.codec_table import CODECS, PLAIN, WITH_RATIO, WITHOUT_RESIDUAL, row
from hpcai.reduce.combine import error_feedback
from hpcai.reduce.power_sgd import ArraySpec
from hpcai.reduce.reducer import Reducer

CHOICES = tuple(CODECS)


def by_name(
    name: str, ranks: int, places: Sequence[ArraySpec] = (), seed: int = 0, feedback: bool = True
) -> Reducer:
    """Return the reducer of that name, with the cheapest collective for this number of ranks (see
    combine.py).

    The reducer learns from the communicator of each call which ranks share a node, and then
    compresses only between nodes.

    places: for powersgd, the start and shape of each array in the flat array. seed: of random
    choices. feedback: use error feedback, except for "none" and "reproducible".
    Raises: UsageError, which names the choices.
    """
    reducer: Reducer = row(name).make(name.partition(":")[2], ranks, places, seed)
    return error_feedback(reducer) if feedback and name not in WITHOUT_RESIDUAL else reducer


named = by_name
"""The earlier name of `by_name`."""


def codec_by_name(name: str, *, seed: int = 0) -> Codec | None:
    """Return the codec of that name without a collective, for messages between two ranks.

    seed: of random choices. Returns None for choices that only reduce: none, int8sum, powersgd and
    reproducible.
    """
    base, _, argument = name.partition(":")
    if base == "dynamiq":
        return dynamiq(int(argument or DEFAULT_BITS))
    if base in WITH_RATIO:
        return WITH_RATIO[base](float(argument), seed)
    return PLAIN[base]() if base in PLAIN else None
