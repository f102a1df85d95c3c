"""Reads CSV and similar text tables.

It detects the delimiter and the header, and splits the file into blocks of complete rows, which
Arrow parses.
"""

from __future__ import annotations

import codecs
import csv
import io
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from functools import lru_cache, partial
from itertools import chain, dropwhile, islice, takewhile
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.csv

from hpcai.common.text import counted, printable
from hpcai.data.encoding.spec import LABELS
from hpcai.data.safe_files import opened
from hpcai.data.table import layout
from hpcai.data.table.cells import MISSING_TEXT, is_blank, is_missing, is_text, matches, quote_cell
from hpcai.data.table.layout import COMMENT, TOP_ROWS, Header, PendingBlock, RowBlock
from hpcai.data.table.names import header_scorer, is_other_header, list_columns, numbered
from hpcai.errors import DataError

BLOCK_BYTES = 1 << 20
"""The size of a block.

A wide table has larger blocks, since each column of a block costs some calls.
"""

BLOCK_DIVISOR = 4
"""Near the end of an uncompressed file a block is 1/BLOCK_DIVISOR of what remains, but at least
1/BLOCK_DIVISOR of the full block size.
"""

MAX_ROW_BYTES = 64 << 20
"""How much UTF-8 may be read without finding the end of a row: enough for MAX_COLUMNS."""

MAX_COLUMNS = 1 << 20

SPACES = " "
"""As a delimiter: any number of spaces and tabs."""

ENCODING_ADVICE = (
    "save it as UTF-8, or name its encoding: --encoding cp1252 (western Europe, the Americas), "
    "cp1250 (central Europe), cp1251 (Cyrillic), gbk, shift_jis, utf-16, or utf-16-le (without a "
    "byte order mark)"
)

_COMMENTS_NOTE = "lines of comments are left out"
_TOP_BYTES = 1 << 18
_MIN_TOP_LINES = 3
_MAX_FOOTER_ROWS = 20
_DELIMITERS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars", SPACES: "spaces"}
# Excel's way to declare the delimiter: a first line such as sep=;
_SEP_LINE = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)
_ATTRIBUTE = re.compile(
    r"""\s*@attribute\s+('(?:[^'\\]|\\.)*'|"[^"]*"|[^\s{]+)\s*(\{?)""", re.IGNORECASE
)
_BEFORE_NAMES = re.compile(r"^[#%/!\s]+((columns|fields|variables) ?[:=]\s*)?", re.IGNORECASE)
_PLUMED_FIELDS = "#! FIELDS "
_XVG_COMMAND = re.compile(r"@(TYPE xy|\s+(title|[xy]axis|s\d+|legend|with)\s)")
_XVG_NAME = re.compile(
    r'@\s*(?:([xy])axis\s+label|s(\d+)\s+legend|legend\s+string\s+(\d+))\s+"(.*)"'
)
# The surest first. A unit in brackets belongs to the name before it.
_BETWEEN_NAMES = (r"\s*[,;|\t]\s*", r"\s\s+", r"\s++(?![\[(])")
_BETWEEN_WORDS = r"[\s,;|]++(?![\[(])"
# A number, a date, or the stars of an overflow in Fortran.
_MEASUREMENT = re.compile(r"[-+.,:/*\s\d]+([eEdDqQ][-+]?\d+\s*)?")


class Dialect(NamedTuple):
    """The syntax of a text table.

    Attributes:
        delimiter: the character between cells.
        encoding: a codec's name; "" means UTF-8.
        is_arff: whether it is Weka's format, in which either kind of quote encloses a cell.
    """

    delimiter: str = ","
    encoding: str = ""
    is_arff: bool = False


class TextTable(NamedTuple):
    """A text table whose header has been read.

    Attributes:
        lines: the number of lines above the first row of data.
        categorical: the columns that the file declares as categorical.
        has_comments: whether a row that begins with a comment mark is a comment even if it has a
            cell for each column.
        is_xvg: whether it is Grace's format, in which & ends a set of rows.
    """

    path: Path
    dialect: Dialect
    header: Header
    lines: int
    categorical: tuple[str, ...] = ()
    has_comments: bool = False
    is_xvg: bool = False


