"""Block-wise quantization to 8 or 4 bits, with a scale for each block of 256 elements.

Sources: Dettmers, arXiv:1511.04561 (8-bit blocks); Alistarh et al., arXiv:1610.02132 (stochastic
    rounding); Micikevicius et al., arXiv:2209.05433 (fp8-e4m3).
"""

from __future__ import annotations

from hpcai.compress.blockwise import blockwise
from hpcai.compress.codec import Codec


def int8(stochastic: bool = False, seed: int = 0) -> Codec:
    """Quantize to the levels -127..127.

    Payload: 260 bytes a block of 256 elements. Error at most 1/254 of a block's largest magnitude.

    Args:
        stochastic: round up or down at random, so that the expected value is exact and the error
            at most 1/127. Otherwise round to nearest.
        seed: the seed for stochastic rounding.
    """
    return blockwise("int8", stochastic, seed)


def int4(stochastic: bool = False, seed: int = 0) -> Codec:
    """Quantize to the levels -7..7.

    Payload: 132 bytes a block of 256 elements. Error at most 1/14 of a block's largest magnitude,
        or 1/7 with stochastic rounding.
    """
    return blockwise("int4", stochastic, seed)


def fp8(stochastic: bool = False, seed: int = 0) -> Codec:
    """Quantize to fp8-e4m3, scaled so that a block's largest magnitude is 448.

    Payload as int8. Error at most 1/16 of each value, or 2^-18 of the block's largest magnitude
    if that is more. Stochastic rounding doubles both.
    """
    return blockwise("fp8", stochastic, seed)
