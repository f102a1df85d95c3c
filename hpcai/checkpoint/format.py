"""The format of checkpoints: a folder step-N with a manifest, and a shard for each rank that had something to write.

A shard (see shards.py) holds runs, that is contiguous ranges, of its writer's flat arrays. The manifest (see manifest.py) records
the layout of the flat arrays (`layouts`, one for each position along the pipeline and tensor axes) and where each run is. So any
number of ranks on any mesh can read the checkpoint. The manifest has checksums of all bytes, including its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import boxes, consistency, shards, storage
from hpcai.checkpoint import manifest as manifests
from hpcai.checkpoint.boxes import ArrayPart
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.naming import MANIFEST
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import StoredRun, checksum, header
from hpcai.checkpoint.storage import Readable, Store
from hpcai.core import arena
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError


class BrokenCheckpoint(CheckpointError):
    """A checkpoint that cannot be read: absent, incomplete, damaged, or of another format."""


class NewerCheckpoint(BrokenCheckpoint):
    """A checkpoint that a newer version has written. It is intact, so it must not be skipped or deleted."""


class FlatLayout(NamedTuple):
    """The layout of a writer's flat arrays: their length in elements, and the parts of whole arrays in them."""

    size: int
    parts: tuple[ArrayPart, ...]


class Checkpoint(NamedTuple):
    """Flat arrays by name, in the layout of one process, and the other data that a run needs to resume (`meta`, JSON)."""

    arrays: dict[str, Array]
    meta: dict[str, Any]


