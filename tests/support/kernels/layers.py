"""What cuda/test_layers.py shares with other tests."""

from __future__ import annotations

import numpy as np


def normal(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).normal(size=shape).astype(np.float32)
