"""Whether and how arrays are standardized: one rule for inputs and targets, in every container.

An encoding, or its label, stores the result as "scales" and "scale_shape"; see `array_scale`.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property
from math import ceil, prod
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.data.encoding.cell_sums import CellSums
from hpcai.data.encoding.preprocessing import (
    MAX_ENCODED_COLUMNS,
    UNSCALED,
    Scale,
    array_scale,
    column_groups,
    encoded,
    fit_scale,
    require_finite,
    scale_of,
    shaped_scale,
)

LARGE = 10
"""A feature is hard to learn from if its mean magnitude is above this, or this many deviations."""

SMALL = 0.01
"""A feature is hard to learn from if its values differ by less than this."""

TARGET_FACTOR = 4
"""Targets stay unscaled if their deviations are within this factor of 1, and their means below it.

They need closer limits than inputs, since their sizes are their weights in the loss.
"""

FAR_TARGETS = 100
"""Targets that lie further from a model's mean, in its deviations, get a warning."""

MAX_CHANNELS = 256
MIN_GRID = 8
"""A shorter dim of a field holds channels."""

UNIT_FACTOR = 30
"""Slices of a field whose deviations differ by more than this factor may have different units."""

INSPECTED_ROWS = 1024
"""The most samples that decide whether to standardize, or on which a field's scales are fitted."""

INSPECTED_CELLS = 1 << 21
MIN_INSPECTED_FIELDS = 16
"""Fields are inspected up to INSPECTED_CELLS, but at least so many, or two of the largest."""

STANDARDIZED = "x: each feature is standardized by the training rows, in predictions too"


def stride(samples: int, shape: tuple[int, ...]) -> int:
    """Return the distance between the samples that are inspected."""
    count = INSPECTED_ROWS
    if grid_axes(shape):
        affordable = INSPECTED_CELLS / prod(shape)
        at_least = min(MIN_INSPECTED_FIELDS, MIN_INSPECTED_FIELDS * affordable)
        count = min(count, int(max(affordable, at_least, 2)))
    return ceil(samples / count)


