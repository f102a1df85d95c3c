"""What ops/test_lossless.py shares with other tests."""

import numpy as np

from hpcai.common.xp import DTYPES

SIZES = (0, 1, 2, 7, 9, 17, 63, 64, 65, 255, 256, 257, 300, 1023, 2821)

SPECIAL = np.uint32(
    [
        0,
        1 << 31,
        1,
        0x80010000,
        0x007FFFFF,
        0x7F800000,
        0xFF800000,
        0x7FC00000,
        0xFFC12345,
        0x7F810001,
        0x7F7FFFFF,
    ]
)

KINDS = {
    "normal": lambda rng, x: x,
    "heavy tails": lambda rng, x: x * np.exp(4 * rng.normal(size=x.size)),
    "few zeros": lambda rng, x: x * (rng.random(x.size) > 0.02),
    "many zeros": lambda rng, x: np.where(rng.random(x.size) < 0.7, 0, x),
    "rows of zeros": lambda rng, x: np.where(np.arange(x.size) // 400 % 2, 0, x),
    "constant": lambda rng, x: np.ones_like(x),
    "widened": lambda rng, x: x.astype(DTYPES["bf16"]),
    "subnormal": lambda rng, x: x * 1e-38,
    "huge": lambda rng, x: x * 5e37,
    "special": lambda rng, x: rng.choice(SPECIAL, x.size).view(np.float32),
    "some special": lambda rng, x: np.where(
        rng.random(x.size) < 0.03, rng.choice(SPECIAL, x.size).view(np.float32), x
    ),
    "random bits": lambda rng, x: rng.integers(0, 2**32, x.size, np.uint32).view(np.float32),
}


def values(kind, n, dtype="f32", seed=0):
    """bf16 is the upper half of the f32, so that NaNs keep their bits."""
    rng = np.random.default_rng([seed, n])
    x = KINDS[kind](rng, rng.standard_normal(n, np.float32)).astype(np.float32)
    return x if dtype == "f32" else (x.view(np.uint32) >> 16).astype(np.uint16).view(DTYPES["bf16"])