class CheckpointReader:
    """A checkpoint whose manifest was read; `read_into` and `whole` read runs from its shards."""

    def __init__(self, store: Readable, name: str, manifest: dict[str, Any]):
        self.store, self.name, self.manifest = store, name, manifest
        self.step, self.meta = int(manifest["step"]), manifest["meta"]
        self.layouts = [FlatLayout(size, tuple(boxes.part(*part) for part in parts)) for size, parts in manifest["layouts"]]
        self.shards = [(shard, [StoredRun(*run) for run in shard["runs"]]) for shard in manifest["shards"]]
        self.dtypes = {run.array: np.dtype(run.dtype) for _, runs in self.shards for run in runs}
        self._runs: dict[tuple[int, str], list[tuple[dict[str, Any], StoredRun]]] = {}
        for shard, runs in self.shards:
            for run in runs:
                self._runs.setdefault((shard["layout"], run.array), []).append((shard, run))
        self._checked: set[str] = set()
        self.base: CheckpointReader | None = None
        """Of a LoRA run: its base model, once `adapters.base_of` has checked it. It goes along to other ranks."""

    @property
    def path(self) -> str:
        """The checkpoint's path or URL, for messages."""
        return self.store.path(self.name)

    @property
    def digest(self) -> str:
        """The checksum of the manifest; empty if it cannot be read."""
        return digest(self.path)

    def has_digest(self, digest: str) -> bool:
        """Return whether a digest that some version has stored is that of this model."""
        return digest == self.digest

    def fetch(self) -> CheckpointReader:
        """Download parameters that cannot be read where they are; a checkpoint has none. Call it on one rank. Returns self."""
        return self

    def read_into(
        self, into: Array, array: str, layout: int, slices: Sequence[slice], partial: bool = False, offset: int = 0
    ) -> None:
        """Fill these slices of `into`, a flat array of that layout. partial: leave elements that no run has unchanged.

        offset: `into` is only the part of the flat array from this element on.
        Raises: BrokenCheckpoint if bytes are missing or differ from their checksum.
        """
        filled = []
        for shard, run in self._runs.get((layout, array), []):
            overlaps = [boxes.overlap(slice(run.start, run.stop), part) for part in slices]
            overlaps = [overlap for overlap in overlaps if overlap.start < overlap.stop]
            if overlaps:
                values = self._values(shard, run)
                for overlap in overlaps:
                    into[overlap.start - offset : overlap.stop - offset] = values[
                        overlap.start - run.start : overlap.stop - run.start
                    ]
                filled += overlaps
        if not partial and not boxes.covered(slices, filled):
            raise self._broken(f"it lacks a part of {array}")

    def fill(
        self, into: Array, array: str, target: FlatLayout, slices: Sequence[slice], partial: bool = False, like: int = 0
    ) -> None:
        """See the function `fill`."""
        same = [i for i, layout in enumerate(self.layouts) if layout == target]
        if same:
            self.read_into(into, array, like if like in same else same[0], slices, partial)
            return
        for i, layout in enumerate(self.layouts):
            pieces = boxes.intersections(layout.parts, target.parts, slices)
            stored = np.zeros(layout.size, into.dtype)  # only the pages that are filled take memory
            self.read_into(stored, array, i, boxes.merged(piece.run for piece in pieces), partial)
            for piece in pieces:
                piece.copy(stored, into)

    def names(self, layout: int) -> set[str]:
        """Return the names of the arrays of which that layout's ranks wrote runs."""
        return {array for index, array in self._runs if index == layout}

    def whole(self, array: str, layout: int) -> Array:
        """Return an array that is not laid out like the parameters: its runs, joined. Raises: Broken."""
        runs = sorted(self._runs[layout, array], key=lambda pair: pair[1].start)
        return np.concatenate([self._values(shard, run) for shard, run in runs])

    def check(self) -> None:
        """Read all runs and compare their checksums. Raises: Broken."""
        for shard, runs in self.shards:
            for run in runs:
                self._values(shard, run)

    def _values(self, shard: dict[str, Any], run: StoredRun) -> Array:
        """Return a run's values, checked, and check its file's header the first time. Raises: Broken."""
        file = shard["file"]
        if file not in self._checked:
            end, header_checksum = shard["header"]
            raw = self._bytes(file, 0, end)
            if checksum(raw) != header_checksum:
                raise self._broken(f"{file} differs from its checksum")
            expected = header([StoredRun(*fields) for fields in shard["runs"]])
            if int.from_bytes(raw[:8], "little") != end - 8 or raw[8:].rstrip(b" ") != expected:
                raise self._broken(f"{file} has a header that differs from {MANIFEST}")
            self._checked.add(file)
        dtype, where = np.dtype(run.dtype), f"{run.array}[{run.start}:{run.stop}]"
        raw = self._bytes(file, run.at, run.at + run.nbytes)
        if checksum(raw) != run.checksum:
            raise self._broken(f"{file} differs from its checksum, in {where}")
        if run.nonzero is None:
            return np.frombuffer(raw, dtype)
        try:
            return shards.unpacked(raw, run.stop - run.start, dtype, run.nonzero)
        except ValueError:
            raise self._broken(f"{file} has another number of elements than its bitmask, in {where}") from None

    def _bytes(self, file: str, start: int, stop: int) -> bytes:
        try:
            raw = self.store.read(self.name, file, start, stop)
        except FileNotFoundError:
            raise self._broken(f"{file} is missing") from None
        except OSError as error:
            raise self._broken(f"{file} cannot be read ({error})") from None
        if len(raw) != stop - start:
            raise self._broken(f"{file} is cut short")
        return raw

    def _broken(self, problem: str) -> BrokenCheckpoint:
        return BrokenCheckpoint(f"checkpoint {self.path} is corrupt: {problem}")


def open_checkpoint(place: Readable, name: str) -> CheckpointReader:
    """Open the checkpoint of that name, and check its manifest as far as possible without reading shards.

    Raises: Broken, which names file and field, if it is absent, incomplete, damaged, or of another format; Newer if a newer
    version has written it.
    """
    path = place.path(name)
    try:
        sizes = place.files(name)
        if MANIFEST not in sizes:
            raise BrokenCheckpoint(f"{path} is not a complete checkpoint ({MANIFEST} is missing)")
        if sizes[MANIFEST] < 0:
            raise BrokenCheckpoint(f"checkpoint {path} is corrupt: {MANIFEST} is no regular file")
        raw = place.read(name, MANIFEST, 0, manifests.LARGEST_BYTES + 1)
    except OSError as error:
        raise BrokenCheckpoint(f"checkpoint {path} cannot be read: {error}") from None
    try:
        fields = manifests.read(raw, name)
    except manifests.NewerFormat as newer:
        raise NewerCheckpoint(
            f"checkpoint {path} was written by a newer version of hpcai: {MANIFEST} {newer}; update hpcai"
        ) from None
    except SchemaError as refused:
        raise BrokenCheckpoint(f"checkpoint {path} is corrupt: {MANIFEST}{': ' if refused.field else ' '}{refused}") from None
    if problem := consistency.files(fields, sizes):
        raise BrokenCheckpoint(f"checkpoint {path} is corrupt: {problem}")
    return CheckpointReader(place, name, fields)


