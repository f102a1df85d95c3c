"""Finds the split, such as "train", that the name of each file marks."""

from __future__ import annotations

import collections
import re
from collections.abc import Iterable, Iterator

from hpcai.common.text import common_prefix
from hpcai.data.loading.partitions import PARTITION
from hpcai.data.loading.storage import DataFile

SPLITS = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("test", "testing"), "test"),
    **dict.fromkeys(("validation", "valid", "val", "dev", "eval", "evaluation"), "validation"),
}
"""The words in the names of files and folders that mark a split, and the split's name."""

NAMED = ("train", "test", "validation")
OTHER = "other"
ALL = "all"
CHOICES = (*NAMED, OTHER, ALL)
"""The splits that a user can name. "other" has the files without a split's word."""

_WORDS = rf"(?i:({'|'.join(sorted(SPLITS, key=len, reverse=True))})(?:set|data)?)"
_WORD = re.compile(rf"(?<![A-Za-z]){_WORDS}(?![A-Za-z])")
_CAMEL_WORD = re.compile(rf"(?:(?<![A-Za-z])|(?=[A-Z][a-z])){_WORDS}(?![a-z])")
_GLUED_WORD = re.compile(_WORDS)
_SPLIT_KEYS = {"split", "set", "subset", "dataset", "fold", "partition", "stage", "phase"}


def splits_named(text: str) -> str:
    """Return the splits whose words a text has, joined by "and"."""
    return _split_label(_WORD.finditer(text))


def _split_label(words: Iterable[re.Match[str]]) -> str:
    """Return the splits that these matched words name, sorted and joined by "and"."""
    return " and ".join(sorted({SPLITS.get(word[1].lower(), "") for word in words}))


def _splits_of(files: list[DataFile]) -> set[str]:
    return {file.split for file in files} - {""}


def with_splits(files: list[DataFile], by_folder: bool) -> list[DataFile]:
    """Return the files with the split that each name marks, such as "test" or "test and train".

    A word that all names begin with counts only if there is no other.

    Args:
        by_folder: whether each file is a sample, so that names and folders may be those of classes.

    >>> files = [DataFile("", f"ab_test/{name}.npy", 0) for name in ("x_train", "val", "a")]
    >>> [(file.split, file.inner) for file in with_splits(files, False)]
    [('train', 'x_.npy'), ('validation', '.npy'), ('', 'a.npy')]
    """
    common = common_prefix([file.name for file in files])
    folder_chars = common.rfind("/") + 1
    files = [file.marked("", file.name[folder_chars:]) for file in files]
    names = "/".join(file.name for file in files).lower()
    possible = {split for word, split in SPLITS.items() if word in names}
    if not possible:
        return files
    prefix_chars = len(re.sub("[A-Za-z]*$", "", common[folder_chars:]))
    marked = _by_top_folder(files) if by_folder else _by_name(files, prefix_chars)
    if len(_splits_of(marked)) < 2 <= len(possible):
        marked = next(_rarer_layouts(files, prefix_chars, by_folder), marked)
    if _splits_of(marked):
        return marked

    # Fall back on the last split word in the prefix that all names share.
    prefix_length = folder_chars if by_folder else len(common)
    words = list(_WORD.finditer(_mask_partitions(files[0].name, _SPLIT_KEYS), 0, prefix_length))
    if not words:
        return marked
    split = _split_label(words[-1:])
    start = max(0, words[-1].start() - folder_chars)
    stop = max(0, words[-1].end() - folder_chars)
    return [file.marked(split, file.inner[:start] + file.inner[stop:]) for file in files]


def _rarer_layouts(
    files: list[DataFile], prefix_chars: int, by_folder: bool
) -> Iterator[list[DataFile]]:
    """Yield the files as marked by each rarer naming scheme that finds several splits.

    The schemes are those of cat/train/, digitsTrain and xtrain.
    """
    if by_folder:
        depths = range(1, max(file.inner.count("/") for file in files))
        layouts: Iterable[list[DataFile]] = (
            [_by_folder(file, depth) for file in files] for depth in depths
        )
    else:
        layouts = [_by_words(files, _CAMEL_WORD, prefix_chars, keys=set())]
    yield from (marked for marked in layouts if len(_splits_of(marked) & {*NAMED}) > 1)
    for pattern in (_WORD, _GLUED_WORD):
        marked = _by_words(files, pattern, prefix_chars, keys=set())
        stems = {(re.sub(r"\d+", "", file.inner), file.split) for file in marked if file.split}
        if len(dict(stems)) < len(stems):  # some names differ only in the split and in numbers
            yield _below_common_folder(marked)


def _below_common_folder(files: list[DataFile]) -> list[DataFile]:
    """Drop a folder that all inner names share, as "_images/" of train_images and test_images."""
    inner_names = [file.inner for file in files if file.split]
    top = common_prefix(inner_names).rfind("/") + 1
    return [file._replace(inner=file.inner[top:]) if file.split else file for file in files]


def _by_top_folder(files: list[DataFile]) -> list[DataFile]:
    """Mark files by their top folders, unless those seem to be classes."""
    marked = [_by_folder(file, depth=0) for file in files]
    marked_depth = min((file.name.count("/") for file in marked if file.split), default=0)
    other_depth = min((file.name.count("/") for file in marked if not file.split), default=0)
    if len(_splits_of(marked)) < 2 and marked_depth <= other_depth:
        # "train" beside "bus" is a class, but "train/cat" beside "unlabeled" is a split.
        return files
    return marked


def _by_folder(file: DataFile, depth: int) -> DataFile:
    """Mark a file by its folder at this depth, if that names a split."""
    parts = file.inner.split("/")
    levels_below = len(parts) - depth - 1
    if levels_below < 1:
        return file
    # A folder that directly holds files, such as test_tube, is a class unless it matches in full.
    find = _WORD.search if levels_below > 1 else _WORD.fullmatch
    word = find(parts.pop(depth))
    if not word:
        return file
    return file.marked(SPLITS.get(word[1].lower(), ""), "/".join(parts))


def _by_name(files: list[DataFile], prefix_chars: int) -> list[DataFile]:
    """Mark files by the split words in their names, or else by their partitions.

    A partition counts if its key is like "split", or if it has several splits as values, unlike
    vehicle=train.
    """
    marked = _by_words(files, _WORD, prefix_chars, keys=set())
    if _splits_of(marked):
        return marked
    splits = collections.defaultdict(set)
    for key, value in {pair for file in files for pair in PARTITION.findall(file.inner)}:
        splits[key].add(splits_named(value))
    keys = {
        key
        for key, found in splits.items()
        if key.lower() in _SPLIT_KEYS or found - {""} > {"train"}
    }
    return _by_words(files, _WORD, prefix_chars, keys) if keys else marked


def _by_words(
    files: list[DataFile], pattern: re.Pattern[str], prefix_chars: int, keys: set[str]
) -> list[DataFile]:
    """Return the files with the splits of the words after the first `prefix_chars` characters.

    keys: see `_mask_partitions`.
    """
    marked = []
    for file in files:
        inner = file.inner
        words = list(pattern.finditer(_mask_partitions(inner, keys), prefix_chars))
        for word in reversed(words):
            inner = inner[: word.start()] + inner[word.end() :]
        marked.append(file.marked(_split_label(words), inner))
    return marked


def _mask_partitions(name: str, keys: set[str]) -> str:
    """Return a name with blanks for its partitions, except for the values of these keys."""

    def mask(folder: re.Match[str]) -> str:
        key, value = folder.groups()
        return (value if key in keys else "").rjust(len(folder[0]))

    return PARTITION.sub(mask, name) if "=" in name else name
