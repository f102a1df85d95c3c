"""Row-wise operations: C++ kernels for f32; Numba or numpy for f64. Arrays are (rows, columns)."""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array
from hpcai.ops import fused, images, native, products, sequence
from hpcai.ops.native import address, has_f32_kernel
from hpcai.ops.reference import rows
from hpcai.ops.signature import takes


@takes(y="S rows columns", slope="S rows columns", bias="S columns", writes="y slope")
def bias_gelu_into(y: Array, slope: Array, bias: Array, by_tanh: bool = False) -> Array:
    """y = gelu(y + bias) in place, and slope = the derivative of gelu at y + bias. Returns y.

    by_tanh: GELU's approximation by tanh, which published GPT-2s have; it differs by 5e-4 at most.
    """
    if has_f32_kernel(y):
        native.kernels().bias_gelu(address(y), address(slope), address(bias), by_tanh, *y.shape)
        return y
    if by_tanh:
        return rows.bias_gelu_into(y, slope, bias, by_tanh)
    products.add_bias_into(y, bias)
    fused.gelu_backward_into(slope, np.ones_like(y), y)  # with dy = 1 it gives the derivative
    return fused.gelu_into(y, y)


@takes(x="S rows columns", by="S rows columns", sums="T columns", writes="x sums")
def multiply_and_sum_into(x: Array, by: Array, sums: Array) -> Array:
    """x *= by, and sums = the sums of the new x's columns. Returns x."""
    if has_f32_kernel(x):
        native.kernels().multiply_and_sum(address(x), address(by), address(sums), *x.shape)
        return x
    return rows.multiply_and_sum_into(x, by, sums)


@takes(sums="T columns", x="S rows columns", writes="sums")
def column_sums_into(sums: Array, x: Array) -> Array:
    """sums = the sums of x's columns. Returns sums."""
    if has_f32_kernel(x):
        native.kernels().column_sums(address(sums), address(x), *x.shape)
        return sums
    return rows.column_sums_into(sums, x)


@takes(
    top="T rows",
    x="S rows columns",
    writes="top",
    strided="x",
    where={"columns": "at least one column"},
)
def row_max_into(top: Array, x: Array) -> Array:
    """top = the largest element of each row; undefined for a row with NaN. Returns top."""
    x = np.ascontiguousarray(x)  # only a GPU's kernels take padded rows
    if has_f32_kernel(x):
        native.kernels().row_max(address(top), address(x), *x.shape)
        return top
    return rows.row_max_into(top, x)


@takes(
    out="S rows columns",
    sums="f64 rows",
    picked="f64 rows",
    x="S rows columns",
    top="T rows",
    labels="i64 rows",
    writes="out sums picked",
    same="out x",
    strided="out x",
    where={"first >= 0": "a first class of at least 0", "columns": "at least one column"},
)
def exponentials_into(
    out: Array, sums: Array, picked: Array, x: Array, top: Array, labels: Array, first: int = 0
) -> None:
    """Compute the terms of a softmax cross-entropy over some columns of the logits.

    out = e**(x - top); sums = the row sums of out; picked = x[label] - top if the label is one of
    these columns, else 0. out may be x.

    Column j stands for class first + j. A row with a negative label does not count. Its sum is
    infinite, so its gradient becomes 0, and cross_entropy_totals skips it.
    """
    x = np.ascontiguousarray(x)
    exponentials = _exponentials_by_kernel if has_f32_kernel(x) else sequence.exponentials
    exponentials(out, sums, picked, x, top, labels, first)
    sums[labels < 0] = np.inf


def _exponentials_by_kernel(
    out: Array, sums: Array, picked: Array, x: Array, top: Array, labels: Array, first: int
) -> None:
    """Do `exponentials_into` with the C++ kernel for `out` and `sums`, and numpy for `picked`."""
    column = labels - first
    in_range = (column >= 0) & (column < x.shape[1])
    logits = x[np.arange(len(x)), np.where(in_range, column, 0)].astype(np.float64)
    picked[:] = np.where(in_range, logits - top, 0.0)
    native.kernels().row_exponentials(
        address(out), address(sums), address(x), address(top), *x.shape
    )


