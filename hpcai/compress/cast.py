"""16-bit floats: half the bytes of f32, rounded to nearest even."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.common.xp import bfloat16
from hpcai.compress.blockwise import blockwise
from hpcai.compress.codec import Codec, stateless


def bf16() -> Codec:
    """Round to bfloat16: 8 significant bits, for magnitudes below 2^127.

    Payload: 516 bytes a block of 256 elements. Error at most 2^-8 of each value, or 2^-134 if that
    is more.
    """
    # Its records need no scale, so they can be added as bf16 (`stored_scale` in wire.hpp).
    return _half("bf16", bfloat16)._replace(summable=True)


def fp16() -> Codec:
    """Round to IEEE half precision: 11 significant bits, scaled so that 1e5 does not overflow.

    Payload: 516 bytes a block of 256 elements. Error at most 2^-11 of each value, or 2^-39 of the
    block's largest magnitude if that is more.
    """
    return _half("fp16", np.uint8)


def _half(form: str, dtype: Any) -> Codec:
    # A stored state loads only into one of the same type, and these codecs store None.
    return blockwise(form, stochastic=False, seed=0, dtype=dtype)._replace(init=stateless)
