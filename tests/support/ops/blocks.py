"""What ops/test_blocks.py shares with other tests."""

import numpy as np

SIZES = (0, 1, 2, 7, 8, 15, 16, 17, 255, 256, 257, 300, 1024, 5001)


def values(kind, n, seed=0):
    rng = np.random.default_rng([seed, n])
    x = rng.normal(size=n).astype(np.float32)
    if kind == "magnitudes":
        x *= np.exp2(rng.integers(-140, 126, n)).astype(np.float32)
    elif kind == "constant":
        x[:] = -0.37
    elif kind == "zeros":
        x[:] = np.where(rng.integers(0, 2, n), 0.0, -0.0)
    elif kind == "tiny":
        x *= np.float32(1e-44)
    elif kind == "ties":
        x[:] = rng.integers(-254, 255, n) / 2
        x[::50] = 127
    elif kind == "not finite":
        x[rng.random(n) < 0.01] = np.nan
        x[rng.random(n) < 0.01] = np.inf
        x[rng.random(n) < 0.01] = -np.inf
    return x


KINDS = ("normal", "magnitudes", "constant", "zeros", "tiny", "ties", "not finite")
