"""bench.training.step's arithmetic limit, and the profile that explains the distance to it."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Callable
from math import prod
from time import perf_counter
from typing import Any
from unittest import mock

import numpy as np

from hpcai import ops
from hpcai.nn import models

SIDE = 1024
"""Of the square matrices whose product gives the speed of a core."""


def operations(model: models.Model, x: Any) -> int:
    """Return the multiplications and additions in the products of a step on these samples.

    A convolution counts as a direct one, padding included, and causal attention as half of its
    squares. Nothing is computed twice, and the first layer computes no gradient of its input.
    """
    params = models.per_layer(model, models.initialize(model, 0))
    total = 0
    is_first = True
    samples = len(x)
    x = x[:1]
    for layer, weights, cache in zip(model.layers, params, models.caches(model), strict=True):
        x = layer.forward(weights, cache, x)
        if layer.matrix:
            total += (2 if is_first else 3) * 2 * prod(x.shape[:-1]) * weights[layer.matrix].size
        elif layer.kind == "attention":
            total += 3 * 2 * (len(x) + 1) * x.size
        is_first = is_first and not layer.parameters
    return samples * total


def large_product() -> tuple[Callable[[], Any], int]:
    """Return a function that multiplies large matrices with numpy's BLAS, and its FLOPs."""
    a, b, out = np.random.default_rng(0).random((3, SIDE, SIDE), np.float32)
    return lambda: np.matmul(a, b, out=out), 2 * SIDE**3


def profile(step: Callable[[], Any], steps: int) -> dict[str, float]:
    """Return a step's median seconds in each operation, longest first, and in everything else.

    Collective.
    """
    spent: dict[str, list[float]] = defaultdict(lambda: [0.0] * steps)

    def timed(name: str, operation: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **named: Any) -> Any:
            begin = perf_counter()
            result = operation(*arguments, **named)
            spent[name][len(rest)] += perf_counter() - begin
            return result

        for key in ("trusted", "unchecked"):
            if hasattr(operation, key):
                setattr(call, key, getattr(operation, key))
        return call

    rest: list[float] = []
    names = [name for name in ops.__all__ if name.endswith("_into") or name == "sum_of_squares"]
    timers: dict[str, Any] = {
        name: timed(name.removesuffix("_into"), getattr(ops, name)) for name in names
    }
    with mock.patch.multiple(ops, **timers):
        for i in range(steps):
            begin = perf_counter()
            step()
            rest.append(perf_counter() - begin - sum(seconds[i] for seconds in spent.values()))
    medians = {name: statistics.median(seconds) for name, seconds in spent.items()}
    longest_first = dict(sorted(medians.items(), key=lambda item: -item[1]))
    return longest_first | {"Python and communication": statistics.median(rest)}
