"""Quantization with a scale per *group* of 16 elements, and a bit *width* per block of 256.

`tops` holds each block's absmax, its largest magnitude. `shares` holds each group's scale: the
group's absmax in 255ths of the block's, rounded up. In a block of width w the levels go from -L to
L, L = 2**(w-1) - 1, and value = level * absmax / L * group_scale / 255. A block of width 0 is zero.
A block has w bit *planes* of 32 bytes, each with one bit of its 256 levels. The last block is
padded with zeros.
"""

from __future__ import annotations

from typing import Any

from hpcai.common.xp import Array
from hpcai.ops import native
from hpcai.ops.blocks import block_count  # noqa: F401  declarations name it
from hpcai.ops.reference import codecs
from hpcai.ops.signature import takes

GROUPS = codecs.GROUPS
PLANE_BYTES = codecs.PLANE_BYTES

_SCALES: dict[str, Any] = {"tops": "f32 block_count(n)", "shares": "u8 block_count(n) 16"}
_LEVELS: dict[str, Any] = {"planes": "u8 k 32", "widths": "u8 block_count(n)", **_SCALES}


@takes(x="f32 n", memory="f32 n", writes="tops shares memory", **_SCALES)
def group_scales_into(tops: Array, shares: Array, x: Array, memory: Array | None = None) -> None:
    """Write each block's absmax to `tops`, and each group's scale to `shares`.

    With a memory: memory += x, and the sum is measured. A block with a non-finite value has the
    absmax NaN, and all of it decodes to NaN.
    """
    kernels = native.kernels()
    if kernels is None:
        codecs.group_scales_into(tops, shares, x, memory)
    else:
        addresses = map(native.address, (tops, shares, x))
        kernels.group_scales(*addresses, native.address_or_null(memory), x.size)


@takes(x="f32 n", writes="planes", **_LEVELS)
def encode_groups_into(
    planes: Array, tops: Array, shares: Array, widths: Array, x: Array, keep: bool
) -> None:
    """Write the levels of x, rounded to nearest even, to the first planes.

    With `keep`, x becomes the quantization error: x minus the decoded values.

    Raises: ValueError (widths that are not 0 or 2 to 8, or that need more planes; `keep` with a
        read-only x).
    """
    _require_planes(planes, widths)
    if keep and not x.flags.writeable:
        raise ValueError(
            "encode_groups_into: expected a writable x with keep=True, got a read-only array"
        )
    kernels = native.kernels()
    if kernels is None:
        codecs.encode_groups_into(planes, tops, shares, widths, x, keep)
    else:
        kernels.encode_groups(*map(native.address, (planes, tops, shares, widths, x)), x.size, keep)


@takes(out="f32 n", writes="out", **_LEVELS)
def decode_groups_into(
    out: Array, planes: Array, tops: Array, shares: Array, widths: Array, weight: float, add: bool
) -> Array:
    """out = weight * decoded values, or out += that if `add`. Returns out.

    Raises: ValueError (invalid widths).
    """
    _require_planes(planes, widths)
    kernels = native.kernels()
    if kernels is None:
        return codecs.decode_groups_into(out, planes, tops, shares, widths, weight, add)
    kernels.decode_groups(
        *map(native.address, (out, planes, tops, shares, widths)), out.size, weight, add
    )
    return out


def _require_planes(planes: Array, widths: Array) -> None:
    if widths.max(initial=0) > 8 or (widths == 1).any() or widths.sum() > len(planes):
        raise ValueError(
            f"expected widths of 0 or 2 to 8 bits with a sum of at most {len(planes)}, "
            f"got {widths.min()} to {widths.max()} bits with a sum of {widths.sum()}"
        )
