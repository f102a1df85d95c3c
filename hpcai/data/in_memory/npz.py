"""Reads untrusted npz archives: nothing is unpickled, and no header alone causes an allocation."""

from __future__ import annotations

import os
import zipfile
from collections.abc import Sequence
from math import prod
from pathlib import Path
from typing import IO

import numpy as np

from hpcai.common.memory import available
from hpcai.common.text import counted, name_list
from hpcai.common.xp import Array
from hpcai.data import safe_files
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.preprocessing import Task
from hpcai.data.in_memory import arrays
from hpcai.data.options import DataOptions
from hpcai.data.validation import Validation
from hpcai.errors import DataError

UNSPLIT = ("x", "y")
SPLIT = ("x_train", "y_train", "x_test", "y_test")
SPLIT_SHORT = ("x", "y", "x_test", "y_test")
"""Another spelling of SPLIT."""

VALIDATION = ("x_validation", "y_validation")
"""Optional arrays beside any of these sets."""

_HEADERS = {
    (1, 0): np.lib.format.read_array_header_1_0,
    (2, 0): np.lib.format.read_array_header_2_0,
}

_PART_BYTES = 1 << 20


def load(path: Path, task: Task | None = None, validation: Validation | None = None) -> Dataset:
    """Return the data set in an archive, with x as bytes or f32. See `load_raw`."""
    return arrays.as_f32(load_raw(path, DataOptions(task=task, validation=validation)))


def load_raw(path: Path, options: DataOptions) -> Dataset:
    """Return the data set in an archive, with the rules of `arrays.raw_dataset`.

    The archive has the arrays x and y, of which a fifth is for testing unless it also has x_test
    and y_test; or it has x_train, y_train, x_test and y_test. x_validation and y_validation are
    optional.

    Raises: DataError for a file that is not such an archive, is damaged, or has arrays that do not
        match.
    """
    try:
        named, unread = _read(path, (UNSPLIT, SPLIT, SPLIT_SHORT), VALIDATION)
        if "x_validation" in named and options.validation is not None:
            raise DataError(
                f"{path} has x_validation and y_validation; leave --validation out, or remove both "
                "arrays from the file"
            )
        dataset = arrays.raw_dataset(f"npz:{path}", named, options)
        if unread:
            note = f"arrays that are not read: {name_list(unread)}"
            dataset = dataset._replace(notes=(*dataset.notes, note))
        return dataset
    except MemoryError:
        raise DataError(
            f"{path} does not fit into memory, of which {available():,} bytes are available"
        ) from None


def read(
    path: Path, sets: Sequence[Sequence[str]] = (UNSPLIT, SPLIT, SPLIT_SHORT)
) -> dict[str, Array]:
    """Return, by name, the arrays of the one set of names that the archive has.

    SPLIT_SHORT gets the names of SPLIT.

    Raises: DataError.
    """
    named, _unread = _read(path, sets)
    return named


def _read(
    path: Path, sets: Sequence[Sequence[str]], optional: Sequence[str] = ()
) -> tuple[dict[str, Array], list[str]]:
    """Like `read`, plus the optional arrays if all are present. Also return the unread names."""
    with safe_files.open_regular(path) as file:
        kind = safe_files.kind_of(file.read(16))
        if kind == "npy":
            raise DataError(
                f"{path} is a single array (npy), not an npz archive; write both: np.savez(file, "
                "x=x, y=y)"
            )
        if kind != "zip":
            actual = f"{kind}, not an npz archive" if kind else "not an npz archive"
            raise DataError(f"{path} is {actual}; np.savez(file, x=x, y=y) writes one")
        with safe_files.reporting_damage(path):
            archive = zipfile.ZipFile(file)
            members = _select_members(path, archive.infolist(), sets, optional)
        array_bytes = sum(info.file_size for info in members.values())
        if array_bytes > available():
            raise DataError(
                f"{path} holds {array_bytes:,} bytes of arrays, more than the available memory "
                f"({available():,} bytes)"
            )
        archive_bytes = os.fstat(file.fileno()).st_size
        named = {
            name: _read_array(f"{path}: {name}", archive, info, archive_bytes)
            for name, info in members.items()
        }
        all_names = {info.filename.removesuffix(".npy") for info in archive.infolist()}
        unread = sorted(all_names - set(named))
    if "x_test" in named and "x" in named:
        full_names = {"x": "x_train", "y": "y_train"}
        named = {full_names.get(name, name): array for name, array in named.items()}
    return named, unread


