"""npz archives, read without trust: nothing is unpickled, and a header alone cannot make the reader take memory."""

from __future__ import annotations

import os
import zipfile
from collections.abc import Sequence
from math import prod
from pathlib import Path
from typing import IO

import numpy as np

from hpcai.core.memory import available
from hpcai.core.text import counted, printable
from hpcai.core.xp import Array
from hpcai.data import arrays, files
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.preprocessing import Task
from hpcai.data.validation import Validation
from hpcai.errors import DataError

UNSPLIT, SPLIT = ("x", "y"), ("x_train", "y_train", "x_test", "y_test")
SPLIT_SHORT = ("x", "y", "x_test", "y_test")
"""Another spelling of SPLIT."""

VALIDATION = ("x_validation", "y_validation")
"""Arrays that may lie beside those."""

_HEADERS = {(1, 0): np.lib.format.read_array_header_1_0, (2, 0): np.lib.format.read_array_header_2_0}

_PART_BYTES = 1 << 20

_MOST_NAMES = 10


def load(path: Path, task: Task | None = None, validation: Validation | None = None) -> Dataset:
    """Return the data set of an archive of x (n, ...) and y (n,), of which a fifth is for testing unless x_test and y_test are
    there; or of x_train, y_train, x_test and y_test (see arrays.py). x_validation and y_validation may be there too.

    Raises: DataError for a file that is not such an archive, is damaged, or has arrays that do not belong together.
    """
    try:
        found, unread = _read(path, (UNSPLIT, SPLIT, SPLIT_SHORT), VALIDATION)
        held = {key: found.pop(key) for key in VALIDATION if key in found}
        if held and validation is not None:
            raise DataError(f"{path} has x_validation and y_validation; leave --validation out, or these arrays")
        if "x" in found:
            arrays.check_pair(f"npz:{path}", found, least=10)
            found = _parted(**found)
        made = arrays.array_dataset(f"npz:{path}", found | held, task, validation)
        return made._replace(notes=(*made.notes, f"arrays that are not read: {_listed(unread)}")) if unread else made
    except MemoryError:
        raise DataError(f"{path} does not fit into memory, of which {available():,} bytes are at hand") from None


def _parted(x: Array, y: Array) -> dict[str, Array]:
    train, test = hold_out(len(x))
    return {"x_train": x[train], "y_train": y[train], "x_test": x[test], "y_test": y[test]}


def read(path: Path, sets: Sequence[Sequence[str]] = (UNSPLIT, SPLIT, SPLIT_SHORT)) -> dict[str, Array]:
    """Return the arrays of that one of the sets of names that is there, by name, those of SPLIT_SHORT by the names of SPLIT.

    Raises: DataError.
    """
    return _read(path, sets)[0]


def _read(path: Path, sets: Sequence[Sequence[str]], more: Sequence[str] = ()) -> tuple[dict[str, Array], list[str]]:
    """Return the arrays as `read` does, with those of `more` if all of these are there, and the names of all other arrays."""
    with files.open_regular(path) as file:
        kind = files.kind_of(file.read(16))
        if kind == "npy":
            raise DataError(f"{path} is a single array (npy), not an npz archive; write both: np.savez(file, x=x, y=y)")
        if kind != "zip":
            raise DataError(f"{path} is {f'{kind}, ' if kind else ''}not an npz archive; np.savez(file, x=x, y=y) writes one")
        with files.reporting_damage(path):
            archive = zipfile.ZipFile(file)
            wanted = _wanted(path, archive.infolist(), sets, more)
        sizes = sum(info.file_size for info in wanted.values())
        if sizes > available():
            raise DataError(f"{path} holds {sizes:,} bytes of arrays, more than the memory at hand ({available():,} bytes)")
        size = os.fstat(file.fileno()).st_size
        found = {name: _array(f"{path}: {name}", archive, info, size) for name, info in wanted.items()}
        unread = sorted({info.filename.removesuffix(".npy") for info in archive.infolist()} - set(found))
    if "x_test" in found and "x" in found:
        found = {{"x": "x_train", "y": "y_train"}.get(name, name): array for name, array in found.items()}
    return found, unread


