"""Compares each kind of cuDNN's plans with hpcai's kernels on small inputs.

No GPU has checked the graphs of cudnn.py, so a run trusts them only after this trial.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from hpcai import ops
from hpcai.common.text import one_line
from hpcai.common.xp import Array, to_host
from hpcai.ops.gpu import cudnn

TOLERANCE = 1 / 32
"""Of a result's largest magnitude. Rounding stays below a quarter of it, and a wrong stride not."""

Results = Iterator[tuple[str, Array]]
Draw = Callable[..., Array]
"""Returns random numbers of a shape, by default of the trial's dtype."""


def problem(kind: str, xp: Any, dtype: np.dtype) -> str:
    """Return why cuDNN cannot take this kind of work on the current GPU; empty if it can."""
    before = cudnn.use.kinds, cudnn.use.on_refusal
    cudnn.use.on_refusal = _raise
    try:
        cudnn.library()
        expected = _results(kind, xp, dtype, by_cudnn=False)
        actual = _results(kind, xp, dtype, by_cudnn=True)
    except Exception as error:  # the frontend raises many kinds
        if isinstance(error, ModuleNotFoundError) and error.name == "cudnn":
            return cudnn.MISSING
        return f"it failed its trial: {one_line(error)}"
    finally:
        cudnn.use.kinds, cudnn.use.on_refusal = before
    for (name, ours), (_, theirs) in zip(expected, actual, strict=True):
        with np.errstate(all="ignore"):
            difference = abs(theirs - ours).max() / abs(ours).max()
        if not difference <= TOLERANCE:
            return f"it failed its trial: its {name} differs from hpcai's by {difference:.0%}"
    return ""


def _raise(refusal: str) -> None:
    raise RuntimeError(refusal)


def _results(kind: str, xp: Any, dtype: np.dtype, by_cudnn: bool) -> list[tuple[str, Array]]:
    cudnn.use.kinds = [kind] if by_cudnn else []
    rng = np.random.default_rng(0)

    def draw(*shape: int, dtype: Any = dtype) -> Array:
        return xp.asarray(rng.normal(size=shape).astype(dtype))

    trial = _attentions if kind == cudnn.ATTENTION else _convolutions
    return [(name, to_host(x).astype(np.float32)) for name, x in trial(draw)]


def _attentions(draw: Draw) -> Results:
    """Yield the results for heads side by side, and for grouped heads with a window."""
    sequences, context, heads, width = 2, 24, 4, 32
    rows = sequences * context
    for forward, backward, x, settings in (
        (ops.attention_into, ops.attention_backward_into, draw(rows, 3 * heads * width), [heads]),
        (ops.gqa_into, ops.gqa_backward_into, draw(rows, 2, 4, width), [None, 5]),
    ):
        y = draw(rows, heads * width)
        norms = draw(sequences, heads, context, dtype=np.float32)
        yield "attention", forward(y, norms, x, *settings)
        yield "log-sum-exp", norms
        yield "gradient", backward(draw(*x.shape), draw(*y.shape), y, norms, x, *settings)


def _convolutions(draw: Draw) -> Results:
    """Yield the results for a plain convolution, and for one with a stride and groups."""
    for stride, groups, sides in ((1, 1, (5, 7)), (2, 2, (3, 4))):
        sizes = 3, 1, stride, groups  # with the kernel and the padding
        x = draw(2, 5, 7, 16)
        weight = draw(9 * 16 // groups, 32)
        bias = 8 * draw(32)  # as large as the sums
        dy = draw(2, *sides, 32)
        yield "convolution", ops.conv2d_into(draw(*dy.shape), x, weight, bias, *sizes)
        yield "gradient of images", ops.conv2d_backward_into(draw(*x.shape), dy, weight, *sizes)
        dweight = draw(*weight.shape, dtype=np.float32)
        ops.conv2d_gradients_into(dweight, draw(32, dtype=np.float32), dy, x, *sizes)
        yield "gradient of weights", dweight
