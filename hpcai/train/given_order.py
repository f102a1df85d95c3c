"""Predictions without coordinates get the order of the cells that the user gave.

The reader turns named arrays to the layout of training, so the predictions are turned back.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.common.text import name_list
from hpcai.common.xp import Array
from hpcai.data.encoding.channels import channels_in
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import DataError
from hpcai.train.reporting.field_scores import by_variable, target_variables

if TYPE_CHECKING:
    from hpcai.data.loading.formats.array_layout import NamedArray
    from hpcai.data.loading.index import SourceIndex

_ADVICE = "write FILE.nc (--output, or output= of hpcai.predictions), which names its cells"


class GivenOrder(NamedTuple):
    """How the data that are predicted lay out a target.

    Attributes:
        axes: the target's axes in training, in the order of the data.
        cells: by axis in training, the place in training of each cell of the data.
    """

    axes: list[int]
    cells: dict[int, list[int]]

    @property
    def is_transposed(self) -> bool:
        """Whether the dims have another order than in training."""
        return self.axes != sorted(self.axes)

    def applied(self, values: Array) -> Array:
        """Return samples that have the layout of training in this one."""
        if values.ndim != 1 + len(self.axes):  # as with a user's own number of outputs
            return values
        for axis, cells in self.cells.items():
            if len(cells) == values.shape[1 + axis]:  # else the target has another grid
                values = values.take(cells, 1 + axis)
        return values.transpose(0, *(1 + axis for axis in self.axes))


def given_orders(index: SourceIndex | None, encoding: Mapping[str, Any]) -> list[GivenOrder]:
    """Return the order of each target; none if all have that of training.

    Raises: DataError if the files differ in it.
    """
    spec = DataSpec.parse(encoding)
    if index is None or spec.classes or not hasattr(index.shards[0].layout, "pieces"):
        return []
    axes: Any = index.format.options.axes
    arrays: dict[str, dict[str, NamedArray]] = {}
    for shard in index.shards:
        for pieces in shard.layout.pieces.values():
            for array, _ in pieces:
                arrays.setdefault(array.column.name, {})[array.file.path] = array
    orders = []
    for target, variable in target_variables(spec).items():
        # The target's own arrays decide, or else those of the first variable with most of its dims.
        candidates = [target] if target in arrays else sorted(arrays)
        places = {name: _shared_axes(variable["dims"], name, axes) for name in candidates}
        name = max(candidates, key=lambda name: len(places[name]))
        first, *others = arrays[name].values()
        orders.append(_order_in(first, places[name], len(variable["dims"])))
        for array in others:
            if _order_in(array, places[name], len(variable["dims"])) != orders[-1]:
                raise DataError(
                    f"{array.file.path}: expected {name_list(first.dims)} in the order of "
                    f"{first.file.path}, got another; predict each file alone, or {_ADVICE}"
                )
    return orders if any(order.cells or order.is_transposed for order in orders) else []


def _shared_axes(dims: Sequence[str], name: str, axes: Mapping[str, Any]) -> dict[int, int]:
    """Return by the axis of each of these dims the axis that a variable has for it in training."""
    from hpcai.data.loading.formats.cells import paired  # here, since it is the loader's

    own = axes["variables"][name]["dims"]
    ours, theirs = ({dim: axes["coordinates"].get(dim, {}) for dim in each} for each in (dims, own))
    return {dims.index(dim): own.index(other) for dim, other in paired(ours, theirs).items()}


def _order_in(array: NamedArray, shared: dict[int, int], ndim: int) -> GivenOrder:
    """Return the order of a target with `ndim` dims, of which an array has the `shared` ones."""
    shared = {axis: own for axis, own in shared.items() if own < len(array.turn)}
    axes = [*range(ndim)]
    in_training = sorted(shared, key=shared.__getitem__)
    as_given = sorted(shared, key=lambda axis: array.turn[shared[axis]][0])
    if as_given != in_training:
        for place, axis in zip(sorted(shared), as_given, strict=True):
            axes[place] = axis
    cells = {}
    for axis, own in shared.items():
        _, chosen = array.turn[own]
        stored = np.arange(array.column.shape[own])[chosen]
        if (np.diff(stored) < 0).any():
            cells[axis] = stored.argsort().tolist()
    return GivenOrder(axes, cells)


def in_given_order(values: Array, label: Mapping[str, Any], orders: Sequence[GivenOrder]) -> Array:
    """Return predictions, with all targets in one array, in these orders. Raises: DataError."""
    if not orders:
        return values
    if "values" not in label:
        return orders[0].applied(values)
    if any(order.is_transposed for order in orders):
        raise DataError(
            "x: expected the dims in the order of training, since several targets become one "
            f"array, got another; transpose x, or {_ADVICE}"
        )
    pairs = zip(orders, by_variable(values, label).values(), strict=True)
    parts = [order.applied(part) for order, part in pairs]
    channels = channels_in(label)
    return channels.stack(parts) if channels else np.stack(parts, -1)