def _listed(names: Sequence[str]) -> str:
    """Return the first names for a message."""
    more = ", ..." if len(names) > _MOST_NAMES else ""
    return ", ".join(printable(name[:40]) for name in names[:_MOST_NAMES]) + more


def _wanted(
    path: Path, members: list[zipfile.ZipInfo], sets: Sequence[Sequence[str]], more: Sequence[str]
) -> dict[str, zipfile.ZipInfo]:
    """Return the members to read: one set of names, and `more`. Raises: DataError unless one is there, each name once."""
    names = [info.filename.removesuffix(".npy") for info in members]
    there = [set(wanted) for wanted in sets if set(wanted) <= set(names)]
    sets = [wanted for wanted in sets if set(wanted) in there and not any(set(wanted) < other for other in there)]
    if len(sets) != 1:
        raise DataError(
            f"{path} has arrays {_listed(sorted(set(names))) or '(none)'}; wanted x and y, or x_train, y_train, x_test and y_test"
            + (", not both" if sets else "")
        )
    chosen = [*sets[0], *(more if set(more) <= set(names) else ())]
    if twice := [name for name in chosen if names.count(name) > 1]:
        raise DataError(f"{path} has two arrays of the name {twice[0]}; write it anew with one of them")
    return {name: members[names.index(name)] for name in chosen}


def _array(where: str, archive: zipfile.ZipFile, info: zipfile.ZipInfo, archive_bytes: int) -> Array:
    """Read one array of the archive. `where` names it in errors."""
    if info.flag_bits & 1:
        raise DataError(f"{where} is encrypted; write the archive without a password")
    if info.file_size > max(files.FREE_BYTES, files.MAX_EXPANSION * min(info.compress_size, archive_bytes)):
        raise DataError(
            f"{where} expands to {info.file_size:,} bytes, more than {files.MAX_EXPANSION} times its size; "
            "if that is right, write it with np.savez, uncompressed"
        )
    with files.reporting_damage(where):
        try:
            member = archive.open(info)
        except (NotImplementedError, RuntimeError) as error:  # RuntimeError: this Python lacks the method
            raise DataError(f"{where} is compressed in an unknown way ({error}); write it with np.savez") from None
        with member:
            shape, by_columns, dtype = _header(where, member, info.file_size)
            values = _filled(where, member, np.empty(prod(shape), dtype))
        return values.reshape(shape[::-1]).T if by_columns else values.reshape(shape)


def _header(where: str, member: IO[bytes], size: int) -> tuple[tuple[int, ...], bool, np.dtype]:
    """Return shape, order and dtype, after a check that as many bytes follow as they promise. Raises: DataError."""
    first = member.read(len(np.lib.format.MAGIC_PREFIX) + 2)
    if first[:-2] != np.lib.format.MAGIC_PREFIX:
        raise DataError(f"{where} is no array: it starts with {first[:8].hex(' ') or 'nothing'}")
    reader = _HEADERS.get((first[-2], first[-1]))
    if reader is None:
        raise DataError(f"{where} is an array of format {first[-2]}.{first[-1]}; wanted 1.0 or 2.0, as np.savez writes numbers")
    shape, by_columns, dtype = reader(member)
    if dtype.hasobject:
        raise DataError(f"{where} has Python objects, which only pickle could read; write numbers or, of y, texts: y.astype(str)")
    promised, there = prod(shape) * dtype.itemsize, size - member.tell()
    if promised != there or not dtype.itemsize or min(shape, default=0) < 0:
        raise DataError(
            f"{where} promises {str(dtype)[:40]} of shape {str(shape)[:40]}, {counted(promised, 'byte')}, "
            f"and has {there:,}; write it anew"
        )
    return shape, by_columns, dtype


def _filled(where: str, member: IO[bytes], values: Array) -> Array:
    """Fill `values` with the rest of the member, whose checksum is compared at its end; returns `values`. Raises: DataError."""
    content, at = values.view(np.uint8), 0
    while part := member.read(_PART_BYTES):
        content[at : at + len(part)] = np.frombuffer(part, np.uint8)
        at += len(part)
    if at < len(content):
        raise DataError(f"{where} ends after {at:,} of {counted(len(content), 'byte')}; get the file again")
    return values
