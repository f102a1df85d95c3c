"""Transforms of the samples of a batch: augmentation of images, and features of sounds.

A batch is a dict of arrays by column; a column whose samples differ in shape is a 1-d object array
of arrays. An image is (height, width) or (height, width, channels). Time is the first dim of a
sound and of a spectrogram.
Each sample has its own seed, so its result does not depend on the batch, the ranks or the threads.
No transform writes to its input, and none calls MPI.
"""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, ParamSpec

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from hpcai.common.arguments import integer, number, one_of, require
from hpcai.common.text import counted, name_list, short_repr
from hpcai.common.xp import Array
from hpcai.data.media import spectra
from hpcai.errors import DataError, UsageError
from hpcai.ops.random import check_seed

_P = ParamSpec("_P")

MAX_SIDE = 1 << 14
"""The maximum size or padding, in pixels."""

MAX_LENGTH = 1 << 28
"""The maximum length in time, in values."""

MAX_SAMPLE_RATE = 1_000_000

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)

_NUMBERS = (int, float, np.ndarray, np.generic)

_DIMS = {"images": (2, 3), "sounds": (1, 2), "spectrograms": (2,), "arrays": range(32)}
"""The numbers of dims that a sample of each kind may have."""

_FORMS = {
    "images": "(height, width) or (height, width, channels)",
    "sounds": "(time,) or (time, channels)",
    "spectrograms": "(time, bands)",
    "arrays": "any shape",
}


class Transform(NamedTuple):
    """A function of batches, with its description.

    Attributes:
        name: the transform with its settings, such as "flip(column='image', vertical=False)".
        apply: apply(batch, seeds) returns a new batch. seeds: (b,) u64, one for each sample.
        random: whether the transform is an augmentation, which is for training only.
    """

    name: str
    apply: Callable[[dict[str, Array], Array], dict[str, Array]]
    random: bool


