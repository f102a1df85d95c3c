"""Variable-width quantization with a fixed average number of bits per element.

Blocks with large values get more bits than blocks with small values.

Source: Han, Vargaftik, Mitzenmacher & Ben Basat, arXiv:2602.08923, for the scales on two levels and
    the variable widths. Here each sender chooses its own widths, so ranks exchange no statistics
    first, and rounding is to nearest with error feedback.
"""

from __future__ import annotations

import numpy as np

from hpcai.common.xp import Array, namespace, on_any_gpu
from hpcai.compress.codec import Codec, Payload, State, check_payload, payload_library
from hpcai.ops import groups
from hpcai.ops.blocks import BLOCK, block_count
from hpcai.ops.gpu import payload_launches
from hpcai.ops.signature import INTEGER_TYPES, takes

BITS = range(3, 9)
DEFAULT_BITS = 5

SPAN = payload_launches.SPAN_BLOCKS * BLOCK
"""The number of elements that share one bit budget."""

HEAD_BYTES = 4 + groups.GROUPS + 1
"""The bytes of a block's header: its absmax, the scales of its groups, and its width."""

_ERRORS = [(2 ** (width - 1) - 1) ** -2.0 for width in range(2, 9)]
GAINS = tuple(np.subtract(_ERRORS[:-1], _ERRORS[1:]).tolist())
"""How much the 3rd to 8th bit each lower a block's squared error.

The unit is the sum of the squared scales of the block's groups.
"""

_scales = groups.group_scales_into.trusted  # type: ignore[attr-defined]
_encode = groups.encode_groups_into.trusted  # type: ignore[attr-defined]
_decode = groups.decode_groups_into.trusted  # type: ignore[attr-defined]


def dynamiq(bits: int = DEFAULT_BITS) -> Codec:
    """Quantize to levels of 2 to 8 bits, with a scale for each 16 elements.

    Payload: `bits` bits an element, with the scales.

    Each block of 256 elements has its own width, chosen so that the squared error of the array is
    smallest. Zeros stay zeros. A block with a value that is not finite decodes to NaN.

    Raises: ValueError unless `bits` is an integer from 3 to 8.
    """
    if type(bits) not in INTEGER_TYPES or bits not in BITS:
        raise ValueError(
            f"dynamiq: expected bits to be an integer from {BITS[0]} to {BITS[-1]}, got {bits!r}"
        )
    name = f"dynamiq:{bits}"
    bits = int(bits)

    def plane_count(blocks: int) -> int:
        return blocks * (bits * BLOCK // 8 - HEAD_BYTES) // groups.PLANE_BYTES

    def payload_size(n: int) -> int:
        blocks = block_count(n)
        return blocks * HEAD_BYTES + plane_count(blocks) * groups.PLANE_BYTES

    def payload_views(payload: Payload, x: Array) -> tuple[Array, Array, Array, Array]:
        """Return views of the bit planes, absmax, group scales and widths for an array like x."""
        (buffer,) = check_payload(name, payload, (np.uint8, (payload_size(x.size),)), into=x)
        blocks = block_count(x.size)
        absmax_start = plane_count(blocks) * groups.PLANE_BYTES
        scales_start = absmax_start + 4 * blocks
        widths_start = buffer.size - blocks
        return (
            buffer[:absmax_start].reshape(plane_count(blocks), groups.PLANE_BYTES),
            buffer[absmax_start:scales_start].view(np.float32),
            buffer[scales_start:widths_start].reshape(blocks, groups.GROUPS),
            buffer[widths_start:],
        )

    @takes(x="f32 n", memory="f32 n", writes="memory")
    def keep(x: Array, memory: Array | None, state: State) -> tuple[Payload, State]:
        """Encode x + memory, and leave the error in `memory`; with None, encode x alone."""
        payload = (namespace(x).zeros(payload_size(x.size), np.uint8),)
        planes, absmax, group_scales, widths = payload_views(payload, x)
        if namespace(x) is not np:
            payload_launches.encode_groups(payload[0], widths, bits, GAINS, x, memory)
            return payload, state
        _scales(absmax, group_scales, x, memory)
        for start in range(0, len(absmax), SPAN // BLOCK):
            span = slice(start, start + SPAN // BLOCK)
            plane_budget = plane_count(len(absmax[span]))
            widths[span] = _widths(absmax[span], group_scales[span], plane_budget)
        feedback = memory is not None
        source = x if memory is None else memory  # `_scales` has added x to the residual
        _encode(planes, absmax, group_scales, widths, source, feedback)
        return payload, state

    def encode(x: Array, state: State) -> tuple[Payload, State]:
        return keep(x, None, state)

    def decode(payload: Payload, n: int) -> Array:
        return put(payload_library(payload).empty(n, np.float32), payload, 1.0)

    def decode_into(out: Array, payload: Payload, weight: float, add: bool) -> Array:
        planes, absmax, group_scales, widths = payload_views(payload, out)
        if namespace(out) is np:
            return _decode(out, planes, absmax, group_scales, widths, weight, add)
        payload_launches.decode_groups(payload[0], widths, bits, out, weight, add)
        return out

    @takes(out="f32 n", writes="out")
    def put(out: Array, payload: Payload, weight: float) -> Array:
        return decode_into(out, payload, weight, add=False)

    @takes(acc="f32 n", writes="acc")
    def add(acc: Array, payload: Payload, weight: float) -> Array:
        return decode_into(acc, payload, weight, add=True)

    return on_any_gpu(Codec(name, encode, decode, keep=keep, add=add, put=put, cut=SPAN))


def _widths(absmax: Array, group_scales: Array, plane_budget: int) -> Array:
    """Return the blocks' widths, whose sum is at most `plane_budget`.

    A width is the bits of each element of a block.
    Each block that is not zero gets 2 bits, and each further bit goes where it lowers the squared
    error most; among equal gains to the lower bit, then to the first block.
    """
    is_nonzero = absmax > 0
    squared_scales = absmax.astype(np.float64) ** 2 * (group_scales.astype(np.float64) ** 2).sum(1)
    squared_scales = np.where(is_nonzero, squared_scales, 0.0)
    gains = np.concatenate([gain * squared_scales for gain in GAINS])
    spare_bits = min(plane_budget - 2 * int(is_nonzero.sum()), gains.size)
    if not spare_bits:
        return 2 * is_nonzero

    # Grant the `spare_bits` largest gains.
    kth = gains.size - spare_bits
    min_gain = np.partition(gains, kth)[kth]
    above = gains > min_gain
    ties = gains == min_gain
    granted_ties = ties & (np.cumsum(ties) <= spare_bits - above.sum())
    extra_bits = (above | granted_ties).reshape(len(GAINS), -1).sum(0)
    return (2 + extra_bits) * is_nonzero
