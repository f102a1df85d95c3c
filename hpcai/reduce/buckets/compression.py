"""Builds a reducer for each bucket of a flat gradient.

A *bucket* is a slice of the gradient that is averaged at once. A *slot* is one array's place in the
gradient. A *part* is a sequence of neighboring slots with the same codec.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby
from math import prod
from typing import NamedTuple

from hpcai.common.arena import BUCKET_BYTES as BUCKET_BYTES
from hpcai.common.arena import Layout, Slot
from hpcai.compress.codec import Codec
from hpcai.ops.wire import BITS
from hpcai.reduce.buckets.bucket import BucketPart, BucketReducer
from hpcai.reduce.reducers.codec_table import WITHOUT_RESIDUAL, by_name, reducer_of

MIN_ELEMENTS = 4096
"""By default fewer elements than this are not compressed, since only latency matters for them."""

FOR_SHARDS = {
    **{name: name for name in ("none", "bf16", "fp16", "fp8", "fp8sr", "int8sr", "int4sr")},
    "int8": "int8sr",
    "int4": "int4sr",
}
"""What a codec becomes if gradients are sharded, where a residual would take the saved memory.

Without a residual, rounding to the nearest integer would lose small values for good. Stochastic
rounding has no bias, so it takes that place.
"""


class BucketCompression(NamedTuple):
    """How buckets are compressed.

    Attributes:
        codec_of: maps an array's name to a name that --compress accepts, or to the user's codec.
        min_elements: parts of a bucket with fewer elements are not compressed.
        warmup_steps: the number of first steps that are not compressed.
        error_feedback: whether residuals are added to the next gradient.
        seed: the seed of the codecs' random choices.
        is_sharded: whether a rank needs only its chunk of each bucket's mean.
    """

    codec_of: Callable[[str], str | Codec]
    min_elements: int = MIN_ELEMENTS
    warmup_steps: int = 0
    error_feedback: bool = True
    seed: int = 0
    is_sharded: bool = False


def bucket_reducers(
    compression: BucketCompression, layout: Layout, buckets: Sequence[slice], ranks: int
) -> list[BucketReducer]:
    """Return a reducer for each bucket of the layout, for this number of ranks.

    Each bucket has its own residuals and state, since buckets are reduced at different times.
    """
    return [_bucket_reducer(compression, layout, bucket, ranks) for bucket in buckets]


def _bucket_reducer(
    compression: BucketCompression, layout: Layout, bucket: slice, ranks: int
) -> BucketReducer:
    """Return one bucket's reducer, in which neighboring arrays with the same codec form a part."""
    slots = [
        slot for slot in layout.slots if bucket.start <= slot.start and slot.stop <= bucket.stop
    ]
    codecs = {slot: compression.codec_of(slot.name) for slot in slots}
    # Only sharded gradients take a reduce-scatter, which is what exempt slots make possible.
    exempt = _exempt_slots(codecs) if compression.is_sharded else []
    groups = [(codec, list(members)) for codec, members in groupby(slots, codecs.__getitem__)]
    # One part for the whole bucket, since only then can it take a reduce-scatter.
    if exempt:
        groups = [(next(codec for codec, _ in groups if codec != "none"), slots)]
    # A part ends where the next begins, so the parts also cover the padding between arrays.
    bounds = [members[0].start for _, members in groups] + [bucket.stop]
    parts = []
    for (codec, members), start, stop in zip(groups, bounds, bounds[1:], strict=False):
        if isinstance(codec, Codec):
            reducer = reducer_of(codec, ranks)
        else:
            # PowerSGD needs the shapes, and a wire format begins a new block at each array. The
            # reducer gets no error feedback, since the part keeps the residual itself.
            places = [(slot.start - start, slot.shape) for slot in members]
            reducer = by_name(codec, ranks, places=places, seed=compression.seed, feedback=False)
        # An exact mean drops nothing, and stochastic rounding has no bias to correct.
        feedback = compression.error_feedback and codec not in WITHOUT_RESIDUAL
        where = slice(start - bucket.start, stop - bucket.start)
        parts.append(BucketPart(where, reducer, feedback))
    return BucketReducer(
        parts,
        compression.min_elements,
        compression.warmup_steps,
        compression.seed,
        [slot.name for slot in slots],
        compression.is_sharded,
        [slice(slot.start - bucket.start, slot.stop - bucket.start) for slot in exempt],
    )


def _exempt_slots(codecs: dict[Slot, str | Codec]) -> list[Slot]:
    """Return the arrays without a codec, if the others have one wire format and most elements.

    A bucket of several parts takes all-reduces, which send twice the bytes of a reduce-scatter.
    If the exact arrays are few, it is cheaper to scatter the whole bucket and send them again.
    """
    exempt = [slot for slot, codec in codecs.items() if codec == "none"]
    others = set(map(str, codecs.values())) - {"none"}
    # Scattering all n elements sends n, and an all-reduce of the n - e coded ones 2 (n - e). The e
    # exact ones take an all-reduce either way, so the break-even point is e = n / 2.
    are_few = 2 * sum(prod(slot.shape) for slot in exempt) < sum(
        prod(slot.shape) for slot in codecs
    )
    # One reduce-scatter has one codec, and only wire formats have a reduce-scatter.
    return exempt if are_few and len(others) == 1 and others <= BITS.keys() else []
