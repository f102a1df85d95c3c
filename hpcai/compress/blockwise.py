"""The wire formats as codecs. A payload is one array: the records of ops/wire.py."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.xp import Array, on_any_gpu
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops import random, records
from hpcai.ops.blocks import BLOCK
from hpcai.ops.signature import takes


def blockwise(form: str, stochastic: bool, seed: int, dtype: Any = np.uint8) -> Codec:
    """Return the codec of the wire format `form`, such as "int8", or of its stochastic version.

    With stochastic rounding its state counts the encoded arrays, so that each array gets new random
    bits. Otherwise the state does not change, and so stays equal on ranks that encode different
    numbers of chunks.

    dtype: as which the payload shows the records' bytes.
    """
    random.check_seed(seed)
    wire_form = f"{form}sr" if stochastic else form

    def records_of(payload: Payload, into: Array) -> Array:
        length = records.nbytes(form, into.size) // np.dtype(dtype).itemsize
        return check_payload(form, payload, (dtype, (length,)), into=into)[0].view(np.uint8)

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array | None, state: State) -> tuple[Payload, State]:
        """Encode x + memory, and leave the error in `memory`; with None, encode x alone."""
        key = int(random.sequence(seed, state).generate_state(1)[0]) if stochastic else 0
        next_state = state + 1 if stochastic else state
        return (records.encode(wire_form, x, memory, key).view(dtype),), next_state

    def encode(x: Array, state: State) -> tuple[Payload, State]:
        return keep(x, None, state)

    def decode(payload: Payload, n: int) -> Array:
        return put(payload_library(payload).empty(n, np.float32), payload, 1.0)

    @takes(out="f32 n", writes="out")
    def put(out: Array, payload: Payload, weight: float) -> Array:
        return records.decode(form, records_of(payload, out), out, weight, add=False)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        return records.decode(form, records_of(payload, acc), acc, weight, add=True)

    return on_any_gpu(
        Codec(form, encode, decode, init=lambda x: 0, keep=keep, add=add, put=put, cut=BLOCK)
    )
