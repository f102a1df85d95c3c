"""The format of checkpoints, and their reader.

A checkpoint is a folder step-N with a manifest, and a shard for each node that wrote something.

A shard (see shards.py) holds runs, that is contiguous ranges, of flat arrays. The manifest (see
contents.py) records the layout of the flat arrays, one for each position along the pipeline and
tensor axes, and which shards have a part of each array. So any number of ranks on any mesh can read
the checkpoint. The manifest has checksums of itself and of the shards' headers, and these have
checksums of all runs.
"""

from __future__ import annotations

import errno
import functools
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, consistency, shards, storage
from hpcai.checkpoint import manifest as manifests
from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.contents import KINDS, ArraySpan, FlatLayout, Kind, Manifest, Shard, spans_of
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import StoredRun, checksum, name_and_copy
from hpcai.checkpoint.storage import Readable
from hpcai.checkpoint.streams import Destination, Destinations, blocks_of
from hpcai.common import arena, cells, progress
from hpcai.common.arena import merge_slices
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError

if TYPE_CHECKING:  # it loads nn, which a Run does not need
    from hpcai.checkpoint.described import RunMetadata, StoredModel

REQUEST_BYTES = 1 << 23
"""Runs that follow each other in a shard are read by one request, up to this many bytes."""


class BrokenCheckpoint(CheckpointError):
    """A checkpoint that is known to be absent, incomplete, damaged, or of another format."""


class DamagedFile(OSError):
    """A store has read a file, and knows that its bytes are wrong."""


class UnreadableCheckpoint(CheckpointError):
    """An I/O error while a checkpoint is read.

    The error may pass, and says nothing of the checkpoint, which must not be skipped or deleted.
    """


class NewerCheckpoint(BrokenCheckpoint):
    """A checkpoint that a newer version has written.

    It is intact, so it must not be skipped or deleted.
    """


class Checkpoint(NamedTuple):
    """Flat arrays by name, in the layout of one process, and the JSON that resuming needs."""

    arrays: dict[str, Array]
    meta: dict[str, Any]


