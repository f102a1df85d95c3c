"""The reducer of a wire format: one call of `Communicator.compressed_mean`."""

from __future__ import annotations

import functools
import itertools
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.base.layout import NodeLayout
from hpcai.common import log
from hpcai.common.arena import merge_slices
from hpcai.common.xp import Array
from hpcai.compress.codec import Codec
from hpcai.ops.blocks import BLOCK, block_count
from hpcai.ops.signature import takes
from hpcai.ops.wire import STOCHASTIC, record_bytes
from hpcai.reduce.reducers import by_node
from hpcai.reduce.reducers.combine import (
    NEGLIGIBLE_BYTES,
    by_gather,
    reduce_with_residual,
    zero_residual,
)
from hpcai.reduce.reducers.reducer import Reduced, Reducer, State, with_foreign_arrays


def flat_call(form: str, starts: Iterable[int], n: int) -> CompressedCall:
    """Return the all-reduce of n adjacent elements, in which arrays begin at `starts`."""
    bounds = sorted({0, n, *(int(start) for start in starts if 0 < start < n)})
    run = tuple((start, stop - start) for start, stop in itertools.pairwise(bounds))
    return CompressedCall(form, (run,))


def random_key(seed: int, step: int, rank: int) -> int:
    """Return the key of stochastic rounding."""
    return zlib.crc32(f"{seed} {step} {rank}".encode())


@functools.lru_cache(maxsize=1024)
def residual_slices(layout: NodeLayout, rank: int, call: CompressedCall) -> list[slice]:
    """Return the slices of the residual that a rank uses, in ascending order."""
    pieces = compressed.encoded_pieces(layout, rank, call).tolist()
    return merge_slices(slice(position, position + length) for _, _, position, length in pieces)


def warn_of_padding(layout: NodeLayout, call: CompressedCall) -> None:
    """Warn if a bucket's arrays are so short that their records outweigh their values."""
    records = sum(block_count(length) for run in call.runs for _, length in run)
    surplus = records * record_bytes(call.form) - 4 * sum(call.lengths)
    if len(layout.nodes) > 1 and surplus > NEGLIGIBLE_BYTES:
        log.warn(
            f"{call.form} sends more bytes than no compression, since it pads each array to "
            f"{BLOCK} elements; leave such short arrays uncompressed"
        )


def by_wire(form: str, codec: Codec | None, starts: Sequence[int], seed: int) -> Reducer:
    """Return the reducer of a wire format.

    Args:
        codec: of the same format. It serves a program's own collectives, which run no schedules.
            None if the format has no such codec.
        starts: where arrays begin in the flat array.
        seed: of stochastic rounding.
    State: the codec's; with stochastic rounding, the number of calls.
    """
    call_of = functools.lru_cache(functools.partial(flat_call, form, starts))

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Any, state: State) -> Reduced:
        return mean(x, None if form in STOCHASTIC else zero_residual(x), comm, state)

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Any, state: State) -> Reduced:
        if hasattr(comm, "compressed_mean"):
            # A residual from another layout has values where this rank encodes nothing.
            bounds = [by_node.EMPTY, *residual_slices(comm.layout, comm.rank, call_of(x.size))]
            for before, after in itertools.pairwise([*bounds, slice(x.size, None)]):
                gap = slice(before.stop, after.start)
                by_node.move_outside(residual[gap], by_node.EMPTY, x[gap])
        return mean(x, residual, comm, state)

    def mean(x: Array, residual: Array | None, comm: Any, state: State) -> Reduced:
        if not hasattr(comm, "compressed_mean"):
            if codec is None:
                raise TypeError(
                    f"{form}: expected a Communicator, got {type(comm).__name__}; use hpcai.init()"
                )
            residual = zero_residual(x) if residual is None else residual
            return reduce_with_residual(by_gather(codec), x, residual, comm, state)
        comm.compressed_mean(call_of(x.size), [x], residual, random_key(seed, state, comm.rank))
        return Reduced(x, residual, state + 1 if form in STOCHASTIC else state)

    vars(reduce)["call_of"] = call_of  # not a field of `Reducer`, since programs unpack that
    init = codec.init if codec else lambda x: 0
    return with_foreign_arrays(Reducer(form, init, reduce, keep))


def call_of_reducer(reducer: Reducer, n: int) -> CompressedCall | None:
    """Return what a reducer of `by_wire` calls for n elements; None for any other reducer."""
    call_of = getattr(reducer.reduce, "call_of", None)
    return None if call_of is None else call_of(n)
