"""Generation of text by a trained language model, token by token, on any mesh."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array, namespace, to_host, to_library
from hpcai.data.text import Tokens
from hpcai.ops import random
from hpcai.parallel import schedules
from hpcai.train.replica import Replica

TEMPERATURE = 0.8
"""Scores are divided by this before a token is drawn. Values below 1 make likely tokens more likely."""


def sample(replica: Replica, context: int, count: int, seed: int, known: Tokens) -> str:
    """Draw `count` tokens after a new line, the same on all ranks. Collective. Cost: one forward pass of a window per token."""
    rng = np.random.default_rng(random.sequence(seed, count))
    prompt = known.prompt("\n")
    text = list(prompt)
    for _ in range(count):
        seen = text[-context:]
        window = np.zeros((1, context), np.int64)
        window[0, : len(seen)] = seen  # a prediction does not see the padding after it
        scores = _scores(replica, window, len(seen) - 1) / TEMPERATURE
        text.append(int(np.argmax(scores + rng.gumbel(size=len(scores)))))
    return known.decode(text[len(prompt) :])


def _scores(replica: Replica, window: Array, place: int) -> Array:
    """Return the scores of all tokens for the position after `place`, (tokens,) f64, on all ranks. Collective."""
    mesh = replica.mesh
    plan = schedules.forwards(mesh.pp.size, 1, replica.chunks)
    y = replica.evaluation.predict(to_library(window, namespace(replica.params)), replica.weights, plan)
    tokens = replica.whole.layers[-1].parameters["token"].shape[0]
    scores = np.zeros((mesh.tp.size, tokens))
    if y is not None:
        scores[mesh.tp.rank] = to_host(y[place])
        mesh.tp.allgather(scores)
    mesh.pp.broadcast(scores, mesh.pp.size - 1)
    return scores.reshape(-1)
