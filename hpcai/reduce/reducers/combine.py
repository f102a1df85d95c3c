"""Reducers made of a codec and a collective, and error feedback for any reducer.

The names describe the composition: `error_feedback(by_gather(top_k(0.01)))`.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import schedule
from hpcai.comm.base.layout import NodeLayout
from hpcai.comm.base.levels import has_two_levels, layout_of, levels_of
from hpcai.comm.base.protocols import Collectives
from hpcai.common import log
from hpcai.common.integers import round_up
from hpcai.common.xp import Array, namespace
from hpcai.compress.codec import Codec, Payload, add_decoded, encode_with_feedback, payload_bytes
from hpcai.ops import blocks
from hpcai.ops.signature import takes
from hpcai.reduce.reducers import by_node
from hpcai.reduce.reducers.lengths import with_length_check
from hpcai.reduce.reducers.reducer import (
    Reduced,
    Reducer,
    State,
    chunks_of,
    with_chunks,
    with_foreign_arrays,
)

PART = 1 << 18
"""Elements that `by_gather` encodes and sends at a time: 1 MiB of f32, which stays in the cache."""

PIECE = 1 << 18
"""Elements that `by_scatter` sends of a chunk at a time.

With shorter pieces int4 was slower than with whole chunks.
"""

MAX_GATHER_RANKS = 2
"""Up to this many ranks or nodes, gathering payloads sends no more bytes than scattering them."""

NEGLIGIBLE_BYTES = 4096
"""A reducer does not warn of a surplus up to this size, such as the padding of a short array."""

ALLREDUCE_PASSES = 2
"""An uncompressed all-reduce moves its array twice: in a reduce-scatter and in an all-gather."""

PayloadLayout = list[tuple[np.dtype, tuple[int, ...], int]]
"""Dtype, shape and bytes of each array of a payload."""


def exact() -> Reducer:
    """Return the plain all-reduce as a reducer. Cost: 8(P-1)/P bytes an element sent per rank."""

    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        comm.allreduce(x, "mean")
        return Reduced(x, None, state)

    return Reducer("none", lambda x: None, reduce)


def by_sum(codec: Codec) -> Reducer:
    """Return a reducer that sums payloads in an all-reduce and decodes the sum.

    Integers and bools are summed exactly, in a wider dtype whenever their own might overflow.

    Raises: ValueError if the codec is not summable.
    Cost: 2(P-1)/P payloads sent per rank; for integers also a short all-reduce.
    """
    if not codec.summable:
        raise ValueError(
            f"the payloads of {codec.name} cannot be summed; use by_gather, by_scatter or by_name"
        )

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        payload, state = codec.encode(x, state)
        residual = x - codec.decode(payload, x.size)
        if payload[0].dtype.kind in "biu":
            return Reduced(_average_integers(codec, x, payload, comm), residual, state)
        comm.allreduce(payload[0], "mean")
        return Reduced(codec.decode(payload, x.size), residual, state)

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        """Average x + residual into x, and leave this rank's encoding error in `residual`."""
        payload, state = encode_with_feedback(codec, x, residual, state)
        if payload[0].dtype.kind in "biu":
            return Reduced(_average_integers(codec, x, payload, comm), residual, state)
        comm.allreduce(payload[0], "mean")
        x[:] = 0  # `add_decoded` accumulates
        return Reduced(add_decoded(codec, x, payload, 1.0), residual, state)

    return with_length_check(Reducer(codec.name, codec.init, reduce, keep))


