"""The engine behind the released path `hpcai.serve.engine`, whose outputs unpack to four names."""

from __future__ import annotations

from typing import Any, NamedTuple

from hpcai.tools.inference.engine import Engine, TokenOutput


class _Fields(NamedTuple):
    id: int
    token: int
    ended: str
    logprob: float


class ShortOutput(_Fields):
    """The first four fields of a TokenOutput as a tuple. Its other fields are attributes."""

    likeliest: tuple[tuple[int, float], ...] = ()
    message: str = ""


class ShortOutputEngine(Engine):
    """An Engine whose outputs are tuples of four."""

    def step(self) -> list[Any]:
        """Compute one batch, and return a ShortOutput for each new token. Collective."""
        return [_shorten(output) for output in super().step()]


def _shorten(output: TokenOutput) -> ShortOutput:
    short = ShortOutput(output.id, output.token, output.ended, output.logprob)
    short.likeliest = output.likeliest
    short.message = output.message
    return short
