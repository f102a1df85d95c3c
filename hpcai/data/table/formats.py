"""Opens a table in any format as blocks of Arrow arrays.

The content decides the format, and the suffix only where it cannot.
"""

from __future__ import annotations

import datetime
import io
import json
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import pyarrow as pa

from hpcai.common.memory import available
from hpcai.common.text import counted, name_list, printable
from hpcai.common.xp import Array
from hpcai.data import safe_files
from hpcai.data.table import cells, csv_text, layout
from hpcai.data.table.cells import Cells
from hpcai.data.table.csv_text import Dialect
from hpcai.data.table.layout import Blocks, Header, PendingBlock, RowBlock
from hpcai.data.table.names import header_scorer, match_names, normalize_name, unique_names
from hpcai.errors import DataError

BLOCK_ROWS = 1 << 15
"""The rows in a block of a table that is not text."""

_OBJECT_BYTES = 10
"""The memory that a byte of JSON or of a workbook's XML takes as Python objects."""

_STREAM_START = b"\xff" * 4
_STREAM_END = _STREAM_START + bytes(4)
"""The first and last bytes in Arrow's stream format."""

_BY_PANDAS = (".dta", ".sas7bdat", ".xpt")


class TableReading(NamedTuple):
    """How to find the table in a file.

    Attributes:
        expected: names of columns, by which the header, the delimiter and the sheet are found.
        encoding: of a text; "" is UTF-8.
        rows: "data" leaves out empty rows, totals, notes and units; "empty" keeps empty rows; "all"
            keeps every row.
        totals_by_name: see `layout.without_footer`.
        keeps_comments: whether rows that are commented out are data.
        marked_columns: those in which a model knows values such as #12, which begin no comment.
    """

    expected: Collection[str] = ()
    encoding: str = ""
    has_header: bool = True
    rows: Literal["data", "empty", "all"] = "data"
    totals_by_name: bool = False
    keeps_comments: bool = False
    marked_columns: Collection[str] = ()


class OpenTable(NamedTuple):
    """A table whose header has been read.

    Attributes:
        name: the table in messages.
        dialect: of a text; None for other formats.
        categorical: the columns that the file or DataFrame declares as categorical.
        aliases: for some columns, the name that replaces the header's.
        classes: by the position of a column of class numbers, their names in the file's schema.
        decoded: the position of such a column whose cells are read as those names.
    """

    name: str
    header: Header
    raw_blocks: Blocks
    dialect: Dialect | None = None
    categorical: Collection[str] = ()
    rows: str = "data"
    totals_by_name: bool = False
    aliases: Mapping[str, str] = {}
    classes: Mapping[int, Sequence[str]] = {}
    decoded: int | None = None

    @property
    def names(self) -> list[str]:
        """A unique name for each column."""
        return [self.aliases.get(name, name) for name in unique_names(self.header.names)]

    @property
    def delimiter(self) -> str:
        """The character between the cells of a text; "" for other formats."""
        return self.dialect.delimiter if self.dialect else ""

    def named_like(self, wanted: Iterable[str]) -> OpenTable:
        """Return the table with the wanted names for the columns that have them in another case."""
        matches = match_names(wanted, unique_names(self.header.names))
        aliases = {column: name for name, column in matches.items()}
        categorical = [aliases.get(name, name) for name in self.categorical]
        return self._replace(aliases=aliases, categorical=categorical)

    def with_class_names(self, label: str) -> OpenTable:
        """Return the table with names for the class numbers of a label, if the file has some."""
        column = match_names([label], self.names).get(label)
        position = next((i for i in self.classes if self.names[i] == column), None)
        return self._replace(decoded=position)

    def blocks(self) -> Iterator[Callable[..., RowBlock]]:
        """Yield a function for each block that reads its rows.

        It may be given `numeric`: see PendingBlock.

        Raises: DataError, also from these functions.
        """
        for number, pending in enumerate(self.raw_blocks()):
            yield partial(self._read, pending, number == 0)  # whether it is the first

    def _read(
        self, pending: PendingBlock, is_first: bool, numeric: tuple[int, ...] = ()
    ) -> RowBlock:
        """Parse a block, and leave out the empty rows and the footer as `rows` says.

        numeric: see PendingBlock. The last block is read as texts, since it may have a footer.
        """
        block = pending.read(() if pending.is_last else numeric)
        if self.decoded is not None and pa.types.is_integer(block.columns[self.decoded].type):
            block = _with_class_names(self.name, block, self.decoded, self.classes[self.decoded])
        if self.rows == "all":
            return block
        keeps_empty = self.rows == "empty"
        if len(block.columns) > 1:
            block = layout.without_empty_rows(block, self.header.names, keeps_empty)
            layout.require_one_header(self.name, block, self.header.names)
        if pending.is_last:
            block = layout.without_footer(block, is_first, keeps_empty, self.totals_by_name)
        return block


