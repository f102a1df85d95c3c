"""The table of --augment: random changes to the images of each training batch."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np

from hpcai.common.arguments import integer, number
from hpcai.common.choices import Choice
from hpcai.common.xp import Array, namespace, to_host, to_library
from hpcai.data import transforms
from hpcai.data.dataset import Dataset
from hpcai.data.transforms import MAX_SIDE, Transform
from hpcai.errors import UsageError

AUGMENTATIONS = {
    "crop:PIXELS": Choice(
        "move by up to PIXELS in each direction",
        lambda n, fill: transforms.crop(padding=n, fill=fill),
    ),
    "flip": Choice("mirror left and right, half of the time", lambda _, fill: transforms.flip()),
    "vflip": Choice(
        "mirror top and bottom, half of the time", lambda _, fill: transforms.flip(vertical=True)
    ),
    "rotate:DEGREES": Choice("rotate by up to DEGREES either way", transforms.rotate),
    "erase:PIXELS": Choice(
        "blank a square of PIXELS a side", transforms.erase, source="arXiv:1708.04552"
    ),
}
"""make(argument, fill) returns the Transform. fill: the value of a blank pixel."""

MAX_AUGMENTATIONS = 16

MAX_COLOR_CHANNELS = 4

_READERS = {"PIXELS": integer(1, MAX_SIDE), "DEGREES": number(above=0, max=180)}


def parse(word: str) -> tuple[str, float | None]:
    """Return the row's name and the argument of a word such as "crop:2". Raises: ValueError."""
    kind, colon, argument = word.partition(":")
    for name in AUGMENTATIONS:
        name_kind, name_colon, placeholder = name.partition(":")
        if (name_kind, name_colon) == (kind, colon):
            return name, _READERS[placeholder](argument) if colon else None
    raise ValueError(word)


def canonical(word: str) -> str:
    """Return the one spelling of a word, which checkpoints compare. Raises: ValueError.

    >>> canonical("rotate:10.0"), canonical("flip")
    ('rotate:10', 'flip')
    """
    name, argument = parse(word)
    if argument is None:
        return name
    kind = name.partition(":")[0]
    return f"{kind}:{str(argument).removesuffix('.0')}"


def check(words: Sequence[str], dataset: Dataset, image_channels: str | None) -> None:
    """Raise UsageError unless the samples are images, and large enough for these augmentations."""
    shape = dataset.shape
    if dataset.context or dataset.features or len(shape) not in (2, 3):
        if dataset.context:
            actual = "text"
        elif dataset.features:
            actual = "sparse samples"
        else:
            actual = f"samples of shape {shape}"
        raise UsageError(
            "--augment: expected images, (height, width) or (height, width, channels), got "
            f"{actual}"
        )
    if len(shape) == 3 and image_channels is None and shape[0] <= MAX_COLOR_CHANNELS < shape[2]:
        raise UsageError(
            f"--augment: samples of shape {shape} look like (channels, height, width); use "
            f"--image-channels first, or --image-channels last if images are {shape[0]} pixels "
            "high"
        )
    height, width = shape[1:] if len(shape) == 3 and image_channels == "first" else shape[:2]
    for word in words:
        name, argument = parse(word)
        if name.endswith(":PIXELS") and (argument or 0) >= min(height, width):
            raise UsageError(
                f"--augment {word}: expected fewer pixels than a side of the images, which have "
                f"{height} x {width}, since whole images would be blank"
            )


def augment_batch(
    words: Sequence[str], x: Array, seeds: Array, fill: float, channels_first: bool
) -> Array:
    """Return a batch of images after these augmentations, in the library of x.

    The CPU does the work, also for arrays on a GPU.
    """
    moves_channels = channels_first and x.ndim == 4
    images = to_host(x)
    if moves_channels:
        images = np.moveaxis(images, 1, 3)
    images = transforms.apply(_transforms(tuple(words), fill), {"image": images}, seeds)["image"]
    if moves_channels:
        images = np.moveaxis(images, 3, 1)
    return to_library(np.ascontiguousarray(images), namespace(x))


@functools.lru_cache(maxsize=4)
def _transforms(words: tuple[str, ...], fill: float) -> list[Transform]:
    return [AUGMENTATIONS[name].make(argument, fill) for name, argument in map(parse, words)]