class CheckpointReader:
    """A checkpoint whose manifest was read.

    A shard's header is read when a run of that shard is first needed.

    An array of which each rank or node has a copy is named NAME in `dtypes`, and one of its copies
    NAME.NUMBER.
    """

    def __init__(self, store: Readable, name: str, manifest: Manifest):
        self.store = store
        self.name = name
        self.kind, self.step, self.meta, self.layouts, self.shards = manifest
        self.dtypes: dict[str, np.dtype] = {}
        self._spans: dict[tuple[int, str], list[tuple[Shard, ArraySpan]]] = {}
        for shard in self.shards:
            for span in shard.spans:
                self.dtypes[span.array] = np.dtype(span.dtype)
                self._spans.setdefault((span.layout, span.array), []).append((shard, span))
        self._runs: dict[str, dict[tuple[int, str], list[StoredRun]]] = {}
        for array, fields, key in cells.places(self.meta.get("encoding")):
            if not isinstance(fields[key], cells.CellArray):  # else it has its values already
                fields[key] = cells.CellArray(fields[key])
                fields[key].source = functools.partial(self.read_full, array, 0)
        self.base: CheckpointReader | None = None
        """The base model of a LoRA run, once `adapters.base_of` has checked it.

        It is pickled with the reader, so other ranks need not check it again.
        """
        self.factors: dict[str, Array] = {}
        """The adapters of a LoRA run, once adapters.py has read them."""

    @property
    def path(self) -> str:
        """The checkpoint's path or URL, for messages."""
        return self.store.path(self.name)

    @property
    def described(self) -> StoredModel:
        """What the manifest says about the model."""
        from hpcai.checkpoint.described import StoredModel

        return StoredModel.parse(self.meta["identity"], self.meta.get("inputs"))

    @property
    def record(self) -> RunMetadata:
        """What the manifest says about the run that wrote it."""
        from hpcai.checkpoint.described import RunMetadata

        return RunMetadata.parse(self.meta)

    @property
    def digest(self) -> str:
        """The checksum of the manifest; empty if it cannot be read."""
        return digest(self.path)

    def has_digest(self, digest: str) -> bool:
        """Return whether a stored digest is that of this model."""
        return digest == self.digest

    def fetch(self) -> CheckpointReader:
        """Download parameters that cannot be read where they are; a checkpoint has none.

        Call it on one rank. Returns self.
        """
        return self

    def require_kind(self, *kinds: Kind) -> None:
        """Raise CheckpointError unless the checkpoint has one of these kinds."""
        if self.kind not in kinds:
            found = KINDS[self.kind]
            raise CheckpointError(
                f"expected a checkpoint of {KINDS[kinds[0]].holds}, got {found.holds} in "
                f"{self.path}; {found.use}"
            )

    def require_model(self) -> None:
        """Raise CheckpointError for tracked state, the only kind that has no parameters."""
        if self.kind == "state":
            self.require_kind("training")

    def spans(self, array: str, layout: int) -> list[tuple[Shard, ArraySpan]]:
        """Return the shards that have a part of an array or of one copy, each with its span."""
        name, copy = name_and_copy(array)
        found = self._spans.get((layout, name), [])
        if copy is None:
            return found
        return [
            (shard, span)
            for shard, span in found
            if any(copy in numbers for numbers in span.copies)
        ]

    def copies(self, array: str, layout: int) -> int:
        """Return how many ranks or nodes of a layout have written their own copy of this array."""
        ends = [numbers[-1] + 1 for _, span in self.spans(array, layout) for numbers in span.copies]
        return max(ends, default=0)

    def runs(self, shard: Shard, array: str, layout: int) -> list[StoredRun]:
        """Return a shard's runs of an array, of one copy or of all, in the order of the file.

        Raises: BrokenCheckpoint.
        """
        return self._index(shard).get((layout, array), [])

    def values(self, shard: Shard, runs: Iterable[StoredRun]) -> Iterator[tuple[StoredRun, Array]]:
        """Yield runs of a shard with their values, checked. Raises: BrokenCheckpoint."""
        for request in _group_requests(runs):
            begin = request[0].at
            end = request[-1].at + request[-1].nbytes
            raw = memoryview(self._read_bytes(shard.file, begin, end))
            for run in request:
                offset = run.at - begin
                yield run, self._decode_run(shard.file, run, raw[offset : offset + run.nbytes])

    def read_into(
        self,
        into: Array,
        array: str,
        layout: int,
        slices: Sequence[slice],
        partial: bool = False,
        offset: int = 0,
    ) -> None:
        """Fill these slices of `into`, a flat array of that layout.

        Args:
            partial: leave elements that no run has unchanged.
            offset: `into` is only the part of the flat array from this element on.
        Raises: BrokenCheckpoint if bytes are missing or differ from their checksum.
        """
        for start, values in self._read_slices(array, layout, merge_slices(slices), partial):
            into[start - offset : start - offset + values.size] = values

    def _read_slices(
        self, array: str, layout: int, wanted: Sequence[slice], partial: bool
    ) -> Iterator[tuple[int, Array]]:
        """Yield the start and the values of each run within sorted slices. See `read_into`."""
        filled = []
        for shard, span in self.spans(array, layout):
            if not boxes.within(wanted, span.start, span.stop):
                continue
            runs = [
                run
                for run in self.runs(shard, array, layout)
                if boxes.within(wanted, run.start, run.stop)
            ]
            for run, values in self.values(shard, runs):
                for part in boxes.within(wanted, run.start, run.stop):
                    yield part.start, values[part.start - run.start : part.stop - run.start]
                    filled.append(part)
        if not partial and not boxes.is_covered(wanted, filled):
            raise self._broken(f"the shards in {MANIFEST} lack a part of {array}")

    def fill(
        self,
        into: Array,
        array: str,
        target: FlatLayout,
        slices: Sequence[slice],
        partial: bool = False,
        like: int = 0,
    ) -> None:
        """Fill these slices of `into`, which has the layout `target`, with the stored `array`.

        If a writer's layout equals `target`, its bytes are copied, including the padding between
        arrays. Otherwise each array is copied box by box, and the padding of `into` is unchanged.

        Args:
            partial: elements that the checkpoint lacks are not an error.
            like: the layout to prefer if several equal `target`.
        Raises: BrokenCheckpoint.
        """
        same_layout = self.same_layout(target, like)
        if same_layout is not None:
            self.read_into(into, array, same_layout, slices, partial)
            return
        destinations = Destinations(
            target, [Destination(part.start, into[part]) for part in slices]
        )
        for layout, pieces in self.intersections(target, slices).items():
            wanted = merge_slices(piece.run for piece in pieces)
            parts = list(dict.fromkeys(piece.source for piece in pieces))
            for start, values in self._read_slices(array, layout, wanted, partial):
                for block in blocks_of(parts, start, values):
                    destinations.put(block)

    def read_flat(self, array: str, target: FlatLayout, partial: bool = False) -> Array:
        """Return an array, or one copy of it, in the layout `target`. See `fill`."""
        name, _ = name_and_copy(array)
        flat = np.zeros(target.size, self.dtypes[name])
        self.fill(flat, array, target, [slice(0, target.size)], partial)
        return flat

    def same_layout(self, target: FlatLayout, like: int = 0) -> int | None:
        """Return the index of a layout that equals `target`; None if none does.

        If several do, the index `like` is preferred.
        """
        if like < len(self.layouts) and self.layouts[like] == target:
            return like
        return self.layouts.index(target) if target in self.layouts else None

    def intersections(
        self, target: FlatLayout, slices: Sequence[slice]
    ) -> dict[int, list[boxes.Intersection]]:
        """Return for each layout the boxes that these slices of `target` take from it.

        A part that several layouts have, such as a norm under tensor parallelism, is taken from the
        last of them.
        """
        last_layout = {
            (part.name, part.box): i
            for i, layout in enumerate(self.layouts)
            for part in layout.parts
        }
        found = {}
        for i, layout in enumerate(self.layouts):
            parts = [part for part in layout.parts if last_layout[part.name, part.box] == i]
            if pieces := boxes.intersections(parts, target.parts, slices):
                found[i] = pieces
        return found

    def read_full(self, array: str, layout: int) -> Array:
        """Return an array that is not laid out like the parameters: its runs, joined.

        Raises: BrokenCheckpoint.
        """
        parts = [
            (run.start, values)
            for shard, _ in self.spans(array, layout)
            for run, values in self.values(shard, self.runs(shard, array, layout))
        ]
        parts.sort(key=lambda start_and_values: start_and_values[0])
        return np.concatenate([values for _, values in parts])

    def check_headers(self) -> None:
        """Read the headers of all shards, and compare them with the manifest.

        Raises: BrokenCheckpoint.
        """
        for shard in self.shards:
            self._index(shard)  # raises if the header is damaged

    def check(self) -> None:
        """Read all runs and compare their checksums. Raises: BrokenCheckpoint."""
        for shard in self.shards:
            for span in shard.spans:
                for _ in self.values(shard, self.runs(shard, span.array, span.layout)):
                    pass  # `values` checks each run that it yields

    def _index(self, shard: Shard) -> dict[tuple[int, str], list[StoredRun]]:
        """Return a shard's runs by layout and array.

        The run of a copy is listed under both NAME and NAME.NUMBER.
        """
        if shard.file not in self._runs:
            index: dict[tuple[int, str], list[StoredRun]] = {}
            for run in self._read_header(shard):
                for name in {run.array, name_and_copy(run.array)[0]}:
                    index.setdefault((run.layout, name), []).append(run)
            self._runs[shard.file] = index
        return self._runs[shard.file]

    def _read_header(self, shard: Shard) -> Sequence[StoredRun]:
        """Return the runs in a shard's header, checked against its checksum and the manifest."""
        raw = self._read_bytes(shard.file, 0, shard.header_bytes)
        if checksum(raw) != shard.header_checksum:
            raise self._broken(f"{shard.file} differs from its checksum")
        mismatch = self._broken(f"{shard.file} has a header that differs from {MANIFEST}")
        if shard.runs:
            from hpcai.checkpoint import migration

            if not migration.is_rank_header(raw, shard.runs):
                raise mismatch
            return shard.runs
        try:
            runs = shards.read_header(raw)
        except ValueError:
            raise mismatch from None
        if spans_of(runs) != shard.spans:
            raise mismatch
        return runs

    def _decode_run(self, file: str, run: StoredRun, raw: memoryview) -> Array:
        """Return a run's values from its bytes in `file`, unpacked if it has a bitmask.

        Raises: BrokenCheckpoint if the bytes differ from their checksum, or from the bitmask.
        """
        where = f"{run.array}[{run.start}:{run.stop}]"
        if checksum(raw) != run.checksum:
            raise self._broken(f"{file} differs from its checksum, in {where}")
        if run.nonzero is None:
            return np.frombuffer(raw, run.dtype)
        try:
            return shards.unpack_sparse(raw, run.stop - run.start, np.dtype(run.dtype), run.nonzero)
        except ValueError:
            raise self._broken(
                f"{file} has another number of elements than its bitmask, in {where}"
            ) from None

    def _read_bytes(self, file: str, start: int, stop: int) -> bytes:
        """Return exactly these bytes of a shard's file. Raises: as `open_checkpoint`."""
        try:
            raw = self.store.read(self.name, file, start, stop)
        except FileNotFoundError:
            raise self._broken(f"{file} is missing") from None
        except OSError as error:
            raise read_error(f"{self.path}/{file}", error) from None
        if len(raw) != stop - start:
            raise self._broken(f"{file} is cut short")
        progress.advance(len(raw))
        return raw

    def _broken(self, problem: str) -> BrokenCheckpoint:
        return BrokenCheckpoint(f"checkpoint {self.path} is corrupt: {problem}")