def open_text(
    path: Path, expected: Collection[str], encoding: str, has_header: bool, tidy: bool
) -> TextTable:
    """Detect the delimiter and the header from the start of a file.

    Args:
        path: the file, which may be compressed.
        expected: column names that help to find the header and the delimiter.
        encoding: see Dialect.
        has_header, tidy: see `layout.find_header`.

    Raises: DataError.
    """
    later_lines = _read_lines(path, encoding)
    lines: list[str] = []
    while len(lines) < _MIN_TOP_LINES and (more := next(later_lines, None)):
        lines += more
    statements = (line for line in lines if line.strip() and not line.startswith("%"))
    if next(statements, "").lower().lstrip().startswith("@relation"):
        return _open_arff(path, encoding, chain(lines, chain.from_iterable(later_lines)))
    _require_few_cells(path, lines, _DELIMITERS)
    if simulated := _open_simulation(path, encoding, lines, has_header):
        return simulated

    declared = ""
    skipped_lines = 0
    first_line = next((line for line in lines if line.strip()), "")
    if match := _SEP_LINE.fullmatch(first_line):
        declared = match[1]
        skipped_lines = lines.index(first_line) + 1
    delimiter, rows = _choose_delimiter(path, lines[skipped_lines:], declared, expected)

    header = layout.find_header([row for _, row in rows], expected, has_header, tidy)
    if delimiter != ",":
        note = f"its cells are separated by {_DELIMITERS.get(delimiter, repr(delimiter))}"
        header = header._replace(notes=(note, *header.notes))
    if header.rows:
        last_header_line, _ = rows[header.rows - 1]
        skipped_lines += last_header_line

    # A text such as #12 or #ff0000 may be a value, but not among numbers or between spaces.
    starts = [row[0] for _, row in rows[header.rows :] if len(row) >= len(header.names)]
    values = [cell for cell in starts if not cell.startswith(COMMENT) and not is_missing(cell)]
    has_comments = any(values) and (delimiter == SPACES or all(map(_MEASUREMENT.fullmatch, values)))
    return TextTable(
        path, Dialect(delimiter, encoding), header, skipped_lines, has_comments=has_comments
    )


def _read_lines(path: Path, encoding: str) -> Iterator[list[str]]:
    """Yield the lines of a file, about _TOP_BYTES at a time. Raises: DataError."""
    by_lines = Dialect(SPACES, encoding)  # ignores quotes, so blocks end at any line break
    for block in _split_blocks(path, by_lines, _TOP_BYTES):
        yield _split_lines(path, block)


def _split_lines(path: Path, block: _TextBlock) -> list[str]:
    """Split at CR, LF and CRLF only, unlike `str.splitlines`, and keep the line endings.

    Raises: DataError unless the block is UTF-8.
    """
    try:
        return io.StringIO(block.text.decode(), newline="").readlines()
    except UnicodeDecodeError as error:
        raise _bad_byte_error(path, block.text, block.lines_before, error.start) from None


def _bad_byte_error(path: Path, text: bytes, lines_before: int, offset: int) -> DataError:
    line = lines_before + count_lines(text[:offset]) + 1
    excerpt = text[max(0, offset - 20) : offset + 20]
    return DataError(
        f"{path} line {line}: expected text, got the bytes {excerpt!r}; {ENCODING_ADVICE}"
    )


def _require_few_cells(path: Path, lines: list[str], delimiters: Collection[str]) -> None:
    for line in lines:
        if len(line) > MAX_COLUMNS and max(map(line.count, delimiters)) >= MAX_COLUMNS:
            raise DataError(f"{path} has more than {MAX_COLUMNS:,} columns; leave some out")


def codec_name(encoding: str) -> str:
    """Return Python's canonical name of a text encoding; "" for "". Raises: DataError."""
    try:
        b"a".decode(encoding or "utf-8", "ignore")  # raises unless it is a known text encoding
    except (LookupError, ValueError):
        raise DataError(
            f"--encoding: expected an encoding such as utf-8, cp1252 or shift_jis, got {encoding!r}"
        ) from None
    return encoding and codecs.lookup(encoding).name


