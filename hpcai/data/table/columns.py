"""Reads entire columns of a table.

The first rows suggest each column's kind, so that numbers are kept as f64 and not as texts.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple, TypeVar

import numpy as np

from hpcai.comm.launch import topology
from hpcai.common.memory import available
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data.table import cells
from hpcai.data.table.cells import Cells, ParsedCells
from hpcai.data.table.formats import OpenTable
from hpcai.data.table.guess import Guess
from hpcai.data.table.layout import RowBlock
from hpcai.errors import DataError
from hpcai.ops.threads import use_all_cpus

HEAD_ROWS = 20_000
"""At least this many rows suggest the kinds.

A column whose later cells do not fit is read again and judged by all its cells.
"""

_HEAD_CELLS = 1 << 22
"""In a wide table, fewer rows suggest the kinds: those that have about this many cells."""

MAX_THREADS = 4

_NUMBER_BYTES = 10
"""The measured memory of a number: f64 here, then f32 as a feature, and temporary memory."""

_ROW_BYTES = 48
"""The memory of a row beside its features: its label, its index, and whether it is for testing."""

T = TypeVar("T")

Guesser = Callable[[Mapping[str, Cells]], dict[str, Guess]]
"""Returns the guesses for some columns."""


class FullColumns(NamedTuple):
    """The complete columns of a table.

    Attributes:
        sizes: the number of rows by RowBlock.split.
        values: the numbers, or the seconds of the dates, of the columns whose guess was settled.
        cells: all other columns.
    """

    sizes: Counter[str]
    guesses: dict[str, Guess]
    values: dict[str, Array]
    cells: dict[str, Cells]
    notes: tuple[str, ...]

    @property
    def rows(self) -> int:
        """The number of all rows."""
        return self.sizes.total()


def parse(column: Cells, guess: Guess) -> ParsedCells:
    """Return the cells of a column of numbers or dates."""
    if guess.kind == "date":
        return cells.dates(column, guess.notation)
    return cells.numbers(column, guess.notation, needs_unit=True)


def read_head(
    table: OpenTable, names: Collection[str], rows: int
) -> tuple[dict[str, Cells], list[RowBlock] | None]:
    """Read the first blocks, up to about `rows` rows.

    Returns: the named columns; and the blocks if they are the entire table, else None.
    Raises: DataError.
    """
    blocks = list[RowBlock]()
    remaining = table.blocks()
    for read in remaining:
        blocks.append(read())
        rows_read = sum(block.rows for block in blocks)
        cells_read = sum(len(block.columns) * block.rows for block in blocks)
        if rows_read >= rows or cells_read > _HEAD_CELLS:
            break
    head = {
        name: cells.concatenate([block.columns[i] for block in blocks])
        for i, name in enumerate(table.names)
        if name in names
    }
    is_complete = next(remaining, None) is None
    return head, blocks if is_complete else None


def read_columns(table: OpenTable, names: Collection[str], guess_kinds: Guesser) -> FullColumns:
    """Read these columns.

    Raises: DataError for rows of another width, or if the table does not fit into memory.
    """
    head, blocks = read_head(table, names, HEAD_ROWS)
    guesses = guess_kinds(head)
    if blocks is not None:
        notes = tuple(dict.fromkeys(note for block in blocks for note in block.notes))
        sizes = Counter[str]()
        for block in blocks:
            sizes[block.split] += block.rows
        return FullColumns(sizes, guesses, values={}, cells=head, notes=notes)
    needed = {
        name: guess
        for name, guess in guesses.items()
        if guess.kind != "ignore" or not guess.is_settled
    }
    full = _read_all_blocks(table, needed)
    # Columns whose later cells contradict the guess are read again, as texts.
    misfits = [name for name in needed if name not in full.values and name not in full.cells]
    if misfits:
        full.cells.update(_read_all_blocks(table, dict.fromkeys(misfits, Guess("category"))).cells)
    return full._replace(guesses=guesses | guess_kinds(full.cells))


def _read_all_blocks(table: OpenTable, guesses: dict[str, Guess]) -> FullColumns:
    """Read all blocks.

    A column of numbers or dates that turns out to have invalid cells is absent from the result.
    """
    position = {name: i for i, name in enumerate(table.names)}
    values = {
        name: np.empty(0)
        for name, guess in guesses.items()
        if guess.kind in ("number", "date") and guess.is_settled
    }
    parts: dict[str, list[Cells]] = {name: [] for name in guesses if name not in values}
    row_bytes = _NUMBER_BYTES * len(values) + 8 * len(parts) + _ROW_BYTES
    free = available()
    plain_number_positions = tuple(
        position[name]
        for name in values
        if guesses[name].kind == "number" and not guesses[name].notation.fields
    )
    sizes = Counter[str]()
    notes = dict[str, None]()
    misfits = set[str]()

    def convert(read: Callable[..., RowBlock]) -> tuple[RowBlock, dict[str, ParsedCells]]:
        """Read a block. Return it with only its text columns, and its parsed numbers and dates."""
        block = read(plain_number_positions)
        parsed = {
            name: parse(block.columns[position[name]], guesses[name])
            for name in values
            if name not in misfits
        }
        texts = [cells.encode_texts(block.columns[position[name]]) for name in parts]
        return block._replace(columns=texts), parsed

    for block, parsed in in_threads(convert, table.blocks()):
        sizes[block.split] += block.rows
        rows = sizes.total()
        notes |= dict.fromkeys(block.notes)
        # half, as the first rows may be shorter than the others
        expected_rows = max(rows, round(rows / block.fraction / 2))
        if expected_rows * row_bytes > free:
            raise DataError(
                f"{table.name} does not fit into memory: at least "
                f"{counted(expected_rows, 'row')} of {row_bytes} bytes are "
                f"{expected_rows * row_bytes:,} bytes, and {free:,} are available; leave rows "
                "out, or columns with --ignore-columns"
            )
        for column, part in zip(parts.values(), block.columns, strict=True):
            column.append(part)
        for name, (numbers, invalid) in parsed.items():
            if rows > len(values[name]):
                # Grow generously, since memory that is never written costs nothing.
                filled = values[name][: rows - block.rows]
                values[name] = np.empty(round(1.5 * rows / block.fraction))
                values[name][: len(filled)] = filled
            values[name][rows - block.rows : rows] = numbers
            if invalid.any():
                misfits.add(name)
    fitting = {name: column[:rows] for name, column in values.items() if name not in misfits}
    others = {name: cells.concatenate(parts.pop(name)) for name in [*parts]}
    return FullColumns(sizes, guesses, fitting, others, tuple(notes))


def in_threads(work: Callable[[Any], T], blocks: Iterable[Any], ahead: int = 2) -> Iterator[T]:
    """Yield work(block) in order.

    Arrow and numpy release the GIL, so the threads use this rank's cores.

    Args:
        ahead: the number of blocks in flight per thread.
    """
    threads = min(MAX_THREADS, len(topology.own_cpus()))
    if threads == 1:
        yield from map(work, blocks)
        return
    with ThreadPoolExecutor(threads, initializer=use_all_cpus) as pool:
        running = deque[Future[T]]()
        for block in blocks:
            running.append(pool.submit(work, block))
            if len(running) >= ahead * threads:
                yield running.popleft().result()
        while running:
            yield running.popleft().result()


def locate(table: OpenTable, rows: Collection[int]) -> dict[int, str]:
    """Return the place of these rows in the file, as in "line 7".

    The table is read again up to the last of them.
    """
    places = dict[int, str]()
    begin = 0
    for read in table.blocks():
        if begin > max(rows, default=-1):
            break
        block = read()
        places |= {
            row: block.locate(row - begin) for row in rows if begin <= row < begin + block.rows
        }
        begin += block.rows
    return places