def grid_axes(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the axes of a batch along which a sample of this shape has one quantity.

    The other axes hold channels, each with a unit of its own. They are short, or less than half
    as long as all others.

    >>> grid_axes((100,)), grid_axes((32, 64)), grid_axes((32, 64, 3)), grid_axes((12, 500))
    ((), (1, 2), (1, 2), (2,))
    """
    lengths = sorted(length for length in shape if length > 1)
    second_shortest = min(lengths[1:], default=np.inf)
    return tuple(
        axis
        for axis, length in enumerate(shape, 1)
        if length > MAX_ENCODED_COLUMNS or length >= max(MIN_GRID, second_shortest / 2)
    )


def _spread(x: Array, axes: tuple[int, ...]) -> tuple[Array, Array]:
    """Return the deviation from the mean sample along these axes, and where most values vary."""
    with np.errstate(all="ignore"):
        distance = np.abs(x - x.mean(0, np.float64))
        distance[np.isnan(distance)] = 0
        deviation = np.sqrt(np.square(distance).mean(axes))
        return deviation, distance.mean(axes) > deviation / 2


def shared_axes(x: Array) -> tuple[int, ...]:
    """Return the `grid_axes` of samples, except a first or last one along which the unit changes.

    A field may also fade at its boundary, or toward cells that few samples reach.
    """
    axes = grid_axes(x.shape[1:])
    for axis in sorted({1, x.ndim - 1} & {*axes}, reverse=True):
        deviation, varies_often = _spread(x, (*range(axis), *range(axis + 1, x.ndim)))
        inner = deviation[1:-1]
        has_units = deviation.max() > UNIT_FACTOR * inner[inner > 0].min(initial=np.inf)
        if has_units and varies_often[deviation > 0].all() and len(inner) < MAX_CHANNELS:
            return tuple(other for other in axes if other != axis)
    return axes


def far_features(x: Array) -> Array:
    """Return for each feature or channel of samples whether it is far from 1 in size or spread."""
    x = x[:: stride(len(x), x.shape[1:])].astype(np.float64)
    axes = (0, *shared_axes(x))
    with np.errstate(all="ignore"):
        size = np.abs(x).mean(axes)
        extent = np.ptp(x, axes)
    # A pixel that is rarely set has a small deviation too, and is learned well.
    deviation, varies_often = _spread(x, axes)
    # Many small features, as those of an embedding, add up to enough.
    is_narrow = LARGE * deviation < np.maximum(size, size.size**-0.5)
    return (size > LARGE) | ((extent > 0) & ((extent < 2 * SMALL) | (is_narrow & varies_often)))


def fit_scales(
    x: Array, by_cell: bool = True, axes: tuple[int, ...] | None = None
) -> dict[str, Any]:
    """Return the fields of an encoding that standardize samples, (n, ...). NaN is left out.

    by_cell: whether the cells of a field may get means of their own.
    axes: those along which a scale is shared, if the file's names tell; else `shared_axes`.
    """
    inspected = x[:: stride(len(x), x.shape[1:])]
    axes = shared_axes(inspected) if axes is None else axes
    if axes:
        return CellSums(_fit_along(inspected, axes), x.shape[1:]).add(x).scales(by_cell)
    scale = _fit_along(x).flat(x.shape[1:])
    return {
        "scales": [scale.described(i) for i in range(scale.mean.size)],
        "scale_shape": [*x.shape[1:]],
    }


def _fit_along(x: Array, axes: tuple[int, ...] = ()) -> Scale:
    """Fit a scale over the samples and these axes, in a shape that broadcasts to a sample's."""
    shape = [1 if axis in axes else length for axis, length in enumerate(x.shape[1:], 1)]
    rows = np.moveaxis(x, axes, range(len(axes))).reshape(-1, prod(shape))
    parts = [fit_scale(rows[:, group]) for group in column_groups(*rows.shape)]
    return Scale(*(np.concatenate(field).reshape(shape) for field in zip(*parts, strict=True)))


def input_scales(
    x: Array,
    impute: str | None,
    is_complete: bool = True,
    is_forced: bool = False,
    axes: tuple[int, ...] | None = None,
) -> dict[str, Any]:
    """Return the fields of an encoding that standardize inputs; none if they need no scales.

    is_complete: whether x are all training samples.
    is_forced: whether numbers near 1 get scales too. A convolution cannot learn the cells' means,
        so its inputs and targets must both lose them.
    axes: as for `fit_scales`.
    """
    if not (impute or is_forced or far_features(x).any()):
        return {}
    fields = fit_scales(x, axes=axes)
    if not is_complete or axes or grid_axes(x.shape[1:]):
        fields["scales"] = without_zero_deviation(fields["scales"])
    return fields | ({"impute": impute} if impute else {})


def without_zero_deviation(scales: list[Any], default: float = 1.0) -> list[dict[str, Any]]:
    """Replace each deviation of 0, which would silence a number that varies in other samples."""
    return [
        scale | {"deviation": default} if scale.get("deviation") == 0 else scale for scale in scales
    ]


def array_label(
    y: Array,
    impute: str | None = None,
    target_scale: str | None = None,
    by_cell: bool = True,
    axes: tuple[int, ...] | None = None,
) -> dict[str, Any]:
    """Return the encoding of regression targets, (n, ...), that are predicted in their shape.

    target_scale: "standard" or "none"; by default masks and targets near 1 stay as they are.
    by_cell, axes: as for `fit_scales`.
    """
    label = unscaled_label(y.shape[1:])
    if impute:
        label |= CellSums(array_scale(label), y.shape[1:]).add(y).mask()
    if target_scale == "none" or not (impute or target_scale or ((y != 0) & (y != 1)).any()):
        return label
    fields = fit_scales(y, by_cell, axes)
    if not (impute or target_scale):
        scale = array_scale(label | fields)
        units = scale.unit[scale.unit > 0]
        largest = max(units.max(initial=0), np.abs(scale.restore(0)).max())
        if largest < TARGET_FACTOR and units.min(initial=1) > 1 / TARGET_FACTOR:
            return label
    return label | with_learnable_scales(fields)


def with_learnable_scales(fields: dict[str, Any]) -> dict[str, Any]:
    """Give constant targets the smallest deviation of the others, in place of 0."""
    units = scale_of(fields["scales"]).unit
    smallest = float(units[units > 0].min(initial=1))
    return fields | {"scales": without_zero_deviation(fields["scales"], smallest)}


def brings_means(x: Array, y: Array) -> bool:
    """Return whether the multiple of x that follows y's changes comes near y's cell means too."""
    changes = x - x.mean(0)
    slope = (changes * (y - y.mean(0))).sum() / max(np.square(changes).sum(), 1e-30)
    pattern = slope * x.mean(0)
    return bool(np.var(y.mean(0) - pattern) < np.var(pattern))


def far_target_warning(z: Array) -> tuple[str, ...]:
    """Return a warning if targets, in the scales of a checkpoint, seem to have another unit."""
    distance = np.median(np.abs(np.nan_to_num(z)), 0).max()
    warning = (
        f"y is {distance:.3g} standard deviations from the targets of the checkpoint's model; give "
        "y in their unit"
    )
    return (warning,) if distance > FAR_TARGETS else ()


def unscaled_label(shape: tuple[int, ...]) -> dict[str, Any]:
    """Return the encoding of targets of this shape that a model predicts as they are."""
    return {"kind": "array", "shape": [*shape], "scales": [UNSCALED], "scale_shape": []}


class Scaler:
    """Applies the scales of an encoding to batches.

    encoding: with the fields of Dataset.inputs.
    """

    def __init__(self, encoding: Mapping[str, Any]):
        self.encoding = encoding

    @cached_property
    def _input_scale(self) -> Scale:
        return array_scale(self.encoding)

    @cached_property
    def _target_scale(self) -> Scale:
        return shaped_scale(self.encoding["label"])

    def inputs(self, where: str, x: Array) -> Array:
        """Return samples, flat or not, in their shape; as f32 if there are scales.

        Raises: DataError for numbers that are not finite.
        """
        encoding = self.encoding
        require_finite(where, x, "impute" in encoding)
        if "scales" not in encoding:
            return x
        scale = self._input_scale
        shape = scale.mean.shape if scale.mean.size == prod(x.shape[1:]) else encoding["shape"]
        z = np.empty((len(x), *shape), np.float32)
        # An encoding with neither field rounds to f32 first, so that its run keeps its bits.
        is_exact = "scale_shape" in encoding or "input_columns" in encoding
        with np.errstate(over="ignore"):
            for rows in column_groups(prod(shape), len(z)):
                samples = x[rows].reshape(-1, *shape)
                z[rows] = scale.apply(samples if is_exact else samples.astype(np.float32))
        return z.reshape(x.shape)

    def targets(self, where: str, y: Array) -> Array:
        """Return regression targets as (n, outputs) f64. Raises: DataError."""
        label = self.encoding["label"]
        require_finite(where, y, "masked" in label, can_impute=label["kind"] == "array")
        return encoded(y, label, self._target_scale)
