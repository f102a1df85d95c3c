"""References of the operations in lossless.py. kernels/cpu/lossless.hpp writes the same bytes.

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

from hpcai.core.xp import Array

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


def _exponents_at(level: int, centre: int) -> Array:
    """Return the exponents that the digits 0, 1 and 2 stand for."""
    return np.array([centre - 2 * level, centre - 2 * level - 1, centre + level + 1]) % 256


def _encode_block(block: Array) -> bytes:
    present = block != 0
    if not present.any():
        return bytes([ZERO])
    masked = block.size - present.sum() > FEW_ZEROS
    mask = (
        np.packbits(present, bitorder="little").tobytes().ljust(BLOCK // 8, b"\0")
        if masked
        else b""
    )
    values = (block[present] if masked else block).astype(np.uint32) << (32 - 8 * block.itemsize)
    exponents = values >> 23 & 255
    low = values.astype("<u2")
    normal = int(np.count_nonzero(exponents))
    centre = (8 * int(exponents.sum()) + 7 * normal) // (8 * normal) if normal else 0
    planes = []
    outliers = []
    for start in range(0, values.size, GROUP):
        left = exponents[start : start + GROUP]
        for level in range(LEVELS):
            digits = np.select(
                [left == exponent for exponent in _exponents_at(level, centre)],
                list(np.arange(3)),
                3,
            )
            planes += [digits & 1, digits >> 1]
            left = left[digits == 3]
        outliers += left.tolist()
    coded = b"".join(
        (
            bytes([MASKED * bool(masked) + SHORT * (not low.any())]) + mask + bytes([centre]),
            (values >> 24 & 128 | values >> 16 & 127).astype(np.uint8).tobytes(),
            low.tobytes() if low.any() else b"",
            np.packbits(np.concatenate(planes), bitorder="little").tobytes(),
            bytes(outliers),
        )
    )
    return coded if len(coded) <= block.nbytes else bytes([RAW]) + block.tobytes()


class _PayloadReader:
    """The bytes of a payload that have not been read."""

    def __init__(self, payload: Array):
        self.rest = payload

    def take(self, count: int) -> Array:
        """Return the next bytes. Raises: ValueError if the payload ends before them."""
        if count > self.rest.size:
            raise ValueError
        taken = self.rest[:count]
        self.rest = self.rest[count:]
        return taken


def _decode_block(block: Array, reader: _PayloadReader) -> None:
    flags = int(reader.take(1)[0])
    block[:] = reader.take(block.nbytes).view(block.dtype) if flags == RAW else 0
    if flags in (RAW, ZERO):
        return
    where = (
        np.flatnonzero(np.unpackbits(reader.take(BLOCK // 8), bitorder="little"))
        if flags & MASKED
        else np.arange(block.size)
    )
    if flags > MASKED | SHORT or (where >= block.size).any():
        raise ValueError
    centre = int(reader.take(1)[0])
    upper = reader.take(where.size).astype(np.uint32)
    low = 0 if flags & SHORT or block.itemsize == 2 else reader.take(2 * where.size).view("<u2")
    exponents = _decode_exponents(where.size, centre, reader)
    block[where] = ((upper & 128) << 24 | exponents << 23 | (upper & 127) << 16 | low) >> (
        32 - 8 * block.itemsize
    )


def _decode_exponents(count: int, centre: int, reader: _PayloadReader) -> Array:
    bits = np.unpackbits(reader.rest[: 2 * LEVELS * BLOCK // 8], bitorder="little")
    exponents = np.zeros(count, np.uint32)
    outliers = list[int]()
    read = 0
    for start in range(0, count, GROUP):
        left = np.arange(start, min(count, start + GROUP))
        for level in range(LEVELS):
            odd, high = bits[read : read + 2 * left.size].reshape(2, left.size)
            digits = odd + 2 * high
            read = read + 2 * left.size
            exponents[left[digits < 3]] = _exponents_at(level, centre)[digits[digits < 3]]
            left = left[digits == 3]
        outliers += left.tolist()
    reader.take(-(-read // 8))
    exponents[outliers] = reader.take(len(outliers))
    return exponents
