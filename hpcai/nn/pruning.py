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

from hpcai.common.integers import round_up
from hpcai.common.xp import Array, namespace, to_host
from hpcai.errors import UsageError
from hpcai.nn.models import Model

T = TypeVar("T")

UNPRUNED = ("token", "position", "bias")
"""Name suffixes of the arrays that are pruned only on request: embeddings and biases."""

_MAX_MESSAGE_LENGTH = 900
"""Messages that list a model's arrays are cut to this many characters."""


def prunable(shapes: Mapping[str, tuple[int, ...]], patterns: Sequence[str] = ()) -> list[str]:
    """Return the names of the arrays to prune.

    Args:
        shapes: of the full arrays, by name.
        patterns: select arrays by name. Empty: all matrices except embeddings.
    Raises: UsageError if a pattern matches no array, or the model has no matrix.
    """
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in shapes):
            message = f"no array of the model is called {pattern}; it has {', '.join(shapes)}"
            raise UsageError(message[:_MAX_MESSAGE_LENGTH])
    if patterns:
        return [name for name in shapes if any(fnmatchcase(name, pattern) for pattern in patterns)]
    names = [
        name
        for name, shape in shapes.items()
        if len(shape) > 1 and name.rpartition(".")[2] not in UNPRUNED
    ]
    if not names:
        message = f"the model has no matrix to prune; name arrays: it has {', '.join(shapes)}"
        raise UsageError(message[:_MAX_MESSAGE_LENGTH])
    return names


def fraction_and_group(option: float | str) -> tuple[float, int]:
    """Parse --prune into the fraction to prune and the M of an N:M pattern (0: no pattern).

    >>> fraction_and_group(0.9), fraction_and_group("1:4")
    ((0.9, 0), (0.75, 4))
    """
    kept, _, group = str(option).partition(":")
    if not group:
        return float(option), 0
    return 1 - int(kept) / int(group), int(group)


def inputs_last_by_name(model: Model, names: Sequence[str]) -> dict[str, bool]:
    """Return for each named matrix whether its inputs are its last dim, or its leading dims.

    Raises: UsageError for an array that multiplies no inputs.
    """
    transposed = {
        layer.slot_name(layer.matrix): layer.transposed for layer in model.layers if layer.matrix
    }
    unknown = next((name for name in names if name not in transposed), None)
    if unknown:
        message = (
            f"{unknown} multiplies no inputs, so an N:M pattern does not apply to it; name arrays "
            f"among {', '.join(transposed)}"
        )
        raise UsageError(message[:_MAX_MESSAGE_LENGTH])
    return {name: transposed[name] for name in names}


def n_m_mask(importance: Array, keep: int, group: int, inputs_last: bool) -> Array:
    """Return the mask of the weights that N:M sparsity prunes.

    Each output keeps the `keep` most important of `group` consecutive inputs; the first weight wins
    a tie. The last group may be shorter, and then keeps up to `keep` inputs.

    Args:
        importance: of each weight of a matrix.
        inputs_last: the matrix's layout; see `inputs_last_by_name`.

    >>> n_m_mask(np.array([[3, -1, 0.5, 2], [0, 0, 0, 7]]), 2, 4, True).astype(int)
    array([[0, 1, 1, 0],
           [0, 1, 1, 0]])
    """
    xp = namespace(importance)
    rows = importance.reshape(-1, importance.shape[-1])
    rows = rows if inputs_last else rows.T
    outputs, inputs = rows.shape
    groups = xp.full((outputs, round_up(inputs, group)), -np.inf, rows.dtype)
    groups[:, :inputs] = rows
    groups = groups.reshape(-1, group)
    threshold = xp.sort(groups, 1)[:, group - keep, None]
    above = groups > threshold
    equal = groups == threshold
    free_slots = keep - above.sum(1, keepdims=True)
    wins_tie = equal & (equal.cumsum(1) <= free_slots)
    pruned = ~(above | wins_tie)
    pruned = pruned.reshape(outputs, -1)[:, :inputs]
    return (pruned if inputs_last else pruned.T).reshape(importance.shape)


def bounds(
    groups: Sequence[Sequence[T]],
    fraction: float,
    dtype: np.dtype,
    importance: Callable[[T], Array],
    sum_up: Callable[[Array], Array] = lambda x: x,
) -> list[np.floating]:
    """Return each group's threshold: weights up to this importance are pruned; -inf if none is.

    Args:
        groups: this rank's parts of each group.
        fraction: of a group's weights to prune; ties are pruned together.
        dtype: of the importance, f32 or f64.
        importance: returns the flat importance of a part.
        sum_up: sums an i64 array over the ranks that hold parts.
    Cost: a radix select: for each byte of a weight, a pass over the weights and a sum over ranks of
        256 numbers a group.

    >>> weights = np.array([3, -1, 2, 0.5])
    >>> [float(bound) for bound in bounds([[weights]], 0.5, np.dtype(float), np.abs)]
    [1.0]
    """
    unsigned = np.dtype(f"u{dtype.itemsize}")
    bits = 8 * dtype.itemsize
    position = np.zeros(len(groups), np.int64)
    prefix = np.zeros(len(groups), unsigned)  # the bytes of each threshold that are known so far
    prunes_any = np.zeros(len(groups), bool)
    for shift in range(bits - 8, -8, -8):  # from the most significant byte
        counts = np.zeros((len(groups), 256), np.int64)
        for i, group in enumerate(groups):
            for part in group:
                keys = _sortable_bits(importance(part), unsigned)
                counts[i] += _byte_histogram(keys, int(prefix[i]), shift)
                del keys  # as large as the part
        cumulative = sum_up(counts).cumsum(1)
        if shift == bits - 8:
            # The threshold's position among the sorted weights, from 1.
            position = np.rint(fraction * cumulative[:, -1]).astype(np.int64)
            prunes_any = position > 0
        for i, row in enumerate(cumulative):
            byte = min(255, int(np.searchsorted(row, position[i])))
            position[i] -= row[byte - 1] if byte else 0
            prefix[i] |= unsigned.type(byte << shift)
    sign = unsigned.type(1 << (bits - 1))
    # Undo `_sortable_bits`.
    thresholds = np.where(prefix & sign, prefix ^ sign, ~prefix).view(dtype)
    return [
        threshold if prunes else dtype.type(-np.inf)
        for threshold, prunes in zip(thresholds, prunes_any, strict=True)
    ]


def _sortable_bits(x: Array, unsigned: np.dtype) -> Array:
    """Return unsigned integers that sort like the floats.

    They are the floats' bits with the sign bit flipped; for negative floats, with all bits flipped.
    """
    bits = x.view(unsigned)
    sign = unsigned.type(1 << (8 * unsigned.itemsize - 1))
    return namespace(x).where(bits & sign, ~bits, bits | sign)


def _byte_histogram(bits: Array, prefix: int, shift: int) -> Array:
    """Return the histogram, (256,), of the byte at `shift` of the integers with this prefix."""
    xp = namespace(bits)
    uint = bits.dtype.type
    prefix_shift = shift + 8
    if prefix_shift < 8 * bits.itemsize:
        bits = bits[bits >> uint(prefix_shift) == uint(prefix >> prefix_shift)]
    return to_host(xp.bincount((bits >> uint(shift)).astype(np.uint8), minlength=256))