def _with_class_names(table: str, block: RowBlock, position: int, names: Sequence[str]) -> RowBlock:
    """Return a block with names in a column of class numbers, where -1 means "no label".

    Raises: DataError.
    """
    numbers = block.columns[position].cast(pa.int64(), safe=False).fill_null(-1).to_numpy()
    wrong = np.flatnonzero((numbers < -1) | (numbers >= len(names)))
    if len(wrong):
        place = block.locate(int(wrong[0]))
        raise DataError(
            f"{table} {place}: expected one of {len(names):,} class numbers, got "
            f"{numbers[wrong[0]]}; correct it"
        )
    columns = [*block.columns]
    columns[position] = pa.array(["", *names]).take(numbers + 1)
    return block._replace(columns=columns)


def open_file(path: Path, reading: TableReading) -> OpenTable:
    """Open a file of text (CSV, ARFF), Parquet, Feather, JSON, Excel, OpenDocument, Stata or SAS.

    Raises: DataError.
    """
    table = _open_file(path, reading)
    return table._replace(rows=reading.rows, totals_by_name=reading.totals_by_name)


def _open_file(path: Path, reading: TableReading) -> OpenTable:
    """Open a table, whose format is told by its first bytes or its suffix."""
    if _is_workbook(path):
        return _open_workbook(path, reading)
    with safe_files.opened(path) as content:
        first_bytes = content.read(4096)
    kind = safe_files.kind_of(first_bytes)
    if first_bytes.startswith((b"PAR1\x15", b"ARROW1\0", _STREAM_START)):
        return _open_arrow_file(path, is_parquet=first_bytes.startswith(b"PAR1"))
    for suffix in path.suffixes[-2:]:
        if suffix.lower() in _BY_PANDAS:
            return _open_with_pandas(path, suffix.lower(), csv_text.codec_name(reading.encoding))
    if kind not in ("", "UTF-16", "UTF-32"):
        raise DataError(
            f"{path} is not a table but {kind}; expected CSV, Excel, Parquet, Feather, JSON, "
            "ARFF, Stata or SAS"
        )
    encoding = csv_text.codec_name(reading.encoding)
    start = first_bytes.decode(encoding or "utf-8", "ignore").removeprefix("\ufeff")
    if "".join(start.split()).startswith(('{"', "[{")):
        return _open_json(path, encoding)
    text = csv_text.open_text(
        path, reading.expected, encoding, reading.has_header, tidy=reading.rows != "all"
    )
    if reading.keeps_comments or match_names(reading.marked_columns, text.header.names[:1]):
        text = text._replace(has_comments=False)
    return OpenTable(
        str(path), text.header, partial(csv_text.read_blocks, text), text.dialect, text.categorical
    )


def _require(package: str, path: Path) -> None:
    if find_spec(package) is None:
        name = package.replace("_", "-")
        raise DataError(
            f"{path} needs the package {name}: pip install {name}, or save the table as CSV or "
            "Parquet"
        )


def _in_memory(
    name: str, names: Sequence[str], columns: Sequence[Cells], first_row: int = 1
) -> OpenTable:
    """Return a table of complete columns. Messages number its rows from `first_row`."""
    rows = len(columns[0]) if columns else 0

    def blocks() -> Iterator[PendingBlock]:
        batches = (
            [column[begin : begin + BLOCK_ROWS] for column in columns]
            for begin in range(0, rows or 1, BLOCK_ROWS)
        )
        return _pending_blocks(batches, rows, first_row)

    header = Header([*map(normalize_name, names)], rows=0)
    categorical = [
        name
        for name, column in zip(header.names, columns, strict=True)
        if pa.types.is_dictionary(column.type)
    ]
    return OpenTable(name, header, blocks, categorical=categorical)