NumberedRows = list[tuple[int, list[str]]]
"""Rows, each with the number of its last line."""


class _DelimiterScore(NamedTuple):
    """How well a delimiter splits the first rows. Scores compare field by field; higher is better.

    Attributes:
        is_plausible: false for spaces unless they give a very regular table, since any text has
            spaces.
        header_matches: how well the best row matches the expected column names; 0 for no match.
        regularity: the fraction of rows with the usual number of cells, rounded to tenths; 0 unless
            that is most rows, and more than one cell.
        is_punctuation: false for spaces, which lose a tie.
        wins_tie: decides a tie between commas and other punctuation.
    """

    is_plausible: bool
    header_matches: int
    regularity: float
    is_punctuation: bool
    wins_tie: bool


def _choose_delimiter(
    path: Path, lines: list[str], declared: str, expected: Collection[str]
) -> tuple[str, NumberedRows]:
    """Split the first lines with each candidate delimiter, and pick the one that scores best.

    Args:
        path: the file, for messages.
        lines: the first lines of the file.
        declared: the delimiter of a "sep=" line, which is then the only candidate; or "".
        expected: column names that the header probably has.

    Returns: the delimiter, and the first rows as it splits them.
    Raises: DataError if a candidate cannot parse the lines and no other finds a table.
    """
    if declared:
        candidates = [declared]
    else:
        text = "".join(lines[:TOP_ROWS])
        candidates = [mark for mark in _DELIMITERS if mark == "," or mark in text]

    score_header = header_scorer(expected)
    comments = sum(line.startswith(COMMENT) for line in lines)
    rows: dict[str, NumberedRows] = {}
    scores: dict[str, _DelimiterScore] = {}
    parse_error = None
    for delimiter in candidates:
        split = _split_rows(lines, Dialect(delimiter))
        non_blank = ((number, row) for number, row in split if not layout.is_blank_row(row))
        try:
            rows[delimiter] = list(islice(non_blank, TOP_ROWS + comments))
        except csv.Error as error:
            parse_error = parse_error or error
            continue
        _uncomment_header(path, rows[delimiter], lines, expected)
        cells = [row for _, row in rows[delimiter]]
        hits = max((score_header(layout.names_in(row, expected)) for row in cells), default=0)
        scores[delimiter] = _score_delimiter(delimiter, cells, hits)

    found_table = any(score.header_matches or score.regularity == 1 for score in scores.values())
    if parse_error and not found_table:
        raise DataError(
            f"{path} does not begin with names of columns: {printable(str(parse_error))}; is a "
            "quote missing?"
        )
    best = max(scores, key=scores.__getitem__)
    return best, rows[best]


def _uncomment_header(
    path: Path, rows: NumberedRows, lines: list[str], expected: Collection[str]
) -> None:
    """Replace the comment that names the columns, above rows with numbers, by those names.

    numpy.savetxt writes its header as given, so the names need not have the rows' delimiter.

    Raises: DataError if several comments fit equally well.
    """
    grid = [row for _, row in rows]
    start = next((i for i, row in enumerate(grid) if not row[0].startswith(COMMENT)), 0)
    score = header_scorer(expected or LABELS)
    if not start or score(grid[start]) or not any(map(layout.is_numeric, grid[start])):
        return
    width, _ = layout.usual_width(grid)
    for separator in _BETWEEN_NAMES:
        positions = {}
        for position, (number, row) in enumerate(rows[:start]):
            if expected and len(row) == width and row[0] not in COMMENT and score(row):
                return  # it is a header as it stands
            names = _names_in_comment(lines[number - 1], separator)
            if len(names) == width and score(names):
                positions[names] = position, number
        if positions:
            best, *others = sorted(positions, key=score, reverse=True)
            if others and score(others[0]) == score(best):
                raise DataError(
                    f"{path}: expected one comment that names the columns, got "
                    f"{list_columns(best)} and also {list_columns(others[0])}; remove the other, "
                    "or name a further column, as in --columns NAME=number"
                )
            position, number = positions[best]
            rows[position] = number, [*best]
            return


