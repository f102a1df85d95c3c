"""One array in a wire format (wire.py), outside of a schedule, on a CPU or a GPU.

The functions trust their arguments, which the codecs of hpcai.compress have checked.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai import ops
from hpcai.common.xp import Array, namespace
from hpcai.ops import native, wire
from hpcai.ops.blocks import block_count
from hpcai.ops.gpu import payload_launches


def nbytes(form: str, n: int) -> int:
    """Return the bytes of the records of n elements."""
    return block_count(n) * wire.record_bytes(form)


def encode(form: str, x: Array, residual: Array | None, key: int) -> Array:
    """Return the records of x + residual as bytes, and write their error to `residual`.

    x and `residual` are flat f32, both in the host's memory or both on the current GPU.
    """
    xp = namespace(x)
    records: Array = xp.empty(nbytes(form, x.size), np.uint8)
    if xp is np:
        wire.encode(form, _table_of_array(x, terms=[]), records, x, residual, records, key)
    else:
        payload_launches.encode_records(form, records, x, residual, key)
    return records


def decode(form: str, records: Array, out: Array, weight: float, add: bool) -> Array:
    """Write weight * the values of `encode`'s records to `out`, or add it. Returns out."""
    xp = namespace(out)
    if xp is np and native.is_native():
        arrays = native.address(records), native.address(out), out.size
        native.kernels().decode_weighted(wire.kernel_number(form), *arrays, weight, add)
        return out
    values = xp.empty_like(out) if add else out
    if xp is np:
        wire.decode(form, _table_of_array(out, terms=[0]), records, values, 1)
    else:
        payload_launches.decode_records(form, records, values)
    # Unlike cupy's arithmetic, these operations keep subnormal numbers, as a CPU does.
    if weight != 1:
        ops.scale_into.trusted(values, values, float(weight))
    if add:
        ops.fold_into.trusted(out, values, "sum")
    return out


def _table_of_array(x: Array, terms: Sequence[int]) -> Array:
    """Return the table of a step whose only piece is x. A piece must not be empty."""
    pieces = [[0, 0, 0, x.size]] if x.size else []
    return wire.table(np.array(pieces, np.int64), terms)
