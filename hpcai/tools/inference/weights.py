"""A language model's matrices, packed for generation: in f32, or rounded to bf16, int8 or int4."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import memory
from hpcai.ops import generation
from hpcai.ops.generation import Call
from hpcai.ops.packed import padded

BITS = {"bf16": 16, "int8": 8, "int4": 4}
"""The values of --quantize, and the bits of a weight."""

HEAD_BITS = 8
"""The minimum bits of the output head, whose rounding errors go straight into the logits."""

HELP = (
    "round the model's matrices to bf16, int8 or int4 while loading: faster and smaller; int4 "
    "writes worse text (f32)"
)


class PackedLinear(NamedTuple):
    """A linear layer.

    weight: packed with `bits`, or the function of a quantized or pruned checkpoint
    (nn.layers.Multiply).
    """

    weight: Any
    bits: int
    inputs: int
    outputs: int
    bias: Array | None = None

    def bind(self, out: Array, x: Array) -> Call:
        """Return the call for out = x weight + bias."""
        if callable(self.weight):
            return lambda: np.copyto(out, self.weight(x, self.bias))
        return generation.bind_matmul(out, x, self.weight, self.bits, self.bias)


def bits_of(quantize: str) -> int:
    """Return the bits of a weight for a value of --quantize; 32 for none. Raises: UsageError."""
    if quantize not in ["", *BITS]:
        raise UsageError(f"--quantize: expected {', '.join(BITS)}, got {quantize!r}")
    return BITS.get(quantize, 32)


def pack(linears: Sequence[PackedLinear]) -> list[PackedLinear]:
    """Return the layers with their matrices (inputs, outputs) packed; functions stay.

    The matrices follow each other in one buffer, so that the prefetches at the end of a product
    fetch the next product's weights.
    """
    shapes = [_packed_shape(linear) for linear in linears]
    unused_bytes = memory.empty((sum(map(prod, shapes)),), np.uint8)
    packed = []
    for linear, shape in zip(linears, shapes, strict=True):
        out = unused_bytes[: prod(shape)].reshape(shape)
        unused_bytes = unused_bytes[prod(shape) :]
        packed.append(linear if callable(linear.weight) else _pack_into(out, linear))
    return packed


def _pack_into(out: Array, linear: PackedLinear) -> PackedLinear:
    """Return the layer with its matrix packed into the bytes `out`."""
    matrix = np.asarray(linear.weight, np.float32)  # this reads a lazy parameter
    if linear.bits == 32:
        weight = ops.pack_into(out.view(np.float32), matrix)
    else:
        weight = ops.pack_lowbit_into(out, matrix, linear.bits)
    return linear._replace(weight=weight)


def _packed_shape(linear: PackedLinear) -> tuple[int, ...]:
    """Return the shape of the uint8 array for a layer's packed matrix; (0,) for a function."""
    if callable(linear.weight):
        return (0,)
    if linear.bits == 32:
        return (4 * linear.inputs * padded(linear.outputs),)
    return generation.packed_lowbit(linear.inputs, linear.outputs, linear.bits)