@takes(sums="f64 rows", picked="f64 rows")
def cross_entropy_totals(sums: Array, picked: Array) -> tuple[float, int]:
    """Return the sum of the losses and the number of correct rows; see exponentials_into."""
    total, correct = rows.cross_entropy_totals(sums, picked)
    return float(total), int(correct)


@takes(
    y="S rows width",
    mean="T rows",
    inverse="T rows",
    x="S rows width",
    weight="S width",
    bias="S width",
    writes="y mean inverse",
    where={"width": "at least one column"},
)
def layer_norm_into(
    y: Array,
    mean: Array,
    inverse: Array,
    x: Array,
    weight: Array,
    bias: Array | None = None,
    epsilon: float = rows.EPSILON,
    offset: float = 0.0,
) -> Array:
    """y = LayerNorm of each row, or RMSNorm if there is no `bias`. Returns y.

    Args:
        mean: receives each row's mean (RMSNorm: 0), for backward.
        inverse: receives each row's 1 / standard deviation, for backward.
        offset: is added to the weight.
    Source: Ba et al., arXiv:1607.06450; Zhang & Sennrich, arXiv:1910.07467.
    """
    weight = weight + offset if offset else weight
    if has_f32_kernel(x):
        addresses = map(address, (y, mean, inverse, x, weight))
        native.kernels().layer_norm(*addresses, native.address_or_null(bias), *x.shape, epsilon)
    else:
        centered = bias is not None
        shift = bias if centered else weight  # Numba needs an array in either case
        sequence.layer_norm(y, mean, inverse, x, weight, shift, centered, float(epsilon))
    return y


@takes(
    dx="S rows width",
    dy="S rows width",
    x="S rows width",
    mean="T rows",
    inverse="T rows",
    weight="S width",
    writes="dx",
    where={"width": "at least one column"},
)
def layer_norm_backward_into(
    dx: Array,
    dy: Array,
    x: Array,
    mean: Array,
    inverse: Array,
    weight: Array,
    centred: bool = True,
    offset: float = 0.0,
) -> Array:
    """dx = the gradient of layer_norm_into's input. Returns dx.

    centred: whether layer_norm_into had a bias, and so subtracted the mean.
    """
    weight = weight + offset if offset else weight
    if has_f32_kernel(x):
        native.kernels().layer_norm_backward(
            *map(address, (dx, dy, x, mean, inverse, weight)), centred, *dx.shape
        )
    else:
        sequence.layer_norm_backward(dx, dy, x, mean, inverse, weight, centred)
    return dx


@takes(
    dweight="T width",
    dbias="T width",
    dy="S rows width",
    x="S rows width",
    mean="T rows",
    inverse="T rows",
    writes="dweight dbias",
)
def layer_norm_gradients_into(
    dweight: Array, dbias: Array | None, dy: Array, x: Array, mean: Array, inverse: Array
) -> None:
    """Write the gradients of weight and bias (None for RMSNorm), summed over rows."""
    if has_f32_kernel(x):
        addresses = map(address, (dy, x, mean, inverse))
        native.kernels().layer_norm_gradients(
            address(dweight), native.address_or_null(dbias), *addresses, *dy.shape
        )
    else:
        centered = dbias is not None
        sums = dbias if centered else dweight[:0]  # Numba needs an array in either case
        sequence.layer_norm_gradients(dweight, sums, dy, x, mean, inverse, centered)


@takes(
    dweight="T c",
    dbias="T c",
    dy="S n h w c",
    x="S n h w c",
    mean="T n c",
    inverse="T n c",
    writes="dweight dbias",
)
def group_norm_summed_gradients_into(
    dweight: Array, dbias: Array, dy: Array, x: Array, mean: Array, inverse: Array
) -> None:
    """Write the gradients of group_norm_into's weight and bias, summed over images."""
    dweights = np.empty_like(mean)
    dbiases = np.empty_like(mean)
    images.group_norm_gradients_into(dweights, dbiases, dy, x, mean, inverse)
    column_sums_into(dweight, dweights)
    column_sums_into(dbias, dbiases)
