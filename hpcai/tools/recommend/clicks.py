"""Samples of who clicked which item.

They come from MovieLens ratings, or from a seeded generator that knows each click's probability.
"""

from __future__ import annotations

import codecs
import functools
import io
import itertools
import re
import warnings
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hpcai.common.memory import available
from hpcai.common.text import counted, one_line
from hpcai.common.xp import Array
from hpcai.data import safe_files, sharding
from hpcai.errors import DataError
from hpcai.ops.random import generator

FACTORS = 8
"""The number of hidden factors of a generated user or item."""

TEST_SAMPLES = 1 << 18

MIN_CLICK_STARS = 4
"""A rating of at least this many stars counts as a click."""

RATINGS_FILES = ("ratings.csv", "ratings.dat", "u.data")
"""The names of the ratings in the folders of MovieLens."""

RECORD = np.dtype([("user", "i8"), ("item", "i8"), ("rating", "f4")])

_FIELD_NAMES = (
    rb"uid|(user|customer|client|member|reviewer|visitor)(id|idx|index)?",
    rb"iid|(item|movie|film|product|article|book|song|track|game|anime|business)(id|idx|index)?",
    rb"(user|book|movie)?ratings?|stars?|score",
)
"""What a header may call each field of RECORD, in lower-case letters."""

READING_COST = 10
"""The bytes of memory that rank 0 may need for a byte of the ratings."""


class Clicks(NamedTuple):
    """Samples of a user who sees an item.

    Attributes:
        ids: the rows in the tables "user" and "item".
        clicked: whether the user clicked.
        logit: the true logit, if it is known.
    """

    ids: dict[str, Array]
    clicked: Array
    logit: Array | None = None


class ClickSource(NamedTuple):
    """A data set.

    Attributes:
        description: tells data sets apart.
        rows: the size of each table.
        train: returns the training samples with the given numbers, which run on through the epochs.
        test: returns the test samples with the given numbers.
        train_samples: their count; None if no sample comes twice.
        test_samples: their count.
        names: for each table, the data's own id of each row, if that is not the row's number.
        known: returns the items that a user has rated.
    """

    description: str
    rows: dict[str, int]
    train: Callable[[Array], Clicks]
    test: Callable[[Array], Clicks]
    train_samples: int | None
    test_samples: int
    names: dict[str, Array] | None = None
    known: Callable[[int], Array] = lambda user: np.zeros(0, np.int64)


def generated(users: int, items: int, seed: int) -> ClickSource:
    """Return clicks whose logit is a user's bias + an item's bias + the product of their factors.

    Users are equally active, and the first quarter of the items gets half of the views. Every
    number is a hash of the seed and of an id or a sample's number, so the generator needs no
    memory, and a rank makes only its own samples.
    """
    keys = generator(seed, 0).integers(2**64, size=(4, 3), dtype=np.uint64)
    user_key, item_key, train_key, test_key = keys

    def samples(key: Array, numbers: Array) -> Clicks:
        """Return the samples with these numbers, of the training or the test set as `key` says."""
        user_draw, item_draw, click_draw, *_ = _uniform(key, numbers, np.uint32).T
        user = (user_draw * users).astype(np.int64)
        item = (item_draw**2 * items).astype(np.int64)  # squaring favors the first items
        # A row has the factors and then the bias, all between -1 and 1.
        user_row = _uniform(user_key, user, np.uint16) * 2 - 1
        item_row = _uniform(item_key, item, np.uint16) * 2 - 1
        affinity = (user_row[:, :FACTORS] * item_row[:, :FACTORS]).sum(1)
        logit = 1.5 * affinity + user_row[:, FACTORS] + item_row[:, FACTORS] - 1
        clicked = click_draw * (1 + np.exp(-logit)) < 1  # click_draw < sigmoid(logit)
        return Clicks({"user": user, "item": item}, clicked, logit)

    return ClickSource(
        description=f"generated clicks of {counted(users, 'user')} on {counted(items, 'item')}",
        rows={"user": users, "item": items},
        train=functools.partial(samples, train_key),
        test=functools.partial(samples, test_key),
        train_samples=None,
        test_samples=TEST_SAMPLES,
    )


def _uniform(keys: Array, numbers: Array, dtype: type) -> Array:
    """Return for each number a row of floats between 0 and 1.

    They are the bits of SplitMix64 for each key, cut into pieces of this dtype.

    Source: Steele et al., doi:10.1145/2714064.2660195.
    """
    bits = numbers.astype(np.uint64)[:, None] * np.uint64(0x9E3779B97F4A7C15) + keys
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)):
        bits ^= bits >> np.uint64(shift)
        bits *= np.uint64(factor)
    return (bits.view(dtype) + 0.5) / 2.0 ** (8 * np.dtype(dtype).itemsize)


