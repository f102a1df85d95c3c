"""The choice of the next token from the scores of all.

A token is drawn by a race: each gets a random time, exponentially distributed with its probability as rate, and the first wins.
The times depend on the request's seed and the position alone, so no other request changes a text. On another mesh, where scores
differ by rounding, it changes only where the first two are as good as equal, as with greedy choices.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.ops import random


class SamplingParams(NamedTuple):
    """How to choose. temperature: scores are divided by it; 0: the token with the highest score.

    top_k: only so many tokens with the highest scores take part; 0: all. top_p: only the likeliest whose probabilities together
    reach it. Tokens that score like the last of them take part too.
    """

    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0


def sample_tokens(scores: Array, tastes: Sequence[SamplingParams], positions: Sequence[int]) -> tuple[Array, Array]:
    """Return a token for each row of scores, and the logarithm of its probability at temperature 1. positions: the tokens'."""
    tokens = scores.argmax(1)
    for i, (taste, position) in enumerate(zip(tastes, positions, strict=True)):
        if taste.temperature > 0:
            tokens[i] = draw_token(scores[i], taste, position)
    top = ops.row_max_into(np.empty(len(scores), scores.dtype), scores)
    sums, picked = np.empty((2, len(scores)))
    ops.exponentials_into(np.empty_like(scores), sums, picked, scores, top, tokens)
    return tokens, picked - np.log(sums)


def draw_token(scores: Array, taste: SamplingParams, position: int) -> int:
    """Return the token that wins the race for this position."""
    p = np.exp((scores - scores.max()) / np.float64(taste.temperature))
    if 0 < taste.top_k < len(p):
        p[p < np.partition(p, -taste.top_k)[-taste.top_k]] = 0
    if taste.top_p < 1:
        falling = np.sort(p)[::-1]
        last = np.searchsorted(np.cumsum(falling), taste.top_p * p.sum())
        p[p < falling[min(last, len(p) - 1)]] = 0
    times = random.generator(taste.seed, position).standard_exponential(len(p))
    return int((p / np.maximum(times, np.finfo(np.float64).tiny)).argmax())