def _names_in_comment(line: str, separator: str) -> tuple[str, ...]:
    """Return the words of a comment as column names. separator: a regular expression."""
    text = _BEFORE_NAMES.sub("", line).replace('"', "")
    return tuple(re.split(separator, text.strip()))


def _score_delimiter(delimiter: str, rows: list[list[str]], header_matches: int) -> _DelimiterScore:
    """Score a delimiter by the rows that it gives."""
    width, fraction = layout.usual_width(rows)
    is_regular = width > 1 and fraction > 0.5
    is_punctuation = delimiter != SPACES
    # Commas also occur in numbers such as 1,5. So they win a tie only if a header confirms them.
    is_favored = delimiter == "," if header_matches else delimiter != ","
    return _DelimiterScore(
        is_plausible=is_punctuation or (is_regular and fraction > 0.9),
        header_matches=header_matches,
        regularity=round(fraction, 1) if is_regular else 0.0,
        is_punctuation=is_punctuation,
        wins_tie=is_favored or width < 2,
    )


_WORD = re.compile(r'"((?:[^"\\]|\\.|"")*)"(?=\s|$)|(\S+)')
_ARFF_CELL = re.compile(r"""\s*(?:'((?:[^'\\]|\\.)*)'|"((?:[^"\\]|\\.)*)"|([^,\t]*))\s*[,\t]""")