def _average_integers(codec: Codec, x: Array, payload: Payload, comm: Collectives) -> Array:
    """Write the mean of all ranks' summable integer payloads to x, and return x. Collective.

    A mean of integers would truncate, so the sum is decoded and then divided. A codec may only know
    its own dtype, so a sum that exceeds it is decoded digit by digit.
    """
    levels, *shared = payload
    xp = namespace(levels)
    largest = max(float(levels.max()), -float(levels.min())) if levels.size else 0.0
    bound = np.array([largest])
    comm.allreduce(bound, "sum")
    total = levels.astype(_sum_dtype(levels, int(bound[0])), order="C")
    comm.allreduce(total, "sum")

    def decode(digits: Array) -> Array:
        return codec.decode((digits.astype(levels.dtype), *shared), x.size)

    offset = decode(xp.zeros_like(levels)).copy()  # of a zero point, which must count only once
    x[:] = offset
    base = 2 if levels.dtype == bool else np.iinfo(levels.dtype).max + 1
    weight = 1.0 / comm.size
    while bound >= base:
        divisor = total.dtype.type(base)
        digits = xp.fmod(total, divisor)
        x += np.float32(weight) * (decode(digits) - offset)
        total = (total - digits) // divisor
        bound //= base
        weight *= base
    x += np.float32(weight) * (decode(total) - offset)
    return x


def _sum_dtype(levels: Array, bound: int) -> np.dtype:
    """Return the narrowest dtype, no narrower than that of `levels`, for sums up to `bound`."""
    if namespace(levels) is not np:
        names = ["i4", "i8"]  # GPUs reduce no other integers
    elif levels.dtype.kind == "i":
        names = ["i1", "i2", "i4", "i8"]
    else:
        names = ["u1", "u2", "u4", "u8"]
    for name in names:
        dtype = np.dtype(name)
        if dtype.itemsize >= levels.itemsize and bound <= np.iinfo(dtype).max:
            return dtype
    return np.dtype(np.float64)  # rounds far less than the mean's f32


def by_gather(codec: Codec) -> Reducer:
    """Return a reducer in which every rank gathers all payloads and adds them in rank order.

    It suits few ranks, and payloads whose sum needs as many bytes as all of them together. If the
    codec can cut arrays, they are sent in parts of 1 MiB, which stay in the cache. A GPU sends one
    part, unless the codec has a state.

    On N nodes with several ranks, the ranks of a node first sum their arrays exactly, and the nodes
    gather the payloads of these sums. A node's ranks share the encoding if the codec can cut
    arrays; otherwise its first rank encodes the whole sum. A UserWarning says if more bytes leave a
    node than without compression.

    Cost: P-1 payloads sent per rank; on several nodes, N-1 payloads per node.
    """

    def chunks(layout: NodeLayout, n: int) -> dict[int, slice]:
        return by_node.rail_chunks(layout, n, codec.cut)

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        residual = np.empty_like(x) if levels_of(comm) is None else zero_residual(x)
        return gather(x, residual, comm, state, feedback=False)

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        return gather(x, residual, comm, state, feedback=True)

    def gather(
        x: Array, residual: Array, comm: Collectives, state: State, feedback: bool
    ) -> Reduced:
        """Replace x by its mean over ranks, and `residual` by the encoding error. Collective.

        With `feedback`, the old residual is added to x first. If ranks are grouped into nodes, each
        node sums exactly, and only the exchange between nodes is compressed.
        """
        levels = levels_of(comm)
        if levels is None:
            exchanged = _gather(codec, x, residual, comm, state, feedback)
            return _finish(codec, x, residual, comm, state, exchanged)

        def along_rail(chunk: slice) -> _Exchanged:
            """Average one chunk of the node's sum with the same local rank of the other nodes."""
            own = by_node.residual_of(chunk, residual)
            return _gather(codec, x[chunk], own, levels.rail, state, feedback)

        rail_chunks = chunks(layout_of(comm), x.size)
        local_chunk = by_node.local_chunk(rail_chunks, levels.node.rank)
        residuals = [(residual, local_chunk, 1)] if feedback else []  # (array, chunk, weight)
        by_node.prepare(x, comm, residuals)
        rail_exchange = by_node.reduce_by_node(x, residual, levels, rail_chunks, along_rail)
        return _finish(codec, x, residual, comm, state, rail_exchange)

    reducer = with_length_check(Reducer(codec.name, codec.init, reduce, keep))
    return with_chunks(reducer, chunks, functools.partial(gather, feedback=True))


