"""Operations for the kernels that have none, or whose input only another kernel can make.

Each runs the kernels, or with `reference` computes the same in numpy.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai import ops, reduce
from hpcai.common.integers import round_up
from hpcai.common.xp import Array, namespace
from hpcai.ops import generation, lossless
from hpcai.ops.gpu import collective_launches, copy_launches, update_launches
from hpcai.ops.gpu.memory import address
from hpcai.ops.reference import generation as generation_reference
from hpcai.ops.reference import layers, packed
from hpcai.ops.signature import takes


@takes(p="f32 n", g="f16|bf16 n", m="f32 n", v="f32 n", rounded="f16|bf16 4 n")
def mixed_update(p: Array, g: Array, m: Array, v: Array, rounded: Array, reference: bool) -> None:
    """Step with each optimizer on a 16-bit gradient, whose scale is on the GPU."""
    updates = {
        "sgd_into": lambda scale: (0.1, scale, 0.01),
        "momentum_into": lambda scale: (m, 0.1, 0.9, scale, 0.01),
        "nesterov_into": lambda scale: (m, 0.1, 0.9, scale, 0.01),
        "adam_into": lambda scale: (m, v, 0.1, 0.9, 0.99, 1e-3, 0.2, 0.1, scale, 0.01, True),
    }
    for out, (name, arguments) in zip(rounded, updates.items(), strict=True):
        if reference:
            getattr(layers, name)(p, g.astype(np.float32), *arguments(0.5))
            out[:] = p
        else:
            scale = update_launches.DeviceScale(namespace(p).asarray(np.array(0.5)), out)
            getattr(update_launches, name)(p, g, *arguments(scale))


@takes(out="f64 3", sums="f64 3", g="f16|bf16 n", x="f32 n")
def decision(
    out: Array, sums: Array, g: Array, x: Array, limit: float, weighted: bool, reference: bool
) -> Any:
    """Round a gradient, sum its squares in two ways, and return the loss, norm and scale."""
    if reference:
        g[:] = x
        sums[::2] = layers.sum_of_squares(g)
        factor = 3 / sums[1] if weighted else 1
        norm = factor * np.sqrt(sums[2]) / 2
        out[:] = factor * sums[0], norm, factor * min(1, limit / norm) / 2
    else:
        update_launches.narrow_and_sum_squares_into(sums[:1], g, x)
        update_launches.sum_squares_into(sums[2:], [g])
        update_launches.decide_into(
            out, sums, 3, by_weight=weighted, is_mean=True, loss_scale=2, limit=limit
        )
    return tuple(out)


@takes(out="f16|bf16|f32|f64 3 n k", x="f32 n k")
def copies(out: Array, x: Array, reference: bool) -> None:
    """Copy a contiguous, a strided and a transposed array."""
    sources = [x, x[::-1], x.reshape(x.T.shape).T]
    if reference:
        out[:] = sources
    else:
        copy_launches.copy_arrays(list(out), sources)


@takes(out="f16|bf16 n", x="f16|bf16 n")
def fold_pair(out: Array, x: Array, op: str, reference: bool) -> None:
    """Fold in 16 bits, as only a schedule of two ranks does."""
    if reference:
        out[:] = layers.fold_into(out.astype(np.float32), x, op)
    else:
        at = address(out)
        launch = collective_launches.fold_pair(at, at, address(x), x.nbytes, x.dtype, op, 1)
        launch.run(namespace(x))


@takes(x="f32|f64 n")
def ordered_integers(x: Array, reference: bool) -> None:
    """Turn floats into the integers that NCCL compares, and back, which must change no value."""
    if not reference:
        for way in ("to", "from"):
            collective_launches.order(way, address(x), x.nbytes, x.dtype, "max").run(namespace(x))


@takes(wide="f32 3 n", half="f16|bf16 3 n")
def span_copies(wide: Array, half: Array, reference: bool) -> None:
    """Copy, widen and narrow two rows each, as a schedule does."""
    for cast, out, x in (
        ("", wide[:2, :3], wide[1:, 4:7]),
        ("narrow", half[:2], wide[:2]),
        ("widen", wide[1:], half[1:]),
    ):
        if reference:
            out[:] = x
        else:
            nbytes = x[0].nbytes
            spans = namespace(x).asarray([[0, 0, nbytes], [out.strides[0], x.strides[0], nbytes]])
            places = address(spans), len(spans), address(out), address(x)
            collective_launches.copy_spans(*places, nbytes, cast, half.dtype).run(namespace(x))


@takes(source="f32 n", target="f32 n")
def move_outside(source: Array, target: Array) -> None:
    """Move a residual from outside of a rail's chunk. Its version for CPUs is numpy."""
    reduce.move_outside(source, slice(3, source.size // 2), target, 3)


@takes(x="f32 m k", weight="f32 k n", bias="f32 n")
def packed_matmuls(
    x: Array, weight: Array, bias: Array | None, bits: int, reference: bool
) -> tuple[Array, ...]:
    """Pack weights in each format, and return the results of their matmuls."""
    k, n = weight.shape
    lowbit, others = (generation_reference, packed) if reference else (ops, ops)
    out = np.empty((4, len(x), n), np.float32)
    levels = (3 * weight).clip(-7, 7).astype(np.int8)
    stored = np.zeros(generation.packed_lowbit(k, n, bits), np.uint8)
    lowbit.lowbit_matmul_into(out[0], x, lowbit.pack_lowbit_into(stored, weight, bits), bits, bias)
    stored = others.pack_int8_into(np.zeros(ops.packed_int8(k, n), np.uint8), levels)
    others.int8_matmul_into(out[1], x, stored, weight[0], 0.02, 120, bias)
    stored = np.zeros(ops.packed_int4(k, n, 32), np.uint8)
    packed.pack_int4_into(stored, levels, weight[::32], 32)
    others.int4_matmul_into(out[2], x, stored, 32, bias)
    stored = others.pack_into(np.zeros(k * round_up(n, 16), np.float32), weight)
    others.packed_matmul_into(out[3], x, stored, bias)
    return tuple(out)


@takes(x="f32|bf16 n")
def lossless_round_trip(x: Array, reference: bool) -> Array:
    """Return x after the lossless codec."""
    if reference:
        return x
    payload = np.empty(lossless.longest_payload(x.size, x.itemsize), np.uint8)
    nbytes = lossless.encode_lossless_into(payload, x)
    return lossless.decode_lossless_into(np.empty_like(x), payload[:nbytes])
