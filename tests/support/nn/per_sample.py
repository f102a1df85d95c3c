"""What nn/test_per_sample.py shares with other tests."""

import json

import numpy as np

from hpcai.nn import models
from hpcai.nn.sequence import BatchPosition
from hpcai.parallel.zero import FullGradients

ALL_SETTINGS = json.dumps(
    {
        "window": 3,
        "full_blocks": [2],
        "biases": ["qkv", "out", "up", "down"],
        "head_norm": True,
        "post_norms": True,
        "norm_offset": 1.0,
        "gelu": True,
        "embedding_scale": 3.0,
        "score_scale": 0.5,
        "score_cap": 2.0,
        "logit_cap": 4.0,
    }
)
"""An --architecture with every layer that a llama can have."""


def backward(model, flat, x, target, first, grads, filled=lambda layer: None, deferred=None):
    params = models.per_layer(model, flat)
    caches = models.caches(model)
    y = models.forward(model, params, caches, x, moment=BatchPosition(3, first))
    dy = np.empty_like(y)
    model.loss.evaluate(dy, y, target, len(x) / len(y))
    models.backward(model, params, grads, caches, dy, filled, deferred=deferred)
    return caches


def one_by_one(model, flat, x, target):
    """The oracle: the plain gradient of each sample alone, (samples, layout.size)."""
    rows = np.zeros((len(x), flat.size), flat.dtype)
    for i, row in enumerate(rows):
        sink = FullGradients(model, row)
        backward(model, flat, x[i : i + 1], target[i : i + 1], i, sink, lambda layer: None)
    return rows.astype(np.float64)


def clipped(rows, limit):
    return np.minimum(1, limit / np.linalg.norm(rows, axis=1)) @ rows