class ScatterState(NamedTuple):
    """The state of `by_scatter`.

    Attributes:
        first: the codec's state for encoding this rank's array.
        second: the codec's state for encoding the mean of the chunk that this rank owns.
        owed: the residual of that second encoding, (n,) f32, in units of the mean. It is zero
            outside of the owned chunk (see `owner_chunk`). It is also called the owner's residual.
            A bucket on a GPU holds only that chunk.

    Saved states hold these field names, so they cannot change.
    """

    first: State
    second: State
    owed: Array


def by_scatter(codec: Codec) -> Reducer:
    """Return a reducer in which each rank owns a chunk of the array.

    The owner decodes that chunk from all ranks, averages in f32, encodes the mean and sends it to
    all ranks.

    With error feedback, the owner keeps the residual of the second encoding and adds it to its next
    mean. In the owner's gradient that residual would count P times and be encoded once more. If the
    codec can cut arrays, chunks are exchanged in pieces that stay in the cache. A GPU sends whole
    chunks, unless the codec has a state.

    On N nodes with several ranks, the ranks of a node first sum their arrays exactly and share the
    encoding of the sum, and the nodes own the chunks. Two such nodes gather their payloads instead:
    that sends the same bytes, and encodes only once. A UserWarning says if more bytes leave a node
    than without compression.

    Cost: 2(P-1)/P payloads sent per rank; on several nodes, 2(N-1)/N payloads per node.

    Source: the two errors of Tang et al., arXiv:1905.05957.
    """

    def init(x: Array) -> State:
        return ScatterState(codec.init(x), codec.init(x), zero_residual(x))

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        """Average x without error feedback; the residual holds the errors of both encodings."""
        residual = zero_residual(x)
        owner_residual = zero_residual(x)
        reduced = scatter(x, residual, comm, state._replace(owed=owner_residual), feedback=False)
        chunk = owner_chunk(layout_of(comm), x.size, comm.rank)
        # The owner's error is one of the mean, so it counts P times as one rank's residual.
        residual[chunk] += np.float32(comm.size) * owner_residual[chunk]
        return Reduced(x, residual, reduced.state._replace(owed=state.owed))

    @takes(x="f32 n", residual="f32 n", writes="x residual")
    def keep(x: Array, residual: Array, comm: Collectives, state: State) -> Reduced:
        return scatter(x, residual, comm, state, feedback=True)

    def scatter(
        x: Array, residual: Array, comm: Collectives, state: ScatterState, feedback: bool
    ) -> Reduced:
        """Replace x by the mean of x + residual over ranks, and update the residuals. Collective.

        If ranks are grouped into nodes, each node sums exactly, and only the exchange between nodes
        is compressed. `feedback` is False if the residuals are known to be zero.
        """
        levels = levels_of(comm)
        if levels is None:
            owed = by_node.residual_of(owned_chunk(x.size, comm.size, comm.rank), state.owed)
            exchanged = _scatter(codec, x, residual, comm, state, owed)
            return _finish(codec, x, residual, comm, state, exchanged)

        def along_rail(chunk: slice) -> _Exchanged:
            """Average one chunk of the node's sum with the same local rank of the other nodes."""
            operands = codec, x[chunk], by_node.residual_of(chunk, residual), levels.rail
            if levels.nodes <= MAX_GATHER_RANKS:
                # Gathering encodes only once, so only the sender's codec state advances.
                sender_state, surplus_bytes = _gather(*operands, state.first, feedback=True)
                return _Exchanged(state._replace(first=sender_state), surplus_bytes)
            return _scatter(*operands, state, by_node.residual_of(owned, state.owed))

        layout = layout_of(comm)
        owned = owner_chunk(layout, x.size, comm.rank)
        rail_chunks = by_node.rail_chunks(layout, x.size)
        residuals = [  # (array, the chunk that this rank keeps, its weight in x)
            (residual, by_node.local_chunk(rail_chunks, levels.node.rank), 1),
            (state.owed, owned, comm.size),
        ]
        by_node.prepare(x, comm, residuals if feedback else [])
        rail_exchange = by_node.reduce_by_node(x, residual, levels, rail_chunks, along_rail)
        return _finish(codec, x, residual, comm, state, rail_exchange)

    reducer = with_length_check(Reducer(codec.name, init, reduce, keep))
    return with_chunks(reducer, by_node.rail_chunks, functools.partial(scatter, feedback=True))


