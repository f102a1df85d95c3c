"""Chooses the weights to prune.

A weight counts as pruned if it is exactly 0, so no mask is needed, on any mesh.

Ranks that hold parts of a model choose the same weights as one process would, since they sort all
parts together.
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

UNPRUNED = ("token", "position", "bias")
"""Name suffixes of arrays that are pruned only on request: embeddings, and biases, which are small.
"""


def prunable(shapes: Mapping[str, tuple[int, ...]], patterns: Sequence[str] = ()) -> list[str]:
    """Return the names of the arrays to prune: those that match a pattern; by default all matrices
    except embeddings.

    shapes: of the whole arrays.
    Raises: UsageError if a pattern matches no array, or the model has no matrix.
    """
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in shapes):
            raise UsageError(
                f"no array of the model is called {pattern}; it has {', '.join(shapes)}"[:900]
            )
    if patterns:
        return [name for name in shapes if any(fnmatchcase(name, pattern) for pattern in patterns)]
    names = [
        name
        for name, shape in shapes.items()
        if len(shape) > 1 and name.rpartition(".")[2] not in UNPRUNED
    ]
    if not names:
        raise UsageError(
            f"the model has no matrix to prune; name arrays: it has {', '.join(shapes)}"[:900]
        )
    return names


def fraction_and_group(option: float | str) -> tuple[float, int]:
    """Parse --prune into the fraction to prune and the group size M of an N:M pattern; 0 without a
    pattern.

    >>> fraction_and_group(0.9), fraction_and_group("1:4")
    ((0.9, 0), (0.75, 4))
    """
    kept, _, group = str(option).partition(":")
    return (1 - int(kept) / int(group), int(group)) if group else (float(option), 0)


def inputs_last_by_name(model: Model, names: Sequence[str]) -> dict[str, bool]:
    """Return for each named matrix whether its last dim is the input dim; otherwise its leading
    dims are.

    Raises: UsageError for an array that multiplies no inputs.
    """
    transposed = {
        f"{layer.shares_parameters_with or layer.name}.{layer.matrix}": layer.transposed
        for layer in model.layers
        if layer.matrix
    }
    if unknown := next((name for name in names if name not in transposed), None):
        raise UsageError(
            f"{unknown} multiplies no inputs, of which a pattern could leave some; name arrays "
            f"among {', '.join(transposed)}"[:900]
        )
    return {name: transposed[name] for name in names}


def n_m_mask(importance: Array, keep: int, group: int, inputs_last: bool) -> Array:
    """Return the mask of the weights that N:M sparsity prunes: each output keeps the best `keep` of
    `group` consecutive inputs.

    importance: of a matrix's weights; see `inputs_last_by_name` for its layout. The first weight
    wins a tie. The last group may be
    shorter; an output then keeps up to `keep` of its inputs.

    >>> n_m_mask(np.array([[3, -1, 0.5, 2], [0, 0, 0, 7]]), 2, 4, True).astype(int)
    array([[0, 1, 1, 0],
           [0, 1, 1, 0]])
    """
    xp = namespace(importance)
    rows = importance.reshape(-1, importance.shape[-1])
    rows = rows if inputs_last else rows.T
    outputs, inputs = rows.shape
    groups = xp.full((outputs, -(-inputs // group) * group), -np.inf, rows.dtype)
    groups[:, :inputs] = rows
    groups = groups.reshape(-1, group)
    bound = xp.sort(groups, 1)[:, group - keep, None]
    above = groups > bound
    equal = groups == bound
    pruned = ~(above | (equal & (equal.cumsum(1) <= keep - above.sum(1, keepdims=True))))
    pruned = pruned.reshape(outputs, -1)[:, :inputs]
    return (pruned if inputs_last else pruned.T).reshape(importance.shape)


def bounds(
    groups: Sequence[Sequence[T]],
    fraction: float,
    dtype: np.dtype,
    importance: Callable[[T], Array],
    sum_up: Callable[[Array], Array] = lambda x: x,
) -> list[np.floating]:
    """Return for each group of weights the importance up to which its weights are pruned; -inf if
    none is pruned.

    Args:
        groups: this rank's parts of each group. fraction: of a group's weights to prune; ties are
            pruned together. dtype: of the importance, f32 or f64. importance: returns the flat
            importance of a part. sum_up: sums an i64 array over the ranks that hold parts.
    Cost: a radix select: for each byte of a weight, a pass over the weights and a sum over ranks of
        256 numbers a group.

    >>> [float(bound) for bound in bounds([[np.array([3, -1, 2, 0.5])]], 0.5, np.dtype(float), np.abs)]
    [1.0]
    """
    unsigned = np.dtype(f"u{dtype.itemsize}")
    scale = 8 * dtype.itemsize
    position = np.zeros(len(groups), np.int64)
    prefix = np.zeros(len(groups), unsigned)
    prunes_any = np.zeros(len(groups), bool)
    for shift in range(scale - 8, -8, -8):  # byte by byte, from the first
        counts = np.zeros((len(groups), 256), np.int64)
        for i, group in enumerate(groups):
            for part in group:
                counts[i] += _counts(_ordered(importance(part), unsigned), int(prefix[i]), shift)
        upto = sum_up(counts).cumsum(1)
        if shift == scale - 8:
            # of the bound among the sorted weights, from 1
            position = np.rint(fraction * upto[:, -1]).astype(np.int64)
            prunes_any = position > 0
        for i, row in enumerate(upto):
            byte = min(255, int(np.searchsorted(row, position[i])))
            position[i] -= row[byte - 1] if byte else 0
            prefix[i] |= unsigned.type(byte << shift)
    sign = unsigned.type(1 << (scale - 1))
    bounds = np.where(prefix & sign, prefix ^ sign, ~prefix).view(dtype)
    return [
        threshold if prunes else dtype.type(-np.inf)
        for threshold, prunes in zip(bounds, prunes_any, strict=True)
    ]


def _ordered(x: Array, unsigned: np.dtype) -> Array:
    """Return unsigned integers that sort like the floats: their bits with the sign flipped, or all
    flipped if negative.
    """
    bits = x.view(unsigned)
    sign = unsigned.type(1 << (8 * unsigned.itemsize - 1))
    return namespace(x).where(bits & sign, ~bits, bits | sign)


def _counts(bits: Array, prefix: int, shift: int) -> Array:
    """Return the histogram, (256,), of the next byte of the integers that begin with the bits of
    `prefix`.
    """
    xp = namespace(bits)
    kind = bits.dtype.type
    if shift + 8 < 8 * bits.itemsize:
        bits = bits[bits >> kind(shift + 8) == kind(prefix >> (shift + 8))]
    return to_host(xp.bincount((bits >> kind(shift)).astype(np.uint8), minlength=256))
