"""Writes predictions as Parquet, Feather or Excel.

A part is stored as an Arrow batch, and the file is written batch by batch.
"""

from __future__ import annotations

import datetime
import math
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from importlib.util import find_spec
from typing import Any, BinaryIO

import pyarrow as pa
import pyarrow.parquet

from hpcai.errors import UsageError

# The limits of Excel.
MAX_SHEET_ROWS = (1 << 20) - 1  # below the header
MAX_SHEET_COLUMNS = 1 << 14
MAX_CELL_CHARS = (1 << 15) - 1


def _batch(columns: Sequence[Any]) -> Any:
    """Return a part's OutputColumns as a batch."""
    columns = [cell for column in columns for cell in column.cells()]
    arrays = [
        column.values if column.is_passthrough else pa.array(column.array) for column in columns
    ]
    return pa.record_batch(arrays, [column.name for column in columns])


def streams(suffix: str, columns: Sequence[Any]) -> list[bytes]:
    """Return a part's bytes. Raises: UsageError if a workbook cannot be written."""
    if suffix == ".xlsx" and find_spec("xlsxwriter") is None:
        raise UsageError(
            "FILE.xlsx needs the package XlsxWriter: pip install XlsxWriter, or write FILE.csv"
        )
    return [_batch(columns).serialize().to_pybytes()]


def join(
    suffix: str,
    file: BinaryIO,
    columns: Sequence[Any],
    rows: int,
    parts: Sequence[Callable[[BinaryIO], object]],
) -> None:
    """Write the whole file from the stream of all parts.

    Raises: UsageError for more cells than a workbook holds.
    """
    schema = _batch(columns).schema
    with tempfile.TemporaryFile(dir=os.path.dirname(file.name)) as joined:
        joined.write(schema.serialize())
        parts[0](joined)
        joined.seek(0)
        batches = iter(pa.ipc.open_stream(joined))
        if suffix == ".xlsx":
            _write_workbook(file, schema.names, rows, batches)
            return
        open_writer = pyarrow.parquet.ParquetWriter if suffix == ".parquet" else pa.ipc.new_file
        with open_writer(file, schema) as writer:
            for batch in batches:
                writer.write_batch(batch)


def _write_workbook(file: BinaryIO, names: list[str], rows: int, batches: Iterator[Any]) -> None:
    """Write one sheet. Texts are written as texts, never as formulas or links."""
    import xlsxwriter

    if rows > MAX_SHEET_ROWS or len(names) > MAX_SHEET_COLUMNS:
        raise UsageError(
            f"--output: expected at most {MAX_SHEET_ROWS:,} rows and {MAX_SHEET_COLUMNS:,} "
            f"columns for Excel, got {rows:,} and {len(names):,}; write FILE.csv or "
            "FILE.parquet"
        )
    settings = {
        "constant_memory": True,
        "remove_timezone": True,
        "tmpdir": os.path.dirname(file.name),
    }
    with xlsxwriter.Workbook(file, settings) as book:
        # A fixed date, so that equal predictions give equal bytes.
        book.set_properties({"created": datetime.datetime(1980, 1, 1)})
        sheet = book.add_worksheet("predictions")
        date_format = book.add_format({"num_format": "yyyy-mm-dd"})
        time_format = book.add_format({"num_format": "yyyy-mm-dd hh:mm:ss"})
        for column, name in enumerate(names):
            width = min(max(len(name) + 2, 12), 40)
            sheet.set_column(column, column, width)
            sheet.write_string(0, column, name[:MAX_CELL_CHARS])
        row = 0
        for batch in batches:
            for cells in zip(*(column.to_pylist() for column in batch.columns), strict=True):
                row += 1
                _write_row(sheet, row, cells, date_format, time_format)


def _write_row(
    sheet: Any, row: int, cells: Sequence[Any], date_format: Any, time_format: Any
) -> None:
    """Write each cell in its own type if Excel can hold it, else as text; skip missing ones."""
    for column, cell in enumerate(cells):
        if isinstance(cell, bool):
            sheet.write_boolean(row, column, cell)
        elif isinstance(cell, int) and abs(cell) < 10**15:  # noqa: SIM114 (Excel keeps 15 digits)
            sheet.write_number(row, column, cell)
        elif isinstance(cell, float) and math.isfinite(cell):
            sheet.write_number(row, column, cell)
        elif isinstance(cell, datetime.date) and cell.year >= 1900:
            has_time = isinstance(cell, datetime.datetime) and cell.time() != datetime.time()
            sheet.write_datetime(row, column, cell, time_format if has_time else date_format)
        elif cell is not None and cell == cell and cell != "":  # NaN differs from itself
            sheet.write_string(row, column, str(cell)[:MAX_CELL_CHARS])