def _pending_blocks(
    batches: Iterable[list[Cells]], rows: int, first_row: int = 1
) -> Iterator[PendingBlock]:
    """Yield batches of columns as blocks. rows: of all batches together."""
    begin = 0
    for columns in batches:
        count = len(columns[0]) if columns else 0
        locate = partial(_row_name, first_row + begin)
        begin += count
        block = RowBlock(columns, count, locate, fraction=begin / rows if rows else 1.0)
        yield PendingBlock(partial(_parsed_block, block), is_last=begin == rows)


def _parsed_block(block: RowBlock, numeric: tuple[int, ...]) -> RowBlock:
    """Serve as PendingBlock.read for a block that needs no parsing."""
    return block


def _row_name(first: int, row: int) -> str:
    return f"row {first + row}"


def open_frame(
    name: str, frame: Any, reading: TableReading, only: Collection[str] | None = None
) -> OpenTable:
    """Open a DataFrame of pandas or polars, or an Arrow table. The index is not a column.

    Args:
        only: the columns to convert; by default all.
    """
    names, columns = _frame_columns(frame, only)
    table = _in_memory(name, names, columns)
    return table._replace(rows=reading.rows, totals_by_name=reading.totals_by_name)


def open_arrays(name: str, arrays: Mapping[str, Array]) -> OpenTable:
    """Open numpy columns, each (rows,). Every row counts as data."""
    columns = [cells.from_array(array) for array in arrays.values()]
    return _in_memory(name, [*arrays], columns)._replace(rows="all")


def flat_arrays(batch: Mapping[str, Array]) -> dict[str, Array]:
    """Return numpy columns by their names in a table.

    A column of dicts gives columns such as address.city.
    """
    flat = {}
    for name, array in batch.items():
        if array.dtype == object and any(isinstance(cell, dict) for cell in array):
            rows = [dict(_flatten({name: cell})) if cell is not None else {} for cell in array]
            for key in dict.fromkeys(key for row in rows for key in row):
                flat[normalize_name(key)] = np.fromiter(
                    (row.get(key) for row in rows), object, len(rows)
                )
        else:
            flat[normalize_name(name)] = array
    return flat


def _frame_columns(
    frame: Any, only: Collection[str] | None = None
) -> tuple[list[str], list[Cells]]:
    """Return the names and cells of a frame's columns, or of those named in `only`."""
    keys = list(frame.column_names if isinstance(frame, pa.Table) else frame.columns)
    by_position = getattr(frame, "iloc", None)  # only pandas allows a name twice
    folded = {name.casefold() for name in only or ()}
    kept = [
        i
        for i, key in enumerate(keys)
        if only is None or normalize_name(str(key)).casefold() in folded
    ]
    columns = [
        column_cells(frame[keys[i]] if by_position is None else by_position[:, i]) for i in kept
    ]
    return [normalize_name(str(keys[i])) for i in kept], columns


def with_labels(name: str, frame: Any, y: Any, labels: Sequence[str] = ()) -> Any:
    """Return a DataFrame and its labels as one Arrow table, whose last columns are the labels.

    Args:
        labels: their names, which replace columns of the frame; by default the names that `y` has,
            or y, y1, y2 and so on.

    Raises: DataError.
    """
    if not hasattr(frame, "columns") or np.ndim(y) not in (1, 2) or len(frame) != len(y):
        rows = counted(len(frame), "row") if hasattr(frame, "columns") else type(frame).__name__
        raise DataError(
            f"{name}: expected a DataFrame and one y for each row, got {rows} and y of shape "
            f"{np.shape(y)}"
        )
    if hasattr(y, "columns"):
        y_names, targets = _frame_columns(y)
    elif np.ndim(y) == 2:
        y_names = [f"y{i + 1}" for i in range(np.shape(y)[1])]
        targets = [column_cells(part) for part in np.asarray(y).T]
    else:
        y_names = [str(getattr(y, "name", None) or "y")]
        targets = [column_cells(y)]
    if labels and len(labels) != len(targets):
        raise DataError(
            f"{name}: expected {len(labels)} labels for each row, got y of shape {np.shape(y)}"
        )
    matches = match_names(labels, y_names)
    if len(matches) == len(y_names):
        targets = [targets[y_names.index(matches[label])] for label in labels]
    features = [
        (column, values)
        for column, values in zip(*_frame_columns(frame), strict=True)
        if column not in labels
    ]
    names = unique_names([*(column for column, _ in features), *(labels or y_names)])
    return pa.table([*(values for _, values in features), *targets], names)


