"""Reads a checkpoint of tracked state, each byte once.

The ranks read and check all of it when the first name is tracked. So a damaged checkpoint is
skipped before anything is restored, however many calls of `track` follow.

Each stored array is cut into *portions*. One rank, the *holder*, reads a portion and keeps it until
the steps begin. Other ranks get their bytes by messages, which spares the file system a request
from every rank. Where memory is short, a holder keeps only some of its portion, and reads the rest
a second time when it is asked. encoding.py has the terms of the format.
"""

from __future__ import annotations

import contextlib
import json
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.assembly import MIN_PORTION_BYTES
from hpcai.checkpoint.format import BrokenCheckpoint, CheckpointReader
from hpcai.checkpoint.pieces import image_fits
from hpcai.comm import WorkGroup
from hpcai.common import memory
from hpcai.common.integers import ceil_div
from hpcai.common.text import one_line
from hpcai.common.xp import Array
from hpcai.run.tracked import encoding
from hpcai.run.tracked.encoding import (
    PARTS,
    RECORD,
    SHARED,
    TABLE_ROW_BYTES,
    ArrayAddress,
    RecordLocation,
)
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import StateNode

ByteRange = tuple[int, int]

Wanted = dict[int, list[tuple[ByteRange, Array]]]
"""For each holder: ranges of its bytes, each with the array to fill."""

PIECE_BYTES = 1 << 26
"""Most bytes in one message, so that copies stay small and no wait is long enough for a stall."""

HELD_BYTES = 1 << 24
"""What a rank holds of its portion where memory is short. Fewer bytes would mean more reads."""


