"""Random blocks of the array, the same on all ranks, so that an all-reduce can sum payloads.

Source: Stich, Cordonnier & Jaggi, arXiv:1809.07599.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace, on_any_gpu, to_library
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops import random, signature
from hpcai.ops.signature import takes

BLOCK = 64


def random_k(ratio: float, seed: int = 0) -> Codec:
    """Keep about ratio * n elements, in random blocks of 64.

    The blocks are drawn anew for each array, from the seed and the number of arrays encoded so far.
    Payload: 4 bytes for each sent element (its value) and 4 for each block (its index).

    Args:
        ratio: the fraction of the blocks that is sent.
        seed: must be the same on all ranks.
    """
    signature.require_fraction(random_k, ratio=ratio)
    random.check_seed(seed)
    name = f"randomk:{ratio:g}"

    def kept_count(blocks: int) -> int:
        return min(blocks, max(1, round(ratio * blocks)))

    @takes(x="f32 n")
    def encode(x: Array, state: State) -> tuple[Payload, State]:
        """Return the payload (values, block indices) and the next state, a count of calls."""
        blocks = ceil_div(x.size, BLOCK)
        rng = random.generator(seed, state)
        chosen: Any = []
        if blocks:
            chosen = rng.choice(blocks, kept_count(blocks), replace=False, shuffle=False)
        indices = to_library(np.sort(np.asarray(chosen, np.uint32)), namespace(x))
        values = namespace(x).empty((len(indices), BLOCK), np.float32)
        return (ops.gather_rows_into.trusted(values, x, indices), indices), state + 1

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array, state: State) -> tuple[Payload, State]:
        memory += x
        payload, state = encode(memory, state)
        _, indices = payload
        ops.scatter_zero_rows_into.trusted(memory, indices, BLOCK)  # what is sent leaves no error
        return payload, state

    def decode(payload: Payload, n: int) -> Array:
        return add(payload_library(payload).zeros(n, np.float32), payload, 1.0)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        blocks = ceil_div(acc.size, BLOCK)
        k = kept_count(blocks)
        values, indices = check_payload(
            name, payload, (np.float32, (k, BLOCK)), (np.uint32, (k,)), into=acc
        )
        signature.require_indices(name, "block", indices, blocks)
        return ops.scatter_add_rows_into.trusted(acc, values, indices, weight)

    return on_any_gpu(
        Codec(name, encode, decode, init=lambda x: 0, summable=True, keep=keep, add=add)
    )
