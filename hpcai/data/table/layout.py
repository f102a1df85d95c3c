"""Finds a table within its file or sheet: below titles and comments, above totals and notes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.data.encoding.preprocessing import is_number
from hpcai.data.table import cells
from hpcai.data.table.cells import Cells, quote_cell
from hpcai.data.table.names import (
    header_scorer,
    is_other_header,
    list_columns,
    normalize_name,
    renames,
)
from hpcai.errors import DataError

TOP_ROWS = 300
"""The header must be among this many rows."""

COMMENT = ("#", "%", "//", "!")

_MAX_FOOTER_ROWS = 20

_MIN_ROWS_ABOVE_TOTAL = 5

_SEARCHED_COLUMNS = 3
"""A second header is sought by a name in this many columns, which keeps wide tables fast."""

TOTAL = re.compile(
    r"(grand |sub-?)?totals?:?|sum:?|summe|gesamt(summe|ergebnis)?|insgesamt|totale|totaal|somme",
    re.IGNORECASE,
)

NO_TOTAL = "does not sum up the rows above, and is kept"
"""Ends the note about a last row that is merely named like a total."""

CHECKED_TOTAL = "checked_total"
"""The field of an encoding whose run has kept such a row.

Without it, a run that has a checkpoint drops such a row by its name alone.
"""

_STATISTIC = re.compile(
    r"mean|average|avg|median|std\w*|sd|min\w*|max\w*|count|n|mittelwert", re.IGNORECASE
)
_NUMERIC = re.compile(
    r"[-+($€£]{0,2}[.,]?[0-9][0-9.,]*([eE][-+]?[0-9]+)?[%)]?|" + cells.FORTRAN_NUMBER
)

Grid = Sequence[Sequence[str]]
"""The first rows of a file or sheet that are not empty, as texts."""


class RowBlock(NamedTuple):
    """Some rows of a table.

    Attributes:
        columns: the cells of each column.
        locate: locate(i) names the place of row i in the file, as in "line 7".
        notes: for the user, about rows that were left out.
        fraction: how much of the table has been read with this block; 1 if that is unknown.
        split: that of the rows' file; "train" unless they are given for "test" or "validation".
    """

    columns: list[Cells]
    rows: int
    locate: Callable[[int], str]
    notes: tuple[str, ...] = ()
    fraction: float = 1.0
    split: str = "train"

    def select(self, rows: Array) -> RowBlock:
        """Return only these rows."""
        columns = [column.take(rows) for column in self.columns]
        return self._replace(
            columns=columns, rows=len(rows), locate=lambda row: self.locate(int(rows[row]))
        )


class PendingBlock(NamedTuple):
    """A block that has not been parsed yet, so that a rank can skip the blocks of other ranks.

    Attributes:
        read: read(numeric) returns the block. The columns at the positions `numeric` may come as
            f64 if they hold plain numbers.
    """

    read: Callable[[tuple[int, ...]], RowBlock]
    is_last: bool


Blocks = Callable[[], Iterator[PendingBlock]]
"""Yields the blocks of a table from its start; there is at least one."""


class Header(NamedTuple):
    """A table's header.

    Attributes:
        names: "" for a column without a name.
        rows: the number of rows of the grid above the first row of data.
        is_data: whether the names look like a row of data.
    """

    names: list[str]
    rows: int
    notes: tuple[str, ...] = ()
    is_data: bool = False


def reads_verbatim(encoding: Mapping[str, Any] | None) -> bool:
    """Return whether a run takes every row for data, and hashes each value as it is written.

    encoding: the checkpoint's, which says so by having no list of missing values; None for a new
        run.
    """
    return encoding is not None and "missing" not in encoding


def is_blank_row(row: Sequence[str]) -> bool:
    """Return whether some cells hold nothing but spaces."""
    return not "".join(row).strip()


def usual_width(grid: Grid) -> tuple[int, float]:
    """Return the most common number of cells per row, and the fraction of rows that have it.

    Comments do not count, unless there is nothing else.
    """
    widths = Counter(len(row) for row in grid if not row[0].startswith(COMMENT))
    if not widths:
        widths = Counter(map(len, grid))
    # The most frequent width wins, and among equally frequent ones the largest.
    width = max(widths, key=lambda candidate: (widths[candidate], candidate), default=0)
    return width, widths[width] / max(1, widths.total())


def names_in(row: Sequence[str], expected: Collection[str]) -> list[str]:
    """Return a row's cells as column names, without single quotes or a leading comment mark."""
    names = [normalize_name(cell) for cell in row]
    are_quoted = all(len(name) > 2 and name[0] == name[-1] == "'" for name in names)
    if are_quoted and not any(name in expected for name in names):
        names = [name[1:-1] for name in names]
    first = names[0]
    if first.startswith("#") and first not in expected:  # numpy writes a header as a comment
        is_comment_mark = first.startswith("# ") or header_scorer(expected)([first[1:]]) > 0
        if is_comment_mark:
            names[0] = first[1:].strip()
    return names