def _group_requests(runs: Iterable[StoredRun]) -> list[list[StoredRun]]:
    """Group runs that follow each other in their file, so that one request reads each group."""
    requests: list[list[StoredRun]] = []
    request_start = request_stop = -1
    for run in runs:
        if run.at != request_stop or run.at + run.nbytes - request_start > REQUEST_BYTES:
            requests.append([])
            request_start = run.at
        requests[-1].append(run)
        request_stop = run.at + run.nbytes
    return requests


def open_checkpoint(place: Readable, name: str) -> CheckpointReader:
    """Open the checkpoint of that name, and check its manifest without reading any shard.

    Raises: BrokenCheckpoint, which names file and field, if it is absent, incomplete, damaged, or
        of another format; NewerCheckpoint if a newer version has written it;
        UnreadableCheckpoint after an I/O error.
    """
    path = place.path(name)
    try:
        sizes = place.files(name)
        if MANIFEST not in sizes:
            raise BrokenCheckpoint(f"{path} is not a complete checkpoint ({MANIFEST} is missing)")
        if sizes[MANIFEST] < 0:
            raise BrokenCheckpoint(
                f"checkpoint {path} is corrupt: {MANIFEST} is not a regular file"
            )
        # One byte more than the limit lets `decode` see that a file is too long.
        raw = place.read(name, MANIFEST, 0, manifests.MAX_BYTES + 1)
    except OSError as error:
        raise read_error(path, error) from None
    try:
        manifest = manifests.decode(raw, name)
    except manifests.NewerFormat as newer:
        raise NewerCheckpoint(
            f"checkpoint {path} was written by a newer version of hpcai: {MANIFEST} {newer}; "
            "update hpcai"
        ) from None
    except SchemaError as error:
        separator = ": " if error.field else " "
        raise BrokenCheckpoint(
            f"checkpoint {path} is corrupt: {MANIFEST}{separator}{error}"
        ) from None
    if problem := consistency.file_problem(manifest.shards, sizes):
        raise BrokenCheckpoint(f"checkpoint {path} is corrupt: {problem}")
    return CheckpointReader(place, name, manifest)


