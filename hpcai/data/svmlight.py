"""Sparse samples in the form of svmlight and libsvm: a line a sample, `label feature:value feature:value ...`.

Features are whole numbers from 0 or 1; those that a line leaves out are 0. `# ...` at a line's end and `qid:N` are left out.
A file is read in blocks of lines, so that little more memory is taken than the samples need.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from hpcai.core.text import counted, printable
from hpcai.core.xp import Array
from hpcai.data import files, sparse
from hpcai.data.dataset import Dataset, hold_out
from hpcai.data.preprocessing import Task, make_targets
from hpcai.data.sparse import CsrMatrix, RowSplit
from hpcai.data.validation import Validation, validation_split
from hpcai.errors import DataError
from hpcai.ops.reference.sparse import MAX_FEATURES, packed
from hpcai.ops.sparse import read_samples

BLOCK_BYTES = 16 << 20
"""Lines are read in blocks of about this many bytes; a longer line is refused."""

_NUMBER = rb"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]+)?"
_LINE = re.compile(rb"\s*(?:%b(?:\s+[0-9]+:%b)*+)?\s*" % (_NUMBER, _NUMBER))
_LEFT_OUT = re.compile(rb"#[^\n]*|(?<=\s)qid:[0-9]+(?=\s|$)")


def load(path: Path, task: Task | None = None, validation: Validation | None = None) -> Dataset:
    """Return the samples of a file, decompressed. A fixed fifth of them is for testing.

    Raises: DataError that names the line that is no sample, and for fewer than 10 samples.
    """
    found = matrix(path)
    if len(found.labels) < 10 or not len(found.cells):
        raise DataError(
            f"{path} has {counted(len(found.labels), 'sample')} with {counted(len(found.cells), 'value')}; wanted are 10 at least"
        )
    return dataset(path.stem, found, task, validation)


def matrix(path: Path) -> CsrMatrix:
    """Return all samples of a file, decompressed, in order. Raises: DataError that names the line that is no sample."""
    none = (np.zeros(0), np.zeros(0, np.int64), np.zeros(0, np.int64))
    blocks = [none, *(_parsed(path, first, block) for first, block in _blocks(path))]
    labels, lengths, cells = (np.concatenate([block[i] for block in blocks]) for i in range(3))
    return CsrMatrix(cells, np.concatenate([[0], np.cumsum(lengths)]), labels)


def dataset(name: str, matrix: CsrMatrix, task: Task | None = None, validation: Validation | None = None) -> Dataset:
    """Return the rows of a matrix as samples, of which a fixed fifth is for testing. Labels are as in the file."""
    cells, _, labels = matrix
    train, others = hold_out(len(labels))
    kept, held = (
        validation_split(len(train), validation, labels[train]) if validation else (np.arange(len(train)), np.zeros(0, np.int64))
    )
    train, others = train[kept], np.concatenate([others, train[held]])
    y = make_targets(labels[train], labels[others], task)
    features = int(cells.max() >> 32) + 1
    made = sparse.sparse_dataset(name, matrix, y, RowSplit(train, others, len(held)), features)
    said = f"{counted(features, 'feature')}, {len(cells) / len(labels):.1f} of them in a sample; y: {y.description}"
    return made._replace(notes=(said,), encoding={"label": y.encoding})


def _blocks(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield whole lines of a file, about BLOCK_BYTES together, each time with the number of the first line."""
    rest, number = b"", 1
    with files.opened(path) as content:
        while part := content.read(BLOCK_BYTES):
            lines, newline, rest = (rest + part).rpartition(b"\n")
            if len(rest) > BLOCK_BYTES:
                raise DataError(f"{path}: line {number + lines.count(10) + bool(newline):,} is longer than {BLOCK_BYTES:,} bytes")
            if newline:
                yield number, lines + newline
                number += lines.count(10) + 1
    if rest:
        yield number, rest


def _parsed(path: Path, first: int, block: bytes) -> tuple[Array, Array, Array]:
    """Return labels and numbers of cells of the samples in these lines, and all cells. Raises: DataError."""
    if (found := read_samples(block)) is not None:
        return found
    samples = list[list[bytes]]()
    for number, line in enumerate(_LEFT_OUT.sub(b"", block).split(b"\n"), first):
        if not _is_sample(line):
            raise DataError(
                f"{path}: line {number:,} is {printable(line[:60].decode('latin-1').strip())!r}; wanted is a number and "
                f"feature:value pairs, as in 1 3:0.5 17:2, with whole features from 0 to below {MAX_FEATURES:,} and values that "
                "f32 holds"
            )
        samples += [line.split()] if line.strip() else []
    pairs = [cell.split(b":") for _, *cells in samples for cell in cells]
    cells = packed(np.array([int(feature) for feature, _ in pairs], np.int64), np.array([float(value) for _, value in pairs]))
    return np.array([float(label) for label, *_ in samples]), np.array([len(one) - 1 for one in samples], np.int64), cells


def _is_sample(line: bytes) -> bool:
    """Whether a line is empty or has a label and pairs."""
    if not _LINE.fullmatch(line):
        return False
    label, *pairs = [cell.split(b":") for cell in line.split()] or [[b"0"]]
    most = float(np.finfo(np.float32).max)
    return math.isfinite(float(label[0])) and all(
        int(feature[:20]) < MAX_FEATURES and abs(float(value)) <= most for feature, value in pairs
    )
