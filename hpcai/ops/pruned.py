"""Products with matrices that are mostly zero. C++ kernels run them, else numpy."""

from __future__ import annotations

import numpy as np

from hpcai.core.xp import Array, namespace
from hpcai.ops import native, pruned_reference
from hpcai.ops.signature import takes

STRIP = pruned_reference.STRIP
pack_pruned = pruned_reference.pack_pruned


@takes(
    out="f32 m n",
    x="f32 m k",
    ends="i64 strips <steps+1",
    starts="i32 steps <k-7",
    places="i32 steps",
    values="f32 steps 8",
    bias="f32 n",
    writes="out",
    where={"k >= 8 and strips == -(-n // STRIP)": "at least 8 inputs, and an end for each 8 columns"},
)
def pruned_product_into(
    out: Array, x: Array, ends: Array, starts: Array, places: Array, values: Array, bias: Array | None = None
) -> Array:
    """out = x weight + bias, the weight as `pack_pruned` returns it. Returns out. Cost: follows the weights that are not zero."""
    if namespace(x) is not np:
        raise TypeError("verbs of pruned models want arrays of numpy, got some on a device; pass cupy.asnumpy of them")
    if not native.is_native():
        return pruned_reference.pruned_product_into(out, x, ends, starts, places, values, bias)
    given = *map(native.address, (out, x, ends, starts, places, values)), 0 if bias is None else native.address(bias)
    native.kernels().pruned_product(*given, *out.shape, x.shape[1])
    return out
