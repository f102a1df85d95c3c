"""Sampling of the next token from the scores of all tokens.

A token is drawn by a race: each gets a random time, exponentially distributed with its probability
as rate, and the first wins. The times depend only on the request's seed and the position, so no
other request changes a text. On another mesh the scores differ by rounding; the text then changes
only if the two best tokens are nearly tied, as with greedy decoding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.core.xp import Array
from hpcai.data.text import Tokens
from hpcai.inference.predictor import Predictor
from hpcai.ops import random

SAMPLE_TEMPERATURE = 0.8
"""The temperature of `sample_text`. Values below 1 make likely tokens more likely."""

MAX_TOP_LOGPROBS = 20
"""The most tokens whose log probabilities a request can ask for at each position."""


class SamplingParams(NamedTuple):
    """How to draw a token.

    temperature: the scores are divided by it; 0 takes the token with the highest score. top_k: draw
    only from the k tokens with the highest scores; 0 means all. top_p: draw only from the likeliest
    tokens whose probabilities add up to p. The likeliest token always counts, and so do tokens that
    tie with the last one.
    """

    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0


def sample_tokens(
    scores: Array,
    row_params: Sequence[SamplingParams],
    positions: Sequence[int],
    allowed: Mapping[int, Array] | None = None,
) -> tuple[Array, Array]:
    """Return a token for each row of scores, and its log probability at temperature 1.

    positions: of the new tokens. allowed: for some rows, whether each token may be taken; it does
    not change the probability.
    """
    tokens = scores.argmax(1)
    for i, (params, position) in enumerate(zip(row_params, positions, strict=True)):
        if allowed and i in allowed:
            row = np.where(allowed[i], scores[i], -np.inf)
            tokens[i] = (
                draw_token(row, params, position) if params.temperature > 0 else row.argmax()
            )
        elif params.temperature > 0:
            tokens[i] = draw_token(scores[i], params, position)
    top = ops.row_max_into(np.empty(len(scores), scores.dtype), scores)
    sums, picked = np.empty((2, len(scores)))
    ops.exponentials_into(np.empty_like(scores), sums, picked, scores, top, tokens)
    return tokens, picked - np.log(sums)


def likeliest_tokens(scores: Array, count: int, token: int, logprob: float) -> Array:
    """Return (2, count): the likeliest tokens of a row in order, and their log probabilities.

    logprob: that of `token`.
    """
    best = np.sort(np.argpartition(scores, -count)[-count:])
    best = best[np.argsort(-scores[best], kind="stable")]
    return np.stack([best, scores[best].astype(np.float64) - scores[token] + logprob])


def draw_token(scores: Array, params: SamplingParams, position: int) -> int:
    """Return the token that wins the race for this position."""
    with np.errstate(over="ignore"):  # at a tiny temperature
        p = np.exp((scores - scores.max()) / np.float64(params.temperature))
    if 0 < params.top_k < len(p):
        p[p < np.partition(p, -params.top_k)[-params.top_k]] = 0
    if params.top_p < 1:
        descending = np.sort(p)[::-1]
        last = np.searchsorted(np.cumsum(descending), params.top_p * p.sum())
        p[p < descending[min(last, len(p) - 1)]] = 0
    times = random.generator(params.seed, position).standard_exponential(len(p))
    return int((p / np.maximum(times, np.finfo(np.float64).tiny)).argmax())


def sample_text(
    predictor: Predictor, tokenizer: Tokens, vocabulary: int, context: int, count: int, seed: int
) -> str:
    """Draw `count` tokens after a newline, the same on all ranks, for --sample-bytes. Collective.

    Unlike the Engine this needs no packed copy of the weights and no KV cache. So it runs on a
    training replica as it is (on a GPU, sharded by ZeRO, in interleaved stages), and the text may
    be longer than the context.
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
