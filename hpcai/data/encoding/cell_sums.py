"""The means of a field's cells and the deviations of its channels, from any number of samples."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.common.cells import CellArray
from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import Scale, column_groups

CHANCE_FACTOR = 4
"""Means that vary by less than this many times their squared standard error count as equal."""

BITS = 16
"""Means are rounded to this many bits of a deviation, so that the order of sums does not show."""

NEIGHBORS = 2
"""A cell with few values borrows from the cells up to this far away."""


class CellSums:
    """Sums of samples, without their NaNs.

    Args:
        rough: a scale for each channel, near which the sums lose no digits.

    Attributes:
        sums: the number and the sum of each cell's values.
        squares: the sum of each channel's squares.
    """

    def __init__(self, rough: Scale, shape: Sequence[int]):
        rough = Scale(*(np.array(field, ndmin=len(shape)) for field in rough))
        self.rough = rough._replace(deviation=np.where(rough.deviation > 0, rough.deviation, 1.0))
        self.axes = tuple(axis for axis, length in enumerate(rough.mean.shape) if length == 1)
        self.sums = np.zeros((2, *shape))
        self.squares = np.zeros(rough.mean.shape)

    def add(self, x: Array) -> CellSums:
        """Add samples, (n, *shape), and return self."""
        counts, totals = self.sums
        for rows in column_groups(counts.size, len(x)):
            z = self.rough.apply(x[rows])
            counts += (x[rows] == x[rows]).sum(0, np.int32)
            totals += z.sum(0)
            self.squares += self._pooled(np.square(z, out=z).sum(0))
        return self

    def _pooled(self, cells: Array) -> Array:
        return np.asarray(cells.sum(self.axes, keepdims=True))

    def mask(self) -> dict[str, Any]:
        """Return the fields of a label for the cells that all samples lack."""
        lacking = self.sums[0] == 0
        return {"masked": int(lacking.sum()), "mask": CellArray.of(lacking.view(np.int8))}

    def scales(self, by_cell: bool = True) -> dict[str, Any]:
        """Return the fields of an encoding that standardize the samples.

        The cells of a channel share their deviation, since some hardly vary, as at a boundary.
        They share their mean too, unless their means differ by more than chance.
        """
        counts, totals = self.sums
        values = np.maximum(self._pooled(counts), 1)
        cells = self._pooled(counts > 0)
        mean = self._pooled(totals) / values
        offsets = np.where(counts > 0, totals / np.maximum(counts, 1) - mean, 0)
        spread = np.maximum(self.squares - values * mean**2, 0)
        spread[spread < 1e-13 * self.squares] = 0  # the rounding errors of a constant
        between = self._pooled(counts * offsets**2)
        within = np.maximum(spread - between, 0)
        noise = within / np.maximum(values - cells, 1)
        differ = (between > CHANCE_FACTOR * noise * cells) & (values > cells) & (spread > 0)
        by_cell = by_cell and bool(differ.any())
        if by_cell:
            spread = np.where(within > spread / 1e12, within, spread)
            if counts.max() > counts.min(where=counts > 0, initial=np.inf):
                offsets = self._smoothed(offsets, noise)

        mantissa, exponent = np.frexp(np.sqrt(spread / values))
        deviation = np.ldexp(mantissa.astype(np.float32), exponent, dtype=float)
        step = np.where(deviation > 0, deviation, 1.0)
        scale = self.rough._replace(
            mean=self.rough.mean + self.rough.deviation * step * _rounded(mean / step),
            deviation=self.rough.deviation * deviation,
        ).flat(mean.shape)
        fields: dict[str, Any] = {
            "scales": [scale.described(i) for i in range(mean.size)],
            "scale_shape": [*mean.shape],
        }
        if by_cell:
            fields["cell_means"] = CellArray.of(_rounded(offsets / step).astype(np.float32))
        return fields

    def _smoothed(self, means: Array, noise: Array) -> Array:
        """Return the means moved toward their neighbors', as far as chance explains the difference.

        A cell that clouds hide on most days has a noisy mean, which a convolution cannot undo.

        noise: the variance of a cell's values, for each channel.
        """
        counts = self.sums[0]
        near = np.stack([counts * means, counts])
        for axis in self.axes:
            along = np.moveaxis(near, 1 + axis, 0)
            before = along.copy()
            for distance in range(1, NEIGHBORS + 1):
                along[distance:] += before[:-distance]
                along[:-distance] += before[distance:]
        local = near[0] / np.maximum(near[1], 1)
        error = noise / np.maximum(counts, 1)
        excess = self._pooled(counts * ((means - local) ** 2 - error))
        detail = np.maximum(excess / np.maximum(self._pooled(counts), 1), 1e-30)
        return np.asarray(local + (counts > 0) * detail / (detail + error) * (means - local))


def _rounded(x: Array) -> Array:
    return np.asarray(np.rint(x * 2**BITS) / 2**BITS)
