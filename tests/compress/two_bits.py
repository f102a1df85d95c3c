"""The codec of examples/numba_cuda_codec.py in numpy, as its oracle."""

import numpy as np

from hpcai.compress.codec import Codec

LEVELS = np.float32([0.5, -0.5, 2, -2])
SHIFTS = np.uint8([0, 2, 4, 6])[:, None]


def encode(x, state):
    blocks = np.pad(x, (0, -x.size % 256)).reshape(-1, 4, 64)
    counts = np.minimum(256, x.size - 256 * np.arange(len(blocks))).astype(np.float32)
    terms = np.abs(blocks) / counts[:, None, None]
    # cumsum adds in order, as the kernel does
    scales = terms.cumsum(1)[:, -1].cumsum(1)[:, -1].copy()
    is_large = np.abs(blocks) > np.float32(1.25) * scales[:, None, None]
    codes = (((blocks < 0) + 2 * is_large) << SHIFTS).sum(1)
    return (scales, codes.astype(np.uint8).reshape(-1)), state


def decode(payload, n):
    scales, codes = payload
    return (LEVELS[codes.reshape(-1, 1, 64) >> SHIFTS & 3] * scales[:, None, None]).reshape(-1)[:n]


def make():
    return Codec("two bits", encode, decode, cut=256)