def table_of(columns: Mapping[Any, Any]) -> Any:
    """Return a dict of columns as an Arrow table.

    Raises: DataError unless all columns are sequences of one length.
    """
    rows = None
    for name, column in columns.items():
        is_sequence = hasattr(column, "__len__") and not isinstance(column, (str, bytes, Mapping))
        if not is_sequence or getattr(column, "ndim", 1) != 1:
            raise DataError(
                f"column {name!r}: expected a list or a 1-D array with a value for each row, got "
                f"{type(column).__name__}"
            )
        if rows not in (None, len(column)):
            raise DataError(
                f"column {name!r}: expected {rows:,} values, as the columns before it have, got "
                f"{len(column):,}"
            )
        rows = len(column)
    return pa.table([*map(column_cells, columns.values())], [*map(str, columns)])


def column_cells(column: Any) -> Cells:
    """Return a DataFrame's column, or any sequence, as cells."""
    if hasattr(column, "isna"):
        # pandas' own types of times and intervals become texts, as to_csv writes them.
        is_categorical = hasattr(column, "cat")
        kind = str(column.cat.categories.dtype if is_categorical else column.dtype)
        has_date_categories = is_categorical and kind.startswith("datetime")
        if has_date_categories or kind.startswith(("period", "interval", "timedelta")):
            values = column.astype(kind) if "date" in kind else column
            return pa.array(np.asarray(values.astype(str), object), mask=np.asarray(column.isna()))
    arrow_arrays = (pa.Array, pa.ChunkedArray)
    if getattr(column, "dtype", object) != np.dtype(object) or isinstance(column, arrow_arrays):
        with suppress(pa.ArrowException, TypeError, ValueError):
            converted = column.to_arrow() if hasattr(column, "to_arrow") else column
            if not isinstance(converted, arrow_arrays):
                converted = pa.array(converted, from_pandas=True)
            if isinstance(converted, pa.ChunkedArray):
                converted = converted.combine_chunks()
            return converted
    return cells.from_objects(list(column))


@contextmanager
def _seekable(path: Path) -> Iterator[Any]:
    """Yield the content of a file for random access; a compressed file is expanded in memory."""
    with safe_files.opened(path) as content, safe_files.reporting_damage(path):
        yield content if content.seekable() else io.BytesIO(content.read())


def _open_arrow_file(path: Path, is_parquet: bool) -> OpenTable:
    """Open a Parquet or Arrow file, which is read batch by batch."""
    # here, since the imports take as long as reading a small CSV file
    from hpcai.data.loading.columns import class_names
    from hpcai.data.loading.formats.arrow import open_ipc, open_parquet

    with _seekable(path) as file:
        if is_parquet:
            parquet = open_parquet(file)
            schema = parquet.schema_arrow
            rows = parquet.metadata.num_rows
        else:
            schema, stored = open_ipc(file)
            rows = sum(batch.num_rows for batch in stored)
            file.seek(-len(_STREAM_END), io.SEEK_END)
            if not file.read().endswith((_STREAM_END, b"ARROW1")):
                raise DataError(
                    f"{path}: expected the end marker of an Arrow stream, got none after row "
                    f"{rows:,}; copy it again"
                )
        classes = class_names(schema)
    empty = schema.empty_table().flatten()

    def batches() -> Iterator[list[Cells]]:
        """Yield the columns of at most BLOCK_ROWS rows at a time, with structs flattened."""
        if not rows:
            yield [column.combine_chunks() for column in empty.columns]
            return
        with _seekable(path) as file:
            if is_parquet:
                stored = open_parquet(file).iter_batches(BLOCK_ROWS, use_threads=False)
            else:
                _, stored = open_ipc(file)
            for batch in stored:
                for part in pa.Table.from_batches([batch]).flatten().to_batches(BLOCK_ROWS):
                    part.validate(full=True)
                    yield part.columns

    described = _in_memory(str(path), empty.column_names, empty.columns)
    by_position = {
        i: classes[name] for i, name in enumerate(empty.column_names) if classes.get(name)
    }
    return described._replace(
        raw_blocks=lambda: _pending_blocks(batches(), rows), classes=by_position
    )


