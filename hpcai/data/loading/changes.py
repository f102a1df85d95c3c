"""Checksums of shards at a bounded cost, which reveal files that were copied or written again.

Stored states and checkpoints hold digests of these checksums, so the constants and the choice of
bytes must not change.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence

import xxhash

from hpcai.common.text import printable
from hpcai.data.loading.formats.format import FileShard
from hpcai.data.loading.storage import ZARR, DataFile, Storage, StorageError

SOURCE_BYTES = 8 << 20
"""The bytes that are read for the checksums of a source, in equal parts from its shards."""

MIN_BYTES = 16 << 10
"""The minimum that is read of a file. It reaches beyond the zeros at the end of a tar."""

MAX_PIECES = 8
PIECE_BYTES = 64 << 10

FOLDER_SHARDS = 64
"""Only this many shards of an image or sound folder get a checksum, to keep the start fast."""


def checksum_budget(shards: int) -> int:
    """Return the maximum bytes that a checksum reads per file, in a source of this many shards."""
    return max(MIN_BYTES, SOURCE_BYTES // shards)


def checksum(storage: Storage, files: Sequence[DataFile], budget: int) -> int:
    """Hash the files' sizes and `budget` bytes of each, sampled evenly from its end backward."""
    if files[0].path.endswith(ZARR):  # some of its chunks stand for a store
        found = storage.find(files[0].path)
        chunks = [DataFile(path, "", size) for path, size, *_ in found if path[-1].isdigit()]
        files = chunks[:: len(chunks) // MAX_PIECES + 1]
        budget //= MAX_PIECES
    state = xxhash.xxh3_64()
    for file in files:
        state.update(file.size.to_bytes(8, "little"))
        pieces = 1 if file.size <= budget else max(1, min(MAX_PIECES, budget // PIECE_BYTES))
        length = min(file.size, budget // pieces)
        for piece in range(pieces):
            # The first piece ends at the file's end, and the last of several begins at its start.
            bytes_after = piece * (file.size - length) // max(1, pieces - 1)
            stop = file.size - bytes_after
            state.update(storage.read(file, stop - length, stop))
    return int(state.intdigest())


def require_unchanged(
    storage: Storage, shard: FileShard, file: DataFile, expected: int, budget: int, symptom: str
) -> None:
    """Raise StorageError if a file's content has changed since the start.

    One that was only touched or copied passes.

    Args:
        expected: the shard's checksum at the start; 0 if it has none.
        budget: as for `checksum`.
        symptom: the error of reading the file, if there was one.
    """
    current = storage.if_modified(file, force=bool(symptom))
    if current is None:
        return
    if current.size != file.size or (
        expected and checksum(storage, shard.files, budget) != expected
    ):
        problem = symptom or "expected its content at the start, got another"
        raise StorageError(
            f"{file.path} was written again while it was in use: {problem}; restore the file, or "
            "start anew"
        )
    was_fully_compared = expected and file.size <= budget
    if not was_fully_compared and not storage.has_warned:
        storage.has_warned = True
        message = (
            f"{printable(file.path)} was modified while in use; unless it was only touched, its "
            "samples have changed"
        )
        warnings.warn(message, stacklevel=1)
    if expected:
        storage.accepted[file.path] = current.version
