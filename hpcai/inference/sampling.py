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
from hpcai.data.text import Tokens
from hpcai.inference.predictor import Predictor
from hpcai.ops import random

SAMPLE_TEMPERATURE = 0.8
"""The temperature of `sample_text`. Values below 1 make likely tokens more likely."""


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


def sample_text(predictor: Predictor, tokenizer: Tokens, vocabulary: int, context: int, count: int, seed: int) -> str:
    """Draw `count` tokens after a newline, the same on all ranks, for --sample-bytes. Collective.

    Unlike the Engine this needs no packed copy of the weights and no KV cache. So it runs on a training replica as it is (on a
    GPU, sharded by ZeRO, in interleaved stages), and the text may be longer than the context.
    Cost: one forward pass of a whole window for each token.
    """
    rng = np.random.default_rng(random.sequence(seed, count))
    prompt = tokenizer.prompt("\n")
    tokens = list(prompt)
    for _ in range(count):
        recent = tokens[-context:]
        window = np.zeros((1, context), np.int64)
        window[0, : len(recent)] = recent  # a prediction does not see the padding after it
        scores = predictor.scores_at(window, len(recent) - 1, vocabulary) / SAMPLE_TEMPERATURE
        tokens.append(int(np.argmax(scores + rng.gumbel(size=len(scores)))))
    return tokenizer.decode(tokens[len(prompt) :])
