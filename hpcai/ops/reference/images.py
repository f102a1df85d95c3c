"""References of the operations in images.py, on arrays of any library.

Images are (images, height, width, channels).
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import namespace
from hpcai.ops.reference import layers
from hpcai.ops.reference.rows import EPSILON


def conv2d_into(y, x, weight, bias, kernel, pad, stride, groups=1, pool=1, winner=None, relu=False):
    """y = im2col of each group of x times its columns of weight, plus bias; then pooling, ReLU."""
    xp = namespace(x)
    z = y if pool == 1 else unpooled_like(x, y, kernel, pad, stride)
    if groups == 1:
        xp.matmul(_fields(x, z, kernel, pad, stride), weight, out=_rows(z))
    else:
        for inputs, outputs in _groups(x, z, groups):
            fields = _fields(x[..., inputs], z, kernel, pad, stride)
            _rows(z)[:, outputs] = xp.matmul(fields, weight[:, outputs])
            del fields  # large: free it before the next group's is made
    z += bias
    if pool > 1:
        layers.max_pool_into(y, winner, z, pool)
    return layers.relu_into(y, y) if relu else y


def conv2d_gradients_into(
    dweight, dbias, dy, x, kernel, pad, stride, groups=1, pool=1, winner=None, rectified=None
):
    """Write the gradients of weight and bias, summed over images."""
    dz = _before_pooling(dy, x, kernel, pad, stride, pool, winner, rectified)
    for inputs, outputs in _groups(x, dz, groups):
        dweight[:, outputs] = namespace(x).matmul(
            _fields(x[..., inputs], dz, kernel, pad, stride).T, _rows(dz)[:, outputs]
        )
    _rows(dz).sum(0, out=dbias)


def conv2d_backward_into(
    dx, dy, weight, kernel, pad, stride, groups=1, pool=1, winner=None, rectified=None
):
    """dx = the gradient of conv2d_into's input."""
    dz = _before_pooling(dy, dx, kernel, pad, stride, pool, winner, rectified)
    for inputs, outputs in _groups(dx, dz, groups):
        layers.col2im_into(
            dx[..., inputs],
            namespace(dy).matmul(_rows(dz)[:, outputs], weight[:, outputs].T),
            kernel,
            pad,
            stride,
        )
    return dx


def require_winner(pool, winner):
    """Raise ValueError unless `winner` is given exactly if there is pooling."""
    if (winner is None) != (pool == 1):
        expected = "no" if pool == 1 else "an array as"
        raise ValueError(f"conv2d: expected {expected} winner for a pool of {pool}")


def _groups(x, y, groups):
    """Return the input and the output channels of each group."""
    c = x.shape[3] // groups
    k = y.shape[3] // groups
    return [(slice(g * c, (g + 1) * c), slice(g * k, (g + 1) * k)) for g in range(groups)]


def unpooled_like(x, y, kernel, pad, stride):
    """Return an uninitialized array for the convolution of x, with the channels of y."""
    sides = layers.convolved_sides(x, kernel, pad, stride)
    return namespace(x).empty((len(x), *sides, y.shape[3]), x.dtype)


def _before_pooling(dy, x, kernel, pad, stride, pool, winner, rectified):
    """Return the gradient of the convolution's output before pooling and ReLU."""
    if rectified is not None:
        dy = layers.relu_backward_into(namespace(dy).empty_like(dy), dy, rectified)
    if pool == 1:
        return dy
    dz = unpooled_like(x, dy, kernel, pad, stride)
    return layers.max_pool_backward_into(dz, dy, winner, pool)


def _rows(images):
    return images.reshape(-1, images.shape[3])


def _fields(x, y, kernel, pad, stride):
    cols = namespace(x).empty((len(_rows(y)), kernel * kernel * x.shape[3]), x.dtype)
    return layers.im2col_into(cols, x, kernel, pad, stride)


def group_norm_into(y, mean, inverse, x, weight, bias, groups):
    """y = (x - mean) * inverse * weight + bias, with statistics per image and group of channels."""
    mean[...] = _group_means(x, groups)
    centered = x - _each_pixel(mean)
    inverse[...] = 1 / namespace(x).sqrt(_group_means(centered * centered, groups) + EPSILON)
    y[...] = centered * _each_pixel(inverse * weight) + bias
    return y


def group_norm_gradients_into(dweight, dbias, dy, x, mean, inverse):
    """Write each image's gradients of weight and bias."""
    dweight[...] = (dy * (x - _each_pixel(mean))).sum((1, 2)) * inverse
    dbias[...] = dy.sum((1, 2))


def group_norm_summed_gradients_into(dweight, dbias, dy, x, mean, inverse):
    """Write the gradients of weight and bias, summed over images."""
    dweight[...] = ((dy * (x - _each_pixel(mean))).sum((1, 2)) * inverse).sum(0)
    dbias[...] = dy.sum((0, 1, 2))


def group_norm_backward_into(dx, dy, x, mean, inverse, weight, groups):
    """dx = the gradient of group_norm_into's input."""
    scaled_dy = dy * _each_pixel(inverse * weight)
    centered = x - _each_pixel(mean)
    products = scaled_dy * centered * _each_pixel(inverse * inverse)
    shift = _each_pixel(_group_means(scaled_dy, groups).astype(x.dtype))
    projection = _each_pixel(_group_means(products, groups).astype(x.dtype))
    dx[...] = scaled_dy - shift - centered * projection
    return dx


def _each_pixel(values):
    return values[:, None, None]


def _group_means(x, groups):
    """Return (images, channels) in f64: for each channel, the mean of its group over all pixels."""
    n, h, w, c = x.shape
    group_size = c // groups
    sums = x.sum((1, 2), dtype=np.float64).reshape(n, groups, group_size).sum(2)
    means = sums / (h * w * group_size)
    return means[:, namespace(x).arange(c) // group_size]
