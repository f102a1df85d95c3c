"""References of the operations in lossless.py.

kernels/cpu/codecs/lossless.hpp writes the same bytes.

A payload is a sequence of blocks of 256 elements. A block begins with a byte of flags. ZERO: all
its bits are 0, and nothing follows. RAW: its own bytes follow, since coding would not shorten them.
Otherwise these parts follow:

1. If MASKED, 32 bytes with a bit for each element that is not +0. The other parts then hold only
   these elements.
2. The *center*, an exponent near the mean of the exponents.
3. A byte for each element: the sign and the upper 7 bits of the mantissa.
4. Unless SHORT, the lower 16 bits of each mantissa.
5. The exponents, in up to 5 levels of one 2-bit digit. At level L the digits 0, 1 and 2 stand for
   center - 2L, center - 2L - 1 and center + L + 1, and 3 refers to the next level. For 64 elements
   at a time, each level has the low bits of its digits and then their high bits.
6. The exponents that no level holds, a byte each.

The exponents of normally distributed values take 2.6 bits; their entropy is 2.55 bits.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array

BLOCK = 256
GROUP = 64
LEVELS = 5
MASKED = 1
SHORT = 2
ZERO = 4
RAW = 8
FEW_ZEROS = 5
"""A block with more zeros is MASKED."""


def encode_lossless_into(payload: Array, x: Array) -> int:
    """Write the payload of x, and return its length."""
    bits = x.view(f"u{x.itemsize}")
    coded = b"".join(
        _encode_block(bits[start : start + BLOCK]) for start in range(0, x.size, BLOCK)
    )
    payload[: len(coded)] = np.frombuffer(coded, np.uint8)
    return len(coded)


def decode_lossless_into(out: Array, payload: Array) -> bool:
    """Write the decoded elements to out, and return whether the payload is valid."""
    bits = out.view(f"u{out.itemsize}")
    reader = _PayloadReader(payload)
    try:
        for start in range(0, out.size, BLOCK):
            _decode_block(bits[start : start + BLOCK], reader)
    except ValueError:
        return False
    return not reader.rest.size


def _exponents_at(level: int, center: int) -> Array:
    """Return the exponents that the digits 0, 1 and 2 stand for."""
    return np.array([center - 2 * level, center - 2 * level - 1, center + level + 1]) % 256


def _encode_block(block: Array) -> bytes:
    """Return the bytes of one block: zero, coded, or raw if coding would be longer."""
    present = block != 0
    if not present.any():
        return bytes([ZERO])
    flags = 0
    mask = b""
    elements = block
    if block.size - present.sum() > FEW_ZEROS:
        flags |= MASKED
        mask = np.packbits(present, bitorder="little").tobytes().ljust(BLOCK // 8, b"\0")
        elements = block[present]
    # An f32 has 1 bit of sign, 8 of exponent and 23 of mantissa; bf16 is its upper half.
    f32_bits = elements.astype(np.uint32) << (32 - 8 * block.itemsize)
    exponents = (f32_bits >> 23) & 255
    upper = ((f32_bits >> 24) & 128) | ((f32_bits >> 16) & 127)  # the sign and 7 bits of mantissa
    lower = f32_bits.astype("<u2")  # the other 16 bits of mantissa
    if not lower.any():
        flags |= SHORT
    normal_count = int(np.count_nonzero(exponents))
    center = 0
    if normal_count:
        center = (8 * int(exponents.sum()) + 7 * normal_count) // (8 * normal_count)  # mean + 7/8

    coded = bytes([flags]) + mask + bytes([center]) + upper.astype(np.uint8).tobytes()
    if not flags & SHORT:
        coded += lower.tobytes()
    coded += _encode_exponents(exponents, center)
    if len(coded) > block.nbytes:
        return bytes([RAW]) + block.tobytes()
    return coded


def _encode_exponents(exponents: Array, center: int) -> bytes:
    """Return the bytes that encode a block's f32 exponents, most of which are near `center`.

    Each exponent is a sequence of 2-bit digits, one for each level: 0, 1 or 2 picks one of that
    level's three exponents, and 3 goes on to the next level. The digits come first, as bit planes.
    The outliers, which no level holds, follow with a byte each.
    """
    planes = []
    outliers = []
    for start in range(0, exponents.size, GROUP):
        remaining = exponents[start : start + GROUP]
        for level in range(LEVELS):
            matches = [remaining == exponent for exponent in _exponents_at(level, center)]
            digits = np.select(matches, list(np.arange(3)), default=3)
            planes += [digits & 1, digits >> 1]
            remaining = remaining[digits == 3]
        outliers += remaining.tolist()
    return np.packbits(np.concatenate(planes), bitorder="little").tobytes() + bytes(outliers)


class _PayloadReader:
    """The bytes of a payload that have not been read."""

    def __init__(self, payload: Array):
        self.rest = payload

    def take(self, count: int) -> Array:
        """Return the next bytes. Raises: ValueError if the payload ends before them."""
        if count > self.rest.size:
            raise ValueError
        head = self.rest[:count]
        self.rest = self.rest[count:]
        return head


def _decode_block(block: Array, reader: _PayloadReader) -> None:
    """Fill `block` from the reader. The inverse of `_encode_block`."""
    flags = int(reader.take(1)[0])
    if flags == RAW:
        block[:] = reader.take(block.nbytes).view(block.dtype)
        return
    block[:] = 0
    if flags == ZERO:
        return
    if flags & MASKED:
        positions = np.flatnonzero(np.unpackbits(reader.take(BLOCK // 8), bitorder="little"))
    else:
        positions = np.arange(block.size)
    if flags > (MASKED | SHORT) or (positions >= block.size).any():
        raise ValueError
    count = positions.size
    center = int(reader.take(1)[0])
    upper = reader.take(count).astype(np.uint32)
    is_short = flags & SHORT or block.itemsize == 2
    lower = 0 if is_short else reader.take(2 * count).view("<u2")
    exponents = _decode_exponents(count, center, reader)
    f32_bits = ((upper & 128) << 24) | (exponents << 23) | ((upper & 127) << 16) | lower
    block[positions] = f32_bits >> (32 - 8 * block.itemsize)


def _decode_exponents(count: int, center: int, reader: _PayloadReader) -> Array:
    """Read `count` exponents: their 2-bit digits, then a byte for each outlier.

    It is the inverse of `_encode_exponents`, which describes the digits.
    """
    # Peek at the most bytes that digits can take; their true length is known only at the end.
    bits = np.unpackbits(reader.rest[: 2 * LEVELS * BLOCK // 8], bitorder="little")
    exponents = np.zeros(count, np.uint32)
    outlier_positions = list[int]()
    bits_read = 0
    for start in range(0, count, GROUP):
        remaining = np.arange(start, min(count, start + GROUP))
        for level in range(LEVELS):
            low, high = bits[bits_read : bits_read + 2 * remaining.size].reshape(2, remaining.size)
            digits = low + 2 * high
            bits_read = bits_read + 2 * remaining.size
            exponents[remaining[digits < 3]] = _exponents_at(level, center)[digits[digits < 3]]
            remaining = remaining[digits == 3]
        outlier_positions += remaining.tolist()
    reader.take(ceil_div(bits_read, 8))  # skip the digits
    exponents[outlier_positions] = reader.take(len(outlier_positions))
    return exponents