def _split_rows(lines: list[str], dialect: Dialect) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of its last line, from 1. Raises: csv.Error."""
    if dialect.is_arff or dialect.delimiter == SPACES:
        pattern = _ARFF_CELL if dialect.is_arff else _WORD
        terminator = "," if dialect.is_arff else ""
        for number, line in enumerate(lines, 1):
            # A pattern has a group for each way to quote a cell, and only one of them matches.
            found = pattern.findall(line.strip() + terminator)
            yield number, ["".join(groups).replace("\\'", "'") for groups in found]
        return
    reader = csv.reader(
        lines, delimiter=dialect.delimiter, skipinitialspace=dialect.delimiter != "\t"
    )
    for row in reader:
        yield reader.line_num, row


def _open_arff(path: Path, encoding: str, lines: Iterable[str]) -> TextTable:
    """Read the header of an ARFF file, which names the columns and declares the nominal ones."""
    names: list[str] = []
    nominal: list[str] = []
    for line_number, line in enumerate(lines, 1):
        if attribute := _ATTRIBUTE.match(line):
            quoted_name, opening_brace = attribute.groups()
            names += layout.names_in([quoted_name.strip("'\"").replace("\\'", "'")], ())
            if opening_brace:
                nominal.append(names[-1])
        elif line.strip().lower() == "@data":
            dialect = Dialect(",", encoding, is_arff=True)
            return TextTable(path, dialect, Header(names, rows=0), line_number, tuple(nominal))
    raise DataError(f"{path} begins like an ARFF file, but has no line @data")


def _open_simulation(
    path: Path, encoding: str, lines: list[str], has_header: bool
) -> TextTable | None:
    """Read the header of a COLVAR file of PLUMED or an .xvg file of GROMACS; None for others."""
    top = [*takewhile(lambda line: line.startswith(("#", "@")) or not line.strip(), lines)]
    fields = [line.split()[2:] for line in top if line.startswith(_PLUMED_FIELDS)]
    is_xvg = any(map(_XVG_COMMAND.match, top))
    if fields:
        names = fields[-1]  # a run may have been restarted before its first row
    elif is_xvg and len(top) < len(lines):
        names = _xvg_names(top, width=len(lines[len(top)].split()))
    else:
        return None
    header = Header(names if has_header else [""] * len(names), rows=0)
    dialect = Dialect(SPACES, encoding)
    return TextTable(path, dialect, header, len(top), has_comments=True, is_xvg=is_xvg)


def _xvg_names(commands: list[str], width: int) -> list[str]:
    """Return the label of the x axis, and the legend of each series or else the label of y."""
    labels = {}
    for match in filter(None, map(_XVG_NAME.match, commands)):
        axis, series, legend, text = match.groups()
        labels[axis or int(series or legend) + 1] = text.strip()
    labels[0] = labels.get("x", "")
    if width == 2:
        labels.setdefault(1, labels.get("y", ""))
    # In types such as xydy a series has several columns, so only the first legend is in its place.
    has_error_bars = any(re.match(r"@\s*TYPE\s+xy\w", line, re.IGNORECASE) for line in commands)
    named = 2 if has_error_bars else width
    return [(i < named and labels.get(i)) or numbered(i) for i in range(width)]


def read_blocks(table: TextTable) -> Iterator[PendingBlock]:
    """Yield the rows below the header. The blocks depend only on the file. Raises: DataError."""
    width = len(table.header.names)
    size = min(BLOCK_BYTES * max(1, width // 100), MAX_ROW_BYTES)
    for block in _split_blocks(table.path, table.dialect, size, table.lines, tapers=True):
        yield PendingBlock(partial(_read_block, table, block), block.is_last)


class _TextBlock(NamedTuple):
    """Consecutive complete rows of a file, not yet parsed.

    Attributes:
        text: the rows in UTF-8, which is checked when they are parsed.
        lines_before: the number of lines in the file above them.
        progress: the fraction of the file that has been read; 1 if its size is unknown.
        is_last: whether the file ends here.
    """

    text: bytes
    lines_before: int
    progress: float
    is_last: bool


# pyarrow.csv.open_csv cannot do this job (tried with pyarrow 27). Without an error, it takes the
# rows after an unclosed quote for one cell, and drops the LF of a quoted CRLF at a block's end.
# It refuses a row that is longer than its blocks, and counts rows, not lines. It also parses every
# block itself, so threads could not share that work, and no rank could skip the blocks of others.
def _split_blocks(
    path: Path, dialect: Dialect, block_bytes: int, skip_lines: int = 0, tapers: bool = False
) -> Iterator[_TextBlock]:
    """Read a file in chunks, and yield blocks that end at row boundaries.

    The incomplete row at the end of a chunk is kept for the next block. The last block is always
    yielded, even if it is empty.

    Args:
        path: the file, which may be compressed.
        dialect: its encoding and quoting.
        block_bytes: the usual size of a block.
        skip_lines: the number of lines to drop at the start, such as the header.
        tapers: whether blocks shrink toward the end of the file; see `_next_read_size`.

    Raises: DataError for text in another encoding, or a row that is too long.
    """
    decoder = codecs.getincrementaldecoder(dialect.encoding)() if dialect.encoding else None
    with opened(path) as file:
        file_bytes = _file_size(file) if tapers else 0
        buffer = b""  # read, but not yet yielded
        lines_done = 0
        at_eof = False
        while not at_eof:
            remaining = file_bytes - file.tell() if file_bytes else sys.maxsize
            size = _next_read_size(block_bytes, remaining, len(buffer))
            chunk = file.read(size)
            at_eof = len(chunk) < size
            try:
                buffer += decoder.decode(chunk, at_eof).encode() if decoder else chunk
            except UnicodeError as error:
                raise DataError(
                    f"{path} is not {dialect.encoding} ({error}); {ENCODING_ADVICE}"
                ) from None
            if lines_done == 0:
                buffer = buffer.removeprefix(codecs.BOM_UTF8)

            # Null bytes are valid UTF-8, but mean UTF-16 or a binary file.
            if b"\0" in buffer:
                raise _bad_byte_error(path, buffer, lines_done, buffer.index(b"\0"))
            end = len(buffer) if at_eof else _last_row_boundary(buffer, dialect)
            text = buffer[:end]
            buffer = buffer[end:]

            lines_before = lines_done
            lines_done += count_lines(text)
            if len(buffer) > MAX_ROW_BYTES:
                raise DataError(
                    f"{path} has a row of more than {MAX_ROW_BYTES:,} bytes after line "
                    f"{lines_done}; is a quote missing?"
                )
            if lines_before < skip_lines:
                lines = text.splitlines(keepends=True)
                text = b"".join(lines[skip_lines - lines_before :])
                lines_before = skip_lines
            if text or at_eof:
                progress = file.tell() / file_bytes if file_bytes else 1.0
                yield _TextBlock(text, lines_before, progress, is_last=at_eof)


def _next_read_size(block_bytes: int, remaining: int, buffered: int) -> int:
    """Return how many bytes to read for the next block.

    Blocks shrink toward the end of the file, so that the ranks that share them finish at about the
    same time: guided self-scheduling (Polychronopoulos and Kuck, 1987).

    Args:
        block_bytes: the usual size of a block.
        remaining: the bytes of the file that are not yet read.
        buffered: the bytes that are left over from the previous read.
    """
    if remaining <= block_bytes:
        # Ask for more than there is, since a short read is what signals the end of the file.
        size = max(remaining + 1, block_bytes // BLOCK_DIVISOR)
    else:
        size = min(block_bytes, remaining // BLOCK_DIVISOR)
    # Doubling the buffer, up to its limit, keeps a very long row from taking quadratic time.
    return max(size, min(buffered, MAX_ROW_BYTES - buffered))


def _complete_rows_length(text: bytes, delimiter: str) -> int:
    """Return the length of the complete rows at the start of a text, respecting quotes.

    A quote inside a cell, as in 5", does not start a quoted cell.
    """
    cell_byte = b"[^%b\r\n]" % re.escape(delimiter.encode())
    unquoted = b'[^"\r\n]++'
    # Before Python 3.11.5, `*+` repeats a group wrongly unless that is atomic.
    quoted_cell = b'(?<!%b)"(?>[^"]++|"")*+"' % cell_byte
    literal_quote = b'(?<=%b)"' % cell_byte
    row = b"(?>%b|%b|%b)*+[\r\n]++" % (unquoted, quoted_cell, literal_quote)
    match = re.match(b"(?>%b)*+" % row, text)
    return match.end() if match else 0


def _last_row_boundary(text: bytes, dialect: Dialect) -> int:
    """Return the end of the last row that is followed by another."""
    stop = len(text.rstrip(b"\r\n")) if text[-1:] in b"\r\n" else len(text)
    end = max(text.rfind(b"\n", 0, stop), text.rfind(b"\r", 0, stop)) + 1
    allows_multiline_cells = not dialect.is_arff and dialect.delimiter != SPACES
    if allows_multiline_cells and b'"' in text and text.count(b'"', 0, end) % 2:
        # That line break may be inside a quoted cell.
        return _complete_rows_length(text[:end], dialect.delimiter)
    return end


def _file_size(file: BinaryIO) -> int:
    """Return the size of an uncompressed file in bytes; 0 for a compressed file."""
    try:
        return os.fstat(file.fileno()).st_size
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


def _read_block(table: TextTable, text: _TextBlock, numeric: tuple[int, ...]) -> RowBlock:
    """Return the result of `_parse_block` without the rows that are commented out."""
    if table.is_xvg:
        text = _only_set(table, text)
    block = _parse_block(table, text, numeric)
    if table.has_comments and is_text(starts := block.columns[0]):
        is_excel_error = matches(starts, r"^\s*#(N/?[ADV]|[A-Z]\S+[!?])\s*$")
        is_data = is_excel_error | ~matches(starts, r"^\s*([#%!]|//)")
        if not is_data.all():
            notes = (*block.notes, _COMMENTS_NOTE)
            block = block.select(np.flatnonzero(is_data))._replace(notes=notes)
    if _COMMENTS_NOTE in block.notes:
        _require_same_names(table, text)
    return block


def _only_set(table: TextTable, block: _TextBlock) -> _TextBlock:
    """Return a block of an .xvg file without the final &. Raises: DataError for a second set."""
    text = block.text.rstrip(b"& \r\n") if block.is_last else block.text
    if found := re.search(b"^[&@]", text, re.MULTILINE):
        line = block.lines_before + count_lines(text[: found.start()]) + 1
        raise DataError(
            f"{table.path} line {line}: expected one set of rows, got the start of another, which "
            "may be of another quantity; give each set a file of its own"
        )
    return block._replace(text=text)


def _require_same_names(table: TextTable, block: _TextBlock) -> None:
    """Raise DataError if a comment among the rows gives the columns other names."""
    names = table.header.names
    bare_names = [_BEFORE_NAMES.sub("", f"#{name}") for name in names]
    lines: Iterable[tuple[int, str]]
    lines = enumerate(map(str.strip, _split_lines(table.path, block)), block.lines_before + 1)
    if block.lines_before == table.lines:  # the header was chosen among the comments at the top
        lines = dropwhile(lambda pair: not pair[1] or pair[1].startswith(COMMENT), lines)
    for number, line in lines:
        if not line.startswith(COMMENT):
            continue
        place = f"{table.path} line {number}"
        if line.startswith(_PLUMED_FIELDS):
            fields = line.split()[2:]
            if any(names) and fields != names:
                raise layout.second_header_error(place, fields, names)
            continue
        for separator in (*_BETWEEN_NAMES, _BETWEEN_WORDS):
            words = _names_in_comment(line, separator)
            if is_other_header(words, bare_names):
                raise layout.second_header_error(place, words, names)


def _parse_block(table: TextTable, block: _TextBlock, numeric: tuple[int, ...]) -> RowBlock:
    """Parse a block into columns: with Arrow if it can, else row by row in Python.

    Args:
        numeric: the positions of the columns to try as float64. The others are strings.

    Raises: DataError.
    """
    delimiter = table.dialect.delimiter
    width = len(table.header.names)
    text = block.text
    is_plain_csv = not table.dialect.is_arff and delimiter != SPACES and delimiter.isascii()
    if block.is_last:
        text = text.rstrip(b"\r\n")
        if text:
            text += b"\n"
        block = block._replace(text=text)
        has_odd_quotes = is_plain_csv and text.count(b'"') % 2
        if has_odd_quotes and (end := _complete_rows_length(text, delimiter)) < len(text):
            line = block.lines_before + count_lines(text[:end]) + 1
            raise DataError(f"{table.path} line {line}: a cell does not end; is a quote missing?")

    # Arrow takes a quote after a space literally. The first test is much faster than the second.
    has_space_before_quote = b'"' in text and delimiter.encode() + b' "' in text
    if is_plain_csv and text and not has_space_before_quote:
        columns = _arrow_columns(text, delimiter, width, numeric)
        if not columns and numeric:
            columns = _arrow_columns(text, delimiter, width, numeric=())
        if columns:
            locate = partial(_locate_row, table, block)
            return RowBlock(columns, len(columns[0]), locate, fraction=block.progress)

    rows, notes = _parse_irregular_rows(table, block)
    line_numbers = [number for number, _ in rows]
    columns = [pa.array([cells[i] for _, cells in rows], pa.string()) for i in range(width)]
    return RowBlock(
        columns,
        len(rows),
        lambda row: f"line {line_numbers[row]}",
        tuple(notes),
        block.progress,
    )


@lru_cache(maxsize=4)
def _convert_options(width: int, numeric: tuple[int, ...]) -> Any:
    """Return Arrow's options that read the columns `numeric` as f64, and the others as texts."""
    types = dict.fromkeys(map(str, range(width)), pa.string())
    types |= dict.fromkeys(map(str, numeric), pa.float64())
    return pyarrow.csv.ConvertOptions(column_types=types, null_values=sorted(MISSING_TEXT))


