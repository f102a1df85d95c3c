"""A table as text: finds its encoding, delimiter and header, and cuts it into blocks of whole rows,
which Arrow parses.
"""

from __future__ import annotations

import codecs
import csv
import io
import os
import re
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, cast

import numpy as np
import pyarrow as pa
import pyarrow.csv

from hpcai.core.text import counted, printable
from hpcai.data.files import kind_of, opened
from hpcai.data.table import layout
from hpcai.data.table.cells import MISSING_TEXT, is_blank, quote_cell
from hpcai.data.table.layout import COMMENT, TOP_ROWS, Header, PendingBlock, RowBlock
from hpcai.data.table.names import header_scorer
from hpcai.errors import DataError

BLOCK_BYTES = 1 << 20
"""The size of a block.

A wide table has larger blocks, since each column of a block costs some calls.
"""

BLOCK_DIVISOR = 4
"""A block takes at most 1/BLOCK_DIVISOR of the rest of a plain file, and at least 1/BLOCK_DIVISOR
of BLOCK_BYTES.
"""

MAX_ROW_BYTES = 64 << 20
"""The longest row: enough for MAX_COLUMNS."""

MAX_COLUMNS = 1 << 20

SPACES = " "
"""As a delimiter: any number of spaces and tabs."""

WINDOWS = "cp1252"
"""The encoding of a text that is not UTF-8: Excel writes it in western Europe and the Americas, and
it extends Latin-1.
"""

_TOP_BYTES = 1 << 18
_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars", SPACES: "spaces"}
_BY_MARK = {"UTF-16": "utf-16", "UTF-32": "utf-32"}
_SEP = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_ATTRIBUTE = re.compile(
    r"""\s*@attribute\s+('(?:[^'\\]|\\.)*'|"[^"]*"|[^\s{]+)\s*(\{?)""", re.IGNORECASE
)


class Dialect(NamedTuple):
    """How a text spells its rows.

    encoding: "" for UTF-8, or WINDOWS where a block is not UTF-8. is_arff: Weka's format, in which
    either quote encloses a cell.
    """

    delimiter: str = ","
    encoding: str = ""
    is_arff: bool = False


class TextTable(NamedTuple):
    """lines: the number of lines above the first row of data.

    categorical: the columns that the file declares as such.
    """

    path: Path
    dialect: Dialect
    header: Header
    lines: int
    categorical: tuple[str, ...] = ()


def open_text(
    path: Path, expected: Collection[str], encoding: str, has_header: bool, tidy: bool
) -> TextTable:
    """Read the top of a text.

    expected: names of columns, by which the header and the delimiter are found.
    Raises: DataError.
    """
    with opened(path) as content:
        first = cast(Any, content).peek(4096)
        encoding = _checked(encoding) or _BY_MARK.get(kind_of(first), "")
        if not encoding and b"\0" in first:
            raise DataError(
                f"{path} has null bytes, so it is not a table, or is UTF-16 without a byte order "
                "mark: --encoding utf-16-le reads that"
            )
        top = _read_top(path, _reader(path, content, encoding))
    notes = [f"its text is {encoding.upper()}"] if encoding in _BY_MARK.values() else []
    utf8 = _as_utf8(path, top, 0)
    if utf8 is not top:
        encoding = WINDOWS
        notes = [_WINDOWS_NOTE]
    lines = io.StringIO(utf8.decode().removeprefix("\ufeff"), newline="").readlines()
    if "\0" in "".join(lines[:1]):
        raise DataError(f"{path} line 1 has a null character; is it a table?")
    if (
        next((line for line in lines if line.strip() and not line.startswith("%")), "")
        .lower()
        .lstrip()
        .startswith("@relation")
    ):
        return _open_arff(path, encoding)
    declared = _SEP.fullmatch(next((line for line in lines if line.strip()), ""))
    skipped = 1 + lines.index(declared[0]) if declared else 0
    if any(
        len(line) > MAX_COLUMNS and max(map(line.count, _DELIMITERS)) >= MAX_COLUMNS
        for line in lines
    ):
        raise DataError(f"{path} has more than {MAX_COLUMNS:,} columns; leave some out")
    delimiter, rows = _choose_delimiter(
        path, lines[skipped:], declared[1] if declared else "", expected
    )
    header = layout.find_header([row for _, row in rows], expected, has_header, tidy)
    notes += [f"its cells are separated by {_DELIMITERS.get(delimiter, repr(delimiter))}"] * (
        delimiter != ","
    )
    above = skipped + (rows[header.rows - 1][0] if header.rows else 0)
    return TextTable(
        path, Dialect(delimiter, encoding), header._replace(notes=(*notes, *header.notes)), above
    )


