"""The output formats of predictions: CSV, JSON lines, npz, Parquet, Feather and Excel.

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

from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.tools.inference.rows import CsvStyle


class OutputColumn(NamedTuple):
    """A value for each row.

    Attributes:
        name: of the column.
        values: an array, (rows, ...).
        names: if the values are class numbers, the names of the classes as in the data.
        is_passthrough: whether the column is copied from the input (--keep-columns). Its values
            are then an Arrow array.
        is_narrow: whether the values differ only in their last digits.
    """

    name: str
    values: Any
    names: Sequence[Any] | None = None
    is_passthrough: bool = False
    is_narrow: bool = False

    @property
    def array(self) -> Array:
        """The values as in the data; their dtype does not depend on the rows."""
        if self.is_passthrough:
            return np.asarray(self.values)
        return self.values if self.names is None else np.asarray(self.names)[self.values]

    def cells(self) -> list[OutputColumn]:
        """Return a column for each number of a row, with names such as prediction_0_3."""
        if self.is_passthrough:
            return [self]
        return [
            self._replace(name="_".join(map(str, (self.name, *at))), values=self.values[:, *at])
            for at in np.ndindex(self.values.shape[1:])
        ]


def _cells(columns: Sequence[OutputColumn]) -> list[OutputColumn]:
    return [cell for column in columns for cell in column.cells()]


Stream = Callable[[BinaryIO], object]
"""Copies a stream of all parts into a file."""


class OutputFormat(NamedTuple):
    """A file format.

    Attributes:
        streams: streams(columns) returns a part's bytes.
        join: join(file, columns, rows, streams) writes the whole file. Its `columns` only give
            names and dtypes.
    """

    streams: Callable[[Sequence[OutputColumn]], list[bytes]]
    join: Callable[[BinaryIO, Sequence[OutputColumn], int, Sequence[Stream]], None]


_NUMBER_SPECS = {"f4": "%.6g", "f8": "%.9g"}
"""By dtype: probabilities get six digits, predicted numbers nine."""


def _format_lines(
    columns: Sequence[OutputColumn],
    quote: Callable[[Any], str],
    line_template: Callable[[list[str]], str],
    decimal: str = ".",
) -> str:
    """Return a line of text for each row. One % operation formats a whole line, for speed.

    Args:
        columns: of equal length; each gives one cell of a line.
        quote: returns the text of a class name or of a cell copied from the input.
        line_template: returns the % template of a line, from the specifiers of its cells.
        decimal: the decimal mark.
    """
    cells_by_column = []
    specs = []
    for column in _cells(columns):
        spec = "%s"
        if column.is_passthrough:
            cells = [*map(quote, column.values.to_pylist())]
        elif column.names is not None:
            classes = column.values.tolist()
            # Quote only the classes that occur: a part has few of many.
            quoted = {i: quote(column.names[i]) for i in set(classes)}
            cells = [quoted[i] for i in classes]
        else:
            type_code = column.values.dtype.str[1:]  # "f4" of "<f4"
            number_spec = "%r" if column.is_narrow else _NUMBER_SPECS.get(type_code, "%s")
            cells = column.values.tolist()
            if decimal == "." and not np.isnan(column.values).any():
                spec = number_spec
            else:  # NaN is a masked cell
                cells = [
                    quote(None)
                    if math.isnan(number)
                    else (number_spec % number).replace(".", decimal)
                    for number in cells
                ]
        cells_by_column.append(cells)
        specs.append(spec)
    template = line_template(specs) + "\n"
    return "".join([template % row for row in zip(*cells_by_column, strict=True)])


_FORMULA = re.compile(
    r"""\s*(
        =\s*\S
        | [-+@].*(\w\( | ['\w\]]![$\w] | '\#)  # a function, or another file or program
        | [-+@][-+(\s]*(
            \$?[a-z]{1,3}\$?\d+\b  # another cell
            | ([\d.,]+(e[-+]?\d+)? | "[^"]*")[%)\s]*[-+*/^&=<>]\s*\S  # an operator
        )
    )""",
    re.DOTALL | re.IGNORECASE | re.VERBOSE,
)
"""A text that a spreadsheet would compute, quoted or not."""


def _csv_cell(delimiter: str, value: Any) -> str:
    """Return a name, or a cell copied from the input, as a CSV cell.

    An apostrophe keeps a spreadsheet from running it, as OWASP advises against CSV injection.

    Only a text that matches _FORMULA gets the apostrophe: programs compare the cells with their own
    names, so "+", "-5 to 0" or "@home" must stay unchanged. The other formats never change texts.
    """
    is_missing = value is None or value != value  # only NaN differs from itself
    text = "" if is_missing else str(value)
    if isinstance(value, datetime.datetime):  # a workbook has no plain dates
        text = text.removesuffix(" 00:00:00")
    if text.lstrip()[:1] in ("=", "+", "-", "@") and _FORMULA.match(text):
        text = f"'{text}"
    if delimiter in text or '"' in text or "\n" in text or "\r" in text:
        return '"' + text.replace('"', '""') + '"'
    return text


def _byte_order_mark(encoding: str) -> bytes:
    """Return the encoding's byte order mark, which is all that an empty text encodes to."""
    return "".encode(encoding or "utf-8")


def _encode(text: str, encoding: str) -> bytes:
    """Return a text's bytes without a byte order mark.

    Raises: UsageError for a class that the encoding cannot spell.
    """
    try:
        return text.encode(encoding or "utf-8").removeprefix(_byte_order_mark(encoding))
    except UnicodeEncodeError as error:
        raise UsageError(
            f"--output takes the encoding of the data, {encoding}, which has no "
            f"{text[error.start]!r}; write FILE.xlsx or FILE.jsonl"
        ) from None


def _csv_streams(style: CsvStyle, columns: Sequence[OutputColumn]) -> list[bytes]:
    quote = partial(_csv_cell, style.delimiter)
    text = _format_lines(columns, quote, style.delimiter.join, style.decimal)
    return [_encode(text, style.encoding)]


def _join_csv(
    style: CsvStyle,
    file: BinaryIO,
    columns: Sequence[OutputColumn],
    rows: int,
    streams: Sequence[Stream],
) -> None:
    header = style.delimiter.join(
        _csv_cell(style.delimiter, column.name) for column in _cells(columns)
    )
    file.write(_byte_order_mark(style.encoding) + _encode(f"{header}\n", style.encoding))
    streams[0](file)


def _json_value(value: Any) -> str:
    is_finite = not isinstance(value, float) or math.isfinite(value)
    return json.dumps(value if is_finite else None, ensure_ascii=False, default=str)


def _json_streams(columns: Sequence[OutputColumn]) -> list[bytes]:
    keys = [_json_value(column.name).replace("%", "%%") for column in _cells(columns)]

    def line_template(specs: list[str]) -> str:
        members = ", ".join(f"{key}: {spec}" for key, spec in zip(keys, specs, strict=True))
        return "{" + members + "}"

    return [_format_lines(columns, _json_value, line_template).encode()]


def _join_json(
    file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]
) -> None:
    streams[0](file)


def _join_npz(
    file: BinaryIO, columns: Sequence[OutputColumn], rows: int, streams: Sequence[Stream]
) -> None:
    """Write an npz archive as np.savez does, array by array.

    All timestamps are zip's epoch, so equal arrays give equal bytes.
    """
    with zipfile.ZipFile(file, "w") as archive:
        for column, stream in zip(columns, streams, strict=True):
            shape = (rows, *column.values.shape[1:])
            header = {"descr": column.array.dtype.str, "fortran_order": False, "shape": shape}
            info = zipfile.ZipInfo(f"{column.name}.npy")
            with archive.open(info, "w", force_zip64=True) as member:
                np.lib.format.write_array_header_1_0(member, header)
                stream(member)  # type: ignore[arg-type]


def array_streams(columns: Sequence[OutputColumn]) -> list[bytes]:
    """Return the bytes of each column's array. Raises: UsageError."""
    if any(column.is_passthrough for column in columns):
        raise UsageError(
            "--keep-columns needs a table as --output, such as FILE.csv or FILE.parquet, got "
            "FILE.npz or FILE.nc"
        )
    return [np.ascontiguousarray(column.array).tobytes() for column in columns]


def _csv_format(style: CsvStyle) -> OutputFormat:
    return OutputFormat(partial(_csv_streams, style), partial(_join_csv, style))


def _arrow_format(suffix: str, style: CsvStyle) -> OutputFormat:
    from hpcai.tools.predict import tables  # here, since it imports Arrow

    return OutputFormat(partial(tables.streams, suffix), partial(tables.join, suffix))


FORMATS: dict[str, Callable[[CsvStyle], OutputFormat]] = {
    ".csv": _csv_format,
    ".tsv": lambda style: _csv_format(style._replace(delimiter="\t")),
    ".jsonl": lambda style: OutputFormat(_json_streams, _join_json),
    ".parquet": partial(_arrow_format, ".parquet"),
    ".feather": partial(_arrow_format, ".feather"),
    ".xlsx": partial(_arrow_format, ".xlsx"),
    ".npz": lambda style: OutputFormat(array_streams, _join_npz),
}
"""By file extension: the function that returns the format."""


def format_of(path: Path, style: CsvStyle | None = None) -> OutputFormat:
    """Return the format of a file by its extension. Raises: UsageError for an unknown extension."""
    if path.suffix not in FORMATS:
        raise UsageError(
            f"--output: expected a file that ends in {', '.join(FORMATS)}, .nc, got {str(path)!r}"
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
