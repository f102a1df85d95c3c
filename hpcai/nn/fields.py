"""A model from field to field, and losses of fields that lack some cells."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from math import prod
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array, namespace
from hpcai.errors import DataError, UsageError
from hpcai.nn import layers, models, sequence
from hpcai.nn.external_model import is_external
from hpcai.nn.losses import Loss
from hpcai.nn.models import Model

Shape = tuple[int, ...]

FIRST_KERNEL = 7

MIN_SIDE = 8
"""A shorter dim holds channels."""


class Grid(NamedTuple):
    """The one or two adjacent dims that inputs and targets share, and where they begin in each.

    copies: for each channel of a forecast, the input channel that it starts as, or -1.
    """

    sides: Sequence[int]
    in_inputs: int
    in_targets: int
    copies: Sequence[int] = ()


def grids(inputs: Shape, targets: Shape) -> list[Grid]:
    """Return all grids that both shapes have. All other dims hold channels."""
    return [
        Grid(inputs[i : i + dims], i, j)
        for dims, i, j in itertools.product((2, 1), range(len(inputs)), range(len(targets)))
        if inputs[i : i + dims] == targets[j : j + dims] and min(inputs[i : i + dims]) >= MIN_SIDE
    ]


def common_grid(inputs: Shape, targets: Shape) -> Grid | None:
    """Return the largest of `grids`, or None.

    >>> common_grid((64, 32, 3), (2, 64, 32))
    Grid(sides=(64, 32), in_inputs=0, in_targets=1, copies=())
    """
    return max(grids(inputs, targets), key=lambda grid: prod(grid.sides), default=None)


def fcn(
    inputs: Shape, targets: Shape, loss: Loss, channels: Sequence[int], grid: Grid | None = None
) -> Model:
    """Return a fully convolutional net: convolutions with ReLU between them, plus the input.

    The first has 7x7 cells, the last 1x1, and all others 3x3.
    If the targets have other channels, the input passes through a 1x1 convolution. The kernels
    start alike in all directions, so a flipped or transposed grid learns the same.

    Raises: UsageError unless the shapes share a grid.
    """
    grid = grid or common_grid(inputs, targets)
    if grid is None or not grid.sides:
        raise UsageError(
            f"model fcn: expected inputs and targets on one grid of at least {MIN_SIDE} cells a "
            f"side, got the shapes {inputs} and {targets}; use --model mlp"
        )
    cells = prod(grid.sides)
    widths = [prod(inputs) // cells, *channels, prod(targets) // cells]
    branch = []
    for number, (before, after) in enumerate(itertools.pairwise(widths), 1):
        side = {len(channels) + 1: 1, 1: FIRST_KERNEL}.get(number, 3)
        conv = layers.conv2d(f"conv{number}", before, after, side)
        conv.parameters["weight"] = conv.parameters["weight"]._replace(initial=f"isotropic {side}")
        branch += [conv, layers.relu(f"relu{number}")]
    shortcut = []
    if widths[0] != widths[-1] or [*grid.copies] not in ([], [*range(widths[0])]):
        shortcut.append(layers.conv2d("shortcut", widths[0], widths[-1], kernel=1))
    for last in (branch[-2], *shortcut):  # so the model starts as a copy of its input, or as 0
        last.parameters["weight"] = last.parameters["weight"]._replace(scale=0.0)
        if grid.copies:
            last.parameters["bias"] = last.parameters["bias"]._replace(scale=0.0)
    if shortcut and grid.copies:
        weight: Any = np.equal.outer(range(widths[0]), grid.copies).astype(float)
        shortcut[0].parameters["weight"] = layers.Parameter(weight.shape, weight, "constant")

    # Channels before the grid are moved behind it, and back in the end.
    parts = []
    if (leading := prod(inputs[: grid.in_inputs])) > 1:
        parts.append(layers.channels_last("channels", (leading, 1, prod(inputs) // leading)))
    parts.append(layers.reshape("image", (cells // grid.sides[-1], grid.sides[-1], widths[0])))
    parts += sequence.residual("skip", *branch[:-1], shortcut=shortcut)
    if (leading := prod(targets[: grid.in_targets])) > 1:
        parts.append(layers.channels_last("targets", (prod(targets) // leading, 1, leading)))
    return models.sequential("fcn", *parts, layers.flatten(targets), loss=loss)


def with_masked_targets(model: Model, label: Mapping[str, Any]) -> Model:
    """Return the model with a loss that leaves out targets of NaN, if the label has a mask.

    Such a target is replaced by its prediction. Where hpcai cannot see that, by the mean, 0.
    """
    is_masked = getattr(model.loss.evaluate, "__module__", "") == __name__  # as Trained.model is
    if "mask" not in label or is_masked:
        return model
    loss = model.loss
    hides_predictions = is_external(model)
    cells = prod(label["shape"])
    factor = cells / max(1, cells - label["masked"])

    def filled(target: Array, y: Array | None) -> Array:
        if loss.takes_nan:
            return target
        if y is None or hides_predictions or y.size != target.size:
            if (np.isnan(target).reshape(len(target), -1).sum(1) > label["masked"]).any():
                raise DataError(
                    "expected targets that are missing in all samples or in none, got one that "
                    "only some lack; leave these samples out, since your model computes its own "
                    "loss, and would learn what fills the gap"
                )
            return np.nan_to_num(target)
        return namespace(y).where(np.isnan(target), y.reshape(target.shape), target)

    def evaluate(dy: Array, y: Array, target: Array, scale: float) -> tuple[float, int]:
        total, correct = loss.evaluate(dy, y, filled(target, y), factor * scale)
        return factor * total, correct

    def trial(params: Any, x: Array, target: Array) -> None:
        if loss.trial is not None:
            loss.trial(params, x, filled(target, None))

    return model._replace(loss=loss._replace(evaluate=evaluate, trial=trial))
