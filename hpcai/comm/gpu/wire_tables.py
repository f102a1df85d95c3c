"""What a compressed mean on GPUs works on, and the tables that tell its kernels.

A GPU's *stage* joins stages of the CPU's (algorithms/compressed.py), also those of several buckets.
Blocks, rails and owners stay the CPU's, and so do the bits and the place of the residual.

A stage's table has the *pieces* of all rails of the node, and the *order* of their records. It
names arrays by their numbers, so it serves them at any address. The kernels of
kernels/cuda/wire_stages.cu read it.
"""

from __future__ import annotations

import functools
import hashlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from hpcai.comm.algorithms import compressed
from hpcai.comm.algorithms.compressed import BUFFER, LENGTH, OFFSET, CompressedCall
from hpcai.comm.algorithms.hierarchical import Place
from hpcai.comm.algorithms.schedule import FIRST_RUN
from hpcai.comm.base.layout import NodeLayout
from hpcai.common.text import counted
from hpcai.common.xp import DTYPES, Array
from hpcai.ops.blocks import BLOCK

# As in wire_stages.cu.
TYPES = {DTYPES[name]: number for number, name in enumerate(("f32", "bf16", "f16"))}
NONE = -1
OWN_RANK = -1
NO_BLOCK = 0xFFFFFFFF

PIECE = np.dtype(
    [
        ("first_block", np.int64),
        ("array", np.int64),
        ("offset", np.int64),  # in the array, in elements
        ("length", np.int64),  # with the padding that a CPU would give the array
        ("stored", np.int64),  # without it
        ("type", np.int64),
        ("residual", np.int64),  # its number as an array; NONE if the piece is not coded
        ("position", np.int64),  # there
        ("staged", np.int64),  # where other ranks find its values, in bytes; or NONE
        ("staged_type", np.int64),
    ]
)

ALIGNED_RECORDS = 4
"""So many records of any format have a multiple of 16 bytes, at which NCCL needs no copy."""

MIN_ALIGNED_BLOCKS = 128
"""With so many blocks for each owner, padding them to ALIGNED_RECORDS adds at most 2.3%."""


class WireArray(NamedTuple):
    """An array of a mean. It begins at `start` of a run of a bucket; zeros fill the run's gaps.

    bucket: NONE for an array that is averaged exactly.
    """

    size: int
    dtype: np.dtype
    bucket: int = NONE
    run: int = 0
    start: int = 0


@dataclass(frozen=True, eq=False)
class WireMean:
    """The mean of some buckets in one wire format. It is compared by identity, which is quick.

    Attributes:
        calls: the buckets. A reduce-scatter has one.
        arrays: those of a run are in its order. A call passes them, and each bucket's residual.
        searches: whether a NaN or a huge value on any rank leaves all residuals as they are.
        is_weighted: whether each rank has a factor.
    """

    calls: tuple[CompressedCall, ...]
    arrays: tuple[WireArray, ...]
    searches: bool = False
    is_weighted: bool = False

    @property
    def form(self) -> str:
        """The wire format. Without buckets, any format's kernel delivers the exact arrays."""
        return self.calls[0].form if self.calls else "bf16"

    @property
    def kind(self) -> str:
        """As `CompressedCall.kind`."""
        return self.calls[0].kind if self.calls else "allreduce"

    @property
    def coded_elements(self) -> int:
        """The elements of all buckets."""
        return sum(sum(call.lengths) for call in self.calls)

    @property
    def description(self) -> str:
        """The mean in words, which the ranks compare."""
        everything = [call.description for call in self.calls], self.arrays, self.is_weighted
        checksum = hashlib.blake2b(repr(everything).encode(), digest_size=7).hexdigest()
        arrays = f"{counted(len(self.arrays), 'array')} (layout {checksum})"
        return f"in {self.form}, with {arrays} and check_finite={self.searches}"


@functools.lru_cache(maxsize=1024)
def mean_of_runs(call: CompressedCall, dtype: np.dtype) -> WireMean:
    """Return the mean of one bucket that has an array for each run."""
    arrays = (WireArray(length, dtype, 0, run) for run, length in enumerate(call.lengths))
    return WireMean((call,), tuple(arrays))


class RailShare(NamedTuple):
    """What one rail of the node encodes of a stage.

    Attributes:
        records: their numbers in the stage. They are in the order of their owners' distances.
        counts: how many of them the owner at each distance has.
        pieces: their rows.
        staged: the bytes of their values, among those of the whole stage.
    """

    records: range
    counts: Array
    pieces: slice
    staged: range


