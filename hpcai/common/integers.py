"""Integer arithmetic that Python lacks."""

from __future__ import annotations


def ceil_div(dividend: int, divisor: int) -> int:
    """Return the quotient, rounded up.

    >>> ceil_div(7, 2)
    4
    """
    return -(-dividend // divisor)


def round_up(value: int, multiple: int) -> int:
    """Return the smallest multiple of `multiple` that is at least `value`.

    >>> round_up(7, 4)
    8
    """
    return -(-value // multiple) * multiple
