"""Work on the samples of a batch: augmentation of images, and features of sounds.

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

from hpcai.core.arguments import integer, number, one_of, require
from hpcai.core.text import counted, name_list, short_repr
from hpcai.core.xp import Array
from hpcai.data import spectra
from hpcai.errors import DataError, UsageError
from hpcai.ops.random import check_seed

_P = ParamSpec("_P")

MAX_SIDE = 1 << 14
"""The most pixels of a size or a padding."""

MAX_LENGTH = 1 << 28
"""The most values of a length in time."""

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
    """A transform's function, which pickle stores as the call that makes it, so that ranks which
    join a run can get it.
    """

    def __init__(self, make: Callable[[], Transform], made: Transform | None = None):
        self._make = make
        self._apply = (made or make()).apply

    def __call__(self, batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        return self._apply(batch, seeds)

    def __reduce__(self) -> tuple[Any, ...]:
        return _PicklableApply, (self._make,)


def _picklable(maker: Callable[_P, Transform]) -> Callable[_P, Transform]:
    @functools.wraps(maker)
    def make(*args: _P.args, **kwargs: _P.kwargs) -> Transform:
        transform = maker(*args, **kwargs)
        return transform._replace(
            apply=_PicklableApply(functools.partial(make, *args, **kwargs), transform)
        )

    return make


def sample_seeds(seed: int, epoch: int, ids: Array) -> Array:
    """Return the seed of each sample in an epoch, (b,) u64: a hash of (seed, epoch, id).

    Different ids get different seeds.

    Source: Steele, Lea and Flood, Fast splittable pseudorandom number generators, OOPSLA 2014
        (SplitMix64).
    """
    key = _child(_child(np.array([check_seed(seed)], np.uint64), 0), epoch)
    return _child(key, np.asarray(ids).astype(np.uint64))


def uniform(seeds: Array, count: int) -> Array:
    """Return `count` random numbers from 0 to below 1 for each seed: (b, count) f64."""
    return (_child(seeds[:, None], np.arange(count, dtype=np.uint64)) >> np.uint64(11)) * 2.0**-53


def _child(keys: Array, counter: Any) -> Array:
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
    Raises: UsageError for a member that is no transform; DataError for a column that is missing or
        has another form.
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
        result = transform.apply(result, _child(seeds, stream))
        stream += transform.random
    return result


def as_transforms(transforms: Any) -> list[Transform]:
    """Return a transform, a function, or a sequence of these as a list of Transforms.

    Raises: UsageError.
    """
    members = (
        transforms
        if isinstance(transforms, Sequence) and not isinstance(transforms, (str, Transform))
        else [transforms]
    )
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
        if not len(seeds):
            return dict(batch)
        given = {column: [_copy(cell) for cell in values] for column, values in batch.items()}
        samples: list[dict[str, Any]] = []
        for i, seed in enumerate(seeds.tolist()):
            sample = function(
                {column: cells[i] for column, cells in given.items()},
                np.random.Generator(np.random.PCG64(seed)),
            )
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
            is_passed_on = column in given and all(map(operator.is_, cells, given[column]))
            result[column] = _restacked(cells, batch[column]) if is_passed_on else stack(cells)
        return result

    return Transform(name, run, random)


def _copy(cell: Any) -> Any:
    return cell.copy() if isinstance(cell, (np.ndarray, np.void)) else cell


def _restacked(cells: list[Any], before: Array) -> Array:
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
    """Return cells as one array if they are arrays of one shape and dtype, else as a 1-d object
    array.
    """
    if (
        all(isinstance(cell, np.ndarray) for cell in cells)
        and len({(cell.shape, cell.dtype) for cell in cells}) == 1
    ):
        return np.stack(cells)
    return np.fromiter(cells, object, len(cells))


def stack(samples: Sequence[Any]) -> Array:
    """Return samples as a column: one array if they are numbers of one shape, else a 1-d object
    array.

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
        _of_list(sample) if isinstance(sample, (list, tuple)) else sample for sample in samples
    ]
    if all(isinstance(cell, _NUMBERS) and not isinstance(cell, np.character) for cell in cells):
        arrays = [np.asarray(cell) for cell in cells]
        if len({array.shape for array in arrays}) == 1 and _can_join(arrays):
            return np.stack(arrays)
    return np.fromiter(cells, object, len(cells))


