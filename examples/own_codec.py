"""Your own codec, with error feedback: mpirun -n 2 python examples/own_codec.py"""

import numpy as np

import hpcai
from hpcai.compress import Codec


def encode(x, state):
    """Round to hundredths, and store them as int16."""
    return (np.rint(x * 100).astype(np.int16),), state


def decode(payload, n):
    """Return the hundredths as f32."""
    return payload[0].astype(np.float32) / 100


comm = hpcai.init()
reducer = hpcai.GradientReducer(comm, Codec("hundredths", encode, decode), min_elements=0)
gradient = np.full(1000, 0.001 * (comm.rank + 1), np.float32)
delivered = np.zeros_like(gradient)
for _step in range(100):
    delivered += reducer.mean(gradient.copy())
if comm.rank == 0:
    print(
        f"true sum of means {0.05 * (comm.size + 1):.3f}, delivered {delivered[0]:.3f}: what is "
        "left out comes later"
    )
