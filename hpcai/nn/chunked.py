"""A language model's head and loss, a chunk of rows at a time, so that the logits stay small.

All logits of 8,192 tokens from a vocabulary of 128,000 would take 4 GB, and their gradient as much.
A chunk goes forward, through the loss and backward before the next, so nothing is computed twice.
Source: Hsu et al., arXiv:2410.10989.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, namespace
from hpcai.nn import models
from hpcai.nn.layers import Addends, Cache, Params, takes_16_bits, to_f32
from hpcai.nn.models import GradientViews, Model
from hpcai.nn.sequence import BatchPosition
from hpcai.ops.shapes import HALVES

MAX_LOGITS = 5 << 22
"""The elements of a chunk's logits, unless it would have fewer than MIN_ROWS."""

MAX_LOGITS_ON_GPU = 1 << 28
"""The same on a GPU, which has no cache to fit into, and where each chunk costs launches."""

MIN_ROWS = 256
"""Each chunk reads the head's matrix again, which fewer rows would not pay for."""


def head_span(model: Model) -> slice | None:
    """Return the layers that run in chunks; None if this model or pipeline stage has none."""
    names = [layer.name for layer in model.layers]
    return slice(names.index(model.loss.head), len(names)) if model.loss.head in names else None


def rows_of_chunk(rows: int, columns: int, on_gpu: bool = False) -> int:
    """Return the length of the equal chunks into which so many rows of logits are cut."""
    most = max(MIN_ROWS, (MAX_LOGITS_ON_GPU if on_gpu else MAX_LOGITS) // columns)
    return ceil_div(rows, ceil_div(rows, most)) if rows else 1


def evaluate(
    model: Model,
    params: Sequence[Params],
    caches: list[Cache],
    x: Array,
    target: Array,
    on_logits: Callable[[Array, Array], None],
) -> tuple[Any, Any]:
    """Return the sum of the losses and the number of correct rows, for the head's input x.

    on_logits: is called with each chunk's logits and targets, which it must not keep.
    """
    sums = []
    for rows, chunk_target in _chunks(model, x, target):
        y = _logits(model, params, caches, x[rows], chunk_target, None)
        on_logits(to_f32(y), chunk_target)
        sums.append(model.loss.evaluate(y, y, chunk_target, 0.0))
        del y  # the next chunk reuses its memory
    losses, correct = zip(*sums, strict=True)
    return sum(losses[1:], losses[0]), sum(correct[1:], correct[0])


def backward(
    model: Model,
    params: Sequence[Params],
    grads: GradientViews,
    caches: list[Cache],
    x: Array,
    target: Array,
    scale: float,
    position: BatchPosition,
) -> tuple[Any, Any, Array]:
    """Write the head's gradients; return the results of `evaluate`, and the gradient of x.

    `grads` is asked once for each layer, however many chunks this rank has.
    """
    span = head_span(model)
    assert span is not None
    accumulated = _Accumulated(grads)
    sums = []
    dx = []
    for rows, chunk_target in _chunks(model, x, target):
        y = _logits(model, params, caches, x[rows], chunk_target, position)
        sums.append(model.loss.evaluate(y, y, chunk_target, scale))  # y becomes its gradient
        dx.append(
            models.backward(model, params, accumulated, caches, y, span=span, need_input_grad=True)
        )
        del y  # the next chunk reuses its memory
    if len(dx) == 1:
        return *sums[0], dx[0]
    losses, correct = zip(*sums, strict=True)
    return sum(losses), sum(correct), namespace(x).concatenate(dx)


def _chunks(model: Model, x: Array, target: Array) -> Iterator[tuple[slice, Array]]:
    """Yield the rows of each chunk, and its targets as one window. An empty batch has one chunk."""
    length = rows_of_chunk(len(x), model.loss.columns, on_gpu=namespace(x) is not np)
    if length >= len(x):
        yield slice(None), target
        return
    for start in range(0, len(x), length):
        rows = slice(start, start + length)
        yield rows, target.reshape(-1)[rows].reshape(1, -1)


def _logits(
    model: Model,
    params: Sequence[Params],
    caches: list[Cache],
    x: Array,
    target: Array,
    position: BatchPosition | None,
) -> Array:
    span = head_span(model)
    assert span is not None
    # Only on a CPU does the head of packed windows need the targets (see packed.py).
    needed_target = target if namespace(x) is np else None
    # Tensor cores need rows of whole 16 bytes. Of the work on logits, only the loss takes padding.
    goes_to_loss = span.stop - span.start == 1 and takes_16_bits(model.loss.evaluate)
    caches[span.start]["pads_rows"] = goes_to_loss and x.dtype in HALVES
    return models.forward(model, params, caches, x, span, position, needed_target)


class _Accumulated:
    """The gradients of layers, to which each chunk after the first adds."""

    def __init__(self, grads: GradientViews):
        self._grads = grads
        self._written: dict[int, Params] = {}

    def __getitem__(self, i: int) -> Params:
        if i in self._written:
            return Addends(self._written[i])
        return self._written.setdefault(i, self._grads[i])