def _arrow_columns(
    text: bytes, delimiter: str, width: int, numeric: tuple[int, ...]
) -> list[Any] | None:
    """Return the columns of a block as Arrow parses them; None if it cannot, as for bad UTF-8."""
    try:
        parsed = pyarrow.csv.read_csv(
            pa.BufferReader(text),
            pyarrow.csv.ReadOptions(
                use_threads=False, block_size=len(text) + 1, column_names=[*map(str, range(width))]
            ),
            pyarrow.csv.ParseOptions(
                delimiter=delimiter, newlines_in_values=b'"' in text, ignore_empty_lines=width > 1
            ),
            _convert_options(width, numeric),
        )
    except pa.ArrowInvalid:
        return None
    columns = [
        column.chunk(0) if column.num_chunks == 1 else column.combine_chunks()
        for column in parsed.columns
    ]
    # Parsed as numbers, a row of NA cannot be told from an empty row.
    if numeric and all(columns[i].null_count for i in numeric):
        is_blank_row = np.logical_and.reduce([is_blank(column) for column in columns])
        if is_blank_row.any():
            return None
    return columns


def _locate_row(table: TextTable, block: _TextBlock, row: int) -> str:
    """Return "line N" for the line on which a row ends, in a block that Arrow parsed."""
    rows = _split_rows(_split_lines(table.path, block), table.dialect)
    keeps_empty_lines = len(table.header.names) == 1
    line_numbers = (number for number, cells in rows if cells or keeps_empty_lines)
    try:
        number = next(islice(line_numbers, row, None))
    except (csv.Error, StopIteration):
        # A cell is longer than the csv module allows; Arrow has no such limit.
        number = row + 1
    return f"line {block.lines_before + number}"


