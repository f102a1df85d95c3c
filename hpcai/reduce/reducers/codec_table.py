"""CODECS, the table of the choices of --compress, and reducers and codecs by these names.

The option's checks, --help and the documentation come from its rows.

To add a codec, write a function in hpcai/compress/ that returns a `Codec`, and add one row here.
The rows of wire formats come from FORMATS in ops/reference/wire.py.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from hpcai.common.choices import NO_MODEL_PARALLELISM, OFF, Choice, because
from hpcai.common.text import did_you_mean
from hpcai.compress import cast, quantize, random_k, sign, top_k
from hpcai.compress.codec import Codec
from hpcai.compress.dynamiq_codec import BITS as DYNAMIQ_BITS
from hpcai.compress.dynamiq_codec import DEFAULT_BITS, dynamiq
from hpcai.errors import UsageError
from hpcai.ops.wire import FORMATS, STOCHASTIC
from hpcai.reduce.reducers.combine import (
    MAX_GATHER_RANKS,
    by_gather,
    by_scatter,
    by_sum,
    error_feedback,
    exact,
)
from hpcai.reduce.reducers.integer_sum import integer_sum
from hpcai.reduce.reducers.power_sgd import ArraySpec, power_sgd
from hpcai.reduce.reducers.reducer import Reducer
from hpcai.reduce.reducers.reproducible import reproducible
from hpcai.reduce.reducers.wire import by_wire

MakeReducer = Callable[[str, int, Sequence[ArraySpec], int], Reducer]
"""A row's `make(argument, ranks, places, seed)`.

argument: the text after the colon. For the other parameters see `by_name`.
"""

_RATIO = re.compile(r"([0-9]*\.)?[0-9]+(e-?[0-9]{1,3})?")


def _cheapest(codec: Codec, ranks: int) -> Reducer:
    """Return the reducer of a codec with the cheapest collective for the number of ranks.

    `by_scatter` gathers on two nodes.
    """
    return by_gather(codec) if ranks <= MAX_GATHER_RANKS else by_scatter(codec)


def reducer_of(codec: Codec, ranks: int) -> Reducer:
    """Return the reducer of a user's own codec, without error feedback."""
    return by_sum(codec) if codec.summable else _cheapest(codec, ranks)


PLAIN: dict[str, Callable[..., Codec]] = {
    "bf16": cast.bf16,
    "fp16": cast.fp16,
    "fp8": quantize.fp8,
    "int8": quantize.int8,
    "int4": quantize.int4,
    "sign": sign,
}
"""Name -> codec(), which runs the wire format of that name where no schedule runs."""


def _wire(form: str) -> MakeReducer:
    """Return the `make` of a wire format."""

    def make(argument: str, ranks: int, places: Sequence[ArraySpec], seed: int) -> Reducer:
        codec = None
        if plain := PLAIN.get(STOCHASTIC.get(form, form)):
            codec = plain(True, seed) if form in STOCHASTIC else plain()
        return by_wire(form, codec, [start for start, _ in places], seed)

    return make


@dataclass(frozen=True)
class _RatioCodec:
    """Makes the reducer of `codec(ratio, seed)`, which sends that ratio of the elements."""

    name: str
    codec: Callable[[float, int], Codec]
    collective: Callable[[Codec], Reducer]

    def __call__(
        self, argument: str, ranks: int, places: Sequence[ArraySpec], seed: int
    ) -> Reducer:
        """Return the reducer for the ratio in `argument`. Raises: UsageError for a bad ratio."""
        ratio = float(argument) if _RATIO.fullmatch(argument) else 0.0  # codecs reject 0
        try:
            return self.collective(self.codec(ratio, seed))
        except ValueError:
            text = f"{self.name}:{argument}".rstrip(":")
            raise UsageError(
                f"--compress {self.name}: expected a ratio above 0 and up to 1, as in "
                f"{self.name}:0.01; got {text[:60]!r}"
            ) from None