_WINDOWS_NOTE = (
    "its text is not UTF-8 and is read as Windows-1252; --encoding names another encoding"
)


def _checked(encoding: str) -> str:
    """Return Python's name of an encoding. Raises: DataError."""
    try:
        b"a".decode(encoding or "utf-8", "ignore")
    except (LookupError, ValueError):
        raise DataError(
            f"--encoding: expected an encoding such as utf-8, cp1252 or shift_jis, got {encoding!r}"
        ) from None
    return encoding and codecs.lookup(encoding).name


def _reader(path: Path, content: BinaryIO, encoding: str) -> Callable[[int], tuple[bytes, bool]]:
    """Return a function that reads some bytes, as UTF-8 if an encoding is given, and tells whether
    the file has ended.
    """
    decoder = codecs.getincrementaldecoder(encoding)() if encoding else None

    def read(size: int) -> tuple[bytes, bool]:
        raw = content.read(size)
        try:
            return (decoder.decode(raw, len(raw) < size).encode() if decoder else raw), len(
                raw
            ) < size
        except UnicodeError as error:
            raise DataError(
                f"{path} is not {encoding.upper()} as it should be: {error}; --encoding names "
                "another"
            ) from None

    return read


def _read_top(path: Path, read: Callable[[int], tuple[bytes, bool]]) -> bytes:
    """Return the first whole lines: about _TOP_BYTES, and at least a few lines."""
    top, ended = read(_TOP_BYTES)
    while not ended and count_lines(top) < 3:
        if len(top) - max(top.rfind(b"\n"), top.rfind(b"\r")) > MAX_ROW_BYTES:
            raise DataError(
                f"{path} has a line of more than {MAX_ROW_BYTES:,} bytes; is it a table?"
            )
        more, ended = read(min(len(top), MAX_ROW_BYTES // 16) + _TOP_BYTES)
        top += more
    return top if ended else top[: max(top.rfind(b"\n"), top.rfind(b"\r")) + 1]


def _as_utf8(path: Path, block: bytes, line: int) -> bytes:
    """Return a block itself if it is UTF-8, else converted from WINDOWS.

    Raises: DataError if it is partly UTF-8.
    """
    try:
        block.isascii() or block.decode()
        return block
    except UnicodeDecodeError as error:
        text = block.decode("utf-8", "replace")
        invalid = text.count("\ufffd")
        if len(text) - len(text.encode("ascii", "ignore")) - invalid < invalid:
            with suppress(UnicodeDecodeError):
                return block.decode(WINDOWS).encode()
        near = block[max(0, error.start - 20) : error.start + 20]
        raise DataError(
            f"{path} line {line + count_lines(block[: error.start]) + 1} is neither UTF-8 nor "
            f"Windows-1252: {near!r}; give its encoding, as in --encoding latin-1"
        ) from None


NumberedRows = list[tuple[int, list[str]]]
"""Rows, each with the number of its last line."""


def _choose_delimiter(
    path: Path, lines: list[str], declared: str, expected: Collection[str]
) -> tuple[str, NumberedRows]:
    """Return the delimiter and the first rows.

    The delimiter gives the most expected names, and rows of one width.
    """
    header_score = header_scorer(expected)
    text = "".join(lines[:TOP_ROWS])
    scored = []
    failure = None
    for delimiter in (
        [declared] if declared else [mark for mark in _DELIMITERS if mark in text or mark == ","]
    ):
        try:
            rows = [
                *islice(
                    (
                        (n, row)
                        for n, row in _split(lines, Dialect(delimiter))
                        if "".join(row).strip()
                    ),
                    TOP_ROWS,
                )
            ]
        except csv.Error as error:
            failure = failure or error
            continue
        width, share = layout.usual_width([row for _, row in rows])
        hits = max((header_score(layout.names_in(row, expected)) for _, row in rows), default=0)
        is_regular = width > 1 and share > 0.5
        is_plausible = delimiter != SPACES or (is_regular and share > 0.9)
        # Without names commas lose a tie, since they also occur in numbers.
        preference = (delimiter != SPACES, (delimiter == ",") == bool(hits) or width < 2)
        scored.append(
            (
                (is_plausible, hits, is_regular, round(share, 1) * is_regular, preference),
                delimiter,
                rows,
            )
        )
    if not scored or (failure and not any(score[1] for score, *_ in scored)):
        raise DataError(
            f"{path} does not begin with names of columns: {printable(str(failure))}; is a quote "
            "missing?"
        )
    _, delimiter, rows = max(scored, key=lambda entry: entry[0])
    return delimiter, rows


_WORD = re.compile(r'"((?:[^"\\]|\\.|"")*)"(?=\s|$)|(\S+)')
_ARFF_CELL = re.compile(r"""\s*(?:'((?:[^'\\]|\\.)*)'|"((?:[^"\\]|\\.)*)"|([^,\t]*))\s*[,\t]""")


def _split(lines: list[str], dialect: Dialect) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of its last line, from 1. Raises: csv.Error."""
    if dialect.is_arff or dialect.delimiter == SPACES:
        pattern, end = (_ARFF_CELL, ",") if dialect.is_arff else (_WORD, "")
        for number, line in enumerate(lines, 1):
            yield (
                number,
                [
                    "".join(groups).replace("\\'", "'")
                    for groups in pattern.findall(line.strip() + end)
                ],
            )
        return
    reader = csv.reader(
        lines, delimiter=dialect.delimiter, skipinitialspace=dialect.delimiter != "\t"
    )
    for row in reader:
        yield reader.line_num, row


def _open_arff(path: Path, encoding: str) -> TextTable:
    """Read the header of an ARFF file, which names the columns and declares the nominal ones."""
    names = list[str]()
    nominal = list[str]()
    count = 0
    for line, block, _, _ in _cut(path, Dialect(SPACES, encoding), 0, BLOCK_BYTES):
        for count, text in enumerate(
            io.StringIO(_as_utf8(path, block, line).decode(), newline=""), line + 1
        ):
            if attribute := _ATTRIBUTE.match(text):
                names += layout.names_in([attribute[1].strip("'\"").replace("\\'", "'")], ())
                nominal += names[-1:] * bool(attribute[2])
            elif text.strip().lower() == "@data":
                return TextTable(
                    path, Dialect(",", encoding, True), Header(names, 0), count, tuple(nominal)
                )
    raise DataError(
        f"{path} begins like an ARFF file, but none of its {counted(count, 'line')} is @data"
    )


def read_blocks(table: TextTable) -> Iterator[PendingBlock]:
    """Yield the rows below the header. The blocks depend only on the file. Raises: DataError."""
    width = len(table.header.names)
    size = min(BLOCK_BYTES * max(1, width // 100), MAX_ROW_BYTES)
    for line, block, fraction, is_last in _cut(table.path, table.dialect, table.lines, size):
        yield PendingBlock(partial(_parse, table, line, block, fraction, is_last), is_last)


def _cut(
    path: Path, dialect: Dialect, skipped: int, size: int
) -> Iterator[tuple[int, bytes, float, bool]]:
    """Yield (lines above, whole rows, fraction of the file read, whether the file ends) from line
    `skipped` on.

    Blocks get smaller towards the end, so that ranks that share them finish at about the same time:
    guided self-scheduling (Polychronopoulos and Kuck, 1987).
    """
    with opened(path) as content:
        read = _reader(path, content, dialect.encoding)
        total = _size(content)
        rest = b""
        line = 0
        ended = False
        while not ended:
            left = total - content.tell() if total else sys.maxsize
            more, ended = read(
                max(
                    len(rest),
                    4,
                    left + 1 if left <= size else 0,
                    min(size, max(size, left) // BLOCK_DIVISOR),
                )
            )
            rest = rest + more if line or rest else more.removeprefix(codecs.BOM_UTF8)
            end = len(rest) if ended else _end_of_rows(rest, dialect)
            if len(rest) - end > MAX_ROW_BYTES:
                raise DataError(
                    f"{path} has a row of more than {MAX_ROW_BYTES:,} bytes after line {line}; is "
                    "a quote missing?"
                )
            block = rest[:end]
            rest = rest[end:]
            if b"\0" in block:
                where = line + count_lines(block[: block.index(b"\0")]) + 1
                raise DataError(f"{path} line {where} has a null character; is it a table?")
            first = line
            line = line + count_lines(block)
            if first < skipped:
                block = b"".join(block.splitlines(keepends=True)[skipped - first :])
                first = skipped
            if block or ended:
                yield first, block, content.tell() / total if total else 1.0, ended


def _whole_rows(text: bytes, delimiter: str) -> int:
    """Return the length of the whole rows at the start of a text.

    A quote within a cell, as in 5", opens nothing.
    """
    inside = b"[^%b\r\n]" % re.escape(delimiter.encode())
    cell = b'[^"\r\n]++|(?<!%b)"(?:[^"]++|"")*+"|(?<=%b)"' % (inside, inside)
    match = re.match(b"(?:(?:%b)*+[\r\n]++)*+" % cell, text)
    return match.end() if match else 0


def _end_of_rows(text: bytes, dialect: Dialect) -> int:
    """Return the end of the last row that is followed by another."""
    last = len(text.rstrip(b"\r\n")) if text[-1:] in b"\r\n" else len(text)
    end = max(text.rfind(b"\n", 0, last), text.rfind(b"\r", 0, last)) + 1
    has_open_quote = (
        b'"' in text
        and text.count(b'"', 0, end) % 2
        and not dialect.is_arff
        and dialect.delimiter != SPACES
    )
    return _whole_rows(text[:end], dialect.delimiter) if has_open_quote else end


def _size(content: BinaryIO) -> int:
    """Return the size of a plain file in bytes; 0 for a compressed file."""
    try:
        return os.fstat(content.fileno()).st_size
    except OSError:
        return 0


def count_lines(text: bytes) -> int:
    """Count the lines that end in a text, with any line ending.

    numpy counts faster than bytes.count.
    """
    codes = np.frombuffer(text, np.uint8)
    ends = codes == ord("\n")
    if b"\r" in text:
        ends |= (codes == ord("\r")) & ~np.append(ends[1:], False)
    return int(np.count_nonzero(ends))


def _parse(
    table: TextTable,
    line: int,
    block: bytes,
    fraction: float,
    is_last: bool,
    numeric: tuple[int, ...],
) -> RowBlock:
    """Return the cells of a block as strings, or as f64 at the positions `numeric` if Arrow can
    parse them.

    Raises: DataError.
    """
    dialect = table.dialect
    width = len(table.header.names)
    text = _as_utf8(table.path, block, line)
    notes = () if text is block else (_WINDOWS_NOTE,)
    is_plain = not dialect.is_arff and dialect.delimiter != SPACES and dialect.delimiter.isascii()
    if is_last and (text := text.rstrip(b"\r\n")):
        text += b"\n"
        if (
            is_plain
            and text.count(b'"') % 2
            and (end := _whole_rows(text, dialect.delimiter)) < len(text)
        ):
            raise DataError(
                f"{table.path} line {line + count_lines(text[:end]) + 1}: a cell does not end; is "
                "a quote missing?"
            )
    if is_plain and text and not (b'"' in text and dialect.delimiter.encode() + b' "' in text):
        for floats in dict.fromkeys((numeric, ())):
            if columns := _arrow_columns(text, dialect.delimiter, width, floats):
                return RowBlock(
                    columns, len(columns[0]), partial(_locate, table, line, text), notes, fraction
                )
    rows, skipped = _irregular_rows(table, line, text, is_last)
    columns = [
        pa.array(column, pa.string()) for column in zip(*(row for _, row in rows), strict=True)
    ]
    lines = [number for number, _ in rows]
    empty = [pa.array([], pa.string())] * width
    return RowBlock(
        columns or empty, len(rows), lambda row: f"line {lines[row]}", (*notes, *skipped), fraction
    )


@lru_cache(4)
def _conversion(width: int, numeric: tuple[int, ...]) -> Any:
    types = dict.fromkeys(map(str, range(width)), pa.string()) | dict.fromkeys(
        map(str, numeric), pa.float64()
    )
    return pyarrow.csv.ConvertOptions(
        check_utf8=False, column_types=types, null_values=sorted(MISSING_TEXT)
    )


def _arrow_columns(
    text: bytes, delimiter: str, width: int, numeric: tuple[int, ...]
) -> list[Any] | None:
    """Return the columns of a block as Arrow parses them; None if it cannot."""
    try:
        parsed = pyarrow.csv.read_csv(
            pa.BufferReader(text),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=len(text) + 1, column_names=[*map(str, range(width))]
            ),
            pyarrow.csv.ParseOptions(
                delimiter=delimiter, newlines_in_values=b'"' in text, ignore_empty_lines=width > 1
            ),
            _conversion(width, numeric),
        )
    except pa.ArrowInvalid:
        return None
    columns = [
        column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
        for column in parsed.columns
    ]
    # As numbers, a row of NA would look like an empty row.
    may_be_empty = numeric and all(columns[i].null_count for i in numeric)
    return (
        None
        if may_be_empty and np.logical_and.reduce([is_blank(column) for column in columns]).any()
        else columns
    )


def _locate(table: TextTable, line: int, text: bytes, row: int) -> str:
    """Name the line on which a row of a regular block ends."""
    rows = _split(io.StringIO(text.decode(), newline="").readlines(), table.dialect)
    try:
        return (
            "line "
            f"{line + next(islice((n for n, cells in rows if cells or len(table.header.names) == 1), row, None))}"
        )
    except (csv.Error, StopIteration):
        # a cell is longer than the csv module allows; Arrow has no such limit
        return f"line {line + row + 1}"


def _irregular_rows(
    table: TextTable, line: int, text: bytes, is_last: bool
) -> tuple[NumberedRows, list[str]]:
    """Split a block that Arrow rejects.

    Leave out blank lines, comments, notes at the end and separators after the last cell.

    Returns: the rows, and notes for the user.
    Raises: DataError for any other row of the wrong width.
    """
    names = table.header.names
    rows = NumberedRows()
    notes = list[str]()
    footer = NumberedRows()
    width = len(names)
    named = max((i + 1 for i, name in enumerate(names) if name), default=len(names))
    lines = io.StringIO(text.decode(), newline="").readlines()
    number = 0
    if any(
        len(text) > MAX_COLUMNS and text.count(table.dialect.delimiter) >= MAX_COLUMNS
        for text in lines
    ):
        raise DataError(
            f"{table.path} has a line of more than {MAX_COLUMNS:,} cells where the header has fewer"
        )
    try:
        for number, row in _split(lines, table.dialect):
            if table.dialect.is_arff and row[0].startswith("{"):
                raise DataError(
                    f"{table.path} is sparse ARFF; expected a cell for each attribute: save it as "
                    "dense ARFF"
                )
            if len(row) != width and width > 1 and not "".join(row).strip():
                continue
            if row and row[0].startswith(COMMENT) and (len(row) != width or table.dialect.is_arff):
                notes = notes if table.dialect.is_arff else ["lines of comments are left out"]
            elif (
                (len(row) >= named or width == 1)
                and not "".join(row[width:]).strip()
                and not footer
            ):
                rows.append((line + number, row[:width] + [""] * (width - len(row))))
            else:
                footer.append((line + number, row))
    except csv.Error as error:
        raise DataError(
            f"{table.path} line {line + number + 1}: {printable(str(error))}; is a quote missing?"
        ) from None
    if footer and not (
        is_last
        and len(footer) <= 20
        and layout.is_note(footer[0][1], width)
        and len(footer[-1][1]) != width
    ):
        number, row = footer[0]
        hint = "; a cell that contains the delimiter needs quotes" if len(row) > width else ""
        raise DataError(
            f"{table.path} line {number}: {counted(len(row), 'cell')} where the header has "
            f"{width}{hint}"
        )
    return rows, notes + [
        f"line {number} is a note and is left out: {quote_cell(row[0])}" for number, row in footer
    ]