class _Exchanged(NamedTuple):
    """The result of `_gather` and `_scatter`.

    Attributes:
        state: the next state.
        surplus_bytes: the bytes that their collectives moved, minus those of an uncompressed
            all-reduce; negative if compression saves bytes.
    """

    state: State
    surplus_bytes: int


def _encode_without_feedback(
    codec: Codec, x: Array, residual: Array, state: State
) -> tuple[Payload, State]:
    """Encode x alone, and overwrite `residual` with the error."""
    payload, state = codec.encode(x, state)
    if namespace(x) is np:
        np.subtract(x, codec.decode(payload, x.size), out=residual)
    else:  # cupy's subtraction would flush subnormal errors to zero
        residual[:] = x
        add_decoded(codec, residual, payload, -1.0)
    return payload, state


def _cut_for(codec: Codec, x: Array, state: State) -> int:
    """Return the granularity at which x is split to fit a CPU's cache, or 0 for no split.

    GPU arrays are not split, unless the codec has a state, which may count the pieces.
    """
    return codec.cut if namespace(x) is np or state is not None else 0


def _gather(
    codec: Codec, x: Array, residual: Array, comm: Collectives, state: State, feedback: bool
) -> _Exchanged:
    """Replace x by the mean of all ranks' payloads, in parts that stay in the cache. Collective.

    `residual` gets the encoding error. With `feedback`, its old values are added to x first.
    """
    encode = encode_with_feedback if feedback else _encode_without_feedback
    nbytes = 0
    for part in gather_parts(x.size, _cut_for(codec, x, state)):
        payload, state = encode(codec, x[part], residual[part], state)
        layout = _payload_layout(payload)
        rows = _empty_rows(x, comm.size, payload_bytes(payload))
        _pack_into(rows[comm.rank], payload)
        comm.allgather(rows)
        _decode_mean(codec, x[part], [_unpack(row, layout) for row in rows])
        nbytes += rows.nbytes
    return _Exchanged(state, surplus_bytes=nbytes - ALLREDUCE_PASSES * x.nbytes)


def _scatter(
    codec: Codec, x: Array, residual: Array, comm: Collectives, state: ScatterState, owed: Array
) -> _Exchanged:
    """Replace x by the mean of x + residual over all ranks, each of which averages one chunk.

    Values are encoded twice: by the sender, for the all-to-all, and as a mean by the chunk's owner,
    for the all-gather. Each encoding has its own codec state and its own residual. Collective.

    owed: the part of `state.owed` for the chunk that this rank owns.
    """
    sender_state, owner_state, _ = state
    nbytes = 0
    for pieces in scatter_rounds(x.size, comm.size, _cut_for(codec, x, sender_state)):
        # 1. Send each owner its piece.
        payloads = []
        for piece in pieces:
            payload, sender_state = encode_with_feedback(
                codec, x[piece], residual[piece], sender_state
            )
            payloads.append(payload)
        layouts = [_payload_layout(payload) for payload in payloads]
        rows = _empty_rows(x, comm.size, max(map(payload_bytes, payloads)))
        for row, payload in zip(rows, payloads, strict=True):
            _pack_into(row, payload)
        comm.alltoall(rows)

        # 2. Average this rank's piece.
        owned = pieces[comm.rank]
        _decode_mean(codec, x[owned], [_unpack(row, layouts[comm.rank]) for row in rows])
        length = owned.stop - owned.start
        payload, owner_state = encode_with_feedback(codec, x[owned], owed[:length], owner_state)
        owed = owed[length:]

        # 3. Gather the means.
        _pack_into(rows[comm.rank], payload)
        comm.allgather(rows)
        for piece, row, layout in zip(pieces, rows, layouts, strict=True):
            decode_into(x[piece], codec, _unpack(row, layout))
        nbytes += 2 * rows.nbytes  # the all-to-all and the all-gather
    next_state = ScatterState(sender_state, owner_state, state.owed)
    return _Exchanged(next_state, surplus_bytes=nbytes - ALLREDUCE_PASSES * x.nbytes)