def _parse_irregular_rows(table: TextTable, block: _TextBlock) -> tuple[NumberedRows, list[str]]:
    """Parse a block that Arrow rejects.

    Skip blank lines, comments, footnotes at the end of the file, and trailing delimiters.

    Returns: the rows, and notes for the user.
    Raises: DataError for any other row of the wrong width.
    """
    dialect = table.dialect
    names = table.header.names
    width = len(names)
    # A row may lack the unnamed columns at the end.
    min_width = max((i + 1 for i, name in enumerate(names) if name), default=width)
    lines = _split_lines(table.path, block)
    lines_before = block.lines_before
    _require_few_cells(table.path, lines, [dialect.delimiter])

    rows: NumberedRows = []
    footer: NumberedRows = []  # the first row of a wrong width, and all after it
    notes: list[str] = []
    number = 0
    try:
        for number, row in _split_rows(lines, dialect):
            if dialect.is_arff and row[0].startswith("{"):
                raise DataError(
                    f"{table.path} is sparse ARFF; expected a cell for each attribute: save it as "
                    "dense ARFF"
                )
            if len(row) != width and width > 1 and layout.is_blank_row(row):
                continue
            if row and row[0].startswith(COMMENT):
                if dialect.is_arff and row[0][0] != "!":
                    continue
                if len(row) != width:
                    notes = [_COMMENTS_NOTE]
                    continue
            if table.has_comments and "".join(row[width:]).startswith(("#", "!")):
                notes = [_COMMENTS_NOTE]
                del row[width:]
            has_enough_cells = len(row) >= min_width or width == 1
            if has_enough_cells and layout.is_blank_row(row[width:]) and not footer:
                padding = [""] * (width - len(row))
                rows.append((lines_before + number, row[:width] + padding))
            else:
                footer.append((lines_before + number, row))
    except csv.Error as error:
        raise DataError(
            f"{table.path} line {lines_before + number + 1}: {printable(str(error))}; is a quote "
            "missing?"
        ) from None

    if footer:
        _require_same_names(table, block)  # a second header may explain the other width
        number, row = footer[0]
        is_short_tail = block.is_last and len(footer) <= _MAX_FOOTER_ROWS
        _, last_row = footer[-1]
        if not is_short_tail or not layout.is_note(row, width) or len(last_row) == width:
            hint = "; a cell that contains the delimiter needs quotes" if len(row) > width else ""
            raise DataError(
                f"{table.path} line {number}: {counted(len(row), 'cell')} where the header has "
                f"{width}{hint}"
            )
    for number, row in footer:
        notes.append(f"line {number} is a note and is left out: {quote_cell(row[0])}")
    return rows, notes
