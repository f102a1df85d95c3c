"""Joins several files or DataFrames into one table, matching their columns by name."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hpcai.common.text import printable
from hpcai.data.table import cells
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.layout import PendingBlock, RowBlock
from hpcai.data.table.names import list_columns, match_names
from hpcai.errors import DataError

SplitFiles = Mapping[str, Sequence[Path]]
"""The files for "train", "test" and "validation", or for "all"."""


class TablePart(NamedTuple):
    """One file or DataFrame, and the split that its rows belong to (see RowBlock)."""

    split: str
    table: OpenTable


def open_parts(files: SplitFiles, open_file: Callable[[Path], OpenTable]) -> list[TablePart]:
    """Open the files for training, then those for testing, then those for validation.

    Raises: DataError.
    """
    splits = {"all": "train", "train": "train", "test": "test", "validation": "validation"}
    return [
        TablePart(splits[key], open_file(path))
        for key in sorted(files, key=[*splits].index)
        for path in files[key]
    ]


def is_usable(part: TablePart, labels: Collection[str]) -> bool:
    """Return whether training reads a part.

    The test file of a competition has no labels, and is only for predictions.
    """
    return part.split == "train" or bool(match_names(labels, part.table.names))


def join(name: str, parts: Sequence[TablePart], needed: Collection[str]) -> OpenTable:
    """Return the rows of all parts, with the columns of the first.

    A column that a part lacks is empty, unless it is `needed`.

    Raises: DataError.
    """
    first = parts[0].table
    if len(parts) == 1:
        return first
    tables = [part.table.named_like(first.names) for part in parts]
    notes = [*first.header.notes]
    for table in tables:
        _require_fit(table, first, needed)
        notes += [
            f"{table.name}: {note}" for note in table.header.notes if note not in first.header.notes
        ]
        if extra := sorted({*table.names} - {*first.names}):
            notes.append(
                f"{table.name}: columns that {first.name} lacks are left out: {list_columns(extra)}"
            )

    def read(
        number: int, order: list[int], read_block: Callable[..., RowBlock], numeric: tuple[int, ...]
    ) -> RowBlock:
        """Read a block of part `number`. `order` gives each column's position there, or -1."""
        block = read_block(tuple(order[i] for i in numeric if order[i] >= 0))
        source = tables[number].name.removeprefix(f"{name.removeprefix('csv:')}/")
        columns = [
            block.columns[i] if i >= 0 else cells.from_objects([""] * block.rows) for i in order
        ]
        return RowBlock(
            columns=columns,
            rows=block.rows,
            locate=lambda row: f"{source} {block.locate(row)}",
            notes=tuple(f"{source}: {note}" for note in block.notes),
            split=parts[number].split,
        )

    def blocks() -> Iterator[PendingBlock]:
        for number, table in enumerate(tables):
            position = {column: i for i, column in enumerate(table.names)}
            order = [position.get(column, -1) for column in first.names]
            for read_block in table.blocks():
                yield PendingBlock(partial(read, number, order, read_block), is_last=False)

    return first._replace(
        name=name, header=first.header._replace(notes=tuple(notes)), raw_blocks=blocks, rows="all"
    )


def _require_fit(table: OpenTable, first: OpenTable, needed: Collection[str]) -> None:
    """Raise DataError unless a part can be read as the first one is."""
    if absent := sorted({*needed}.intersection(first.names) - {*table.names}):
        raise DataError(
            f"{table.name} has no column {printable(absent[0])!r}, which {first.name} has; "
            f"its columns are {list_columns(table.names)}"
        )
    if (table.delimiter == ";") != (first.delimiter == ";"):
        raise DataError(
            f"expected one delimiter in {first.name} and {table.name}, got semicolons in only "
            "one, whose decimal mark may differ too; save both alike"
        )
