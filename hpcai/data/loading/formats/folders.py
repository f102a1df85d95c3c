"""Folders of images or sounds, a file for each sample.

If the files lie in subfolders, each subfolder is a class.
"""

from __future__ import annotations

import collections
import re
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.common.text import name_list, printable
from hpcai.data.loading import media
from hpcai.data.loading.columns import FileColumn, Kind
from hpcai.data.loading.formats.format import FileFormat, FileShard
from hpcai.data.loading.storage import DataFile
from hpcai.errors import DataError

FILES_PER_SHARD = 8
"""A rank unpacks an entire shard to read one of its files (see ShardList)."""

_CELL_BYTES = 32
"""About the bytes that a sample takes in memory beside its content and its name."""

_NO_CLASS = re.compile(
    r"((jpeg)?images?|imgs?|photos|audios?|sounds|wavs?|clips|data|files|unlabell?ed"
    r"|train|test|val)",
    re.IGNORECASE,
)
"""The names of folders that hold all files of a split, whatever their classes."""


class ImageFolder(FileFormat):
    """Each file is a block, so a shuffle of blocks is one of samples.

    The layout is the class of each file of the shard.
    """

    name = "images"
    splits_by_folder = True
    skips_unwanted = True
    suffixes: tuple[str, ...] = media.IMAGE_SUFFIXES
    kind: Kind = "image"

    def shards(self, files: list[DataFile], listed: list[DataFile]) -> list[FileShard]:
        """See FileFormat. Classes are numbered over all splits.

        Raises: DataError if only some files have a class.
        """
        folders = [_class_of(file) for file in files]
        columns = [FileColumn(self.kind, self.kind), FileColumn("file", "text")]
        labels: list[int] = []
        if any(folders) and self.options.wants("label"):
            if not all(folders):
                raise DataError(
                    f"{files[folders.index('')].path}: expected each file in the folder of its "
                    "class, as the others are; move the file, or leave out the column 'label'"
                )
            names = {*folders, *(_class_of(file) for file in listed if file.split)} - {""}
            classes = sorted(names)
            if all(name.isdecimal() for name in names):
                classes.sort(key=int)
            numbers = {name: number for number, name in enumerate(classes)}
            labels = [numbers[folder] for folder in folders]
            columns.append(
                FileColumn("label", "numbers", np.dtype(np.int64), classes=tuple(classes))
            )
        reads_content = self.options.wants(self.kind)
        sizes = [
            (file.size if reads_content else 0) + len(file.name) + _CELL_BYTES for file in files
        ]
        rows = [1] * len(files)
        parts = (
            slice(start, start + FILES_PER_SHARD) for start in range(0, len(files), FILES_PER_SHARD)
        )
        return [
            FileShard(tuple(files[part]), tuple(columns), rows[part], sizes[part], labels[part])
            for part in parts
        ]

    def read(self, shard: FileShard, block: int, columns: Sequence[FileColumn]) -> dict[str, Any]:
        """See FileFormat."""
        file = shard.files[block]
        names = {column.name for column in columns}
        values: dict[str, Any] = {"file": [file.name.encode(errors="replace").decode()]}
        if "label" in names:
            values["label"] = np.array(shard.layout[block : block + 1], np.int64)
        if self.kind in names:
            values[self.kind] = [self.storage.read(file)]
        return values

    def describe(self, shard: FileShard, block: int, row: int | None = None) -> str:
        """Return the file's path."""
        return shard.files[block].path


class SoundFolder(ImageFolder):
    """As for images."""

    name = "sounds"
    suffixes = media.SOUND_SUFFIXES
    kind = "sound"


def _class_of(file: DataFile) -> str:
    """Return the top folder of a file's inner name; "" if it has none."""
    folder, slash, _ = file.inner.partition("/")
    return folder if slash else ""


def _tree(files: list[DataFile]) -> dict[str, dict[str, set[str]]]:
    """Return, by split and top folder, its subfolders. The folder "" stands for loose files."""
    tree: dict[str, dict[str, set[str]]] = collections.defaultdict(dict)
    for split, folder in sorted({(file.split, file.inner.rpartition("/")[0]) for file in files}):
        top, *below = folder.split("/")
        tree[split].setdefault(top, set()).update(below[:1])
    return tree


def at_class_level(files: list[DataFile]) -> list[DataFile]:
    """Strip from the inner names any folders that only wrap a split, as in train/images/."""
    while True:
        tree = _tree(files)
        classes = {top for tops in tree.values() if len(tops) > 1 for top in tops}
        wrappers = {
            top
            for tops in tree.values()
            for top, subfolders in tops.items()
            if top not in classes and (len(subfolders) > 1 or _NO_CLASS.fullmatch(top))
        }
        if not wrappers:
            return files
        files = [_unwrap(file) if _class_of(file) in wrappers else file for file in files]


def _unwrap(file: DataFile) -> DataFile:
    return file._replace(inner=file.inner.partition("/")[2])


def class_warnings(files: list[DataFile], split: str) -> Iterator[str]:
    """Yield a warning if the folders that give the classes of a split seem to be something else."""
    tree = _tree(files)
    tops = tree[split]
    training = tree.get("train", tops).keys() - {""}
    counts = collections.Counter(
        name for top, subfolders in tops.items() for name in {top, *subfolders}
    )
    repeated = sorted(name for name, count in counts.items() if count > 1)
    if "" in tops:
        return
    if len(repeated) > 1:
        problem = f"the folders {name_list(repeated)} recur within them"
    elif len({top for others in tree.values() for top in others}) == 1:
        problem = "that is only one"
    elif split and training and training.isdisjoint(tops):
        problem = "the training split has none of them"
    else:
        return
    classes = name_list([*tops])
    yield printable(
        f"took the folders {classes} as classes, but {problem}; expected SPLIT/CLASS/FILE"
    )
