"""Sizes in bytes: reading, printing, and the series that a benchmark goes through."""

from __future__ import annotations

import re

UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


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


def label(nbytes: float) -> str:
    """Return a size to three digits, with a binary unit.

    >>> label(12), label(1020), label(1536), label((1 << 20) - 4)
    ('12 B', '1020 B', '1.5 KiB', '1 MiB')
    """
    power = 0
    # From 1023.5 on, a value would be printed as 1024.
    while nbytes >= 1023.5 and power + 1 < len(UNITS):
        nbytes /= 1024
        power += 1
    digits = f"{nbytes:.3g}" if nbytes < 100 else f"{nbytes:.0f}"
    return f"{digits} {UNITS[power]}"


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
