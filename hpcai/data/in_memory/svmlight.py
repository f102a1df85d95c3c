"""Reads sparse samples in the format of svmlight and libsvm.

Each line is a sample: `label feature:value feature:value ...`. Features are integers from 0 or 1; a
feature that a line omits is 0. Comments (`# ...`) and `qid:N` are ignored. A file is read in blocks
of lines, so reading takes little more memory than the samples do.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from hpcai.common.text import counted, printable
from hpcai.common.xp import Array
from hpcai.data import safe_files
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.encoding.preprocessing import Task, make_targets
from hpcai.data.in_memory import sparse
from hpcai.data.in_memory.sparse import CsrMatrix, RowSplit
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import MAX_FEATURES, packed
from hpcai.ops.sparse import read_samples

BLOCK_BYTES = 16 << 20
"""Lines are read in blocks of about this many bytes; a longer line is refused."""

_NUMBER = rb"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?"
# Before Python 3.11.5, `*+` repeats a group wrongly unless that is atomic.
_LINE = re.compile(rb"\s*(?:%b(?>\s+[0-9]+:%b)*+)?\s*" % (_NUMBER, _NUMBER))
_IGNORED = re.compile(rb"#[^\n]*|(?<=\s)qid:[0-9]+(?=\s|$)")


def load(path: Path, task: Task | None = None, validation: Validation | None = None) -> Dataset:
    """Return the samples of a file, which may be compressed. A fixed fifth of them is for testing.

    Raises: DataError that names an invalid line, and for fewer than 10 samples.
    """
    rows = matrix(path)
    if len(rows.labels) < 10 or not len(rows.cells):
        raise DataError(
            f"{path} has {counted(len(rows.labels), 'sample')} with "
            f"{counted(len(rows.cells), 'value')}; expected at least 10"
        )
    return dataset(path.stem, rows, task, validation)


def matrix(path: Path) -> CsrMatrix:
    """Return all samples of a file, which may be compressed, in order.

    Raises: DataError that names an invalid line.
    """
    empty = (np.zeros(0), np.zeros(0, np.int64), np.zeros(0, np.int64))
    blocks = [empty, *(_parse(path, first_line, block) for first_line, block in _blocks(path))]
    labels, row_lengths, cells = zip(*blocks, strict=True)
    row_starts = np.concatenate([[0], np.cumsum(np.concatenate(row_lengths))])
    return CsrMatrix(np.concatenate(cells), row_starts, np.concatenate(labels))


def dataset(
    name: str, matrix: CsrMatrix, task: Task | None = None, validation: Validation | None = None
) -> Dataset:
    """Return the rows of a matrix as a data set, of which a fixed fifth is for testing.

    The matrix has the file's labels.
    """
    cells, _, labels = matrix
    train, others = hold_out(len(labels))
    held = np.zeros(0, np.int64)
    if validation:
        kept, held = validation_split(len(train), validation, labels[train])
        others = np.concatenate([others, train[held]])
        train = train[kept]
    y = make_targets(labels[train], labels[others], task)
    features = matrix.features
    samples = sparse.sparse_dataset(name, matrix, y, RowSplit(train, others, len(held)), features)
    note = (
        f"{counted(features, 'feature')}, {len(cells) / len(labels):.1f} of them in a sample; y: "
        f"{y.description}"
    )
    return samples._replace(notes=(note,), encoding={"label": y.encoding})


def _blocks(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield (number of the first line, complete lines) for blocks of about BLOCK_BYTES."""
    rest = b""
    number = 1
    with safe_files.opened(path) as content:
        while part := content.read(BLOCK_BYTES):
            lines, newline, rest = (rest + part).rpartition(b"\n")
            lines += newline
            next_number = number + lines.count(b"\n")
            if len(rest) > BLOCK_BYTES:
                raise DataError(
                    f"{path}: line {next_number:,} is longer than {BLOCK_BYTES:,} bytes"
                )
            if lines:
                yield number, lines
            number = next_number
    if rest:
        yield number, rest


def _parse(path: Path, first_line: int, block: bytes) -> tuple[Array, Array, Array]:
    """Return the labels of the samples in a block, the number of cells in each, and all cells.

    Raises: DataError.
    """
    parsed = read_samples(block)
    if parsed is not None:
        return parsed
    # The fast parser has refused the block. This one handles comments, and names an invalid line.
    samples = list[list[bytes]]()
    for number, line in enumerate(_IGNORED.sub(b"", block).split(b"\n"), first_line):
        if not _is_sample(line):
            raise DataError(
                f"{path}: line {number:,} is {printable(line[:60].decode('latin-1').strip())!r}; "
                "expected a number and feature:value pairs, as in 1 3:0.5 17:2, with integer "
                f"features from 0 to below {MAX_FEATURES:,} and values that f32 holds"
            )
        if line.strip():
            samples.append(line.split())
    pairs = [cell.split(b":") for _, *cells in samples for cell in cells]
    cells = packed(
        np.array([int(feature) for feature, _ in pairs], np.int64),
        np.array([float(value) for _, value in pairs]),
    )
    labels = np.array([float(label) for label, *_ in samples])
    lengths = np.array([len(sample) - 1 for sample in samples], np.int64)
    return labels, lengths, cells


def _is_sample(line: bytes) -> bool:
    """Return whether a line is empty, or has a label and valid pairs."""
    if not _LINE.fullmatch(line):
        return False
    if not line.strip():
        return True
    label, *cells = line.split()
    pairs = (cell.split(b":") for cell in cells)
    largest = float(np.finfo(np.float32).max)
    return math.isfinite(float(label)) and all(
        int(feature[:20]) < MAX_FEATURES and abs(float(value)) <= largest
        for feature, value in pairs
    )