def _finish(
    codec: Codec,
    x: Array,
    residual: Array,
    comm: Collectives,
    state: State,
    exchanged: _Exchanged | None,
) -> Reduced:
    """Return the result of a reduction, and warn on rank 0 if compression increased the traffic.

    `exchanged` is None on a rank that encoded nothing, and so keeps `state`.
    """
    if exchanged is None:
        return Reduced(x, residual, state)
    if comm.rank == 0 and exchanged.surplus_bytes > NEGLIGIBLE_BYTES:
        nodes = len(layout_of(comm).nodes)
        if nodes > 1:
            _warn_of_surplus(codec.name, nodes)
    return Reduced(x, residual, exchanged.state)


@functools.cache
def _warn_of_surplus(codec_name: str, nodes: int) -> None:
    """Warn once in a process, not for each array."""
    log.warn(
        f"{codec_name} sends more bytes between {nodes} nodes than no compression; take a lower "
        "ratio, a codec such as int8, or larger buckets, and leave short arrays uncompressed"
    )


class ErrorFeedbackState(NamedTuple):
    """The state of `error_feedback`.

    Attributes:
        memory: this rank's residual, (n,) f32.
        inner: the state of the wrapped reducer.
    """

    memory: Array
    inner: State


def error_feedback(reducer: Reducer) -> Reducer:
    """Return a reducer that adds each array's residual to the next, so that nothing is lost.

    State: ErrorFeedbackState.

    Source: Seide et al., Interspeech 2014; Karimireddy et al., arXiv:1901.09847.
    """

    def init(x: Array) -> State:
        return ErrorFeedbackState(zero_residual(x), reducer.init(x))

    @takes(x="f32 n", writes="x")
    def reduce(x: Array, comm: Collectives, state: State) -> Reduced:
        residual, inner = state
        mean, _, inner = reduce_with_residual(reducer, x, residual, comm, inner)
        return Reduced(mean, residual, ErrorFeedbackState(residual, inner))

    wrapper = with_foreign_arrays(Reducer(f"{reducer.name}, error feedback", init, reduce))
    return with_chunks(wrapper, chunks_of(reducer))


def zero_residual(x: Array) -> Array:
    """Return zeros like x.

    Unlike with `zeros_like`, a host's unwritten pages, as of other rails' chunks, take no memory.
    """
    return namespace(x).zeros(x.shape, x.dtype)


def reduce_with_residual(
    reducer: Reducer, x: Array, residual: Array, comm: Collectives, state: State
) -> Reduced:
    """Reduce x + residual, and write the new residual to `residual`: one step of error feedback.

    Collective.
    """
    if reducer.keep is not None:
        return reducer.keep(x, residual, comm, state)
    x += residual
    reduced = reducer.reduce(x, comm, state)
    residual[:] = 0 if reduced.residual is None else reduced.residual
    return Reduced(reduced.mean, residual, reduced.state)


def total_residual(state: ErrorFeedbackState, comm: Collectives) -> Array:
    """Return this rank's residual plus P times its residual as the owner of a chunk, (n,) f32.

    The mean of the result over ranks is the part of the gradient that the means so far have not
    delivered.
    """
    total = state.memory.copy()
    if isinstance(state.inner, ScatterState):
        total += np.float32(comm.size) * state.inner.owed
    return total


def decode_into(x: Array, codec: Codec, payload: Payload) -> None:
    """Write the decoded payload to x."""
    if codec.put is not None:
        codec.put(x, payload, 1.0)
    else:
        x[:] = codec.decode(payload, x.size)


