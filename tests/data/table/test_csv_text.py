"""A table's text in blocks, which ranks share."""

import csv
import gzip
import io
import random

import pytest

from hpcai.data.table import csv_text, formats


def blocks(path):
    return [
        read() for read in formats.open_file(path, formats.TableReading({"a"}, rows="all")).blocks()
    ]


@pytest.mark.parametrize("packed", [False, True])
def test_blocks_are_all_rows_and_get_smaller_towards_the_end_of_a_plain_file(
    packed, monkeypatch, tmp_path
):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 1000)
    text = "a,b\n" + "".join(f"{i:04},x\n" for i in range(5000))
    path = tmp_path / "table.csv"
    path.write_bytes(gzip.compress(text.encode()) if packed else text.encode())
    read = blocks(path)
    assert [int(cell) for block in read for cell in block.columns[0].to_pylist()] == [*range(5000)]
    assert [block.locate(0) for block in read] == [
        f"line {int(block.columns[0][0].as_py()) + 2}" for block in read
    ]
    sizes = [7 * block.rows for block in read[:-1]]
    assert sizes[1] > 990
    assert sizes[-1] > 990 if packed else sizes[-1] < 400


@pytest.mark.parametrize("seed", range(30))
def test_cells_are_those_of_pythons_reader_wherever_blocks_are_cut(seed, monkeypatch, tmp_path):
    rng = random.Random(seed)
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", rng.choice([5, 40, 300]))
    delimiter = rng.choice(",;\t|")
    end = rng.choice(["\n", "\r\n", "\r"])
    pieces = ["1", "é", "x y", delimiter, '"', end, "€"]
    rows = [
        [str(i), *("".join(rng.choices(pieces, k=rng.randrange(4))) for _ in range(2))]
        for i in range(60)
    ]
    text = io.StringIO(newline="")
    csv.writer(text, delimiter=delimiter, lineterminator=end).writerows([["a", "b", "c"], *rows])
    (tmp_path / "t.csv").write_bytes(
        text.getvalue().encode(rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"]))
    )
    read = blocks(tmp_path / "t.csv")
    assert [
        [*row]
        for block in read
        for row in zip(*(column.to_pylist() for column in block.columns), strict=True)
    ] == rows


def test_a_quote_within_a_cell_opens_nothing(monkeypatch, tmp_path):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 30)
    (tmp_path / "t.csv").write_text(
        "a,b\n" + "".join(f"{i},disk{' 5' + chr(34) if i == 3 else ''}\n" for i in range(50))
    )
    read = blocks(tmp_path / "t.csv")
    assert len(read) > 5
    assert [cell for block in read for cell in block.columns[1].to_pylist()] == ["disk"] * 3 + [
        'disk 5"'
    ] + ["disk"] * 46
