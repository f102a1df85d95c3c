"""Codecs built on the block kernels of hpcai.ops.blocks.

A payload is one buffer: the scales of all blocks, then their quantized levels.
"""

from __future__ import annotations

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, namespace, on_any_gpu
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops import random
from hpcai.ops.signature import takes


def blockwise(form: str, stochastic: bool, seed: int) -> Codec:
    """Return a codec that quantizes each block to the format `form`, such as "int8".

    With stochastic rounding its state counts the encoded arrays, so that each array gets new random
    bits. Otherwise the state does not change, and so stays equal on ranks that encode different
    numbers of chunks.
    """
    random.check_seed(seed)

    def payload_size(n: int) -> int:
        return 4 * ops.block_count(n) + ops.packed_bytes(n, form)  # f32 scales, then levels

    def payload_views(payload: Payload, x: Array) -> tuple[Array, Array]:
        """Return views of scales and levels in the payload of an array like x."""
        (buffer,) = check_payload(form, payload, (np.uint8, (payload_size(x.size),)), into=x)
        scale_bytes = 4 * ops.block_count(x.size)
        return buffer[:scale_bytes].view(np.float32), buffer[scale_bytes:]

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array | None, state: State) -> tuple[Payload, State]:
        """Encode x + memory, and leave the error in `memory`; with None, encode x alone."""
        payload = (namespace(x).empty(payload_size(x.size), np.uint8),)
        key = int(random.sequence(seed, state).generate_state(1)[0]) if stochastic else None
        ops.encode_blocks_into.trusted(*payload_views(payload, x), x, form, memory, key)
        next_state = state + 1 if stochastic else state
        return payload, next_state

    def encode(x: Array, state: State) -> tuple[Payload, State]:
        return keep(x, None, state)

    def decode(payload: Payload, n: int) -> Array:
        return put(payload_library(payload).empty(n, np.float32), payload, 1.0)

    @takes(out="f32 n", writes="out")
    def put(out: Array, payload: Payload, weight: float) -> Array:
        return ops.decode_blocks_into.trusted(out, *payload_views(payload, out), form, weight)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        return ops.add_blocks_into.trusted(acc, *payload_views(payload, acc), form, weight)

    return on_any_gpu(
        Codec(form, encode, decode, init=lambda x: 0, keep=keep, add=add, put=put, cut=ops.BLOCK)
    )