def read_error(path: str, error: OSError) -> CheckpointError:
    """Return BrokenCheckpoint for a file that is absent or damaged, else UnreadableCheckpoint."""
    is_absent = isinstance(error, (FileNotFoundError, NotADirectoryError, IsADirectoryError))
    is_link = error.errno == errno.ELOOP  # which a store does not follow
    if is_absent or is_link or isinstance(error, DamagedFile):
        return BrokenCheckpoint(f"checkpoint {path} cannot be read: {error}")
    return UnreadableCheckpoint(f"checkpoint {path} cannot be read: {error}")


def digest(path: str) -> str:
    """Return the checksum of a checkpoint's manifest; empty if it cannot be read."""
    store, name = storage.locate(path)
    try:
        return checksum(store.read(name, MANIFEST))
    except OSError:
        return ""


def read(path: str | Path) -> tuple[int, Checkpoint]:
    """Return step and content of one checkpoint, a folder or a URL.

    Arrays of all ranks are joined, as one process lays them out.

    The residuals of compression are one array `memories` (ranks, n), a row for each data-parallel
    rank that computes gradients. If nodes have the residuals, row k has that of node k, and the
    later rows are zero; the mean over rows means the same. Per-replica arrays (`replica.*`) are
    left out.
    Raises: CheckpointError if it is absent, incomplete, damaged, of another format, or does not fit
        into memory.
    """
    store, name = storage.locate(str(path))
    reader = open_checkpoint(store, name)
    return reader.step, content(reader)


