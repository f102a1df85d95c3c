"""Hive's partitions: a folder such as year=2024 holds a column's value for all rows below it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any
from urllib.parse import unquote

import numpy as np

from hpcai.data.loading.columns import FileColumn
from hpcai.data.loading.storage import DataFile

PARTITION = re.compile(r"(?<![^/])([^/=]+)=([^/]*)(?=/)")

_NULL = "__HIVE_DEFAULT_PARTITION__"
_INTEGER = re.compile(r"-?[0-9]{1,18}")


def folder_values(file: DataFile) -> dict[str, str]:
    """Return the values that a file's folders hold, by column."""
    return {
        unquote(key): unquote(value)
        for key, value in PARTITION.findall(file.name)
        if value != _NULL
    }


def columns_of(files: Sequence[DataFile]) -> tuple[FileColumn, ...]:
    """Return the columns that the files' folders hold, typed as pyarrow infers: int32 or text."""
    one_per_folder = {file.folder: file for file in files}
    rows = [folder_values(file) for file in one_per_folder.values()]
    columns = []
    for name in dict.fromkeys(name for row in rows for name in row):
        texts = [row[name] for row in rows if name in row]
        if not all(_INTEGER.fullmatch(text) and abs(int(text)) < 2**31 for text in texts):
            columns.append(FileColumn(name, "text"))
        else:
            dtype = "int32" if len(texts) == len(rows) else "float64"  # NaN marks a missing value
            columns.append(FileColumn(name, "numbers", np.dtype(dtype)))
    return tuple(columns)


def cells_of(file: DataFile, column: FileColumn, count: int) -> Any:
    """Return the cells of a partition's column for `count` rows of a file."""
    text = folder_values(file).get(column.name)
    if column.kind == "text":
        return [text] * count
    return np.full(count, float(text or "nan"), column.dtype)
