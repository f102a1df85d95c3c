"""The k elements of largest magnitude, exactly k, with their indices.

Sources: Aji & Heafield, arXiv:1704.05021; Lin et al., arXiv:1712.01887 (the threshold from a
    sample).
"""

from __future__ import annotations

import math

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, on_any_gpu
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops import signature
from hpcai.ops.signature import takes

SAMPLE_SIZE = 1 << 14
"""The number of elements in the sample that estimates the threshold."""

CACHE_LINE_ELEMENTS = 16
"""The number of consecutive elements sampled together: one cache line, so one memory access."""


def top_k(ratio: float) -> Codec:
    """Keep the max(1, round(ratio * n)) elements of largest magnitude.

    NaN counts as largest; ties go to the lowest index.

    A threshold estimated from a sample leaves a few candidates. The choice among these is exact, so
    the result does not depend on the estimate.
    Payload: 8 bytes for each sent element (index u32, value f32).
    """
    signature.require_fraction(top_k, ratio=ratio)
    name = f"topk:{ratio:g}"

    @takes(x="f32 n")
    def encode(x: Array, state: State) -> tuple[Payload, State]:
        return largest(x, kept_count(x.size)), state

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array, state: State) -> tuple[Payload, State]:
        payload = largest(x, kept_count(x.size), memory)
        indices, _ = payload
        ops.scatter_zero_into(memory, indices)  # what is sent leaves no error
        return payload, state

    def decode(payload: Payload, n: int) -> Array:
        return add(payload_library(payload).zeros(n, np.float32), payload, 1.0)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        k = kept_count(acc.size)
        index, value = check_payload(name, payload, (np.uint32, (k,)), (np.float32, (k,)), into=acc)
        signature.require_indices(name, "index", index, acc.size)
        return ops.scatter_add_into.trusted(acc, index, value, weight)

    def kept_count(n: int) -> int:
        return min(n, max(1, round(ratio * n)))

    return on_any_gpu(Codec(name, encode, decode, keep=keep, add=add))


@takes(x="f32 n", memory="f32 n", writes="memory")
def largest(x: Array, k: int, memory: Array | None = None) -> tuple[Array, Array]:
    """Select the k elements of x, (n,) f32, with the largest magnitudes.

    With a residual `memory`, (n,) f32: memory += x, and elements of that sum are selected.

    Returns: their indices, (k,) u32 in ascending order, and their values, (k,) f32.
    """
    index, value = _candidates(x, k, memory)
    if k == len(index):
        return index.copy(), value.copy()
    magnitude = np.abs(value)
    magnitude[np.isnan(magnitude)] = np.inf
    if k:
        kth = len(index) - k
        threshold = np.partition(magnitude, kth)[kth]
    else:
        threshold = np.float32(np.inf)
    chosen = magnitude >= threshold
    surplus = np.count_nonzero(chosen) - k
    if surplus:  # of equal magnitudes, drop those of highest index
        chosen[np.flatnonzero(magnitude == threshold)[-surplus:]] = False
    return index[chosen], value[chosen]


def _candidates(x: Array, k: int, memory: Array | None) -> tuple[Array, Array]:
    """Return indices, ascending, and values of at least k elements that include the k largest.

    There are only a few more than k if the sample is typical. x is added to `memory` exactly once.
    """
    if x.size > max(4 * k, 1000):
        sample = _subsample(x)
        if memory is not None:
            sample = sample + _subsample(memory)
        sample = np.abs(sample)
        fraction = k / x.size
        # Four standard deviations above k: a sample of this size gives too few candidates once in
        # many thousands.
        target_fraction = fraction + 4 * math.sqrt(fraction / sample.size)
        while target_fraction < 0.5:
            kth = sample.size - 1 - int(target_fraction * sample.size)
            threshold = float(np.partition(sample, kth)[kth])
            if not threshold > 0:  # zero or NaN
                break
            capacity = max(64, int(1.5 * target_fraction * x.size))
            index, value, count = ops.select_above(x, threshold, capacity, memory)
            if k <= count == len(index):  # enough candidates, and all of them fit the capacity
                return index, value
            if memory is not None:  # it holds the sum now
                x = memory
                memory = None
            target_fraction = 2 * target_fraction

    # Fall back to all elements.
    if memory is not None:
        memory += x
        x = memory
    return np.arange(x.size, dtype=np.uint32), x


def _subsample(x: Array) -> Array:
    """Return about SAMPLE_SIZE elements, spread over x."""
    lines = x[: x.size // CACHE_LINE_ELEMENTS * CACHE_LINE_ELEMENTS].reshape(
        -1, CACHE_LINE_ELEMENTS
    )
    return lines[:: max(1, len(lines) * CACHE_LINE_ELEMENTS // SAMPLE_SIZE)].reshape(-1)
