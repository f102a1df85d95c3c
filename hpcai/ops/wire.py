"""The wire formats of compressed collectives, and their kernels.

A block of 256 elements travels as a *record*: an f32 scale, and a level of a few bits for each
element. A block with a NaN or a magnitude of 2**127 or more decodes to NaN and keeps its residual.

A step works on *pieces* of arrays, in each of which the blocks begin anew. Its *terms* are records
of the same blocks in scratch memory. The functions here trust their arguments,
since the communicator has checked the call once for all its steps.

The codec objects of hpcai.compress run the same kernels on one array; see records.py.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.ops import native
from hpcai.ops.reference import wire as reference
from hpcai.ops.reference.wire import BITS, FORMATS, STOCHASTIC, record_bytes

__all__ = [
    "BITS",
    "FORMATS",
    "NUMBERS",
    "STOCHASTIC",
    "decode",
    "encode",
    "kernel_number",
    "record_bytes",
    "table",
]

# The numbers come from the compiled kernels, which may lack a format that was just added to
# FORMATS.
_BUILT = native.kernels().tables()["wire_formats"] if native.is_native() else FORMATS

NUMBERS = {name: number for number, name in enumerate(_BUILT)}
"""The kernels' number of each format."""


def kernel_number(form: str) -> int:
    """Return the kernels' number of a format. Raises: UsageError if they were built without it."""
    if form not in NUMBERS:
        raise UsageError(
            f"expected a wire format that has a kernel ({', '.join(NUMBERS)}), got {form!r}; "
            "add its kernel to kernels/include/hpcai/wire.hpp, and reinstall hpcai"
        )
    return NUMBERS[form]


def table(pieces: Array, terms: Sequence[int]) -> Array:
    """Return the operands of a step as one array of int64.

    One flat array serves the reference, C++ and CUDA alike, and a plan can keep it on a GPU.

    Args:
        pieces: for each, the number of its first record, its offset in x, its position in the
            residual, and its length.
        terms: their offsets in the scratch memory, in bytes.
    """
    return np.concatenate([[len(pieces), len(terms), *terms], pieces.ravel()], dtype=np.int64)


def encode(
    form: str, table: Array, scratch: Array, x: Array, residual: Array | None, out: Array, key: int
) -> None:
    """Write the records of x + residual + the terms to `out`, and their error to `residual`.

    One pass does all of it, since memory limits the speed: no partial sum is ever written.

    key: 32 bits, from which stochastic rounding derives its random numbers.
    """
    kernels = native.kernels()
    if kernels is None:
        reference.encode(form, table, scratch, x, residual, out, key)
        return
    addresses = map(native.address_or_null, (table, scratch, x, residual, out))
    kernels.encode_wire(kernel_number(form), *addresses, key)


def decode(form: str, table: Array, scratch: Array, x: Array, divisor: int) -> None:
    """Write the sum of one or two terms, divided by `divisor`, to x.

    One term is a complete sum; two are the records of two nodes that have exchanged them. Both
    nodes get the same bits, since the order of two terms does not matter.
    """
    kernels = native.kernels()
    if kernels is None:
        reference.decode(form, table, scratch, x, divisor)
        return
    kernels.decode_wire(kernel_number(form), *map(native.address, (table, scratch, x)), divisor)
