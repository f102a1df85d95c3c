"""Turns a dict of columns into a table."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from hpcai.data.table.formats import column_cells
from hpcai.errors import DataError


def table_of(columns: Mapping[Any, Any]) -> Any:
    """Return an Arrow table. Raises: DataError unless all columns are sequences of one length."""
    rows = None
    for name, column in columns.items():
        if isinstance(column, (str, bytes, Mapping)) or not hasattr(column, "__len__") or getattr(column, "ndim", 1) != 1:
            raise DataError(
                f"column {name!r}: expected a list or a 1-D array with a value for each row, got {type(column).__name__}"
            )
        if rows not in (None, len(column)):
            raise DataError(f"column {name!r}: expected {rows:,} values, as the columns before it have, got {len(column):,}")
        rows = len(column)
    return pa.table([*map(column_cells, columns.values())], [*map(str, columns)])
