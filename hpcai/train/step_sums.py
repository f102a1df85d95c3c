"""The scalars that a step sums besides the gradient: the loss, the votes, the targets' weight.

Between nodes they need no all-reduce of their own: they are packed into a prefix of the gradient,
and summed with the last bucket. The gradient may be f32, so the loss and the weight are sent as
fixed-point numbers, one signed byte in each element. Sums of such digits are exact in any order,
and the total is rounded once, to f64.
"""

from __future__ import annotations

import math
import operator
import struct
from typing import NamedTuple

from hpcai.common.xp import Array
from hpcai.run.queue import signals

DIGITS = 16
FRACTION_BITS = 80
LIMIT = 2.0**46
"""Digits hold the multiples of 2**-FRACTION_BITS whose magnitude is below LIMIT.

That includes every f64 from 2**-28 on.
"""

MAX_RANKS = 1 << 17
"""Up to this many digits from -128 to 127 have an exact sum in f32."""

PREFIX_SIZE = 48
"""The elements of a prefix: an overflow flag, the votes, and the digits of two numbers.

It keeps the gradient aligned to 64 bytes.
"""

_OVERFLOW = 0
"""The position of the flag that a rank sets if digits cannot hold its numbers."""

_VOTES = slice(1, 1 + signals.COUNT)
_LOSS = slice(_VOTES.stop, _VOTES.stop + DIGITS)
_WEIGHT = slice(_LOSS.stop, _LOSS.stop + DIGITS)

_SCALE = 2.0**FRACTION_BITS
_PLACE_VALUES = [256.0**place / _SCALE for place in range(DIGITS)]
_SIGN_BITS = int.from_bytes(b"\x80" * DIGITS, "little")
_SIGNED_BYTES = struct.Struct(f"{DIGITS}b")


class Prefix(NamedTuple):
    """The array (PREFIX_SIZE,) in which a step's scalars are summed as digits.

    in_bucket: whether it is the gradient's prefix, which the last bucket sums. Otherwise it needs
        an all-reduce of its own.
    """

    array: Array
    in_bucket: bool


def pack(out: Array, loss: float, votes: list[float], weights: list[float]) -> None:
    """Write this rank's numbers into a prefix.

    If digits cannot hold one of them exactly, as for a NaN, set the overflow flag instead.

    Args:
        votes: signals.COUNT zeros and ones.
        weights: the weight of the targets, if they have weights; else empty.
    """
    values = [0.0, *votes]
    for number in (loss, *weights):
        scaled = number * _SCALE
        if not (abs(number) < LIMIT and scaled.is_integer()):
            out[:] = 0
            out[_OVERFLOW] = 1
            return
        # Adding 128 to each digit and flipping its top bit leaves the signed digits of the number.
        digits = (int(scaled) + _SIGN_BITS) ^ _SIGN_BITS
        values += _SIGNED_BYTES.unpack(digits.to_bytes(DIGITS, "little"))
    out[: len(values)] = values


def unpack(summed: Array, weighted: bool) -> list[float] | None:
    """Return [loss, votes..., and the weight if `weighted`] from the sum of all ranks' prefixes.

    Return None if any rank has set the overflow flag.

    >>> import numpy as np
    >>> prefixes = np.zeros((2, PREFIX_SIZE), np.float32)
    >>> pack(prefixes[0], 0.1, [1, 0, 0, 0, 0, 0, 0, 0], [])
    >>> pack(prefixes[1], 0.2, [1, 1, 0, 0, 0, 0, 0, 0], [])
    >>> unpack(prefixes.sum(0), weighted=False)
    [0.30000000000000004, 2.0, 1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0]
    """
    values = summed.tolist()
    if values[_OVERFLOW]:
        return None
    sums = [_from_digits(values[_LOSS]), *values[_VOTES]]
    if weighted:
        sums.append(_from_digits(values[_WEIGHT]))
    return sums


def _from_digits(digits: list[float]) -> float:
    return math.fsum(map(operator.mul, digits, _PLACE_VALUES))