def _decode_mean(codec: Codec, x: Array, payloads: list[Payload]) -> None:
    """Write the mean of the decoded payloads to x."""
    weight = 1.0 / len(payloads)
    if codec.put is None:
        x[:] = 0
    else:
        codec.put(x, payloads[0], weight)
        payloads = payloads[1:]
    for payload in payloads:
        add_decoded(codec, x, payload, weight)


def gather_parts(n: int, cut: int) -> list[slice]:
    """Return the parts into which `by_gather` splits n elements.

    A part has at most PART elements and ends at a multiple of `cut`. If `cut` is 0, there is one.
    """
    step = max(cut, PART // cut * cut) if cut else max(1, n)
    return [slice(start, min(n, start + step)) for start in range(0, max(1, n), step)]


def owned_chunk(n: int, ranks: int, rank: int) -> slice:
    """Return the chunk of n elements that `rank` owns in `by_scatter`.

    Chunks end at block boundaries, so that they have the same scales as the whole array.
    """
    owned_blocks = schedule.split(blocks.block_count(n), ranks, rank)
    start = min(n, owned_blocks.start * blocks.BLOCK)
    stop = min(n, owned_blocks.stop * blocks.BLOCK)
    return slice(start, stop)


def owner_chunk(layout: NodeLayout, n: int, rank: int) -> slice:
    """Return the elements whose mean `rank` encodes in `by_scatter`, on any layout.

    The slice is empty on two nodes with several ranks, which gather and encode no mean.
    """
    if not has_two_levels(layout):
        return owned_chunk(n, layout.size, rank)
    if len(layout.nodes) <= MAX_GATHER_RANKS:
        return by_node.EMPTY
    node, local_rank = layout.locate(rank)
    rail_chunk = by_node.local_chunk(by_node.rail_chunks(layout, n), local_rank)
    owned = owned_chunk(rail_chunk.stop - rail_chunk.start, len(layout.nodes), node)
    return slice(rail_chunk.start + owned.start, rail_chunk.start + owned.stop)


def scatter_rounds(n: int, ranks: int, cut: int) -> list[list[slice]]:
    """Return the rounds in which `by_scatter` sends n elements.

    A round has one piece of every rank's chunk: at most PIECE elements, cut at multiples of `cut`.
    If `cut` is 0, there is one round of whole chunks.
    """
    chunks = [owned_chunk(n, ranks, rank) for rank in range(ranks)]
    longest = max(chunk.stop - chunk.start for chunk in chunks)
    step = max(cut, PIECE // cut * cut) if cut else max(1, longest)
    rounds = []
    for offset in range(0, max(1, longest), step):
        pieces = []
        for chunk in chunks:
            start = chunk.start + offset
            pieces.append(slice(min(chunk.stop, start), min(chunk.stop, start + step)))
        rounds.append(pieces)
    return rounds


def _pack_into(row: Array, payload: Payload) -> None:
    """Copy the bytes of a payload's arrays into a uint8 row, one after the other."""
    offset = 0
    for part in payload:
        row[offset : offset + part.nbytes] = part.reshape(-1).view(np.uint8)
        offset += part.nbytes


def _payload_layout(payload: Payload) -> PayloadLayout:
    return [(part.dtype, part.shape, part.nbytes) for part in payload]


def _unpack(row: Array, layout: PayloadLayout) -> Payload:
    """Return the payload that `_pack_into` wrote to a uint8 row, as views where possible."""
    parts = []
    offset = 0
    for dtype, shape, nbytes in layout:
        raw = row[offset : offset + nbytes]
        if offset % dtype.itemsize and namespace(row) is not np:
            # a GPU faults on an element that is not aligned
            raw = raw.copy()
        parts.append(raw.view(dtype).reshape(shape))
        offset += nbytes
    return tuple(parts)


def _empty_rows(like: Array, ranks: int, nbytes: int) -> Array:
    """Return an uninitialized uint8 matrix with one row of at least `nbytes` for each rank."""
    row_bytes = round_up(nbytes, 8)  # aligns the rows for every dtype
    return namespace(like).empty((ranks, row_bytes), np.uint8)
