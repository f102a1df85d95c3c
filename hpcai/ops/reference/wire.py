"""FORMATS, the table of wire formats, and the references of the operations in wire.py.

kernels/include/hpcai/wire.hpp does the same in C++. docs/architecture.md shows how to add a format.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.integers import ceil_div
from hpcai.common.xp import Array, bfloat16, float8
from hpcai.ops.reference.codecs import BLOCK, SMALLEST_SCALE, in_blocks, random_bits


class WireFormat(NamedTuple):
    """A row of the table.

    Attributes:
        about, source: for --help and the manual.
        bits: of a level: 1, 2, 4, 8 or 16.
        largest: the level of a block's largest magnitude; 0 if `_scales` has another rule.
        dtype: of levels that are floats; None for integers and signs.
        stochastic_of: the format with the same levels, if this one rounds up or down at random.
    """

    about: str
    bits: int
    largest: float = 0
    dtype: Any = None
    stochastic_of: str = ""
    source: str = ""


_QSGD = "arXiv:1610.02132"

FORMATS = {
    "bf16": WireFormat("bfloat16", bits=16, dtype=bfloat16),
    "fp16": WireFormat("IEEE half precision", bits=16, dtype=np.float16),
    "fp8": WireFormat(
        "8-bit floating point (e4m3) with a scale for each block",
        bits=8,
        largest=448,
        dtype=float8,
        source="arXiv:2209.05433",
    ),
    "int8": WireFormat(
        "8-bit levels with a scale for each block", bits=8, largest=127, source=_QSGD
    ),
    "int4": WireFormat("4-bit levels with a scale for each block", bits=4, largest=7, source=_QSGD),
    "sign": WireFormat("signs with a scale for each block", bits=1, source="arXiv:1802.04434"),
    "fp8sr": WireFormat(
        "fp8 with stochastic rounding, and no residual",
        bits=8,
        largest=448,
        dtype=float8,
        stochastic_of="fp8",
    ),
    "int8sr": WireFormat(
        "int8 with stochastic rounding, and no residual",
        bits=8,
        largest=127,
        stochastic_of="int8",
        source=_QSGD,
    ),
    "int4sr": WireFormat(
        "int4 with stochastic rounding, and no residual",
        bits=4,
        largest=7,
        stochastic_of="int4",
        source=_QSGD,
    ),
}
"""The wire formats. Each row is also a choice of --compress."""

BITS = {name: row.bits for name, row in FORMATS.items()}
STOCHASTIC = {name: row.stochastic_of for name, row in FORMATS.items() if row.stochastic_of}
FLOATS = {name: row.dtype for name, row in FORMATS.items() if row.dtype is not None}

GOLDEN_RATIO = 0x9E3779B9
"""The step between the random numbers of a block's elements, in 32 bits."""

NOISE_UNIT = np.float32(2.0**-32 - 2.0**-46)
"""Turns an int32 into noise just within +-1/2, which cannot push the largest level further."""


def record_bytes(form: str) -> int:
    """Return the bytes of a block on the wire."""
    # An f32 scale, and then the levels.
    return 4 + BLOCK * BITS[form] // 8