def _fixed(reducer: Callable[[], Reducer]) -> MakeReducer:
    """Return the `make` of a reducer that has no argument and suits any number of ranks."""
    return lambda argument, ranks, places, seed: reducer()


def _top_k(ratio: float, seed: int) -> Codec:
    return top_k(ratio)


def _dynamiq(argument: str, ranks: int, places: Sequence[ArraySpec], seed: int) -> Reducer:
    if argument not in ("", *map(str, DYNAMIQ_BITS)):
        raise UsageError(
            "--compress dynamiq: expected 3 to 8 bits, as in dynamiq:5; got "
            f"{'dynamiq:' + argument[:52]!r}"
        )
    return _cheapest(dynamiq(int(argument or DEFAULT_BITS)), ranks)


def _power_sgd(argument: str, ranks: int, places: Sequence[ArraySpec], seed: int) -> Reducer:
    if not re.fullmatch("[1-9][0-9]{0,8}", argument):
        text = f"powersgd:{argument}".rstrip(":")
        raise UsageError(
            "--compress powersgd: expected an approximation rank of at least 1, as in powersgd:4; "
            f"got {text[:60]!r}"
        )
    return power_sgd(int(argument), places, seed=seed)


CODECS = {
    "none": Choice("no compression", _fixed(exact)),
    **{name: Choice(form.about, _wire(name), source=form.source) for name, form in FORMATS.items()},
    "int8sum": Choice("8-bit levels, which the all-reduce sums as integers", _fixed(integer_sum)),
    "dynamiq:BITS": Choice(
        "BITS bits on average (default: 5), more for blocks of large values",
        _dynamiq,
        source="arXiv:2602.08923",
    ),
    "topk:RATIO": Choice(
        "the elements of largest magnitude",
        _RatioCodec("topk", _top_k, by_gather),
        source="arXiv:1704.05021",
    ),
    "randomk:RATIO": Choice(
        "random elements, the same on all ranks",
        _RatioCodec("randomk", random_k, by_sum),
        source="arXiv:1809.07599",
    ),
    "powersgd:RANK": Choice("low-rank factors of matrices", _power_sgd, source="arXiv:1905.13727"),
    "reproducible": Choice(
        "sums of integers: the same bits for any number of ranks",
        _fixed(reproducible),
        requires={
            "compress_layers": because(OFF, "it applies to all arrays"),
            "micro_batches": because(1, "use --fixed-micro-batch instead"),
            "trace_file": OFF,
            "zero": 0,
            "dtype": "f32",
            **NO_MODEL_PARALLELISM,
        },
    ),
}
"""Name, with its argument in capitals -> row."""

CHOICES = tuple(CODECS)

UNCOMPRESSED = ("none", "reproducible")

WITHOUT_RESIDUAL = (*UNCOMPRESSED, *STOCHASTIC)
"""The choices that need no error feedback."""

WITH_RATIO = {
    choice.make.name: choice.make.codec
    for choice in CODECS.values()
    if isinstance(choice.make, _RatioCodec)
}
"""Name -> codec(ratio, seed), for the codecs that send a ratio of the elements."""

_BY_BASE = {name.partition(":")[0]: name for name in CODECS}


def is_builtin(name: str) -> bool:
    """Return whether a value of --compress begins with the name of a row."""
    return name.partition(":")[0] in _BY_BASE


def row(name: str) -> Choice:
    """Return the row that a value of --compress names.

    Raises: UsageError, which names the choices.
    """
    base, colon, _ = name.partition(":")
    row_name = _BY_BASE.get(base, "")
    if not row_name or (colon and ":" not in row_name):
        suggestion = did_you_mean(base, list(_BY_BASE))
        raise UsageError(
            f"--compress: expected one of {', '.join(CODECS)}; got {name[:60]!r}{suggestion}"
        )
    return CODECS[row_name]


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