def read_ratings(path: Path) -> Array:
    """Return the (user, item, rating) records of a MovieLens file or folder. Raises: DataError."""
    if path.is_dir():
        found = safe_files.first_existing([path / name for name in RATINGS_FILES])
        if not found:
            raise DataError(
                f"expected one of {', '.join(RATINGS_FILES)} in {path}, got none of them; give the "
                "file of ratings"
            )
        path = found
    raw = safe_files.read_bytes(path, available() // READING_COST)
    raw = raw.removeprefix(codecs.BOM_UTF8).replace(b"::", b",").replace(b"\t", b",")
    first_line = io.BytesIO(raw).readline()
    has_header = first_line.lstrip(b'"#, ')[:1].isalpha()
    try:
        with warnings.catch_warnings(action="ignore"):  # about an empty file
            ratings = np.loadtxt(
                io.BytesIO(raw),
                RECORD,
                delimiter=",",
                skiprows=int(has_header),
                usecols=_field_positions(first_line if has_header else b""),
                ndmin=1,
            )
    except ValueError as error:
        raise DataError(
            f"{path}: expected lines of user, item and rating as in MovieLens, got others "
            f"({one_line(error)})"
        ) from None
    stars = ratings["rating"]
    is_valid = (stars >= 0) & (stars <= 5)
    wrong = stars[~is_valid]
    if wrong.size:
        raise DataError(
            f"{path}: expected ratings from 0 to 5 in the column 'rating' or else the third, "
            f"got {wrong[0]:g}"
        )
    return ratings


def _field_positions(header: bytes) -> list[int]:
    """Return the columns of user, item and rating: by name, and the unnamed ones in this order."""
    names = re.sub(rb"[^a-z,]", b"", header.lower()).split(b",")
    named = [
        next((i for i, name in enumerate(names) if re.fullmatch(pattern, name)), None)
        for pattern in _FIELD_NAMES
    ]
    first = 1 if header.startswith((b",", b'"",')) else 0  # after the index of pandas or R
    others = (i for i in itertools.count(first) if i not in named)
    return [next(others) if position is None else position for position in named]


class IndexedRatings(NamedTuple):
    """Ratings as clicks, in arrays that ranks can share.

    Attributes:
        clicks: all ratings.
        names: by table, the name of each row.
        train: the numbers of the clicks for training.
        test: those for testing.
        crc: of the records.
    """

    clicks: Clicks
    names: dict[str, Array]
    train: Array
    test: Array
    crc: int


def indexed(ratings: Array, seed: int) -> IndexedRatings:
    """Return ratings with numbered users and items, and a random tenth for testing.

    Raises: DataError.
    """
    names = {}
    ids = {}
    clicked = ratings["rating"] >= MIN_CLICK_STARS
    for table in ("user", "item"):
        names[table], ids[table] = np.unique(ratings[table], return_inverse=True)
    shuffled = generator(seed, 0).permutation(len(ratings))
    test, train = np.split(shuffled, [len(ratings) // 10])
    test_clicks = np.count_nonzero(clicked[test])
    if not 0 < test_clicks < len(test):
        raise DataError(
            f"expected ratings both below and from {MIN_CLICK_STARS} stars in the tenth for "
            f"testing, got {test_clicks:,} of {len(test):,} from {MIN_CLICK_STARS} stars; give "
            "more ratings"
        )
    crc = zlib.crc32(ratings.view(np.uint8).data)
    return IndexedRatings(Clicks(ids, clicked), names, train, test, crc)


def rated(ratings: IndexedRatings, seed: int) -> ClickSource:
    """Return the source of these clicks. Each epoch has an order of its own."""
    clicks, names, train, test, crc = ratings
    ids = clicks.ids
    clicked = clicks.clicked

    def select(rows: Array) -> Clicks:
        return Clicks({table: column[rows] for table, column in ids.items()}, clicked[rows])

    @functools.lru_cache(1)
    def order(epoch: int) -> Array:
        return sharding.shuffled(len(train), seed, 1 + epoch)

    def samples(numbers: Array) -> Clicks:
        """Return the training samples with these numbers, which run on through the epochs."""
        epochs, rows = np.divmod(numbers, len(train))
        for epoch in np.unique(epochs).tolist():
            in_epoch = epochs == epoch
            rows[in_epoch] = train[order(epoch)[rows[in_epoch]]]
        return select(rows)

    rows = {table: len(names[table]) for table in names}
    description = (
        f"{counted(len(clicked), 'rating')} of {counted(rows['user'], 'user')} on "
        f"{counted(rows['item'], 'item')} (CRC {crc:08x})"
    )
    return ClickSource(
        description=description,
        rows=rows,
        train=samples,
        test=lambda numbers: select(test[numbers]),
        train_samples=len(train),
        test_samples=len(test),
        names=names,
        known=lambda user: ids["item"][ids["user"] == user],
    )