@np.errstate(all="ignore")
def encode(
    form: str, table: Array, scratch: Array, x: Array, residual: Array | None, out: Array, key: int
) -> None:
    """out = the records of x + residual + the terms; residual = what they leave out."""
    # Blocks that are not finite are computed too and marked afterwards, hence the `errstate`.
    for records, in_x, in_residual, terms in _pieces(form, table, scratch):
        values = x[in_x] if residual is None else x[in_x] + residual[in_residual]
        for term in terms:
            values = values + _decoded(form, term)[: values.size]
        rows = in_blocks(values)
        scales = _scales(form, rows, values.size)
        # The inverse of a subnormal scale could overflow. Such a block stays in the residual.
        scales[scales < SMALLEST_SCALE] = 0
        # The kernels multiply by the inverse; a division would give other bits.
        rows_scaled = rows * np.where(scales > 0, 1 / scales, 0)[:, None]
        if form in STOCHASTIC:
            # One hash for each block, and cheap steps from there. The hash takes the block's
            # position, so the noise does not depend on how a schedule cuts its steps.
            starts = np.arange(in_residual.start, in_residual.stop, BLOCK).astype(np.uint32)
            steps = np.arange(BLOCK, dtype=np.uint32) * np.uint32(GOLDEN_RATIO)
            random = random_bits(key, starts)[:, None] + steps
            noise = random.view(np.int32).astype(np.float32) * NOISE_UNIT
            rows_scaled = _round_with_noise(form, rows_scaled, noise)
        # Neighboring elements lie in neighboring words, so the kernels pack without shuffles.
        fields = _codes(form, rows_scaled).reshape(len(rows), 32 // BITS[form], -1)
        words = np.bitwise_or.reduce(fields << _shifts(form), axis=1)
        # Such a block decodes to NaN, since an error on one rank would leave the others waiting.
        is_finite = abs(rows).max(1) < 2.0**127
        scales[~is_finite] = np.nan
        words[~is_finite] = 0
        out[records] = np.column_stack([scales.view(np.uint32), words]).ravel().view(np.uint8)
        if residual is not None:
            errors = values - _decoded(form, out[records])[: values.size]
            # A NaN in the residual would spoil all later steps, so its block keeps the old values.
            np.copyto(residual[in_residual], errors, where=~np.isnan(errors))


@np.errstate(all="ignore")
def decode(form: str, table: Array, scratch: Array, x: Array, divisor: int) -> None:
    """x = the sum of the terms / divisor."""
    for _, in_x, _, terms in _pieces(form, table, scratch):
        first, *others = (_decoded(form, term, divisor) for term in terms)
        # The sum starts from the first term, since a start of 0 would turn -0.0 into 0.0.
        x[in_x] = sum(others, first)[: in_x.stop - in_x.start]


def _pieces(
    form: str, table: Array, scratch: Array
) -> Iterator[tuple[slice, slice, slice, list[Array]]]:
    """Yield each piece's slices of the records, of x and of the residual, and its terms."""
    # The table is [number of pieces, number of terms, *terms, *pieces]; see `table` in ops/wire.py.
    offsets, pieces = np.split(table[2:], [table[1]])
    for first, offset, position, length in pieces.reshape(-1, 4).tolist():
        stop = first + ceil_div(length, BLOCK)
        records = slice(first * record_bytes(form), stop * record_bytes(form))
        terms = [scratch[start:][records] for start in offsets]
        yield records, slice(offset, offset + length), slice(position, position + length), terms


def _scales(form: str, rows: Array, n: int) -> Array:
    """Return the scale of each block. n: the elements without the padding."""
    absmax = abs(rows).max(1)
    if form == "bf16":
        # bf16 has the range of f32, and needs no scale.
        return np.ones_like(absmax)
    if form == "fp16":  # the power of two that puts the largest magnitude just below 2**15
        # A power of two changes no mantissa, and the margin keeps rounding from overflowing.
        return np.ldexp(np.sign(absmax), np.frexp(absmax)[1] - 15)
    if form != "sign":
        return absmax / np.float32(FORMATS[form].largest)
    # The mean magnitude, added in the order of a GPU's warp.
    # That order gives CPUs and GPUs the same bits. Dividing first keeps the sum finite.
    sums = (abs(rows) / BLOCK).reshape(len(rows), -1, 32).cumsum(1)[:, -1]
    while sums.shape[1] > 1:
        sums = np.add(*np.hsplit(sums, 2))
    # The zeros that pad the last block must not lower its mean.
    lengths = np.minimum(BLOCK, np.arange(n, 0, -BLOCK))
    return sums[:, 0] / (lengths / BLOCK).astype(np.float32)


def _round_with_noise(form: str, x: Array, noise: Array) -> Array:
    """Return the level above or below each x. noise: in units of the distance between the two."""
    step = np.float32(1)
    if form in FLOATS:
        # e4m3 has 8 levels from one power of two to the next, and 8 more below 2**-6.
        step = np.ldexp(step, np.frexp(np.maximum(abs(x), 2.0**-6))[1] - 4)
    # Adding 0 turns -0.0 into 0.0, as the kernels' rounding to an integer does.
    return step * (np.rint(x / step + noise) + 0)


def _codes(form: str, x: Array) -> Array:
    """Return the bits of the nearest levels, as uint32."""
    if form == "sign":
        return np.signbit(x).astype(np.uint32)
    if form in FLOATS:
        return x.astype(FLOATS[form]).view(f"u{BITS[form] // 8}").astype(np.uint32)
    # Two's complement, cut to the field, so that a negative level sets no bit of its neighbors.
    return np.rint(x).astype(np.int32).view(np.uint32) % (1 << BITS[form])


def _decoded(form: str, records: Array, divisor: int = 1) -> Array:
    """Return the values of whole blocks, divided by `divisor`."""
    bits = BITS[form]
    words = records.reshape(-1, record_bytes(form)).view(np.uint32)
    codes = (words[:, None, 1:] >> _shifts(form)).reshape(-1, BLOCK) % (1 << bits)
    if form == "sign":
        levels = np.where(codes, -1, 1)
    elif form in FLOATS:
        levels = codes.astype(f"u{bits // 8}").view(FLOATS[form])
    else:
        # The signed shift back extends the field's sign.
        levels = (codes << (32 - bits)).view(np.int32) >> (32 - bits)
    stored = words[:, :1].view(np.float32)
    if form == "bf16":  # its scale only tells whether a block is NaN, so records can be added
        stored = np.where(np.isnan(stored), stored, np.float32(1))
    # The divisor joins the scale, as in the kernels, where a mean then costs no further operation.
    scales = np.float32(1) / np.float32(divisor) * stored
    return (scales * levels.astype(np.float32)).ravel()


def _shifts(form: str) -> Array:
    """Return the lowest bit of each field of a word, as a column."""
    return np.arange(0, 32, BITS[form], dtype=np.uint32)[:, None]