def complete(place: Store, name: str) -> bool:
    """Return whether there is a checkpoint of this format whose shards have the right length; their bytes are not checked."""
    try:
        open_checkpoint(place, name)
    except BrokenCheckpoint:
        return False
    return True


def fill(
    into: Array,
    array: str,
    target: FlatLayout,
    slices: Sequence[slice],
    source: CheckpointReader,
    partial: bool = False,
    like: int = 0,
) -> None:
    """Fill these slices of `into`, a flat array with the layout `target`, from a checkpoint's runs in any layout.

    If a writer's layout equals `target`, its bytes are copied, including the padding between arrays; `like` is the layout to
    prefer if several are equal. Otherwise each array is copied box by box, and the padding of `into` is unchanged. Raises:
    BrokenCheckpoint.
    """
    source.fill(into, array, target, slices, partial, like)


def digest(path: str) -> str:
    """Return the checksum of a checkpoint's manifest; empty if it cannot be read."""
    store, name = storage.locate(path)
    try:
        return checksum(store.read(name, MANIFEST))
    except OSError:
        return ""


def read(path: str | Path) -> tuple[int, Checkpoint]:
    """Return step and content of one checkpoint, a folder or a URL. Arrays of all ranks are joined, as one process lays them out.

    The residuals of compression are one array `memories` (ranks, n), a row for each data-parallel rank that computes gradients.
    If nodes have the residuals, row k has that of node k, and the later rows are zero; the mean over rows means the same.
    Per-replica arrays (`replica.*`) are left out.
    Raises: CheckpointError if it is absent, incomplete, damaged, of another format, or does not fit into memory.
    """
    store, name = storage.locate(str(path))
    reader = open_checkpoint(store, name)
    try:
        return reader.step, Checkpoint(_joined_arrays(reader), reader.meta)
    except MemoryError:
        nbytes = sum(shard["bytes"] for shard, _ in reader.shards)
        raise CheckpointError(
            f"checkpoint {reader.path} has {nbytes:,} bytes, for which there is not enough memory here"
        ) from None


def _joined_arrays(reader: CheckpointReader) -> dict[str, Array]:
    """Return a checkpoint's arrays in the layout of one process."""
    shapes = {name: tuple(shape) for name, shape in reader.meta["identity"]["parameters"]}
    whole = whole_layout(arena.layout(shapes))
    arrays: dict[str, Array] = {}
    residuals = [name for name in reader.dtypes if name.startswith(("memory.", "residual."))]
    for name, dtype in reader.dtypes.items():
        if name.startswith(("reducer.", "levels", "untrained")):
            if len(reader.layouts) == 1:
                arrays[name] = reader.whole(name, 0)
        elif name not in residuals and not name.startswith("replica."):
            arrays[name] = np.zeros(whole.size, dtype)
            fill(arrays[name], name, whole, [slice(0, whole.size)], reader, partial=name == "owed")
    if residuals:
        arrays["memories"] = np.zeros((consistency.learners(reader.meta), whole.size), reader.dtypes[residuals[0]])
        for name in residuals:
            row = np.zeros(whole.size, reader.dtypes[name])
            fill(row, name, whole, [slice(0, whole.size)], reader, partial=True)
            arrays["memories"][int(name.partition(".")[2])] += row
    return arrays


def whole_layout(where: arena.Layout) -> FlatLayout:
    """Return the layout of a model that one rank holds whole."""
    return FlatLayout(where.size, tuple(ArrayPart(s.name, s.shape, tuple((0, n) for n in s.shape), s.start) for s in where.slots))


def all_in(folder: Path) -> list[Path]:
    """Return the paths of the checkpoints in a local `folder`, oldest first."""
    return [folder / name for name in LocalStore(folder).names()]


def manifest(step: int, meta: dict[str, Any], layouts: Iterable[FlatLayout], shards: list[dict[str, Any]]) -> bytes:
    """Return the bytes of the manifest's file."""
    entries = [[layout.size, [list(part) for part in layout.parts]] for layout in layouts]
    number = manifests.format_for(meta, (run[0] for shard in shards for run in shard["runs"]))
    return manifests.write({"format": number, "step": step, "meta": meta, "layouts": entries, "shards": shards})
