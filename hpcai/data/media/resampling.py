"""Images on another grid of pixels: Pillow scales them, and Numba rotates them."""

from __future__ import annotations

import math
from importlib.util import find_spec

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.ops.jit import compiled


def require_pillow() -> None:
    """Raise UsageError if Pillow is not installed."""
    if find_spec("PIL") is None:
        raise UsageError("scaling images needs the package Pillow: pip install Pillow")


def resized(images: Array, height: int, width: int) -> Array:
    """Return images, (b, h, w) or (b, h, w, c), scaled to this size, in their dtype.

    Pillow computes in u8 or f32.
    """
    from PIL import Image

    def scaled(pixels: Array) -> Array:
        image = Image.fromarray(pixels).resize((width, height), Image.Resampling.BILINEAR)
        return np.asarray(image)

    source = _with_channels(images)
    if source.dtype != np.uint8:
        source = source.astype(np.float32, copy=False)
    out = np.empty((len(images), height, width, source.shape[3]), source.dtype)
    for image, result in zip(source, out, strict=True):
        if image.dtype == np.uint8 and image.shape[2] == 3:
            result[...] = scaled(image)
        else:  # Pillow has no colors of floats, and takes a second or fourth channel for opacity
            for channel in range(image.shape[2]):
                result[..., channel] = scaled(image[..., channel])
    return _as_dtype(out, images.dtype).reshape(len(images), height, width, *images.shape[3:])


def rotated(images: Array, angles: Array, fill: float) -> Array:
    """Rotate images, (b, h, w) or (b, h, w, c), counterclockwise by their angles in radians."""
    b, h, w, c = _with_channels(images).shape
    dtype = np.float64 if images.dtype.itemsize > 4 else np.float32
    padded = np.full((b, h + 3, w + 3, c), fill, dtype)
    padded[:, 1:-2, 1:-2] = _with_channels(images)
    out = np.empty((b, h, w, c), padded.dtype)
    _rotate_into(out, padded, angles)
    return _as_dtype(out, images.dtype).reshape(images.shape)


@compiled
def _rotate_into(out: Array, padded: Array, angles: Array) -> None:
    """Interpolate bilinearly.

    padded: the images with 1 more pixel before and 2 after, so that no bounds check is needed.
    """
    b, h, w, c = out.shape
    middle_y = (h - 1) / 2
    middle_x = (w - 1) / 2
    for i in range(b):
        cos = math.cos(angles[i])
        sin = math.sin(angles[i])
        image = padded[i]
        for row in range(h):
            for column in range(w):
                y = middle_y + 1 + cos * (row - middle_y) + sin * (column - middle_x)
                x = middle_x + 1 - sin * (row - middle_y) + cos * (column - middle_x)
                y = min(max(y, 0.0), h + 1.0)
                x = min(max(x, 0.0), w + 1.0)
                top = int(y)
                left = int(x)
                fraction_down = y - top
                fraction_right = x - left
                for k in range(c):
                    upper = (
                        image[top, left, k] * (1 - fraction_right)
                        + image[top, left + 1, k] * fraction_right
                    )
                    lower = (
                        image[top + 1, left, k] * (1 - fraction_right)
                        + image[top + 1, left + 1, k] * fraction_right
                    )
                    out[i, row, column, k] = upper * (1 - fraction_down) + lower * fraction_down


def _with_channels(images: Array) -> Array:
    return images if images.ndim == 4 else images[..., None]


def _as_dtype(values: Array, dtype: np.dtype) -> Array:
    """Return values in a dtype. For an integer dtype floats are first rounded, in place."""
    if dtype.kind in "bui" and values.dtype.kind == "f":
        np.rint(values, out=values)
    return values.astype(dtype, copy=False)