def _of_list(cell: Sequence[Any]) -> Any:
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


def _of_column(
    name: str,
    column: str,
    kind: str,
    work: Callable[[Array, Array], Array],
    random: bool,
    **settings: Any,
) -> Transform:
    """Return the transform that replaces a column by work(samples, seeds), where the samples have
    one shape.
    """
    if not isinstance(column, str):
        raise UsageError(f"column: expected the name of one column, got {short_repr(column)}")
    description = f"{name}({', '.join(f'{key}={value!r}' for key, value in ({'column': column} | settings).items())})"

    def checked(samples: Array, seeds: Array) -> Array:
        if (
            samples.ndim - 1 not in _DIMS[kind]
            or samples.dtype.kind not in "buifV"
            or samples.dtype.names
        ):
            # V: bf16
            raise DataError(
                f"{name}: expected {kind} in column {column!r}, numbers of shape {_FORMS[kind]}, "
                f"got {samples.dtype} of shape {samples.shape[1:]}"
            )
        if kind == "images" and 0 in samples.shape[1:] and len(samples):
            raise DataError(
                f"{name}: expected images with pixels in column {column!r}, got the shape "
                f"{samples.shape[1:]}"
            )
        return work(
            samples if samples.dtype.isnative else samples.astype(samples.dtype.newbyteorder("=")),
            seeds,
        )

    def run(batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        values = _column(name, batch, column)
        if not len(values) and (
            values.ndim - 1 not in _DIMS[kind] or values.dtype == object or 0 in values.shape[1:]
        ):
            return dict(batch)  # the samples' shape is unknown
        if values.dtype != object:
            return batch | {column: checked(values, seeds)}
        results = [
            checked(np.asarray(cell)[None], seeds[i : i + 1])[0] for i, cell in enumerate(values)
        ]
        return batch | {column: as_column([np.asarray(result) for result in results])}

    return Transform(description, run, random)


def _column(name: str, batch: Mapping[str, Array], column: str) -> Array:
    if column not in batch:
        raise DataError(
            f"{name}: expected a column {column!r}, got {name_list([*batch]) or 'none'}; name "
            "yours with column="
        )
    return np.asarray(batch[column])


def _below(fractions: Array, bound: Any) -> Array:
    """Return uniform numbers as integers from 0 to below `bound`."""
    return (fractions * bound).astype(np.int64)


def _size(size: Any) -> tuple[int, int]:
    sides = tuple(size) if isinstance(size, (tuple, list)) else (size, size)
    if len(sides) != 2:
        raise UsageError(
            f"size: expected a number of pixels or (height, width), got {short_repr(size)}"
        )
    for side in sides:
        require(size=(side, integer(1, MAX_SIDE)))
    return int(sides[0]), int(sides[1])


def _filling(fill: float, dtype: np.dtype) -> Array:
    """Return `fill` in the samples' dtype.

    Raises: DataError if integers of that dtype cannot hold it.
    """
    with np.errstate(all="ignore"):
        value = np.array(float(fill)).astype(dtype)
    if dtype.kind in "bui" and value != fill:
        raise DataError(f"fill: expected a value that samples of {dtype} can hold, got {fill:g}")
    return value


def _framed(samples: Array, shape: tuple[int, ...], fill: float) -> Array:
    """Return the middle of each sample, with `shape` in its first dims; `fill` surrounds a sample
    that is smaller.
    """
    out = np.full(
        (len(samples), *shape, *samples.shape[1 + len(shape) :]), _filling(fill, samples.dtype)
    )

    def middle(sizes: Sequence[int]) -> tuple[slice, ...]:
        common = [min(pair) for pair in zip(shape, samples.shape[1:], strict=False)]
        return slice(None), *(
            slice((n - k) // 2, (n - k) // 2 + k) for n, k in zip(sizes, common, strict=False)
        )

    out[middle(shape)] = samples[middle(samples.shape[1:])]
    return out


def _random_windows(samples: Array, shape: tuple[int, ...], seeds: Array) -> Array:
    """Return a window of each sample, with `shape` in its first dims, at a random position."""
    rest = samples.shape[1 + len(shape) :]
    windows = sliding_window_view(samples, (*shape, *rest), tuple(range(1, samples.ndim)))
    corners = _below(uniform(seeds, len(shape)), windows.shape[1 : 1 + len(shape)])
    return np.ascontiguousarray(windows[np.arange(len(samples)), *corners.T, *[0] * len(rest)])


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
    require(
        padding=(padding, integer(0 if size is not None else 1, MAX_SIDE)), fill=(fill, number())
    )
    window = None if size is None else _size(size)

    def work(images: Array, seeds: Array) -> Array:
        shape = window or images.shape[1:3]
        padded = tuple(
            max(side + 2 * padding, least)
            for side, least in zip(images.shape[1:3], shape, strict=True)
        )
        return _random_windows(
            images if padded == images.shape[1:3] else _framed(images, padded, fill), shape, seeds
        )

    return _of_column(
        "crop", column, "images", work, True, size=window, padding=int(padding), fill=float(fill)
    )


@_picklable
def center_crop(size: int | tuple[int, int], fill: float = 0, column: str = "image") -> Transform:
    """Cut the middle out of each image: a square, or (height, width).

    Pixels of `fill` surround a smaller image.
    """
    require(fill=(fill, number()))
    window = _size(size)
    return _of_column(
        "center_crop",
        column,
        "images",
        lambda images, _: _framed(images, window, fill),
        False,
        size=window,
        fill=float(fill),
    )


@_picklable
def resize(size: int | tuple[int, int], column: str = "image") -> Transform:
    """Scale each image to (height, width), or so that its shorter side has `size` pixels: bilinear,
    with antialiasing.

    Raises: UsageError without the package Pillow.
    """
    from hpcai.data import resampling

    target = _size(size)
    keeps_ratio = not isinstance(size, (tuple, list))
    resampling.require_pillow()

    def work(images: Array, _: Array) -> Array:
        sides = images.shape[1:3]
        height, width = (
            (side * target[0] // min(sides) for side in sides) if keeps_ratio else target
        )
        if max(height, width) > MAX_SIDE:
            raise DataError(
                f"resize: expected a result of at most {MAX_SIDE:,} pixels a side, got {height:,} "
                f"x {width:,} from an image of {sides[0]:,} x {sides[1]:,}; give size as (height, "
                "width)"
            )
        return resampling.resized(images, height, width)

    return _of_column(
        "resize", column, "images", work, False, size=target[0] if keeps_ratio else target
    )


@_picklable
def resized_crop(
    size: int | tuple[int, int],
    least_area: float = 0.08,
    stretch: float = 4 / 3,
    column: str = "image",
) -> Transform:
    """Cut a window of random area, shape and position out of each image, and scale it as `resize`
    does.

    Args:
        size: the result's side, or (height, width).
        least_area: the window covers from this fraction of the image to all of it, but ends at the
            image's edges.
        stretch: the window's width is from 1 / stretch to stretch times its height.
    Raises: UsageError without the package Pillow.
    Source: Szegedy et al., arXiv:1409.4842.
    """
    from hpcai.data import resampling

    require(
        least_area=(least_area, number(above=0, max=1)),
        stretch=(stretch, number(min=1, max=MAX_SIDE)),
    )
    target = _size(size)
    resampling.require_pillow()

    def work(images: Array, seeds: Array) -> Array:
        out = np.empty((len(images), *target, *images.shape[3:]), images.dtype)
        sides = images.shape[1:3]
        for i, (area, ratio, *corner) in enumerate(uniform(seeds, 4).tolist()):
            area = math.prod(sides) * (least_area + area * (1 - least_area))
            ratio = stretch ** (2 * ratio - 1)
            height, width = np.clip(
                [round(math.sqrt(area / ratio)), round(math.sqrt(area * ratio))], 1, sides
            )
            top, left = _below(np.array(corner), (sides[0] - height + 1, sides[1] - width + 1))
            out[i] = resampling.resized(
                images[i : i + 1, top : top + height, left : left + width], *target
            )[0]
        return out

    settings: dict[str, Any] = {
        "size": target,
        "least_area": float(least_area),
        "stretch": float(stretch),
    }
    return _of_column("resized_crop", column, "images", work, True, **settings)


@_picklable
def flip(vertical: bool = False, column: str = "image") -> Transform:
    """Mirror each image with probability 1/2: left and right, or if `vertical` top and bottom."""
    require(vertical=(vertical, one_of(False, True)))

    def work(images: Array, seeds: Array) -> Array:
        out = images.copy()
        chosen = uniform(seeds, 1)[:, 0] < 0.5
        out[chosen] = np.flip(images[chosen], 1 if vertical else 2)
        return out

    return _of_column("flip", column, "images", work, True, vertical=bool(vertical))


@_picklable
def rotate(degrees: float, fill: float = 0, column: str = "image") -> Transform:
    """Rotate each image about its center by a random angle from -degrees to degrees: bilinear, with
    `fill` outside the image.
    """
    from hpcai.data import resampling

    require(degrees=(degrees, number(above=0, max=180)), fill=(fill, number()))

    def work(images: Array, seeds: Array) -> Array:
        angles = (2 * uniform(seeds, 1)[:, 0] - 1) * math.radians(degrees)
        return resampling.rotated(images, angles, float(_filling(fill, images.dtype)))

    return _of_column(
        "rotate", column, "images", work, True, degrees=float(degrees), fill=float(fill)
    )


@_picklable
def erase(size: int | tuple[int, int], fill: float = 0, column: str = "image") -> Transform:
    """Set a square, or (height, width), around a random pixel of each image to `fill`.

    Source: DeVries and Taylor, arXiv:1708.04552 (cutout).
    """
    require(fill=(fill, number()))
    box = _size(size)

    def work(images: Array, seeds: Array) -> Array:
        out = images.copy()
        value = _filling(fill, images.dtype)
        corners = _below(uniform(seeds, 2), images.shape[1:3]) - np.array(box) // 2
        for image, (top, left) in zip(out, corners.tolist(), strict=True):
            image[max(top, 0) : top + box[0], max(left, 0) : left + box[1]] = value
        return out

    return _of_column("erase", column, "images", work, True, size=box, fill=float(fill))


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
        if wrong := {len(means), len(stds)} - {1, samples.shape[-1] if samples.ndim > 1 else 1}:
            raise DataError(
                f"normalize: expected {max(wrong)} channels in the last dim of column {column!r}, "
                f"as mean and std have, got the shape {samples.shape[1:]}"
            )
        top = np.iinfo(samples.dtype).max if samples.dtype in (np.uint8, np.uint16) else 1
        out = samples.astype(np.float32, order="C")
        width = math.prod(out.shape[2:])  # numpy is slow on a last dim of 3
        rows = out.reshape(math.prod(out.shape[:2]), width) if out.ndim > 2 else out
        for operation, values in ((np.subtract, means), (np.divide, stds)):
            operand = (np.array(values, np.float64) * top).astype(np.float32)
            operation(
                rows,
                operand if len(values) == 1 else np.tile(operand, rows.shape[1] // len(values)),
                out=rows,
            )
        return out

    return _of_column(
        "normalize",
        column,
        "arrays",
        work,
        False,
        mean=[*map(float, means)],
        std=[*map(float, stds)],
    )


@_picklable
def fixed_length(length: int, fill: float = 0, column: str = "sound") -> Transform:
    """Give each sound `length` values, or each spectrogram `length` frames: cut both ends, or pad
    them with `fill`.
    """
    require(length=(length, integer(1, MAX_LENGTH)), fill=(fill, number()))
    settings: dict[str, Any] = {"length": int(length), "fill": float(fill)}
    return _of_column(
        "fixed_length",
        column,
        "sounds",
        lambda sounds, _: _framed(sounds, (length,), fill),
        False,
        **settings,
    )


@_picklable
def shift(most: int, fill: float = 0, column: str = "sound") -> Transform:
    """Move each sound or spectrogram in time by a random number of values or frames from -most to
    most; `fill` moves in.
    """
    require(most=(most, integer(1, MAX_LENGTH)), fill=(fill, number()))

    def work(sounds: Array, seeds: Array) -> Array:
        return _random_windows(
            _framed(sounds, (sounds.shape[1] + 2 * most,), fill), sounds.shape[1:2], seeds
        )

    return _of_column("shift", column, "sounds", work, True, most=int(most), fill=float(fill))


@_picklable
def mask(frames: int = 0, bands: int = 0, fill: float = 0, column: str = "sound") -> Transform:
    """Set a random run of up to `frames` frames, and one of up to `bands` bands, of each
    spectrogram to `fill`.

    Source: Park et al., arXiv:1904.08779 (SpecAugment).
    """
    require(
        frames=(frames, integer(0, MAX_LENGTH)),
        bands=(bands, integer(0 if frames else 1, MAX_LENGTH)),
        fill=(fill, number()),
    )

    def work(spectrograms: Array, seeds: Array) -> Array:
        draws = uniform(seeds, 4)
        sizes = np.array(spectrograms.shape[1:])
        widths = _below(draws[:, :2], np.minimum((frames, bands), sizes) + 1)
        starts = _below(draws[:, 2:], sizes - widths + 1)
        out = spectrograms.copy()
        value = _filling(fill, spectrograms.dtype)
        for sample, start, stop in zip(
            out, starts.tolist(), (starts + widths).tolist(), strict=True
        ):
            sample[start[0] : stop[0]] = sample[:, start[1] : stop[1]] = value
        return out

    return _of_column(
        "mask",
        column,
        "spectrograms",
        work,
        True,
        frames=int(frames),
        bands=int(bands),
        fill=float(fill),
    )


@_picklable
def resample(sample_rate: int, column: str = "sound") -> Transform:
    """Convert each sound from the rate in the column "sample_rate" to this rate in Hz, and update
    that column.
    """
    require(sample_rate=(sample_rate, integer(1, MAX_SAMPLE_RATE)))

    def work(sounds: Array, rates: Array) -> Array:  # the rates take the place of the seeds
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

    by_rates = _of_column("resample", column, "sounds", work, False, sample_rate=int(sample_rate))

    def run(batch: dict[str, Array], _: Array) -> dict[str, Array]:
        rate_column = _rate_column(batch, column)
        if rate_column not in batch:
            raise DataError(
                f"resample: expected a column 'sample_rate', got {name_list([*batch]) or 'none'}"
            )
        rates = np.asarray(batch[rate_column])
        if len(wrong := rates[~((rates >= 1) & (rates <= MAX_SAMPLE_RATE) & (rates % 1 == 0))]):
            raise DataError(
                f"resample: expected whole sample rates from 1 to {MAX_SAMPLE_RATE:,} Hz, got "
                f"{wrong[0]}"
            )
        return by_rates.apply(batch, rates.astype(np.int64)) | {
            rate_column: np.full(len(rates), sample_rate, np.int64)
        }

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
        floor: the least power; silence becomes 10 * log10(floor).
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

    settings = {
        "sample_rate": int(sample_rate),
        "bands": int(bands),
        "window": int(window),
        "hop": int(hop),
    }
    at_rate = _of_column("log_mel", column, "sounds", work, False, **settings, floor=float(floor))

    def run(batch: dict[str, Array], seeds: Array) -> dict[str, Array]:
        rates = np.asarray(batch.get(_rate_column(batch, column), ()))
        if len(other := rates[rates != sample_rate]):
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
    own = f"{column}_sample_rate"
    return own if own in batch else "sample_rate"


def _require_waveforms(name: str, column: str, sounds: Array) -> None:
    if sounds.dtype.kind != "f" or math.prod(sounds.shape[2:]) not in range(
        1, spectra.MAX_CHANNELS + 1
    ):
        raise DataError(
            f"{name}: expected waveforms in column {column!r}, floats of shape (time,) or (time, "
            f"channels) with at most {spectra.MAX_CHANNELS} channels, got {sounds.dtype} of shape "
            f"{sounds.shape[1:]}"
        )
