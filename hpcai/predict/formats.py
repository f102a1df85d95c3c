"""The output formats of predictions, by file extension: CSV, JSON lines, npz.

A part's columns become streams of bytes, and the file is the concatenation of the parts' streams.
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
    """A value for each row. names: if the values are class numbers, the names of the classes as in the data."""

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
    """A file format.

    streams(columns): returns a part's bytes. join(file, columns, rows, streams): writes the whole file; its `columns` only give
    names and dtypes.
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
    """Return a class name as a CSV cell. An apostrophe keeps a spreadsheet from running it, as OWASP advises against CSV
    injection.

    Only a name that matches _FORMULA gets the apostrophe: programs compare the cells with their own class names, so "+", "-5 to
    0" or "@home" must stay unchanged. JSON lines and npz never change names.
    """
    if isinstance(value, str) and _FORMULA.match(value):
        value = f"'{value}"
    written = io.StringIO()
    csv.writer(written, lineterminator="\r\n").writerow([value])  # so that cells with \r or \n are quoted
    return written.getvalue()[:-2]


def _join_lines(header: bool, file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]) -> None:
    if header:
        file.write((",".join(column.name for column in columns) + "\n").encode())
    streams[0](file)


def _join_arrays(file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]) -> None:
    """Write an npz archive as np.savez does, array by array. All timestamps are zip's epoch, so equal arrays give equal bytes."""
    with zipfile.ZipFile(file, "w") as archive:
        for column, stream in zip(columns, streams, strict=True):
            header = {"descr": column.array.dtype.str, "fortran_order": False, "shape": (rows,)}
            with archive.open(zipfile.ZipInfo(f"{column.name}.npy"), "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(member, header)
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
"""By file extension."""


def format_of(path: Path) -> OutputFormat:
    """Return the format of a file by its extension. Raises: UsageError for an unknown extension."""
    if path.suffix not in FORMATS:
        raise UsageError(f"--output: expected a file that ends in {', '.join(FORMATS)}, got {str(path)!r}")
    return FORMATS[path.suffix]


def stream_from_files(ranges: Iterable[tuple[Path, int, int]]) -> Stream:
    """Return the stream that consists of these ranges of files: path, first byte, length."""

    def copy(into: BinaryIO) -> None:
        for path, start, length in ranges:
            with path.open("rb") as file:
                file.seek(start)
                while length:
                    chunk = file.read(min(length, 1 << 20))
                    into.write(chunk)
                    length -= len(chunk)

    return copy
