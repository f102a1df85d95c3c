"""The text that a language model writes during training."""

from __future__ import annotations

import numpy as np

from hpcai.data.text import Tokens
from hpcai.ops import random
from hpcai.parallel.predictor import Predictor

SAMPLE_TEMPERATURE = 0.8
"""The temperature of `sample_text`. Values below 1 make likely tokens more likely."""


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
        logits = predictor.scores_at(window, len(recent) - 1, vocabulary) / SAMPLE_TEMPERATURE
        tokens.append(int(np.argmax(logits + rng.gumbel(size=len(logits)))))
    return tokenizer.decode(tokens[len(prompt) :])