class _PicklableApply:
    """A transform's function, pickled as the call that creates it, for ranks that join a run."""

    def __init__(self, make: Callable[[], Transform], made: Transform | None = None):
        self._make = make
        self._apply = (made or make()).apply

    def __call__(self, batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        return self._apply(batch, seeds)

    def __reduce__(self) -> tuple[Any, ...]:
        return _PicklableApply, (self._make,)


def _picklable(maker: Callable[_P, Transform]) -> Callable[_P, Transform]:
    """Decorate a function that makes a Transform, so that pickle stores the call that made it."""

    @functools.wraps(maker)
    def make(*args: _P.args, **kwargs: _P.kwargs) -> Transform:
        transform = maker(*args, **kwargs)
        remake = functools.partial(make, *args, **kwargs)
        return transform._replace(apply=_PicklableApply(remake, transform))

    return make


def sample_seeds(seed: int, epoch: int, ids: Array) -> Array:
    """Return the seed of each sample in an epoch, (b,) u64: a hash of (seed, epoch, id).

    Different ids get different seeds.

    Source: Steele, Lea and Flood, Fast splittable pseudorandom number generators, OOPSLA 2014
        (SplitMix64).
    """
    key = _splitmix(_splitmix(np.array([check_seed(seed)], np.uint64), 0), epoch)
    return _splitmix(key, np.asarray(ids).astype(np.uint64))


def uniform(seeds: Array, count: int) -> Array:
    """Return `count` random numbers from 0 to below 1 for each seed: (b, count) f64."""
    # The top 53 of 64 random bits fill the mantissa of an f64.
    return (
        _splitmix(seeds[:, None], np.arange(count, dtype=np.uint64)) >> np.uint64(11)
    ) * 2.0**-53


def _splitmix(keys: Array, counter: Any) -> Array:
    """Return output number `counter` of the SplitMix64 generators whose states are `keys`."""
    z = keys + (np.array(counter, np.uint64, ndmin=1) + np.uint64(1)) * _GOLDEN
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return z ^ (z >> np.uint64(31))


def apply(
    transforms: Sequence[Transform | Callable[..., Any]], batch: Mapping[str, Array], seeds: Array
) -> dict[str, Array]:
    """Return the batch after these transforms, in their order.

    Each random transform has its own stream of numbers. Adding a transform that is not random
    changes no stream.

    Args:
        transforms: each a Transform, or a function f(sample, rng) as for `per_sample`.
        batch: arrays by column, each with a row for each sample.
        seeds: the result of `sample_seeds` for the samples of the batch.
    Raises: UsageError for a member that is not a transform; DataError for a column that is missing
        or has another form.
    """
    result = dict(batch)
    seeds = np.asarray(seeds, np.uint64)
    stream = 0
    for column, values in result.items():
        if len(values) != len(seeds):
            raise DataError(
                f"column {column!r}: expected {counted(len(seeds), 'sample')}, one for each seed, "
                f"got {len(values)}"
            )
    for transform in as_transforms(transforms):
        result = transform.apply(result, _splitmix(seeds, stream))
        if transform.random:
            stream += 1
    return result


def as_transforms(transforms: Any) -> list[Transform]:
    """Return a transform, a function, or a sequence of these as a list of Transforms.

    Raises: UsageError.
    """
    is_sequence = isinstance(transforms, Sequence) and not isinstance(transforms, (str, Transform))
    members = transforms if is_sequence else [transforms]
    return [member if isinstance(member, Transform) else per_sample(member) for member in members]


@_picklable
def per_sample(function: Callable[..., Any], random: bool = True) -> Transform:
    """Return a transform that calls your function for each sample. An empty batch stays as it is.

    Args:
        function: f(sample, rng) returns the new sample. sample: a dict by column, whose arrays are
            copies. rng: the sample's own numpy Generator. Several threads may call the function at
            once.
        random: whether the function is for training only.
    Raises: UsageError if `function` is not one.
    """
    if not callable(function):
        raise UsageError(
            "transform: expected a Transform or a function f(sample, rng), got "
            f"{short_repr(function)}"
        )
    name = getattr(function, "__qualname__", type(function).__name__)
    if getattr(function, "__module__", None) == __name__:
        raise UsageError(
            f"transform: expected the result of {name}, got the function itself; write {name}(...)"
        )

    def run(batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        """Call the function on a copy of each sample, and stack the results by column."""
        if not len(seeds):
            return dict(batch)
        inputs = {column: [_copy(cell) for cell in values] for column, values in batch.items()}
        samples: list[dict[str, Any]] = []
        for i, seed in enumerate(seeds.tolist()):
            rng = np.random.Generator(np.random.PCG64(seed))
            sample = function({column: cells[i] for column, cells in inputs.items()}, rng)
            if not isinstance(sample, Mapping):
                raise DataError(
                    f"transform {name}: expected a dict by column as its result, got "
                    f"{type(sample).__name__}"
                )
            if samples and sample.keys() != samples[0].keys():
                raise DataError(
                    f"transform {name}: expected the columns {[*samples[0]]} for each sample, got "
                    f"{[*sample]}"
                )
            samples.append(dict(sample))
        result = {}
        for column in samples[0]:
            cells = [sample[column] for sample in samples]
            is_passed_on = column in inputs and all(map(operator.is_, cells, inputs[column]))
            result[column] = _restack(cells, batch[column]) if is_passed_on else stack(cells)
        return result

    return Transform(name, run, random)


def _copy(cell: Any) -> Any:
    return cell.copy() if isinstance(cell, (np.ndarray, np.void)) else cell


def _restack(cells: list[Any], before: Array) -> Array:
    """Return the cells that a function has passed on, maybe changed in place, as a column."""
    if not isinstance(before, np.ndarray):
        return stack(cells)
    if before.dtype != object and before.ndim == 1:
        return np.array(cells, before.dtype)
    if set(map(type, cells)) in ({int}, {float}, {int, float}, {bool}):
        # a function that fills gaps gives numbers in every batch
        return stack(cells)
    return as_column(cells)


def as_column(cells: Sequence[Any]) -> Array:
    """Stack cells if they are arrays of one shape and dtype, else return a 1-d object array."""
    are_arrays = all(isinstance(cell, np.ndarray) for cell in cells)
    if are_arrays and len({(cell.shape, cell.dtype) for cell in cells}) == 1:
        return np.stack(cells)
    return np.fromiter(cells, object, len(cells))


def stack(samples: Sequence[Any]) -> Array:
    """Stack samples if they are numbers of one shape, else return a 1-d object array.

    No value changes.

    >>> stack([[0, 1], [0.5, 1]]).dtype, stack([2**63 + 1, 0.5]).dtype
    (dtype('float64'), dtype('O'))
    """
    types = set(map(type, samples))
    if types and types <= {int, float, bool}:
        numbers = np.array(samples)
        is_rounded = int in types and numbers.dtype.kind == "f" and (np.abs(numbers) >= 2**53).any()
        return np.array(samples, object) if is_rounded else numbers
    if len(types) == 1 and isinstance(samples[0], (np.number, np.bool_)):
        return np.array(samples)
    cells = [
        _list_to_array(sample) if isinstance(sample, (list, tuple)) else sample
        for sample in samples
    ]
    if all(isinstance(cell, _NUMBERS) and not isinstance(cell, np.character) for cell in cells):
        arrays = [np.asarray(cell) for cell in cells]
        if len({array.shape for array in arrays}) == 1 and _can_join(arrays):
            return np.stack(arrays)
    return np.fromiter(cells, object, len(cells))


def _list_to_array(cell: Sequence[Any]) -> Any:
    """Return a list as an array if one holds its values, else as it is."""
    array = stack(cell) if cell else np.zeros(0)
    return cell if array.dtype == object else array


def _can_join(arrays: list[Array]) -> bool:
    """Return whether one dtype keeps the values and their meaning.

    The dtype of pixels says which value is white.
    """
    dtypes = {array.dtype for array in arrays}
    if len(dtypes) == 1:
        return True
    kinds = "if" if arrays[0].ndim else "buif"
    if any(dtype.kind not in kinds for dtype in dtypes):
        return False
    joint = np.result_type(*dtypes)
    return all(is_exact(array, array.astype(joint)) for array in arrays if array.dtype.kind != "f")


def is_exact(original: Array, converted: Array) -> bool:
    """Return whether a conversion to another dtype has kept all values."""
    with np.errstate(invalid="ignore"):
        return np.array_equal(converted.astype(original.dtype), original, equal_nan=True)


def _column_transform(
    name: str,
    column: str,
    kind: str,
    work: Callable[[Array, Array], Array],
    random: bool,
    **settings: Any,
) -> Transform:
    """Return a transform that replaces one column.

    Args:
        name: the transform's name.
        column: the column to replace.
        kind: a key of _DIMS, which says what the samples must be.
        work: work(samples, seeds) returns the new column, for samples of one shape.
        random: whether it is an augmentation.
        settings: its arguments, for the description, which is part of a run's fingerprint.
    """
    if not isinstance(column, str):
        raise UsageError(f"column: expected the name of one column, got {short_repr(column)}")
    arguments = [f"{key}={value!r}" for key, value in ({"column": column} | settings).items()]
    description = f"{name}({', '.join(arguments)})"

    def check_and_apply(samples: Array, seeds: Array) -> Array:
        """Return work(samples, seeds). Raises: DataError unless the samples are of this kind."""
        # bf16 has the kind V, as structured dtypes do.
        is_numeric = samples.dtype.kind in "buifV" and not samples.dtype.names
        if samples.ndim - 1 not in _DIMS[kind] or not is_numeric:
            raise DataError(
                f"{name}: expected {kind} in column {column!r}, numbers of shape {_FORMS[kind]}, "
                f"got {samples.dtype} of shape {samples.shape[1:]}"
            )
        if kind == "images" and 0 in samples.shape[1:] and len(samples):
            raise DataError(
                f"{name}: expected images with pixels in column {column!r}, got the shape "
                f"{samples.shape[1:]}"
            )
        if not samples.dtype.isnative:
            samples = samples.astype(samples.dtype.newbyteorder("="))
        return work(samples, seeds)

    def run(batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        """Return the batch with the new column. Samples of different shapes go one at a time."""
        if column not in batch:
            raise DataError(
                f"{name}: expected a column {column!r}, got {name_list([*batch]) or 'none'}; name "
                "yours with column="
            )
        values = np.asarray(batch[column])
        if not len(values):
            has_shape = values.ndim - 1 in _DIMS[kind] and 0 not in values.shape[1:]
            if values.dtype == object or not has_shape:
                return dict(batch)
        if values.dtype != object:
            return batch | {column: check_and_apply(values, seeds)}
        results = [
            check_and_apply(np.asarray(cell)[None], seeds[i : i + 1])[0]
            for i, cell in enumerate(values)
        ]
        return batch | {column: as_column([np.asarray(result) for result in results])}

    return Transform(description, run, random)


def _to_integers(fractions: Array, bound: Any) -> Array:
    """Return uniform numbers as integers from 0 to below `bound`."""
    return (fractions * bound).astype(np.int64)


def _parse_size(size: Any) -> tuple[int, int]:
    """Return a side or a pair as (height, width). Raises: UsageError."""
    sides = tuple(size) if isinstance(size, (tuple, list)) else (size, size)
    if len(sides) != 2:
        raise UsageError(
            f"size: expected a number of pixels or (height, width), got {short_repr(size)}"
        )
    for side in sides:
        require(size=(side, integer(1, MAX_SIDE)))
    return int(sides[0]), int(sides[1])


def _fill_value(fill: float, dtype: np.dtype) -> Array:
    """Return `fill` in the samples' dtype.

    Raises: DataError if integers of that dtype cannot hold it.
    """
    with np.errstate(all="ignore"):
        value = np.array(float(fill)).astype(dtype)
    if dtype.kind in "bui" and value != fill:
        raise DataError(f"fill: expected a value that samples of {dtype} can hold, got {fill:g}")
    return value


def _crop_or_pad(samples: Array, shape: tuple[int, ...], fill: float) -> Array:
    """Center-crop or pad each sample to `shape` in its first dims. The padding is `fill`."""
    trailing = samples.shape[1 + len(shape) :]
    out = np.full((len(samples), *shape, *trailing), _fill_value(fill, samples.dtype))
    source = [slice(None)]
    target = [slice(None)]
    for old, new in zip(samples.shape[1:], shape, strict=False):
        length = min(old, new)
        source.append(slice((old - length) // 2, (old - length) // 2 + length))
        target.append(slice((new - length) // 2, (new - length) // 2 + length))
    out[tuple(target)] = samples[tuple(source)]
    return out


def _random_windows(samples: Array, shape: tuple[int, ...], seeds: Array) -> Array:
    """Return a window of each sample, with `shape` in its first dims, at a random position."""
    trailing = samples.shape[1 + len(shape) :]
    windows = sliding_window_view(samples, (*shape, *trailing), tuple(range(1, samples.ndim)))
    corners = _to_integers(uniform(seeds, len(shape)), windows.shape[1 : 1 + len(shape)])
    # A window spans the trailing dims, so it has only one position in them.
    index = (np.arange(len(samples)), *corners.T, *[0] * len(trailing))
    return np.ascontiguousarray(windows[index])


@_picklable
def crop(
    size: int | tuple[int, int] | None = None,
    padding: int = 0,
    fill: float = 0,
    column: str = "image",
) -> Transform:
    """Cut a window out of each image, at a random position.

    `crop(padding=2)` moves images by up to 2 pixels.

    Args:
        size: the window's side, or (height, width); by default the image's own. A smaller image is
            padded to this size.
        padding: pixels that are added on each side first.
        fill: the value of these pixels.
    """
    min_padding = 1 if size is None else 0
    require(padding=(padding, integer(min_padding, MAX_SIDE)), fill=(fill, number()))
    window = None if size is None else _parse_size(size)

    def work(images: Array, seeds: Array) -> Array:
        """Pad the images as needed, and return a random window of each."""
        shape = window or images.shape[1:3]
        padded = tuple(
            max(side + 2 * padding, window_side)
            for side, window_side in zip(images.shape[1:3], shape, strict=True)
        )
        if padded != images.shape[1:3]:
            images = _crop_or_pad(images, padded, fill)
        return _random_windows(images, shape, seeds)

    return _column_transform(
        "crop",
        column,
        "images",
        work,
        random=True,
        size=window,
        padding=int(padding),
        fill=float(fill),
    )


@_picklable
def center_crop(size: int | tuple[int, int], fill: float = 0, column: str = "image") -> Transform:
    """Cut the middle out of each image: a square, or (height, width).

    Pixels of `fill` surround a smaller image.
    """
    require(fill=(fill, number()))
    window = _parse_size(size)

    def work(images: Array, _: Array) -> Array:
        return _crop_or_pad(images, window, fill)

    return _column_transform(
        "center_crop", column, "images", work, random=False, size=window, fill=float(fill)
    )


@_picklable
def resize(size: int | tuple[int, int], column: str = "image") -> Transform:
    """Scale each image to (height, width), or so that its shorter side has `size` pixels.

    The interpolation is bilinear, with antialiasing.

    Raises: UsageError without the package Pillow.
    """
    from hpcai.data.media import resampling

    target = _parse_size(size)
    keeps_ratio = not isinstance(size, (tuple, list))
    resampling.require_pillow()

    def work(images: Array, _: Array) -> Array:
        """Return the scaled images. Raises: DataError if a side would exceed MAX_SIDE."""
        sides = images.shape[1:3]
        height, width = target
        if keeps_ratio:
            shorter_side = height  # both are `size`
            height, width = (side * shorter_side // min(sides) for side in sides)
        if max(height, width) > MAX_SIDE:
            raise DataError(
                f"resize: expected a result of at most {MAX_SIDE:,} pixels a side, got {height:,} "
                f"x {width:,} from an image of {sides[0]:,} x {sides[1]:,}; give size as (height, "
                "width)"
            )
        return resampling.resized(images, height, width)

    return _column_transform(
        "resize", column, "images", work, random=False, size=target[0] if keeps_ratio else target
    )


@_picklable
def resized_crop(
    size: int | tuple[int, int],
    min_area: float = 0.08,
    stretch: float = 4 / 3,
    column: str = "image",
) -> Transform:
    """Crop a window of random area, shape and position from each image, and `resize` it.

    Args:
        size: the result's side, or (height, width).
        min_area: the window covers from this fraction of the image to all of it, but ends at the
            image's edges.
        stretch: the window's width is from 1 / stretch to stretch times its height.
    Raises: UsageError without the package Pillow.
    Source: Szegedy et al., arXiv:1409.4842.
    """
    from hpcai.data.media import resampling

    require(
        min_area=(min_area, number(above=0, max=1)),
        stretch=(stretch, number(min=1, max=MAX_SIDE)),
    )
    target = _parse_size(size)
    resampling.require_pillow()

    def work(images: Array, seeds: Array) -> Array:
        """Draw each image's window: area, aspect ratio and corner. Return the windows, scaled."""
        out = np.empty((len(images), *target, *images.shape[3:]), images.dtype)
        sides = images.shape[1:3]
        for i, (area_draw, ratio_draw, *corner_draws) in enumerate(uniform(seeds, 4).tolist()):
            area = math.prod(sides) * (min_area + area_draw * (1 - min_area))
            ratio = stretch ** (2 * ratio_draw - 1)
            wanted = [round(math.sqrt(area / ratio)), round(math.sqrt(area * ratio))]
            height, width = np.clip(wanted, 1, sides)
            positions = (sides[0] - height + 1, sides[1] - width + 1)
            top, left = _to_integers(np.array(corner_draws), positions)
            window = images[i : i + 1, top : top + height, left : left + width]
            out[i] = resampling.resized(window, *target)[0]
        return out

    return _column_transform(
        "resized_crop",
        column,
        "images",
        work,
        random=True,
        size=target,
        least_area=float(min_area),  # this key is part of the fingerprint in checkpoints
        stretch=float(stretch),
    )


@_picklable
def flip(vertical: bool = False, column: str = "image") -> Transform:
    """Mirror each image with probability 1/2: left and right, or if `vertical` top and bottom."""
    require(vertical=(vertical, one_of(False, True)))

    def work(images: Array, seeds: Array) -> Array:
        out = images.copy()
        chosen = uniform(seeds, 1)[:, 0] < 0.5
        out[chosen] = np.flip(images[chosen], 1 if vertical else 2)
        return out

    return _column_transform("flip", column, "images", work, random=True, vertical=bool(vertical))


@_picklable
def rotate(degrees: float, fill: float = 0, column: str = "image") -> Transform:
    """Rotate each image about its center by a random angle from -degrees to degrees.

    The interpolation is bilinear, with `fill` outside the image.
    """
    from hpcai.data.media import resampling

    require(degrees=(degrees, number(above=0, max=180)), fill=(fill, number()))

    def work(images: Array, seeds: Array) -> Array:
        angles = (2 * uniform(seeds, 1)[:, 0] - 1) * math.radians(degrees)
        return resampling.rotated(images, angles, float(_fill_value(fill, images.dtype)))

    return _column_transform(
        "rotate", column, "images", work, random=True, degrees=float(degrees), fill=float(fill)
    )


@_picklable
def erase(size: int | tuple[int, int], fill: float = 0, column: str = "image") -> Transform:
    """Set a square, or (height, width), around a random pixel of each image to `fill`.

    Source: DeVries and Taylor, arXiv:1708.04552 (cutout).
    """
    require(fill=(fill, number()))
    box = _parse_size(size)
    box_height, box_width = box

    def work(images: Array, seeds: Array) -> Array:
        out = images.copy()
        value = _fill_value(fill, images.dtype)
        corners = _to_integers(uniform(seeds, 2), images.shape[1:3]) - np.array(box) // 2
        for image, (top, left) in zip(out, corners.tolist(), strict=True):
            image[max(top, 0) : top + box_height, max(left, 0) : left + box_width] = value
        return out

    return _column_transform(
        "erase", column, "images", work, random=True, size=box, fill=float(fill)
    )


@_picklable
def normalize(
    mean: float | Sequence[float] = 0.0, std: float | Sequence[float] = 1.0, column: str = "image"
) -> Transform:
    """Return (x - mean) / std as f32.

    Pixels of u8 or u16 are first scaled to the range from 0 to 1.

    Args:
        mean, std: a number, or a number for each channel, which is the last dim.
    """
    means, stds = (np.ravel(np.array(value, object)).tolist() for value in (mean, std))
    for value in means or [mean]:
        require(mean=(value, number()))
    for value in stds or [std]:
        require(std=(value, number(above=0)))
    if len({len(means), len(stds)} - {1}) > 1:
        raise UsageError(
            f"normalize: expected as many values in mean as in std, or one, got {len(means)} and "
            f"{len(stds)}"
        )

    def work(samples: Array, _: Array) -> Array:
        """Return the normalized samples. Raises: DataError for another number of channels."""
        channels = samples.shape[-1] if samples.ndim > 1 else 1
        if wrong := {len(means), len(stds)} - {1, channels}:
            raise DataError(
                f"normalize: expected {max(wrong)} channels in the last dim of column {column!r}, "
                f"as mean and std have, got the shape {samples.shape[1:]}"
            )
        white = np.iinfo(samples.dtype).max if samples.dtype in (np.uint8, np.uint16) else 1
        out = samples.astype(np.float32, order="C")
        # numpy is slow on a last dim of 3, so the channels are merged into the image's rows.
        width = math.prod(out.shape[2:])
        rows = out.reshape(math.prod(out.shape[:2]), width) if out.ndim > 2 else out
        for operation, values in ((np.subtract, means), (np.divide, stds)):
            operand = (np.array(values, np.float64) * white).astype(np.float32)
            if len(values) > 1:
                operand = np.tile(operand, rows.shape[1] // len(values))
            operation(rows, operand, out=rows)
        return out

    return _column_transform(
        "normalize",
        column,
        "arrays",
        work,
        random=False,
        mean=[*map(float, means)],
        std=[*map(float, stds)],
    )


@_picklable
def fixed_length(length: int, fill: float = 0, column: str = "sound") -> Transform:
    """Cut or pad each sound to `length` values, or each spectrogram to `length` frames.

    Both ends are cut, or padded with `fill`, equally.
    """
    require(length=(length, integer(1, MAX_LENGTH)), fill=(fill, number()))

    def work(sounds: Array, _: Array) -> Array:
        return _crop_or_pad(sounds, (length,), fill)

    return _column_transform(
        "fixed_length", column, "sounds", work, random=False, length=int(length), fill=float(fill)
    )


@_picklable
def shift(max_shift: int, fill: float = 0, column: str = "sound") -> Transform:
    """Shift each sound or spectrogram in time by a random amount.

    Args:
        max_shift: the largest shift in either direction, in values or frames.
        fill: the value that is shifted in.
    """
    require(max_shift=(max_shift, integer(1, MAX_LENGTH)), fill=(fill, number()))

    def work(sounds: Array, seeds: Array) -> Array:
        padded = _crop_or_pad(sounds, (sounds.shape[1] + 2 * max_shift,), fill)
        return _random_windows(padded, sounds.shape[1:2], seeds)

    # The key "most" is part of the fingerprint in checkpoints.
    return _column_transform(
        "shift", column, "sounds", work, random=True, most=int(max_shift), fill=float(fill)
    )


@_picklable
def mask(frames: int = 0, bands: int = 0, fill: float = 0, column: str = "sound") -> Transform:
    """Set up to `frames` adjacent frames and `bands` adjacent bands of a spectrogram to `fill`.

    Source: Park et al., arXiv:1904.08779 (SpecAugment).
    """
    require(
        frames=(frames, integer(0, MAX_LENGTH)),
        bands=(bands, integer(0 if frames else 1, MAX_LENGTH)),
        fill=(fill, number()),
    )

    def work(spectrograms: Array, seeds: Array) -> Array:
        """Return copies with one random run of frames and one of bands set to `fill`."""
        draws = uniform(seeds, 4)
        sizes = np.array(spectrograms.shape[1:])
        widths = _to_integers(draws[:, :2], np.minimum((frames, bands), sizes) + 1)
        starts = _to_integers(draws[:, 2:], sizes - widths + 1)
        out = spectrograms.copy()
        value = _fill_value(fill, spectrograms.dtype)
        stops = starts + widths
        for sample, start, stop in zip(out, starts.tolist(), stops.tolist(), strict=True):
            first_frame, first_band = start
            stop_frame, stop_band = stop
            sample[first_frame:stop_frame] = value
            sample[:, first_band:stop_band] = value
        return out

    return _column_transform(
        "mask",
        column,
        "spectrograms",
        work,
        random=True,
        frames=int(frames),
        bands=int(bands),
        fill=float(fill),
    )


@_picklable
def resample(sample_rate: int, column: str = "sound") -> Transform:
    """Resample each sound to this rate in Hz, reading and updating the column "sample_rate"."""
    require(sample_rate=(sample_rate, integer(1, MAX_SAMPLE_RATE)))

    def work(sounds: Array, rates: Array) -> Array:
        """Return the sounds at the new rate. `run` passes their rates in place of the seeds."""
        _require_waveforms("resample", column, sounds)
        if len(rates) and sounds.shape[1] * sample_rate > MAX_LENGTH * int(rates.min()):
            raise DataError(
                f"resample: expected a result of at most {MAX_LENGTH:,} values, got "
                f"{sounds.shape[1]:,} values at {rates.min():,} Hz to convert to {sample_rate:,} "
                "Hz; cut the sound into pieces"
            )
        converted = [
            spectra.resampled(sound, rate, sample_rate)
            for sound, rate in zip(sounds, rates.tolist(), strict=True)
        ]
        return stack(converted) if converted else sounds

    by_rates = _column_transform(
        "resample", column, "sounds", work, random=False, sample_rate=int(sample_rate)
    )

    def run(batch: dict[str, Array], _: Array) -> dict[str, Array]:
        """Check the batch's rates, and return it with the resampled sounds and the new rate."""
        rate_column = _rate_column(batch, column)
        if rate_column not in batch:
            raise DataError(
                f"resample: expected a column 'sample_rate', got {name_list([*batch]) or 'none'}"
            )
        rates = np.asarray(batch[rate_column])
        wrong = rates[~((rates >= 1) & (rates <= MAX_SAMPLE_RATE) & (rates % 1 == 0))]
        if len(wrong):
            raise DataError(
                f"resample: expected integer sample rates from 1 to {MAX_SAMPLE_RATE:,} Hz, got "
                f"{wrong[0]}"
            )
        result = by_rates.apply(batch, rates.astype(np.int64))
        return result | {rate_column: np.full(len(rates), sample_rate, np.int64)}

    return by_rates._replace(apply=run)


@_picklable
def log_mel(
    sample_rate: int = 16000,
    bands: int = 40,
    window: int | None = None,
    hop: int | None = None,
    floor: float = 1e-10,
    column: str = "sound",
) -> Transform:
    """Replace each sound by its log-mel spectrogram: (1 + time // hop, bands) f32, in decibels.

    The values are those of librosa's power_to_db(melspectrogram(...), amin=floor, top_db=None),
    transposed: centered Hann windows, and Slaney's bands up to half the sample rate. The channels
    of a sound are averaged.

    Args:
        sample_rate: in Hz. If the batch has a column "sample_rate", the sounds must have this rate;
            see `resample`.
        bands: the number of mel bands.
        window, hop: the values in a frame and between two frames; by default those of 25 ms and 10
            ms.
        floor: the minimum power; silence becomes 10 * log10(floor).
    Raises: UsageError if a band is narrower than the window resolves.
    """
    require(
        sample_rate=(sample_rate, integer(100, MAX_SAMPLE_RATE)), bands=(bands, integer(1, 1024))
    )
    window = sample_rate // 40 if window is None else window
    hop = sample_rate // 100 if hop is None else hop
    require(
        window=(window, integer(2, 1 << 16)),
        hop=(hop, integer(1, 1 << 16)),
        floor=(floor, number(min=1e-30, max=1e30)),
    )
    bank = spectra.mel_bank(sample_rate, window, bands)

    def work(sounds: Array, _: Array) -> Array:
        _require_waveforms("log_mel", column, sounds)
        out = np.empty((len(sounds), 1 + sounds.shape[1] // hop, bands), np.float32)
        for i, sound in enumerate(sounds):
            out[i] = spectra.log_mel(sound if sound.ndim == 1 else sound.mean(1), bank, hop, floor)
        return out

    at_rate = _column_transform(
        "log_mel",
        column,
        "sounds",
        work,
        random=False,
        sample_rate=int(sample_rate),
        bands=int(bands),
        window=int(window),
        hop=int(hop),
        floor=float(floor),
    )

    def run(batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        """Check the sounds' rates if the batch has them, and return it with the spectrograms."""
        rates = np.asarray(batch.get(_rate_column(batch, column), ()))
        other = rates[rates != sample_rate]
        if len(other):
            raise DataError(
                f"log_mel: expected sounds of {sample_rate} Hz, got {other[0]} Hz; "
                f"give sample_rate={other[0]}, or put resample({sample_rate}) before log_mel"
            )
        return at_rate.apply(batch, seeds)

    return at_rate._replace(apply=run)


def _rate_column(batch: Mapping[str, Array], column: str) -> str:
    """Return the column with the rates of these sounds.

    Each column of sounds after the first has its own.
    """
    specific = f"{column}_sample_rate"
    return specific if specific in batch else "sample_rate"


def _require_waveforms(name: str, column: str, sounds: Array) -> None:
    """Raise DataError unless the sounds are floats with a plausible number of channels."""
    channels = math.prod(sounds.shape[2:])
    if sounds.dtype.kind != "f" or not 1 <= channels <= spectra.MAX_CHANNELS:
        raise DataError(
            f"{name}: expected waveforms in column {column!r}, floats of shape (time,) or (time, "
            f"channels) with at most {spectra.MAX_CHANNELS} channels, got {sounds.dtype} of shape "
            f"{sounds.shape[1:]}"
        )