def _open_with_pandas(path: Path, suffix: str, encoding: str) -> OpenTable:
    """Read a Stata or SAS file into memory with pandas. Raises: DataError."""
    _require("pandas", path)
    import pandas

    content = io.BytesIO(safe_files.read_bytes(path))
    with safe_files.reporting_damage(path):
        if suffix == ".dta":
            return open_frame(str(path), pandas.read_stata(content), TableReading())
        kind = "xport" if suffix == ".xpt" else "sas7bdat"
        reader = pandas.read_sas(
            content, format=kind, encoding=encoding or "latin-1", iterator=True
        )
        frame = reader.read()
    # Latin-1 decodes any bytes, so it is right only for ASCII, or if the file declares it.
    declared = getattr(reader, "inferred_encoding", "not stated")
    texts = frame.select_dtypes(exclude=["number", "datetime"]).to_numpy().flat
    is_known = encoding or declared in ("latin1", "cp1252")
    if not is_known and not all(str(text).isascii() for text in texts):
        raise DataError(
            f"{path}: expected ASCII, got other text, whose encoding is {declared}; name it, as in "
            "--encoding utf-8 or --encoding latin-1"
        )
    return open_frame(str(path), frame, TableReading())


def _open_json(path: Path, encoding: str) -> OpenTable:
    """Open JSON lines, a list of objects, or an object of columns.

    A nested object gives columns such as address.city.
    """
    content = safe_files.read_bytes(path, available() // _OBJECT_BYTES)
    try:
        records = _json_values(content.decode(encoding or "utf-8").removeprefix("\ufeff"))
        if len(records) == 1:
            records = _records_of(records[0])
        columns = dict[str, list[Any]]()
        for row, record in enumerate(records):
            if not isinstance(record, dict):
                raise ValueError(f"row {row + 1} is {type(record).__name__}, not an object")
            for name, value in _flatten(record):
                column = columns.setdefault(name, [])
                if len(column) != row:
                    # Pad the rows that lacked this key, or drop the value of a repeated key.
                    column[row:] = [None] * (row - len(column))
                column.append(value)
            # Refuse a table so sparse that its 8-byte pointers would dwarf the file.
            if len(columns) * len(records) * 8 > max(1 << 26, 100 * len(content)):
                raise ValueError(f"its first {row + 1:,} rows have {len(columns):,} different keys")
    except UnicodeDecodeError as error:
        raise DataError(f"{path}: {error}; {csv_text.ENCODING_ADVICE}") from None
    except (ValueError, RecursionError) as error:
        raise DataError(
            f"{path}: expected JSON with an object for each row; {printable(str(error)[:200])}"
        ) from None
    padded = [
        cells.from_objects(column + [None] * (len(records) - len(column)))
        for column in columns.values()
    ]
    return _in_memory(str(path), [*columns], padded)


def _json_values(text: str) -> list[Any]:
    """Return the objects of JSON lines, or else the values of a document, which may span lines.

    Raises: ValueError.
    """
    # here, since CSV files need none of the loader
    from hpcai.data.loading.formats.json_lines import parse_lines, parse_values

    if text.startswith("{"):
        with suppress(ValueError):
            return parse_lines(text.encode(), first_line=1, skipped=None)
    return [*parse_values(text.rstrip())]


def _records_of(document: Any) -> list[Any]:
    """Return the rows of a single JSON value: a list of rows, a layout of pandas, or one row."""
    if isinstance(document, list):
        return document
    values = document.values()
    if not all(isinstance(value, (dict, list)) for value in values):
        return [document]
    # pandas' orient="split"
    if isinstance(document.get("data"), list) and isinstance(document.get("columns"), list):
        names = [str(name) for name in document["columns"]]
        return [dict(zip(names, row, strict=True)) for row in document["data"]]
    lists = [value for value in values if isinstance(value, list)]
    # a list for each column
    if len(lists) == len(document) > 1:
        return [dict(zip(document, row, strict=True)) for row in zip(*lists, strict=True)]
    # a list of rows inside a wrapper
    if lists:
        return max(lists, key=len)
    # pandas' orient="columns", unless the inner objects share too few keys
    index = dict.fromkeys(key for column in values for key in column)
    if len(index) * len(document) <= 2 * sum(map(len, values)):
        return [{name: column.get(key) for name, column in document.items()} for key in index]
    return [document]


def _flatten(record: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield (name, cell) for each field: nested ones with dotted names, and lists as JSON."""
    for key, value in record.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, json.dumps(value) if isinstance(value, list) else value


def _is_workbook(path: Path) -> bool:
    """Return whether a file is a workbook of Excel or OpenDocument.

    Raises: DataError if it would expand beyond the limits.
    """
    with safe_files.open_regular(path) as file:
        kind = safe_files.kind_of(file.read(16))
        if kind != "zip":
            return kind == "Excel or Word"
        with safe_files.reporting_damage(path):
            members = zipfile.ZipFile(file).infolist()
    names = [member.filename for member in members]
    if not any(name.startswith("xl/workbook.") or name == "content.xml" for name in names):
        return False
    size = sum(member.file_size for member in members)
    plausible_size = max(safe_files.FREE_BYTES, safe_files.MAX_EXPANSION * path.stat().st_size)
    if size > min(available() // 4, plausible_size):
        raise DataError(
            f"{path} expands to {size:,} bytes, too many for a workbook; save the table as CSV or "
            "Parquet"
        )
    return True


class _SheetTable(NamedTuple):
    """The table in a sheet.

    Attributes:
        rows: those below the header.
        first_row: the number of the first of them in the sheet, from 1.
        score: (matches with the expected names, whether it has several rows); higher is better.
    """

    name: str
    header: Header
    rows: list[list[Any]]
    first_row: int
    score: tuple[int, bool]


def _open_workbook(path: Path, reading: TableReading) -> OpenTable:
    """Open the first sheet that has the most expected names.

    Formulas count with their stored results.
    """
    _require("python_calamine", path)
    import python_calamine

    # python-calamine 0.12 warns without this argument, and earlier versions refuse it.
    is_recent = hasattr(python_calamine, "MergedCellsNotLoaded")
    options = {"load_merged_cells": False} if is_recent else {}
    with safe_files.open_regular(path) as file, safe_files.reporting_damage(path):
        book = python_calamine.CalamineWorkbook.from_filelike(file)
        sheets = (book.get_sheet_by_name(name, **options) for name in book.sheet_names)
        tables = (_read_sheet(sheet, reading) for sheet in sheets)
        best = max(tables, key=lambda table: table.score, default=None)
    if best is None:
        raise DataError(f"{path} has no sheet; expected a workbook with a table")
    header = best.header
    columns = [
        cells.from_objects([_sheet_cell(row[i], empty=None) for row in best.rows])
        for i in range(len(header.names))
    ]
    if others := [name for name in book.sheet_names if name != best.name]:
        note = f"its sheet {printable(best.name)!r} is read, not {name_list(others)}"
        header = header._replace(notes=(note, *header.notes))
    return _in_memory(str(path), header.names, columns, best.first_row)._replace(header=header)


def _read_sheet(sheet: Any, reading: TableReading) -> _SheetTable:
    """Read a workbook's sheet, find its header, and score how well that fits the expected names."""
    rows = sheet.to_python()
    top = [[str(_sheet_cell(cell, empty="")) for cell in row] for row in rows[: layout.TOP_ROWS]]
    positions = [i for i, row in enumerate(top) if not layout.is_blank_row(row)]
    top_rows = [top[i] for i in positions]
    tidy = reading.rows != "all"
    header = layout.find_header(top_rows, reading.expected, reading.has_header, tidy)
    rows_above_data = positions[header.rows - 1] + 1 if header.rows else 0
    start_row, _ = sheet.start or (0, 0)
    score = (header_scorer(reading.expected)(header.names), len(top_rows) > 1)
    first_row = start_row + rows_above_data + 1
    return _SheetTable(sheet.name, header, rows[rows_above_data:], first_row, score)


def _sheet_cell(cell: Any, empty: Any) -> Any:
    """Return a sheet's cell with integers as integers, dates as times, and `empty` for a blank."""
    if isinstance(cell, float) and cell.is_integer() and abs(cell) < 2**53:
        return int(cell)
    if type(cell) is datetime.date:
        return datetime.datetime(cell.year, cell.month, cell.day)
    return empty if cell == "" else cell
