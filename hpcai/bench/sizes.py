"""Sizes in bytes: reading them, and the series that a benchmark goes through."""

from __future__ import annotations

import re


def size_of(text: str) -> int:
    """Return the bytes that a text names. Raises: ValueError.

    >>> size_of("4"), size_of("64K"), size_of("1MiB")
    (4, 65536, 1048576)
    """
    match = re.fullmatch(r"([0-9]{1,20}) ?(?:([KMG])(?:IB)?|B)?", text.upper())
    if match is None:
        raise ValueError(text)
    digits, prefix = match.groups()
    return int(digits) << {None: 0, "K": 10, "M": 20, "G": 30}[prefix]


def geometric_sizes(first: int, limit: int, factor: int) -> list[int]:
    """Return `first` and its multiples by powers of `factor`, up to `limit`.

    >>> geometric_sizes(4, 100, 4)
    [4, 16, 64]
    """
    series = []
    while first <= limit:
        series.append(first)
        first *= factor
    return series


def sizes_ending_at(last: int, limit: int, factor: int) -> list[int]:
    """Return an ascending series that ends with `last`, and has nothing else below `limit`.

    >>> sizes_ending_at(100, 5, 4), sizes_ending_at(3, 5, 4)
    ([6, 25, 100], [3])
    """
    series = [last]
    while series[0] // factor >= limit:
        series.insert(0, series[0] // factor)
    return series
