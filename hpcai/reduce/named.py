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
    """Return the reducer of that name, with the cheapest collective for this number of ranks.

    The reducer learns from the communicator of each call which ranks share a node, and then
    compresses only between nodes.

    Args:
        name: a value of --compress.
        ranks: the number of ranks that will reduce.
        places: the start and shape of each array in the flat array. Blocks begin anew at each, and
            powersgd finds its matrices.
        seed: the seed of random choices.
        feedback: use error feedback, except for "none", "reproducible" and stochastic rounding.
    Raises: UsageError, which names the choices.
    """
    _, _, argument = name.partition(":")
    reducer: Reducer = row(name).make(argument, ranks, places, seed)
    if feedback and name not in WITHOUT_RESIDUAL:
        return error_feedback(reducer)
    return reducer


def codec_by_name(name: str, *, seed: int = 0) -> Codec | None:
    """Return the codec of that name without a collective, for messages between two ranks.

    Returns None for choices that only reduce, such as none, int8sr and powersgd.
    """
    base, _, argument = name.partition(":")
    if base == "dynamiq":
        return dynamiq(int(argument or DEFAULT_BITS))
    if base in WITH_RATIO:
        return WITH_RATIO[base](float(argument), seed)
    return PLAIN[base]() if base in PLAIN else None
