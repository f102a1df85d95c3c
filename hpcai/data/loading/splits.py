"""Finds the split, such as "train", that the name of each file marks."""

from __future__ import annotations

import collections
import os
import re
from collections.abc import Iterable, Iterator

from hpcai.data.loading.partitions import PARTITION
from hpcai.data.loading.storage import DataFile

SPLITS = {"train": "train", "training": "train", "test": "test", "testing": "test"} | dict.fromkeys(
    ("validation", "valid", "val", "dev", "eval", "evaluation"), "validation"
)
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
    return _joined(_WORD.finditer(text))


def _joined(words: Iterable[re.Match[str]]) -> str:
    return " and ".join(sorted({SPLITS.get(word[1].lower(), "") for word in words}))


def _present(files: list[DataFile]) -> set[str]:
    return {file.split for file in files} - {""}


def with_splits(files: list[DataFile], by_folder: bool) -> list[DataFile]:
    """Return the files with the splits that their names mark, such as "test", or "test and train"
    for a name with both words.

    Words that all names begin with count only if there are no others.
    by_folder: the files are samples, whose names and folders may be those of classes.

    >>> [(f.split, f.inner) for f in with_splits([DataFile("", f"ab_test/{n}.npy", 0) for n in ("x_train", "val", "a")], False)]
    [('train', 'x_.npy'), ('validation', '.npy'), ('', 'a.npy')]
    """
    common = os.path.commonprefix([file.name for file in files])  # noqa: RUF071
    top = common.rfind("/") + 1
    files = [file.marked("", file.name[top:]) for file in files]
    names = "/".join(file.name for file in files).lower()
    possible = {split for word, split in SPLITS.items() if word in names}
    if not possible:
        return files
    shared = len(re.sub("[A-Za-z]*$", "", common[top:]))
    marked = _by_top_folder(files) if by_folder else _by_name(files, shared)
    if len(_present(marked)) < 2 <= len(possible):
        marked = next(_rarer_layouts(files, shared, by_folder), marked)
    words = list(
        _WORD.finditer(_masked(files[0].name, _SPLIT_KEYS), 0, top if by_folder else len(common))
    )
    if _present(marked) or not words:
        return marked
    split = _joined(words[-1:])
    start = max(0, words[-1].start() - top)
    stop = max(0, words[-1].end() - top)
    return [file.marked(split, file.inner[:start] + file.inner[stop:]) for file in files]


def _rarer_layouts(files: list[DataFile], shared: int, by_folder: bool) -> Iterator[list[DataFile]]:
    """Yield the files with the splits of each further layout that finds several: cat/train/,
    digitsTrain, xtrain.
    """
    if by_folder:
        depths = range(1, max(file.inner.count("/") for file in files))
        layouts: Iterable[list[DataFile]] = (
            [_by_folder(file, depth) for file in files] for depth in depths
        )
    else:
        layouts = [_by_words(files, _CAMEL_WORD, shared, set())]
    yield from (marked for marked in layouts if len(_present(marked) & {*NAMED}) > 1)
    for pattern in (_WORD, _GLUED_WORD):
        marked = _by_words(files, pattern, shared, set())
        stems = {(re.sub(r"\d+", "", file.inner), file.split) for file in marked if file.split}
        if len(dict(stems)) < len(stems):  # some names differ only in the split and in numbers
            yield _below_common_folder(marked)


def _below_common_folder(files: list[DataFile]) -> list[DataFile]:
    """Return the files without a folder that all inner names share, such as the rest of
    train_images and test_images.
    """
    top = os.path.commonprefix([file.inner for file in files if file.split]).rfind("/") + 1  # noqa: RUF071
    return [file._replace(inner=file.inner[top:]) if file.split else file for file in files]


def _by_top_folder(files: list[DataFile]) -> list[DataFile]:
    marked = [_by_folder(file, 0) for file in files]
    marked_depth = min((file.name.count("/") for file in marked if file.split), default=0)
    other_depth = min((file.name.count("/") for file in marked if not file.split), default=0)
    if len(_present(marked)) < 2 and marked_depth <= other_depth:
        # as the vehicles bus and train, unlike train/cat and unlabeled
        return files
    return marked


def _by_folder(file: DataFile, depth: int) -> DataFile:
    parts = file.inner.split("/")
    below = len(parts) - depth - 1
    # a folder of files such as test_tube is a class
    find = _WORD.search if below > 1 else _WORD.fullmatch
    if below < 1 or not (word := find(parts.pop(depth))):
        return file
    return file.marked(SPLITS.get(word[1].lower(), ""), "/".join(parts))


def _by_name(files: list[DataFile], shared: int) -> list[DataFile]:
    """Partitions mark splits only if nothing else does: by a key such as "split", or by several
    values, unlike vehicle=train.
    """
    marked = _by_words(files, _WORD, shared, set())
    if _present(marked):
        return marked
    splits = collections.defaultdict(set)
    for key, value in {pair for file in files for pair in PARTITION.findall(file.inner)}:
        splits[key].add(splits_named(value))
    keys = {
        key
        for key, found in splits.items()
        if key.lower() in _SPLIT_KEYS or found - {""} > {"train"}
    }
    return _by_words(files, _WORD, shared, keys) if keys else marked


def _by_words(
    files: list[DataFile], pattern: re.Pattern[str], shared: int, keys: set[str]
) -> list[DataFile]:
    """Return the files with the splits of the words after the first `shared` characters.

    keys: see `_masked`.
    """
    marked = []
    for file in files:
        inner = file.inner
        words = list(pattern.finditer(_masked(inner, keys), shared))
        for word in reversed(words):
            inner = inner[: word.start()] + inner[word.end() :]
        marked.append(file.marked(_joined(words), inner))
    return marked


def _masked(name: str, keys: set[str]) -> str:
    """Return a name with blanks for its partitions, except for the values of these keys."""

    def mask(folder: re.Match[str]) -> str:
        return (folder[2] if folder[1] in keys else "").rjust(len(folder[0]))

    return PARTITION.sub(mask, name) if "=" in name else name
