"""Sampling of the next token from logits.

Sampling uses the Gumbel-max trick, in its exponential form: the token with the largest quotient of
its probability and an exponential random number is taken. The random numbers depend only on the
request's seed and the position, so no other request changes a text. On another mesh the logits
differ by rounding; the text then changes only if the two best tokens are nearly tied, as with
greedy decoding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array
from hpcai.ops import random

MAX_TOP_LOGPROBS = 20
"""The maximum number of log probabilities that a request can ask for at each position."""


class SamplingParams(NamedTuple):
    """How to sample a token.

    The likeliest token is always a candidate, and so are tokens that tie with the last candidate.

    Attributes:
        temperature: divides the logits; 0 takes the token with the highest logit.
        top_k: sample only from the k likeliest tokens; 0 means all.
        top_p: sample only from the likeliest tokens whose probabilities add up to p.
        seed: of the random numbers.
    """

    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0


def sample_tokens(
    logits: Array,
    row_params: Sequence[SamplingParams],
    positions: Sequence[int],
    allowed: Mapping[int, Array] | None = None,
) -> tuple[Array, Array]:
    """Return a token for each row of logits, and its log probability at temperature 1.

    Args:
        logits: (rows, vocabulary).
        row_params: how to sample each row.
        positions: of the new tokens in their sequences.
        allowed: for some rows, a mask of the tokens that may be sampled. It does not change the
            returned log probabilities.
    """
    tokens = logits.argmax(1)
    for i, (params, position) in enumerate(zip(row_params, positions, strict=True)):
        if allowed and i in allowed:
            masked = np.where(allowed[i], logits[i], -np.inf)
            is_random = params.temperature > 0
            tokens[i] = draw_token(masked, params, position) if is_random else masked.argmax()
        elif params.temperature > 0:
            tokens[i] = draw_token(logits[i], params, position)

    # The log-softmax at the sampled tokens.
    row_max = ops.row_max_into(np.empty(len(logits), logits.dtype), logits)
    exp_sums, shifted_logits = np.empty((2, len(logits)))
    ops.exponentials_into(np.empty_like(logits), exp_sums, shifted_logits, logits, row_max, tokens)
    return tokens, shifted_logits - np.log(exp_sums)


def likeliest_tokens(logits: Array, count: int, token: int, logprob: float) -> Array:
    """Return (2, count): the likeliest tokens of a row in order, and their log probabilities.

    `logprob` is the known log probability of `token`, which spares a second softmax.
    """
    top = np.sort(np.argpartition(logits, -count)[-count:])  # sorted, so that ties go by token
    top = top[np.argsort(-logits[top], kind="stable")]
    logprobs = logits[top].astype(np.float64) - logits[token] + logprob
    return np.stack([top, logprobs])


def draw_token(logits: Array, params: SamplingParams, position: int) -> int:
    """Sample the token at `position` from one row of logits, at a temperature above 0."""
    with np.errstate(over="ignore"):  # at a tiny temperature
        probs = np.exp((logits - logits.max()) / np.float64(params.temperature))  # not normalized
    if 0 < params.top_k < len(probs):
        kth_largest = np.partition(probs, -params.top_k)[-params.top_k]
        probs[probs < kth_largest] = 0
    if params.top_p < 1:
        descending = np.sort(probs)[::-1]
        last_kept = np.searchsorted(np.cumsum(descending), params.top_p * probs.sum())
        threshold = descending[min(last_kept, len(probs) - 1)]
        probs[probs < threshold] = 0
    noise = random.generator(params.seed, position).standard_exponential(len(probs))
    return int((probs / np.maximum(noise, np.finfo(np.float64).tiny)).argmax())