def find_header(
    grid: Grid, expected: Collection[str], has_header: bool = True, tidy: bool = True
) -> Header:
    """Return the header: the first wide row with an expected name, else the first wide row.

    Args:
        grid: the first rows.
        expected: column names that the header probably has.
        has_header: if false, only find where the data start.
        tidy: whether to leave out rows of units below the header.
    """
    if not grid:
        return Header([], rows=0)
    width, _ = usual_width(grid)
    filled = [sum(bool(cell.strip()) for cell in row) for row in grid]
    median_filled = min(sorted(filled)[len(filled) // 2], width)
    # A title is narrower than the table, or mostly blank.
    wide_rows = [
        i for i, row in enumerate(grid) if len(row) >= width - 1 and 2 * filled[i] > median_filled
    ]
    first_wide = next((i for i in wide_rows if not grid[i][0].startswith(COMMENT)), 0)
    if not has_header:
        return Header([""] * width, first_wide, _skipped_note(grid, first_wide))

    position = _best_named_row(grid, expected, wide_rows, first_wide)
    is_full = filled[first_wide] >= median_filled
    if position > first_wide and is_full and _is_data(grid[first_wide], grid[position + 1 :]):
        position = first_wide  # a row of data is not a title
    below = grid[position + 1 :]
    names = _fit_to_width(names_in(grid[position], expected), width, below)
    notes = _skipped_note(grid, position)
    units = _rows_of_units(below) if tidy else 0
    if units:
        notes += (f"{counted(units, 'row')} below the names, without a number, left out",)
    return Header(names, position + 1 + units, notes, is_data=_is_data(names, below))


def _best_named_row(
    grid: Grid, expected: Collection[str], wide_rows: list[int], first_wide: int
) -> int:
    """Return the row near the top that best matches the expected names, else `first_wide`."""
    candidates = [i for i in wide_rows if i <= first_wide + _MAX_FOOTER_ROWS] + [0]
    score = header_scorer(expected)
    hits = {i: score({*names_in(grid[i], expected)}) for i in candidates}
    best = max(hits, key=lambda i: (hits[i], not grid[i][0].startswith(COMMENT)))
    if not hits[best]:
        return first_wide
    if best > first_wide and _is_data(grid[best], grid[best + 1 :], grid[first_wide:best]):
        return first_wide
    return best


def _fit_to_width(names: list[str], width: int, below: Grid) -> list[str]:
    """Drop or add empty names, so that a header is as wide as the rows below it."""
    while len(names) > width and not names[-1]:
        names.pop()
    has_extra_cells = any("".join(row[len(names) :]).strip() for row in below)
    if len(names) < width and below and not has_extra_cells:
        names += [""] * (width - len(names))
    elif len(names) == width - 1 and len({row[0] for row in below}) == len(below):
        names.insert(0, "")  # R's write.table has no name above its row names
    return names


def _skipped_note(grid: Grid, count: int) -> tuple[str, ...]:
    """Return a note that `count` lines above the table are left out; none if it is 0."""
    if not count:
        return ()
    first = quote_cell(" ".join(grid[0]).strip())
    return (f"{counted(count, 'line')} above the table left out, from {first} on",)


def is_numeric(cell: str) -> bool:
    """Return whether a cell looks like a number in any notation."""
    return _NUMERIC.fullmatch(cell.strip()) is not None


def _is_data(names: Sequence[str], below: Grid, above: Grid = ()) -> bool:
    """Return whether a supposed header looks like a row of data.

    It does if it has numbers above numbers, unless they rise as indices and years do. It also does
    if its texts recur in their columns.
    """
    rows = [
        row
        for row in (*above, *below)
        if len(row) == len(names) and [*map(normalize_name, row)] != [*names]
    ]
    if not rows:
        return False
    numeric = [
        name.strip()
        for name, cell in zip(names, rows[0], strict=True)
        if is_numeric(cell) and name.strip()
    ]
    if numeric and all(is_numeric(name) or cells.is_missing(name) for name in numeric):
        rising = [float(name) for name in numeric if is_number(name)]
        # 10 wavelengths, not 3 measurements
        are_counted = all(name.isdigit() for name in numeric) or len(numeric) >= 10
        are_years = all(1800 < number < 2200 for number in rising) and len({*rising}) == len(rising)
        is_unordered = not are_years and any(after <= before for before, after in pairwise(rising))
        return len(rising) < len(numeric) or not are_counted or is_unordered
    if numeric:
        return False
    rows = [row for row in rows if sorted(row) != sorted(names)]  # see `require_one_header`
    repeated = sum(
        any(row[i].strip() == name for row in rows) for i, name in enumerate(names) if name
    )
    return repeated >= max(2, len(names) / 2)


def _rows_of_units(below: Grid) -> int:
    """Count the rows of units or types at the top: those with texts in the numeric columns."""
    if len(below) < 10 or any(len(row) != len(below[0]) for row in below[:10]):
        return 0
    numeric = [i for i in range(len(below[0])) if all(is_numeric(row[i]) for row in below[3:10])]
    count = 0
    while count < 3 and len(numeric) >= 2:
        row = [below[count][i] for i in numeric]
        is_mostly_filled = 2 * sum(not cells.is_missing(cell) for cell in row) >= len(row)
        has_units = is_mostly_filled and (len({*row}) > 1 or row[0].isalpha())
        if any(map(is_numeric, row)) or not (has_units or count):
            break
        count += 1
    return count


def without_empty_rows(
    block: RowBlock, names: Sequence[str], keeps_empty: bool = False
) -> RowBlock:
    """Drop empty rows, unless `keeps_empty`, and repeats of the header, as in joined files."""
    # Each column narrows down the candidates; usually the first leaves none.
    empty = np.arange(0 if keeps_empty else block.rows)
    repeats = np.arange(block.rows)
    for column, name in zip(block.columns, names, strict=True):
        if len(empty):
            candidates = column if len(empty) == block.rows else column.take(empty)
            empty = empty[cells.is_blank(candidates)]
        if len(repeats) and name:
            candidates = column if len(repeats) == block.rows else column.take(repeats)
            repeats = repeats[cells.equals(candidates, name)]
        if not len(empty) and not len(repeats):
            return block
    if sum(map(bool, names)) <= 1:
        repeats = repeats[:0]  # a single name may be a value too
    notes = block.notes
    if len(repeats):
        notes += ("rows that repeat the names of the columns are left out",)
    kept = np.setdiff1d(np.arange(block.rows), np.r_[empty, repeats])
    return block.select(kept)._replace(notes=notes)


def second_header_error(place: str, words: Sequence[str], names: Sequence[str]) -> DataError:
    """Return the error for a line or row that gives the columns other names than the header."""
    return DataError(
        f"{place}: expected the columns {list_columns(names)}, got a second header with "
        f"{list_columns(words)}; split the file there into a new folder, begin each part with "
        "just its names, and give --data 'csv:FOLDER/*', which joins the parts by their names; if "
        "it is no header, remove it"
    )


def require_one_header(table: str, block: RowBlock, names: Sequence[str]) -> None:
    """Raise DataError if a row of a block is another header.

    Texts in a row of data may equal names too. So such a row must have all names, or stand next to
    a row with a number.
    """
    if any(not cells.is_text(column) and not column.null_count for column in block.columns):
        return  # every row has a number
    words = [name for name in names if name and not is_numeric(name)]
    is_candidate = np.zeros(block.rows, bool)
    for column in filter(cells.is_text, block.columns[:_SEARCHED_COLUMNS]):
        is_candidate |= cells.is_among(column, words)
    if not is_candidate.any():
        return
    has_number = np.zeros(block.rows, bool)
    for column in block.columns[:TOP_ROWS]:
        has_number |= cells.matches(column, r"^\s*[-+]?[.,]?\d") & ~cells.is_among(column, names)
    is_beside_number = np.roll(has_number, 1) | np.roll(has_number, -1)
    has_only_names = np.logical_and.reduce([cells.is_among(part, names) for part in block.columns])
    for number in np.flatnonzero(is_candidate & ~has_number & (is_beside_number | has_only_names)):
        row = names_in([cells.cell_at(column, int(number)) for column in block.columns], names)
        are_names = len({*row}) == len(row) and not any(map(cells.is_missing, row[1:]))
        keeps_a_name = any(name and word == name for word, name in zip(row, names, strict=True))
        if are_names and (renames(row, names) if keeps_a_name else is_other_header(row, names)):
            raise second_header_error(f"{table} {block.locate(int(number))}", row, names)


def is_note(row: Sequence[str], width: int) -> bool:
    """Return whether a row below a table is a footnote: a text in its first cell, and no other."""
    return width > 1 and any(map(str.isalpha, row[0])) and is_blank_row(row[1:])


def without_footer(
    block: RowBlock, is_only_block: bool, keeps_empty: bool = False, by_name: bool = False
) -> RowBlock:
    """Return the last block of a table without the notes, totals and statistics at its end.

    Args:
        is_only_block: whether the table has no other block, so that sums can be compared.
        keeps_empty: whether a row of data may lack any cells.
        by_name: whether a name such as Total suffices to drop a row; see CHECKED_TOTAL.
    """
    if len(block.columns) <= 1:
        return block
    end = block.rows
    notes = list[str]()
    lowest = max(block.rows - _MAX_FOOTER_ROWS, _MIN_ROWS_ABOVE_TOTAL if is_only_block else 0)
    for row_number in range(block.rows - 1, lowest - 1, -1):
        row = [cells.cell_at(column, row_number) for column in block.columns[:TOP_ROWS]]
        position, first_cell = next(((i, cell) for i, cell in enumerate(row) if cell), (0, ""))
        is_new = not cells.equals(block.columns[position][:row_number], first_cell).any()
        is_statistic = is_new and _STATISTIC.fullmatch(first_cell) is not None
        is_named = is_new and TOTAL.fullmatch(first_cell) is not None
        is_total = is_named and (by_name or _may_be_total(block, row_number, position, keeps_empty))
        may_be_note = is_new and end == row_number + 1 and not keeps_empty and len(row) > 2
        if is_total or (is_only_block and _summarizes(block, row_number, is_statistic or is_named)):
            notes += [
                f"{block.locate(i)} sums up other rows and is left out"
                for i in range(end - 1, row_number - 1, -1)
            ]
        elif may_be_note and is_note(row, len(row)):
            notes.append(
                f"{block.locate(row_number)} is a note and is left out: {quote_cell(first_cell)}"
            )
        elif is_statistic:  # it is dropped only if a total or a mean stands above it
            continue
        else:
            if is_named:
                notes.append(f"{block.locate(row_number)}, {quote_cell(first_cell)}, {NO_TOTAL}")
            break
        end = row_number
    if not notes:
        return block
    return block.select(np.arange(end))._replace(notes=(*block.notes, *notes[::-1]))


def _may_be_total(block: RowBlock, row: int, name_position: int, keeps_empty: bool) -> bool:
    """Return whether a row that is named like a total differs from rows of data.

    It does if its name stands below numbers, if it lacks a cell that all rows above have, or if it
    has a number of the size of a sum.
    """
    if row < _MIN_ROWS_ABOVE_TOTAL:  # the rows above are in another block
        return True
    for position, column in enumerate(block.columns[:TOP_ROWS]):
        cell = cells.cell_at(column, row)
        if position == name_position:
            differs = all(
                is_numeric(cells.cell_at(column, above))
                for above in range(row - _MIN_ROWS_ABOVE_TOTAL, row)
            )
        elif not cell:
            differs = not keeps_empty and not cells.is_blank(column[:row]).any()
        else:
            differs = is_numeric(cell) and _has_size_of_sum(column[: row + 1])
        if differs:
            return True
    return False


def _has_size_of_sum(column: Cells) -> bool:
    """Return whether the last number is large enough to be a total of those above.

    Half of their sum suffices, since they may include subtotals.
    """
    with np.errstate(over="ignore"):
        return any(
            abs(last) > abs(above).max(initial=0) and 2.01 * abs(last) >= abs(above).sum() > 0
            for above, last in _above_and_last(column)
        )


def _above_and_last(column: Cells) -> Iterator[tuple[Array, float]]:
    """Yield, for each decimal mark, the numbers above the last cell, and the number in it."""
    for values, _ in cells.with_each_mark(column):
        above = values[:-1]
        yield above[~np.isnan(above)], values[-1]


def _summarizes(block: RowBlock, row: int, may_be_mean: bool) -> bool:
    """Return whether a row is the sum, or if `may_be_mean` the mean, of the rows above.

    That must hold for at least two of its numbers, and for at least half of them.
    """
    hits = 0
    numbers = 0
    for column in block.columns[:TOP_ROWS]:
        if not is_numeric(cells.cell_at(column, row)):
            continue
        numbers += 1
        for above, last in _above_and_last(column[: row + 1]):
            with np.errstate(over="ignore", invalid="ignore"):
                total = above.sum()
                exceeds_all = abs(last) > 2 * abs(above).max(initial=0)
                is_sum = exceeds_all and abs(total - last) <= 1e-4 * abs(last)
                mean = total / max(1, len(above))
                is_mean = may_be_mean and abs(mean - last) <= 2e-3 * abs(last)
            if is_sum or is_mean:
                hits += 1
                break
        if numbers - hits > len(block.columns) / 2 or numbers - hits > 10:
            return False
    return hits >= 2 and 2 * hits >= numbers
