"""The output formats of predictions, by file extension: CSV, JSON lines, npz, Parquet, Feather,
Excel.

A part's columns become streams of bytes, and the file is the concatenation of the parts' streams.
"""

from __future__ import annotations

import datetime
import json
import math
import re
import zipfile
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.inference.rows import CsvStyle


class OutputColumn(NamedTuple):
    """A value for each row.

    names: if the values are class numbers, the names of the classes as in the data. is_kept:
    whether the values are cells of the data, as an Arrow array.
    """

    name: str
    values: Any
    names: Sequence[Any] | None = None
    is_kept: bool = False

    @property
    def array(self) -> Array:
        """The values as in the data; their dtype does not depend on the rows."""
        if self.is_kept:
            return np.asarray(self.values)
        return self.values if self.names is None else np.asarray(self.names)[self.values]


Stream = Callable[[BinaryIO], object]
"""Copies a stream of all parts into a file."""


class OutputFormat(NamedTuple):
    """A file format.

    streams(columns): returns a part's bytes. join(file, columns, rows, streams): writes the whole
    file; its `columns` only give names and dtypes.
    """

    streams: Callable[[Sequence[OutputColumn]], list[bytes]]
    join: Callable[[BinaryIO, Sequence[OutputColumn], int, Sequence[Stream]], None]


def _lines(
    columns: Sequence[OutputColumn],
    quoted: Callable[[Any], str],
    line: Callable[[list[str]], str],
    decimal: str = ".",
) -> str:
    """Return a line for each row. line(forms): returns the form of a line from those of its cells.

    Predicted numbers have nine digits, probabilities six.
    """
    cells = []
    forms = []
    for column in columns:
        form = "%s"
        if column.is_kept:
            cells.append([*map(quoted, column.values.to_pylist())])
        elif column.names is not None:
            codes = column.values.tolist()
            # a part has few of many classes
            names = {i: quoted(column.names[i]) for i in set(codes)}
            cells.append([names[i] for i in codes])
        else:
            form = {"f4": "%.6g", "f8": "%.9g"}.get(column.values.dtype.str[1:], "%s")
            numbers = column.values.tolist()
            cells.append(
                numbers
                if decimal == "."
                else [(form % number).replace(".", decimal) for number in numbers]
            )
        forms.append(form if decimal == "." else "%s")
    return "".join(map(f"{line(forms)}\n".__mod__, zip(*cells, strict=True)))


_FORMULA = re.compile(r"\s*[=+\-@].*(\w\(|['\w\]]![$\w]|'#)", re.DOTALL)
"""Text that a spreadsheet would run, quoted or not: a formula that calls a function or reaches for
another file or program.
"""


def _csv_cell(delimiter: str, value: Any) -> str:
    """Return a name or a kept cell as a CSV cell.

    An apostrophe keeps a spreadsheet from running it, as OWASP advises against CSV injection.

    Only a text that matches _FORMULA gets the apostrophe: programs compare the cells with their own
    names, so "+", "-5 to 0" or "@home" must stay unchanged. The other formats never change texts.
    """
    text = "" if value is None or value != value else str(value)
    # a workbook has no plain dates
    text = text.removesuffix(" 00:00:00") if isinstance(value, datetime.datetime) else text
    if text.lstrip()[:1] in ("=", "+", "-", "@") and _FORMULA.match(text):
        text = f"'{text}"
    return (
        '"' + text.replace('"', '""') + '"'
        if delimiter in text or '"' in text or "\n" in text or "\r" in text
        else text
    )


def _encode(text: str, encoding: str) -> bytes:
    """Return a text's bytes without a byte order mark.

    Raises: UsageError for a class that the encoding cannot spell.
    """
    try:
        return text.encode(encoding or "utf-8").removeprefix("".encode(encoding or "utf-8"))
    except UnicodeEncodeError as error:
        raise UsageError(
            f"--output takes the encoding of the data, {encoding}, which has no "
            f"{text[error.start]!r}; write FILE.xlsx or FILE.jsonl"
        ) from None


def _csv(style: CsvStyle, columns: Sequence[OutputColumn]) -> list[bytes]:
    return [
        _encode(
            _lines(
                columns, partial(_csv_cell, style.delimiter), style.delimiter.join, style.decimal
            ),
            style.encoding,
        )
    ]


def _join_csv(
    style: CsvStyle,
    file: BinaryIO,
    columns: Sequence[OutputColumn],
    rows: int,
    streams: Sequence[Stream],
) -> None:
    header = style.delimiter.join(_csv_cell(style.delimiter, column.name) for column in columns)
    file.write("".encode(style.encoding or "utf-8") + _encode(f"{header}\n", style.encoding))
    streams[0](file)


def _json_value(value: Any) -> str:
    is_finite = not isinstance(value, float) or math.isfinite(value)
    return json.dumps(value if is_finite else None, ensure_ascii=False, default=str)


def _json(columns: Sequence[OutputColumn]) -> list[bytes]:
    keys = [_json_value(column.name).replace("%", "%%") for column in columns]

    def line(forms: list[str]) -> str:
        return (
            "{" + ", ".join(f"{key}: {form}" for key, form in zip(keys, forms, strict=True)) + "}"
        )

    return [_lines(columns, _json_value, line).encode()]


def _join_json(
    file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]
) -> None:
    streams[0](file)


def _join_arrays(
    file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]
) -> None:
    """Write an npz archive as np.savez does, array by array.

    All timestamps are zip's epoch, so equal arrays give equal bytes.
    """
    with zipfile.ZipFile(file, "w") as archive:
        for column, stream in zip(columns, streams, strict=True):
            header = {"descr": column.array.dtype.str, "fortran_order": False, "shape": (rows,)}
            with archive.open(
                zipfile.ZipInfo(f"{column.name}.npy"), "w", force_zip64=True
            ) as member:
                np.lib.format.write_array_header_1_0(member, header)
                stream(member)  # type: ignore[arg-type]


def _npz(columns: Sequence[OutputColumn]) -> list[bytes]:
    if any(column.is_kept for column in columns):
        raise UsageError(
            "--keep-columns needs a table as --output, such as FILE.csv or FILE.parquet, got "
            "FILE.npz"
        )
    return [np.ascontiguousarray(column.array).tobytes() for column in columns]


def _csv_format(style: CsvStyle) -> OutputFormat:
    return OutputFormat(partial(_csv, style), partial(_join_csv, style))


def _arrow_format(suffix: str, style: CsvStyle) -> OutputFormat:
    from hpcai.predict import tables  # here, since it imports Arrow

    return OutputFormat(partial(tables.streams, suffix), partial(tables.join, suffix))


FORMATS: dict[str, Callable[[CsvStyle], OutputFormat]] = {
    ".csv": _csv_format,
    ".tsv": lambda style: _csv_format(style._replace(delimiter="\t")),
    ".jsonl": lambda style: OutputFormat(_json, _join_json),
    **{suffix: partial(_arrow_format, suffix) for suffix in (".parquet", ".feather", ".xlsx")},
    ".npz": lambda style: OutputFormat(_npz, _join_arrays),
}
"""By file extension: the function that returns the format."""


def format_of(path: Path, style: CsvStyle | None = None) -> OutputFormat:
    """Return the format of a file by its extension. Raises: UsageError for an unknown extension."""
    if path.suffix not in FORMATS:
        raise UsageError(
            f"--output: expected a file that ends in {', '.join(FORMATS)}, got {str(path)!r}"
        )
    return FORMATS[path.suffix](style or CsvStyle())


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
