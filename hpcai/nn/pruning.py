"""Pruned weights: a weight is pruned if it is exactly 0. So parameters themselves say what is pruned, on any mesh.

Ranks that have parts of a model find the same weights, since they rank all parts together.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import TypeVar

import numpy as np

from hpcai.core.xp import Array, namespace, to_host
from hpcai.errors import UsageError
from hpcai.nn.models import Model

T = TypeVar("T")

LEFT = ("token", "position", "bias")
"""The last names of arrays that are pruned only if they are asked for: embeddings, and biases, which are few."""


def prunable(shapes: Mapping[str, tuple[int, ...]], patterns: Sequence[str] = ()) -> list[str]:
    """Return the names of the arrays whose weights are pruned: those that a pattern names, by default matrices but embeddings.

    shapes: of the whole arrays. Raises: UsageError if a pattern names none, or there is none.
    """
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in shapes):
            raise UsageError(f"no array of the model is called {pattern}; it has {', '.join(shapes)}"[:900])
    if patterns:
        return [name for name in shapes if any(fnmatchcase(name, pattern) for pattern in patterns)]
    found = [name for name, shape in shapes.items() if len(shape) > 1 and name.rpartition(".")[2] not in LEFT]
    if not found:
        raise UsageError(f"the model has no matrix to prune; name arrays: it has {', '.join(shapes)}"[:900])
    return found


def fraction_and_group(given: float | str) -> tuple[float, int]:
    """Return the fraction of the weights that --prune names, and among how many inputs of an output; 0: among all weights.

    >>> fraction_and_group(0.9), fraction_and_group("1:4")
    ((0.9, 0), (0.75, 4))
    """
    left, _, among = str(given).partition(":")
    return (1 - int(left) / int(among), int(among)) if among else (float(given), 0)


def with_inputs(model: Model, names: Sequence[str]) -> dict[str, bool]:
    """Return for each of these arrays whether its last dim numbers the inputs that it multiplies; else the others do.

    Raises: UsageError for an array that multiplies no inputs.
    """
    last = {f"{one.shares_parameters_with or one.name}.{one.matrix}": one.transposed for one in model.layers if one.matrix}
    if other := next((name for name in names if name not in last), None):
        raise UsageError(
            f"{other} multiplies no inputs, of which a pattern could leave some; name arrays among {', '.join(last)}"[:900]
        )
    return {name: last[name] for name in names}


def beyond(importance: Array, left: int, among: int, inputs_last: bool) -> Array:
    """Return which weights go if of each `among` inputs that follow each other an output keeps the `left` most important ones.

    importance: of the weights of a matrix, see `with_inputs`. Of equal ones the first stays. At the end fewer inputs may be left
    for a group; then an output keeps up to `left` of them.

    >>> beyond(np.array([[3, -1, 0.5, 2], [0, 0, 0, 7]]), 2, 4, True).astype(int)
    array([[0, 1, 1, 0],
           [0, 1, 1, 0]])
    """
    xp, rows = namespace(importance), importance.reshape(-1, importance.shape[-1])
    rows = rows if inputs_last else rows.T
    outputs, inputs = rows.shape
    groups = xp.full((outputs, -(-inputs // among) * among), -np.inf, rows.dtype)
    groups[:, :inputs] = rows
    groups = groups.reshape(-1, among)
    bound = xp.sort(groups, 1)[:, among - left, None]
    above, equal = groups > bound, groups == bound
    goes = ~(above | (equal & (equal.cumsum(1) <= left - above.sum(1, keepdims=True))))
    goes = goes.reshape(outputs, -1)[:, :inputs]
    return (goes if inputs_last else goes.T).reshape(importance.shape)


def bounds(
    groups: Sequence[Sequence[T]],
    fraction: float,
    dtype: np.dtype,
    importance: Callable[[T], Array],
    sum_up: Callable[[Array], Array] = lambda x: x,
) -> list[np.floating]:
    """Return for each group of weights the importance up to which they are pruned; -inf if none is.

    Args:   groups: of each group this rank's parts. fraction: of a group's weights that are pruned; equally important ones are
            pruned together. dtype: of the importance, f32 or f64. importance: returns that of a part, flat. sum_up: returns the
            sum of i64 arrays over the ranks that have parts.
    Cost:   a pass over the weights, and a sum of 256 numbers a group over ranks, for each byte of a weight.

    >>> [float(one) for one in bounds([[np.array([3, -1, 2, 0.5])]], 0.5, np.dtype(float), np.abs)]
    [1.0]
    """
    unsigned, scale = np.dtype(f"u{dtype.itemsize}"), 8 * dtype.itemsize
    left, found, some = np.zeros(len(groups), np.int64), np.zeros(len(groups), unsigned), np.zeros(len(groups), bool)
    for shift in range(scale - 8, -8, -8):  # byte by byte, from the first
        counts = np.zeros((len(groups), 256), np.int64)
        for i, group in enumerate(groups):
            for part in group:
                counts[i] += _counts(_ordered(importance(part), unsigned), int(found[i]), shift)
        upto = sum_up(counts).cumsum(1)
        if shift == scale - 8:
            left = np.rint(fraction * upto[:, -1]).astype(np.int64)  # the bound's place, from 1, among the group's weights
            some = left > 0
        for i, row in enumerate(upto):
            byte = min(255, int(np.searchsorted(row, left[i])))
            left[i] -= row[byte - 1] if byte else 0
            found[i] |= unsigned.type(byte << shift)
    sign = unsigned.type(1 << (scale - 1))
    bounds = np.where(found & sign, found ^ sign, ~found).view(dtype)
    return [one if any_goes else dtype.type(-np.inf) for one, any_goes in zip(bounds, some, strict=True)]


def _ordered(x: Array, unsigned: np.dtype) -> Array:
    """Return whole numbers in the order of the numbers: their bits, with the sign turned; of those below 0 all bits."""
    bits, sign = x.view(unsigned), unsigned.type(1 << (8 * unsigned.itemsize - 1))
    return namespace(x).where(bits & sign, ~bits, bits | sign)


def _counts(bits: Array, found: int, shift: int) -> Array:
    """Return how many whole numbers that begin with the bits `found` have which next byte, (256,)."""
    xp, kind = namespace(bits), bits.dtype.type
    if shift + 8 < 8 * bits.itemsize:
        bits = bits[bits >> kind(shift + 8) == kind(found >> (shift + 8))]
    return to_host(xp.bincount((bits >> kind(shift)).astype(np.uint8), minlength=256))
