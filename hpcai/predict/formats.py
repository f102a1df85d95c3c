"""The forms in which predictions are written, by the ending of the file: CSV, JSON lines, npz.

A part's columns become streams of bytes, and the whole file is made of the parts' streams, one after the other.
"""

from __future__ import annotations

import csv
import io
import json
import re
import zipfile
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import UsageError


class OutputColumn(NamedTuple):
    """A value for each row. names: if values are numbers of classes, the classes' names as in the data."""

    name: str
    values: Array
    names: Sequence[Any] | None = None

    @property
    def array(self) -> Array:
        """The values as in the data; their dtype does not depend on the rows."""
        return self.values if self.names is None else np.asarray(self.names)[self.values]


Stream = Callable[[BinaryIO], object]
"""Copies a stream of all parts into a file."""


class OutputFormat(NamedTuple):
    """streams(columns): a part's bytes. join(file, columns, rows, streams): write the whole file; columns: of any part, for names
    and dtypes.
    """

    streams: Callable[[Sequence[OutputColumn]], list[bytes]]
    join: Callable[[BinaryIO, Sequence[OutputColumn], int, Sequence[Stream]], None]


def _lines(
    columns: Sequence[OutputColumn], quoted: Callable[[Any], str], begin: str, between: Callable[[str], str], end: str
) -> bytes:
    """Return a line for each row. Numbers have nine digits, probabilities six."""
    cells, forms = [], []
    for column in columns:
        if column.names is not None:
            codes = column.values.tolist()
            names = {i: quoted(column.names[i]) for i in set(codes)}  # a part has few of many classes
            cells.append([names[i] for i in codes])
        else:
            cells.append(column.values.tolist())
        digits = {"f4": "%.6g", "f8": "%.9g"}.get(column.values.dtype.str[1:], "%s")
        forms.append(between(column.name) + (digits if column.names is None else "%s"))
    line = begin + ("," if not begin else ", ").join(forms) + end + "\n"
    return "".join(map(line.__mod__, zip(*cells, strict=True))).encode()


_FORMULA = re.compile(r"\s*[=+\-@].*(\w\(|['\w\]]![$\w]|'#)", re.DOTALL)
"""Text that a spreadsheet would run, quoted or not: a formula that calls a function or reaches for another file or program."""


def _csv_cell(value: Any) -> str:
    """Return a class as a cell. An apostrophe keeps a spreadsheet from running it, as OWASP advises against CSV injection.

    Only a class that would do something gets one: programs compare the cells with their own names of classes, and "+", "-5 to 0"
    or "@home" have to be the same there. JSON lines and npz have all classes unchanged.
    """
    if isinstance(value, str) and _FORMULA.match(value):
        value = f"'{value}"
    written = io.StringIO()
    csv.writer(written, lineterminator="\r\n").writerow([value])  # cells with either of the two are quoted
    return written.getvalue()[:-2]


def _join_lines(header: bool, file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]) -> None:
    if header:
        file.write((",".join(column.name for column in columns) + "\n").encode())
    streams[0](file)


def _join_arrays(file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]) -> None:
    """Write an npz archive as np.savez does, array by array. Its times are those of zip's beginning, so equal arrays are equal
    bytes.
    """
    with zipfile.ZipFile(file, "w") as archive:
        for column, stream in zip(columns, streams, strict=True):
            about = {"descr": column.array.dtype.str, "fortran_order": False, "shape": (rows,)}
            with archive.open(zipfile.ZipInfo(f"{column.name}.npy"), "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(member, about)
                stream(member)  # type: ignore[arg-type]


def _csv(columns: Sequence[OutputColumn]) -> list[bytes]:
    return [_lines(columns, _csv_cell, "", lambda name: "", "")]


def _json(columns: Sequence[OutputColumn]) -> list[bytes]:
    return [_lines(columns, lambda name: json.dumps(name, ensure_ascii=False), "{", lambda name: f'"{name}": ', "}")]


def _npz(columns: Sequence[OutputColumn]) -> list[bytes]:
    return [np.ascontiguousarray(column.array).tobytes() for column in columns]


FORMATS = {
    ".csv": OutputFormat(_csv, partial(_join_lines, True)),
    ".jsonl": OutputFormat(_json, partial(_join_lines, False)),
    ".npz": OutputFormat(_npz, _join_arrays),
}
"""By the ending of the file."""


def format_of(path: Path) -> OutputFormat:
    """Return the format of a file by its ending. Raises: UsageError for another ending."""
    if path.suffix not in FORMATS:
        raise UsageError(f"--output wants a file that ends in {', '.join(FORMATS)}, got {str(path)!r}")
    return FORMATS[path.suffix]


def stream_from_files(parts: Iterable[tuple[Path, int, int]]) -> Stream:
    """Return the stream that is made of these pieces of files: path, first byte, length."""

    def copy(into: BinaryIO) -> None:
        for path, start, length in parts:
            with path.open("rb") as file:
                file.seek(start)
                while length:
                    some = file.read(min(length, 1 << 20))
                    into.write(some)
                    length -= len(some)

    return copy
