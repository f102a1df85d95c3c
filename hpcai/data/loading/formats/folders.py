"""Folders of images or sounds, a file for each sample. If the files lie in subfolders, each subfolder is a class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpcai.data.loading import media
from hpcai.data.loading.columns import FileColumn, Kind
from hpcai.data.loading.formats.format import FileFormat, FileShard
from hpcai.data.loading.storage import DataFile
from hpcai.errors import DataError

FILES_PER_SHARD = 8
"""A rank unpacks a whole shard to read one of its files (see ShardList)."""


class ImageFolder(FileFormat):
    """Each file is a block, so a shuffle of blocks is one of samples. The layout is the class of each file of the shard."""

    name, splits_by_folder, skips_unwanted = "images", True, True
    suffixes: tuple[str, ...] = media.IMAGE_SUFFIXES
    kind: Kind = "image"

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """See FileFormat. Classes are numbered over all splits. Raises: DataError if only some files have a class."""
        folders = [self._class_of(file) for file in files]
        columns = [FileColumn(self.kind, self.kind), FileColumn("file", "text")]
        labels: list[int] = []
        if any(folders) and self.options.wants("label"):
            if not all(folders):
                raise DataError(
                    f"{files[folders.index('')].path}: expected each file in the folder of its class, as the others are; "
                    "move the file, or leave out the column 'label'"
                )
            names = {*folders, *(self._class_of(file) for file in listed if file.split)} - {""}
            classes = sorted(sorted(names), key=int) if all(name.isdecimal() for name in names) else sorted(names)
            numbers = {name: number for number, name in enumerate(classes)}
            labels = [numbers[folder] for folder in folders]
            columns.append(FileColumn("label", "numbers", np.dtype(np.int64), classes=tuple(classes)))
        holds_content = self.options.wants(self.kind)
        sizes = [file.size * holds_content + len(file.name) + 32 for file in files]
        rows = [1] * len(files)
        parts = (slice(start, start + FILES_PER_SHARD) for start in range(0, len(files), FILES_PER_SHARD))
        return [FileShard(tuple(files[part]), tuple(columns), rows[part], sizes[part], labels[part]) for part in parts]

    def _class_of(self, file: DataFile) -> str:
        parts = file.inner.split("/")
        return parts[0] if len(parts) > 1 else ""

    def scan(self, shard: FileShard) -> FileShard:
        """Return the shard, which the listing has described."""
        return shard

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        file, names = shard.files[block], {column.name for column in columns}
        values: dict[str, Any] = {"file": [file.name.encode(errors="replace").decode()]}
        if "label" in names:
            values["label"] = np.array(shard.layout[block : block + 1], np.int64)
        return values | ({self.kind: [self.storage.read(file)]} if self.kind in names else {})

    def describe(self, shard: FileShard, block: int, row: int | None = None) -> str:
        """Return the file's path."""
        return shard.files[block].path


class SoundFolder(ImageFolder):
    """As for images."""

    name, suffixes, kind = "sounds", media.SOUND_SUFFIXES, "sound"