def content(reader: CheckpointReader) -> Checkpoint:
    """Return the content of an opened checkpoint, as `read` does."""
    reader.require_model()
    reader.check_headers()
    try:
        return Checkpoint(_joined_arrays(reader), reader.meta)
    except MemoryError:
        nbytes = sum(shard.nbytes for shard in reader.shards)
        raise CheckpointError(
            f"checkpoint {reader.path} has {nbytes:,} bytes, for which there is not enough memory "
            "here"
        ) from None


def _joined_arrays(reader: CheckpointReader) -> dict[str, Array]:
    """Return a checkpoint's arrays in the layout of one process."""
    layout = full_layout(arena.layout(reader.described.shapes))
    arrays: dict[str, Array] = {}
    residuals = [name for name in ("memory", "residual") if name in reader.dtypes]
    for name in reader.dtypes:
        if name.startswith(consistency.WITHOUT_LAYOUT):
            if len(reader.layouts) == 1:
                arrays[name] = reader.read_full(name, 0)
        elif name not in residuals and not name.startswith("replica."):
            arrays[name] = reader.read_flat(name, layout, partial=name == "owed")
    if residuals:
        arrays["memories"] = _residual_rows(reader, residuals, layout)
    return arrays


def _residual_rows(reader: CheckpointReader, names: Sequence[str], layout: FlatLayout) -> Array:
    """Return the residuals of compression, with one row for each rank that computes gradients."""
    rows = np.zeros((consistency.learners(reader.meta), layout.size), reader.dtypes[names[0]])
    for name in names:
        copies = max(reader.copies(name, i) for i in range(len(reader.layouts)))
        for copy in range(copies):
            rows[copy] += reader.read_flat(f"{name}.{copy}", layout, partial=True)
    return rows


def full_layout(where: arena.Layout) -> FlatLayout:
    """Return the layout of a model that one rank holds unsharded."""
    parts = []
    for slot in where.slots:
        box = tuple((0, length) for length in slot.shape)
        parts.append(ArrayPart(slot.name, slot.shape, box, slot.start))
    return FlatLayout(where.size, tuple(parts))
