"""Chooses the splits of a source, and holds out samples for those that its files lack."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from hpcai.common.text import counted, name_list
from hpcai.common.xp import Array
from hpcai.data.dataset import hold_out
from hpcai.data.loading.index import SourceIndex
from hpcai.data.loading.listing import Listing, each_split
from hpcai.data.loading.splits import ALL
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import DataError, UsageError

MAX_SHUFFLED = 1 << 21
"""Above this many samples entire blocks are held out, since choosing single ones costs memory."""

MIN_BLOCKS = 25
"""The minimum number of blocks for holding out entire blocks."""

TEST_FRACTION = 0.2

FILES = "files"
"""The field of an encoding that records the split of files."""


def training_splits(listing: Listing) -> Sequence[str | None]:
    """Return the splits that a run reads; see `build_splits`.

    Raises: DataError if none is for training.
    """
    if listing.named_splits and "train" not in listing.named_splits:
        raise DataError(
            f"{listing.name}: expected files or a folder named train, got only "
            f"{name_list(listing.named_splits)}; rename those for training"
        )
    return each_split(listing)


def has_test_files(indexes: Mapping[str, SourceIndex]) -> bool:
    """Return whether the files give the test samples.

    Without test files, those for validation are for testing.
    """
    return "test" in indexes or "validation" in indexes


def divide(
    indexes: Mapping[str, SourceIndex],
    validation: Validation | None,
    test_fraction: float | None = None,
) -> list[SourceIndex]:
    """Return the samples for training, testing and maybe validation.

    Without test files a fixed fraction is for testing. By default it is a fifth: the same rows as
    of a table in memory.

    Raises: UsageError, DataError.
    """
    train = indexes["train"] if "train" in indexes else indexes[ALL]
    others = [indexes[split] for split in ("test", "validation") if split in indexes]
    if not others:
        train, test = _split(train, None, test_fraction)
        others.append(test)
    elif test_fraction is not None:
        raise UsageError(f"{others[0].name} gives the test samples; leave --test-fraction out")
    if validation is not None:
        if len(others) > 1:
            raise UsageError(
                f"{others[1].name} gives the validation samples; leave --validation out"
            )
        train, validation_index = _split(train, validation)
        others.append(validation_index)
    return [train, *others]


def _split(
    index: SourceIndex, validation: Validation | None, test_fraction: float | None = None
) -> tuple[SourceIndex, SourceIndex]:
    """Return (remaining, held out): held out for validation, or for testing if that is None."""
    is_forecast = (index.format.options.axes or {}).get("lead")
    if index.samples <= MAX_SHUFFLED or is_forecast:
        if index.samples < 2:
            raise DataError(
                f"{index.name}: expected a sample for training and one to hold out, got only 1"
            )
        held_out_ids = _held_out_ids(index.samples, validation, test_fraction)
        if is_forecast:  # the last in time
            held_out_ids = np.arange(index.samples - len(held_out_ids), index.samples)
        return index.subset(held_out_ids, invert=True), index.subset(held_out_ids)
    num_blocks = len(index.rows)
    if num_blocks < MIN_BLOCKS:
        raise DataError(
            f"{index.name}: expected at least {MIN_BLOCKS} blocks, such as row groups, to hold "
            f"out some of {counted(index.samples, 'sample')}, got {counted(num_blocks, 'block')}; "
            "hpcai data shard SOURCE FOLDER writes them"
        )
    if validation is not None:
        validation = validation._replace(fraction=max(validation.fraction, 1 / num_blocks))
    held_out_ids = _held_out_ids(num_blocks, validation, test_fraction)
    return index.of_blocks(np.delete(np.arange(num_blocks), held_out_ids)), index.of_blocks(
        held_out_ids
    )


def _held_out_ids(count: int, validation: Validation | None, test_fraction: float | None) -> Array:
    """Return the numbers below `count` to hold out: for validation, or else for testing."""
    if validation is None:
        _, test_ids = hold_out(count, test_fraction or TEST_FRACTION)
        return np.sort(test_ids)
    _, validation_ids = validation_split(count, validation)
    return validation_ids


def identity_of(index: SourceIndex) -> str:
    """Return a text that changes with the samples of an index, but not when its files move."""
    return f"{index.fingerprint}-{index.digest}"