class GpuStage(NamedTuple):
    """A stage of this node.

    Attributes:
        pieces: of all shares, and then those of the exact arrays, whose records do not exist.
        order: for each *stretch*, of adjacent blocks with one owner, its first record and block.
        shares: by the local ranks of their rails.
        record_count: of all these pieces.
    """

    pieces: Array
    order: Array
    shares: dict[int, RailShare]
    record_count: int


def table_of(pieces: Array, order: Array | Sequence[int] = ()) -> Array:
    """Return the numbers of a kernel's `StageTable`."""
    counts = len(pieces), len(order)
    return np.concatenate([counts, pieces.view(np.int64), np.array(order, np.int64)])


def block_counts(pieces: Array) -> Array:
    """Return the blocks of each piece."""
    return (pieces["length"] + BLOCK - 1) // BLOCK


def number_blocks(pieces: Array) -> int:
    """Number the blocks of these pieces from 0 on, and return how many they are."""
    counts = block_counts(pieces)
    pieces["first_block"] = counts.cumsum() - counts
    return int(counts.sum())


def staged_bytes(pieces: Array) -> Array:
    """Return the bytes that each piece takes when it is staged: whole blocks, which are aligned."""
    itemsizes = np.where(pieces["staged_type"] == TYPES[DTYPES["f32"]], 4, 2)
    return block_counts(pieces) * BLOCK * itemsizes


def exact_pieces(mean: WireMean, start: int) -> Array:
    """Return the pieces of the exact arrays, which are staged in f32 from this byte on."""
    exact = [(number, x) for number, x in enumerate(mean.arrays) if x.bucket == NONE and x.size]
    pieces = np.zeros(len(exact), PIECE)
    pieces["array"] = [number for number, _ in exact]
    pieces["type"] = [TYPES[x.dtype] for _, x in exact]
    pieces["length"] = pieces["stored"] = [x.size for _, x in exact]
    pieces["residual"] = NONE
    pieces["staged"] = start + 4 * (pieces["length"].cumsum() - pieces["length"])
    return pieces


class _RailPart(NamedTuple):
    """A rail's part of a stage of the CPU's, with each stretch's owner and number of blocks."""

    pieces: Array
    owners: Array
    lengths: Array


