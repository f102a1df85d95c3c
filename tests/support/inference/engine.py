"""What tools/inference/test_engine.py shares with other tests."""

import numpy as np

from bench.tools import random_gpt
from hpcai.nn import models
from hpcai.tools.inference.engine import GenerationRequest

CONTEXT = random_gpt.SHAPE.context


def requests(count, seed=0):
    """Greedy and seeded requests of all lengths."""
    rng = np.random.default_rng(seed)
    generated = []
    for i in range(count):
        length = int(rng.integers(1, CONTEXT))
        most = int(min(rng.integers(1, 12), CONTEXT - length + 1))
        taste = (
            {}
            if i % 2
            else {
                "temperature": 0.8,
                "seed": i,
                "top_k": int(rng.integers(0, 40)),
                "top_p": float(rng.uniform(0.5, 1)),
            }
        )
        generated.append(
            GenerationRequest(tuple(rng.integers(0, 256, length).tolist()), most, **taste)
        )
    return generated


def answers(engine, batch, order=None, at_once=None):
    """The tokens and probabilities of each request, submitted in this order, `at_once` before each
    step.
    """
    order = list(range(len(batch)) if order is None else order)
    outputs = [[] for _ in batch]
    while order or engine.busy:
        for i in order[:at_once]:
            engine.submit(i, batch[i])
        order = order[len(order) if at_once is None else at_once :]
        for output in engine.step():
            outputs[output.id].append((output.token, output.logprob))
    assert engine.used == 0
    return outputs


def scores(restored, tokens):
    """The scores after each token, by the model of training."""
    x = np.zeros((1, CONTEXT), np.int64)
    x[0, : len(tokens)] = tokens
    return models.forward(restored.model, restored.params, models.caches(restored.model), x)[
        : len(tokens)
    ]