def _select_members(
    path: Path,
    members: list[zipfile.ZipInfo],
    sets: Sequence[Sequence[str]],
    optional: Sequence[str],
) -> dict[str, zipfile.ZipInfo]:
    """Return the members to read: one set of names, and the optional ones.

    Raises: DataError unless the archive has exactly one set, with each name once.
    """
    names = [info.filename.removesuffix(".npy") for info in members]
    present = [candidate for candidate in sets if set(candidate) <= set(names)]
    # A set that is part of another present one does not count.
    maximal = [
        candidate
        for candidate in present
        if not any(set(candidate) < set(other) for other in present)
    ]
    if len(maximal) != 1:
        actual = name_list(sorted(set(names))) or "(none)"
        not_both = ", not both" if maximal else ""
        raise DataError(
            f"{path} has arrays {actual}; expected x and y, or x_train, y_train, x_test and "
            f"y_test{not_both}"
        )
    chosen = list(maximal[0])
    if set(optional) <= set(names):
        chosen += optional
    if twice := [name for name in chosen if names.count(name) > 1]:
        raise DataError(
            f"{path} has two arrays of the name {twice[0]}; write it anew with one of them"
        )
    return {name: members[names.index(name)] for name in chosen}


def _read_array(
    where: str, archive: zipfile.ZipFile, info: zipfile.ZipInfo, archive_bytes: int
) -> Array:
    """Read one array of the archive. `where` names it in errors."""
    compressed_bytes = min(info.compress_size, archive_bytes)
    if info.file_size > max(safe_files.FREE_BYTES, safe_files.MAX_EXPANSION * compressed_bytes):
        raise DataError(
            f"{where} expands to {info.file_size:,} bytes, more than "
            f"{safe_files.MAX_EXPANSION} times its size; if that is right, write it with np.savez, "
            "uncompressed"
        )
    with safe_files.reporting_damage(where):
        with safe_files.open_member(where, archive, info, "write it with np.savez") as member:
            shape, is_fortran, dtype = _read_header(where, member, info.file_size)
            values = np.empty(prod(shape), dtype)
            content = values.view(np.uint8)
            offset = 0
            while part := member.read(_PART_BYTES):  # the member's end verifies its checksum
                content[offset : offset + len(part)] = np.frombuffer(part, np.uint8)
                offset += len(part)
        if offset < len(content):
            raise DataError(
                f"{where} ends after {offset:,} of {counted(len(content), 'byte')}; get the file "
                "again"
            )
        return values.reshape(shape, order="F" if is_fortran else "C")


def _read_header(
    where: str, member: IO[bytes], size: int
) -> tuple[tuple[int, ...], bool, np.dtype]:
    """Return (shape, is_fortran, dtype), after checking them against the member's size.

    Raises: DataError.
    """
    prefix = member.read(len(np.lib.format.MAGIC_PREFIX) + 2)  # and two bytes of version
    if prefix[:-2] != np.lib.format.MAGIC_PREFIX:
        start = prefix[:8].hex(" ") or "nothing"
        raise DataError(f"{where} is not an array: it starts with {start}")
    major, minor = prefix[-2:]
    reader = _HEADERS.get((major, minor))
    if reader is None:
        raise DataError(
            f"{where} is an array of format {major}.{minor}; expected 1.0 or 2.0, as np.savez "
            "writes numbers"
        )
    shape, is_fortran, dtype = reader(member)
    if dtype.hasobject:
        raise DataError(
            f"{where} has Python objects, which only pickle could read; save numbers, as in "
            "x.astype(float), or text labels, as in y.astype(str)"
        )
    promised = prod(shape) * dtype.itemsize
    actual = size - member.tell()
    if promised != actual or not dtype.itemsize or min(shape, default=0) < 0:
        raise DataError(
            f"{where} promises {str(dtype)[:40]} of shape {str(shape)[:40]}, "
            f"{counted(promised, 'byte')}, and has {actual:,}; write it anew"
        )
    return shape, is_fortran, dtype