def stages(
    layout: NodeLayout, rank: int, mean: WireMean, count: int, exact: Array
) -> list[GpuStage]:
    """Return at most `count` stages of nearly equal length, but one at least.

    exact: the pieces of the exact arrays, which the last stage delivers.
    """
    place = compressed.encoding_place(layout, rank)
    groups = defaultdict[int, list[dict[int, _RailPart]]](list)
    total = mean.coded_elements
    done = 0
    for parts in _parts_of_cpu(layout, rank, mean):
        elements = sum(int(part.pieces["length"].sum()) for part in parts.values())
        middle = done + elements // 2
        groups[count * middle // total].append(parts)
        done += elements
    *others, last = groups.values() or [[]]  # without buckets, one stage has only the exact arrays
    no_pieces = np.zeros(0, PIECE)
    coded = [_joined(group, no_pieces, place) for group in others]
    return [*coded, _joined(last, exact, place)]


def _parts_of_cpu(layout: NodeLayout, rank: int, mean: WireMean) -> Iterator[dict[int, _RailPart]]:
    """Yield for each stage of the CPU's the parts of the node's rails, by their local ranks."""
    members = defaultdict[int, list[int]](list)
    for number, x in enumerate(mean.arrays):
        members[x.bucket].append(number)
    for bucket, call in enumerate(mean.calls):
        place = compressed.place_of(layout, rank, call)
        ranks = [place.layout.nodes[place.node][local_rank] for local_rank in place.rail_ranks]
        rails = [compressed.stages(Place(place.layout, one, place.rails), call) for one in ranks]
        finder = _ArrayFinder(mean, bucket, members[bucket])
        for of_rails in zip(*rails, strict=True):
            parts = {}
            for local_rank, (_, blocks, owners) in zip(place.rail_ranks, of_rails, strict=True):
                if not len(blocks):
                    continue
                if local_rank == place.local_rank:
                    blocks = call.in_residual(blocks)
                if compressed.exchanges(len(place.layout.nodes), call.kind):
                    owners = np.full_like(owners, place.node)  # both nodes keep the blocks' order
                starts = np.flatnonzero(np.diff(owners, prepend=-1))
                lengths = np.diff(starts, append=len(owners))
                parts[local_rank] = _RailPart(finder.pieces(blocks), owners[starts], lengths)
            if parts:
                yield parts


class _ArrayFinder:
    """Finds the blocks of a bucket in its arrays."""

    RUN = 1 << 40
    """More elements than any run has. So one number orders places by run, and then by offset."""

    def __init__(self, mean: WireMean, bucket: int, members: list[int]):
        rows = []
        for number in members:
            size, dtype, _, run, start = mean.arrays[number]
            rows.append((run * self.RUN + start, size, number, TYPES[dtype]))
        self._places, self._sizes, self._numbers, self._types = np.array(sorted(rows)).T
        self._residual = len(mean.arrays) + bucket
        self._is_weighted = mean.is_weighted

    def pieces(self, blocks: Array) -> Array:
        """Return the pieces of a table of blocks, without `first_block` and `staged`."""
        places = (blocks[:, BUFFER] - FIRST_RUN) * self.RUN + blocks[:, OFFSET]
        found = np.searchsorted(self._places, places, side="right") - 1
        in_arrays = blocks.copy()
        in_arrays[:, BUFFER] = found
        in_arrays[:, OFFSET] = places - self._places[found]
        firsts = compressed.piece_starts(in_arrays)
        found, offsets, positions, _ = in_arrays[firsts].T
        pieces = np.zeros(len(firsts), PIECE)
        pieces["array"] = self._numbers[found]
        pieces["offset"] = offsets
        pieces["length"] = np.add.reduceat(blocks[:, LENGTH], firsts)
        pieces["stored"] = np.minimum(pieces["length"], self._sizes[found] - offsets)
        pieces["type"] = self._types[found]
        pieces["residual"] = self._residual
        pieces["position"] = positions
        if not self._is_weighted:  # else f32, since a product would be rounded
            pieces["staged_type"] = pieces["type"]
        return pieces


def _joined(group: list[dict[int, _RailPart]], exact: Array, place: Place) -> GpuStage:
    """Return the stage that consists of these stages of the CPU's. Its shares follow each other."""
    nodes = len(place.layout.nodes)
    tables = []
    orders = []
    shares = {}
    next_row = next_block = next_record = next_byte = 0
    for local_rank in sorted(set().union(*group)):
        parts = [of_rails[local_rank] for of_rails in group if local_rank in of_rails]
        pieces = np.concatenate([part.pieces for part in parts])
        owners = np.concatenate([part.owners for part in parts])
        lengths = np.concatenate([part.lengths for part in parts])

        nbytes = staged_bytes(pieces)
        pieces["staged"] = next_byte + nbytes.cumsum() - nbytes
        distances = (owners - place.node) % nodes
        order, counts = _order(distances, lengths, nodes, next_record, next_block)
        share = RailShare(
            records=range(next_record, next_record + int(counts.sum())),
            counts=counts,
            pieces=slice(next_row, next_row + len(pieces)),
            staged=range(next_byte, next_byte + int(nbytes.sum())),
        )
        shares[local_rank] = share
        tables.append(pieces)
        orders.append(order)

        next_row = share.pieces.stop
        next_block += int(lengths.sum())
        next_record = share.records.stop
        next_byte = share.staged.stop

    pieces = np.concatenate([*tables, exact])
    exact_blocks = number_blocks(pieces) - next_block
    orders.append(_order_rows(np.array([next_record]), np.array([next_block])))  # the exact arrays
    return GpuStage(pieces, np.concatenate(orders), shares, next_record + exact_blocks)


def _order(
    distances: Array, lengths: Array, nodes: int, first_record: int, first_block: int
) -> tuple[Array, Array]:
    """Sort a share's stretches by their owners' distances, so that each message is adjacent.

    Returns: the rows of the stage's order, and the number of records at each distance.
    """
    blocks = first_block + lengths.cumsum() - lengths
    counts = np.bincount(distances, weights=lengths, minlength=nodes).astype(np.int64)
    if lengths.sum() >= MIN_ALIGNED_BLOCKS * nodes:
        padding = -counts % ALIGNED_RECORDS
        padded = np.flatnonzero(padding)
        distances = np.append(distances, padded)
        lengths = np.append(lengths, padding[padded])
        blocks = np.append(blocks, np.full(len(padded), NO_BLOCK))
        counts += padding
    # Stable, since records carry no index: all nodes must order an owner's blocks alike.
    order = np.argsort(distances, kind="stable")
    records = first_record + lengths[order].cumsum() - lengths[order]
    return _order_rows(records, blocks[order]), counts


def _order_rows(first_records: Array, first_blocks: Array) -> Array:
    """Return one number for each stretch. On 1,000 nodes a stage has nearly one for each block."""
    return first_records << 32 | first_blocks
