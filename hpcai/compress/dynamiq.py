"""A fixed number of bits per element on average, of which blocks with large values get more than
blocks with small values.

Source: Han, Vargaftik, Mitzenmacher & Ben Basat, arXiv:2602.08923, for the scales on two levels and
    the variable widths. Here each sender chooses its own widths, so ranks exchange no statistics
    first, and rounding is to nearest with error feedback.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from hpcai.compress.codec import Codec, Payload, State, opened, payload_library
from hpcai.compress.row_coder import RowCoder, mark_row_coder
from hpcai.core.xp import Array, namespace
from hpcai.ops import groups
from hpcai.ops.blocks import BLOCK, block_count
from hpcai.ops.gpu import payload_launches
from hpcai.ops.signature import INTEGER_TYPES, takes

BITS = range(3, 9)
DEFAULT_BITS = 5

SPAN = payload_launches.SPAN_BLOCKS * BLOCK
"""The elements that share their bits."""

HEAD_BYTES = 4 + groups.GROUPS + 1
"""The bytes of a block's top, shares and width."""

_ERRORS = [(2 ** (width - 1) - 1) ** -2.0 for width in range(2, 9)]
GAINS = tuple(np.subtract(_ERRORS[:-1], _ERRORS[1:]).tolist())
"""The fall of a block's squared error with its 3rd to 8th bit, in units of the squares of its
groups' scales.
"""

_scales, _encode, _decode = (
    operation.trusted  # type: ignore[union-attr]
    for operation in (
        groups.group_scales_into,
        groups.encode_groups_into,
        groups.decode_groups_into,
    )
)


def dynamiq(bits: int = DEFAULT_BITS) -> Codec:
    """Levels of 2 to 8 bits with a scale for each 16 elements.

    Payload: `bits` bits an element, with the scales.

    Each block of 256 elements has its own width, chosen so that the squared error of the array is
    smallest. Zeros stay zeros. A block with a value that is not finite decodes to NaN.

    Raises: ValueError unless `bits` is an integer from 3 to 8.
    """
    if type(bits) not in INTEGER_TYPES or bits not in BITS:
        raise ValueError(
            f"dynamiq: expected bits to be an integer from {BITS[0]} to {BITS[-1]}, got {bits!r}"
        )
    bits, name = int(bits), f"dynamiq:{bits}"

    def plane_count(blocks: int) -> int:
        return blocks * (bits * BLOCK // 8 - HEAD_BYTES) // groups.PLANE_BYTES

    def size(n: int) -> int:
        return block_count(n) * HEAD_BYTES + plane_count(block_count(n)) * groups.PLANE_BYTES

    def parts(payload: Payload, x: Array) -> tuple[Array, Array, Array, Array]:
        """Return views of the planes, tops, shares and widths in the payload of an array like x."""
        (buffer,), blocks = (
            opened(name, payload, (np.uint8, (size(x.size),)), into=x),
            block_count(x.size),
        )
        tops = plane_count(blocks) * groups.PLANE_BYTES
        shares = tops + 4 * blocks
        widths = buffer.size - blocks
        return (
            buffer[:tops].reshape(plane_count(blocks), groups.PLANE_BYTES),
            buffer[tops:shares].view(np.float32),
            buffer[shares:widths].reshape(blocks, groups.GROUPS),
            buffer[widths:],
        )

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array | None, state: State) -> tuple[Payload, State]:
        payload = (namespace(x).zeros(size(x.size), np.uint8),)
        planes, tops, shares, widths = parts(payload, x)
        _scales(tops, shares, x, memory)
        for start in range(0, len(tops), SPAN // BLOCK):
            span = slice(start, start + SPAN // BLOCK)
            widths[span] = _widths(tops[span], shares[span], plane_count(len(tops[span])))
        _encode(planes, tops, shares, widths, x if memory is None else memory, memory is not None)
        return payload, state

    def encode(x: Array, state: State) -> tuple[Payload, State]:
        return keep(x, None, state)

    def decode(payload: Payload, n: int) -> Array:
        return put(payload_library(payload).empty(n, np.float32), payload, 1.0)

    @takes(out="f32 n", writes="out")
    def put(out: Array, payload: Payload, weight: float) -> Array:
        return _decode(out, *parts(payload, out), weight, False)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        return _decode(acc, *parts(payload, acc), weight, True)

    coder = RowCoder(
        size,
        encode=partial(payload_launches.encode_group_rows, bits, GAINS),
        average=partial(payload_launches.average_rows, "groups", bits=bits),
        decode=partial(payload_launches.decode_rows, "groups", bits=bits),
    )
    codec = Codec(name, encode, decode, keep=keep, add=add, put=put, cut=SPAN)
    mark_row_coder(codec, coder)
    return codec


def _widths(tops: Array, shares: Array, planes: int) -> Array:
    """Return the blocks' widths, whose sum is at most `planes`.

    Each block that is not zero gets 2 bits, and each further bit goes where it lowers the squared
    error most; among equal gains to the lower bit, then to the first block.
    """
    xp = namespace(tops)
    used = tops > 0
    squares = xp.where(
        used, tops.astype(np.float64) ** 2 * (shares.astype(np.float64) ** 2).sum(1), 0.0
    )
    gains = xp.concatenate([gain * squares for gain in GAINS])
    spare = min(planes - 2 * int(used.sum()), gains.size)
    if not spare:
        return 2 * used
    least = xp.partition(gains, gains.size - spare)[gains.size - spare]
    above = gains > least
    ties = gains == least
    granted = above | (ties & (xp.cumsum(ties) <= spare - above.sum()))
    return (2 + granted.reshape(len(GAINS), -1).sum(0)) * used