class DistributedBytes:
    """An array of a checkpoint in equal portions, each on one rank.

    Making it is not collective, and raises BrokenCheckpoint.
    """

    def __init__(self, reader: CheckpointReader, array: str, ranks: StateRanks):
        # Tracked state has a single layout, number 0. A span is the array's range in one file.
        spans = reader.spans(array, 0)
        self.nbytes = max((span.stop for _, span in spans), default=0)
        self._ranks = WorkGroup(ranks.comm)  # its scratch memory ends with the resume
        # One reader for each file, and more only if each gets enough bytes to be worth a request.
        # At least 1, here and below, since PARTS is empty if all state is replicated.
        portions = max(1, len(spans), self.nbytes // MIN_PORTION_BYTES)
        self._holders = min(ranks.size, portions)
        self._portion_bytes = max(1, ceil_div(self.nbytes, self._holders))
        # The inverse of `_holder`: the only portion that this rank can hold.
        portion = ceil_div(ranks.rank * self._holders, ranks.size)
        self._start = min(portion * self._portion_bytes, self.nbytes)
        length = 0
        if self._holder(portion) == ranks.rank:
            length = min(self._portion_bytes, self.nbytes - self._start)
        self._reader = reader
        self._array = array
        self._stop = self._start + length
        self._held: Array = np.empty(0, np.int8)
        self._held_start = 0
        # All ranks of a node may hold a portion, and they share the node's memory.
        fits = image_fits(length * ranks.comm.layout.largest, memory.available())
        self._held_bytes = max(1, length) if fits else HELD_BYTES
        # Asking for one byte reads `_held_bytes` of them, so this checks the whole portion.
        for start in range(self._start, self._stop, self._held_bytes):
            self._local_bytes(start, start + 1)

    def broadcast(self, start: int, stop: int) -> Array:
        """Return the same bytes on all ranks. Collective."""
        content = np.empty(stop - start, np.int8)
        for holder, begin, end in self._pieces(start, stop):
            piece = content[begin - start : end - start]
            if holder == self._ranks.rank:
                piece[:] = self._local_bytes(begin, end)
            self._ranks.comm.broadcast(piece, holder)
        return content

    def fetch(self, ranges: Sequence[ByteRange]) -> list[Array]:
        """Return the bytes of these ranges, which differ between the ranks. Collective.

        A rank asks for about PIECE_BYTES in each round, which bounds the copies in messages.
        """
        contents = [np.empty(stop - start, np.int8) for start, stop in ranges]
        rounds: dict[int, Wanted] = defaultdict(dict)
        wanted_bytes = 0
        for (start, stop), content in zip(ranges, contents, strict=True):
            for holder, begin, end in self._pieces(start, stop):
                target = content[begin - start : end - start]
                if holder == self._ranks.rank:
                    target[:] = self._local_bytes(begin, end)
                else:
                    wanted = rounds[wanted_bytes // PIECE_BYTES]
                    wanted.setdefault(holder, []).append(((begin, end), target))
                    wanted_bytes += target.size
        # A rank that has all its bytes must still join the rounds, to answer the others.
        for number in range(self._ranks.allreduce_object(len(rounds), max)):
            self._exchange(rounds[number])
        return contents

    def _exchange(self, wanted: Wanted) -> None:
        """Get these bytes from their holders, and answer the requests of others. Collective."""
        requests = {
            holder: np.array([byte_range for byte_range, _ in pieces], np.int64).tobytes()
            for holder, pieces in wanted.items()
        }
        received = self._ranks.alltoall(requests)
        answers = {asker: self._answer(request) for asker, request in received.items()}
        for holder, answer in self._ranks.alltoall(answers).items():
            rest = answer.view(np.int8)
            for _, target in wanted[holder]:
                target[:], rest = np.split(rest, [target.size])

    def _answer(self, request: Array) -> bytes:
        """Return the held bytes of a request's (start, stop) pairs of int64, joined."""
        ranges = request.view(np.int64).reshape(-1, 2).tolist()
        return b"".join(self._local_bytes(begin, end).data for begin, end in ranges)

    def _holder(self, portion: int) -> int:
        """Return the rank that holds a portion.

        The holders are spread over all ranks, so that the memory and the network links of all nodes
        share the load.
        """
        return portion * self._ranks.size // self._holders

    def _local_bytes(self, start: int, stop: int) -> Array:
        """Return bytes of this rank's portion, from the file unless they are held.

        A read goes on beyond `stop`, since the next request is likely to follow this one.
        """
        if not self._held_start <= start <= stop <= self._held_start + self._held.size:
            span = slice(start, max(stop, min(start + self._held_bytes, self._stop)))
            self._held = np.empty(span.stop - start, np.int8)
            self._held_start = start
            self._reader.read_into(self._held, self._array, 0, [span], offset=start)
        return self._held[start - self._held_start : stop - self._held_start]

    def _pieces(self, start: int, stop: int) -> Iterator[tuple[int, int, int]]:
        """Cut a byte range into pieces that one rank holds; yield that rank, start and stop."""
        while start < stop:
            portion = start // self._portion_bytes
            end = min(stop, (portion + 1) * self._portion_bytes, start + PIECE_BYTES)
            yield self._holder(portion), start, end
            start = end


class SavedTree(NamedTuple):
    """A name's tree in a checkpoint, or a rank's.

    Attributes:
        initial_digests: those of the structures with which the run began (see structure.py).
        common: the arrays that are stored once for all ranks.
    """

    tree: StateNode
    initial_digests: list[str]
    common: Sequence[Array] = ()


class SavedState:
    """A checkpoint in the memory of the ranks. All methods are collective, and raise on all ranks.

    Attributes:
        about: the manifest's `meta.state`.
        ranks: the number of ranks that wrote it.
        index: for each name, its "spread", its "axis", and where it is stored.
    """

    def __init__(self, reader: CheckpointReader, ranks: StateRanks):
        """Read and check the whole checkpoint.

        Raises: BrokenCheckpoint; CheckpointError for one of another kind.
        """
        reader.require_kind("state")
        self.path = reader.path
        self.step = reader.step
        self.about: dict[str, Any] = reader.meta["state"]
        self.ranks: int = self.about["ranks"]
        self._group = ranks

        def read_portions() -> tuple[DistributedBytes, DistributedBytes]:
            return DistributedBytes(reader, SHARED, ranks), DistributedBytes(reader, PARTS, ranks)

        # Reading may take longer than a collective's timeout, so the ranks wait with a heartbeat.
        self._shared, self._parts = ranks.comm.on_all(read_portions, slow=True)
        index_offset = self.about["index"]  # the index is the JSON that ends SHARED
        text = self._shared.broadcast(index_offset, self._shared.nbytes)
        with self._decoding():
            self.index: dict[str, dict[str, Any]] = json.loads(text.tobytes())
            for entry in self.index.values():
                _require_within(self._shared, *entry["shared"])
                if not {"spread", "axis"} <= entry.keys():
                    raise ValueError("a name without its declaration")

    def tree(self, name: str) -> SavedTree:
        """Return replicated or sharded state. A sharded array is its ArrayAddress.

        Only the caller knows which part of a sharded array this rank wants.
        """
        entry = self.index[name]
        shared = self._shared.broadcast(*entry["shared"])

        def content_at(address: ArrayAddress) -> Any:
            """Return a replicated array's values, or a sharded array's checked address."""
            if address.area != PARTS:
                return address.view(shared)
            _require_within(self._parts, address.at, address.at + address.nbytes)
            return address

        with self._decoding():
            return SavedTree(encoding.decode(entry["tree"], content_at), entry["beginnings"])

    def parts(self, ranges: Sequence[ByteRange]) -> list[Array]:
        """Return the bytes of sharded arrays in these ranges, which differ between the ranks."""
        return self._parts.fetch(ranges)

    @property
    def present_ranks(self) -> int:
        """The number of ranks that resume."""
        return self._group.size

    def elements(self, address: ArrayAddress, span: slice) -> Array:
        """Return a range of a DTensor's flat elements. Each rank may ask for another range."""
        one = address._replace(at=0, shape=(1,))
        start, stop = (address.at + i * one.nbytes for i in (span.start, span.stop))
        (content,) = self._parts.fetch([(start, stop)])
        return one._replace(shape=(span.stop - span.start,)).view(content)

    def whole(self, address: ArrayAddress) -> Array:
        """Return all values of a DTensor, on all ranks."""
        content = self._parts.broadcast(address.at, address.at + address.nbytes)
        # `content` begins at the array, and not at the start of PARTS.
        return address._replace(at=0).view(content)

    def records(self, name: str) -> tuple[SavedTree, list[SavedTree]]:
        """Return per-rank state. A record is the tree that one rank has saved.

        Returns: a reference record, which is this rank's if the number of ranks is unchanged, else
            that of the saved rank 0; and the records that this rank takes over: those of the saved
            ranks rank, rank + size, and so on.
        """
        entry = self.index[name]
        group = self._group
        shared = self._shared.broadcast(*entry["shared"])

        # A table has a row for each saved rank, with the byte offsets of that rank's record.
        with self._decoding():
            table_start = entry["table"]
            _require_within(self._parts, table_start, table_start + self.ranks * TABLE_ROW_BYTES)
        saved_ranks = range(group.rank, self.ranks, group.size)
        row_starts = [table_start + rank * TABLE_ROW_BYTES for rank in saved_ranks]
        rows = self._parts.fetch([(start, start + TABLE_ROW_BYTES) for start in row_starts])
        locations = [RecordLocation(*row.view(np.int64).tolist()) for row in rows]

        def check_locations() -> None:
            with self._decoding():
                for location in locations:
                    _require_within(self._parts, location.start, location.stop)

        # Each rank has other rows. One that raised alone would leave the others waiting in `fetch`.
        group.on_all(check_locations)
        contents = self._parts.fetch([(location.start, location.stop) for location in locations])

        def decode_records() -> list[SavedTree]:
            pairs = zip(locations, contents, strict=True)
            return [self._decode_record(location, content, shared) for location, content in pairs]

        local_records = group.on_all(decode_records)
        if self.ranks == group.size:
            return local_records[0], local_records

        # All ranks need the same reference, also those that take over no record. Rank 0's first
        # record is that of the saved rank 0.
        root_location = group.comm.broadcast_object(locations[0] if locations else None)
        assert root_location is not None
        root_content = self._parts.broadcast(root_location.start, root_location.stop)
        return self._decode_record(root_location, root_content, shared), local_records

    def _decode_record(self, location: RecordLocation, content: Array, shared: Array) -> SavedTree:
        """Decode one rank's record, whose arrays lie in its bytes `content`, or in `shared`.

        The arrays that are stored once are listed, since a merge can skip what all ranks share.
        """
        common: list[Any] = []

        def content_at(address: ArrayAddress) -> Any:
            """Return an array of the record; one from the shared bytes is noted in `common`."""
            if address.area == RECORD:
                return address.view(content)
            if address.area == PARTS:  # a DTensor, which is also stored once for all ranks
                _require_within(self._parts, address.at, address.at + address.nbytes)
            common.append(address if address.area == PARTS else address.view(shared))
            return common[-1]

        json_offset = location.json_start - location.start
        with self._decoding():
            fields = json.loads(content[json_offset:].tobytes())
            tree = encoding.decode(fields["tree"], content_at)
            return SavedTree(tree, fields["beginnings"], common)

    @contextlib.contextmanager
    def _decoding(self) -> Iterator[None]:
        """Turn the errors that malformed JSON causes in the body into BrokenCheckpoint.

        The checksums have passed, so the likely cause is a newer version. The user gets that hint
        in place of a KeyError from within the decoder.
        """
        try:
            yield
        except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
            raise BrokenCheckpoint(
                f"checkpoint {self.path} is corrupt or of a newer version: its index cannot be "
                f"read ({one_line(error)})"
            ) from None


def _require_within(stored: DistributedBytes, start: int, stop: int) -> None:
    """Raise ValueError for a range outside the array, before it is allocated or asked of a rank."""
    if not 0 <= start <= stop <= stored.nbytes:
        raise ValueError(f"bytes {start:,} to {stop:,} of {stored.nbytes:,}")
