"""The lossless codec of f32 and bf16: a variable-length code for exponents; the rest is copied.

Every bit comes back, also of NaNs, -0 and subnormal numbers. Zeros are left out, and so are lower
halves that are 0 in a whole block, as in f32 that was widened from bf16. reference/lossless.py
describes the payload.
"""

from __future__ import annotations

from hpcai.common.integers import ceil_div
from hpcai.common.xp import DTYPES, Array
from hpcai.ops import native
from hpcai.ops.reference import lossless
from hpcai.ops.signature import takes

CODED_DTYPES = (DTYPES["f32"], DTYPES["bf16"])


def longest_payload(n: int, itemsize: int) -> int:
    """Return the maximum bytes of a payload of n elements: their own, plus one per block."""
    return n * itemsize + ceil_div(n, lossless.BLOCK)


@takes(
    payload="u8 k",
    x="A n",
    writes="payload",
    where={
        "A in CODED_DTYPES": "x of f32 or bf16",
        "k >= longest_payload(n, A.itemsize)": (
            "a payload of at least longest_payload(n, itemsize) bytes"
        ),
    },
)
def encode_lossless_into(payload: Array, x: Array) -> int:
    """Encode the host array x into the start of `payload`, and return the number of bytes."""
    kernels = native.kernels()
    if kernels is None:
        return lossless.encode_lossless_into(payload, x)
    return kernels.encode_lossless(native.address(payload), native.address(x), x.size, x.itemsize)


@takes(out="f32|bf16 n", payload="u8 k", writes="out")
def decode_lossless_into(out: Array, payload: Array) -> Array:
    """Write the decoded payload to the host array out. Returns out.

    Raises: ValueError if it is not a payload of n elements.
    """
    kernels = native.kernels()
    if kernels is None:
        valid = lossless.decode_lossless_into(out, payload)
    else:
        valid = kernels.decode_lossless(
            native.address(out), native.address(payload), payload.size, out.size, out.itemsize
        )
    if not valid:
        raise ValueError(
            f"expected the lossless payload of {out.dtype}[{out.size}], got {payload.size} other "
            "bytes"
        )
    return out
