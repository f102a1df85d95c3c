"""A table's text in blocks, which ranks share."""

import csv
import gzip
import io
import random

import pytest

from hpcai.data.table import csv_text, formats
from hpcai.errors import DataError


def blocks(path, encoding=""):
    reading = formats.TableReading({"a"}, encoding, rows="all")
    return [read() for read in formats.open_file(path, reading).blocks()]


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
    encoding = rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])
    (tmp_path / "t.csv").write_bytes(text.getvalue().encode(encoding))
    read = blocks(tmp_path / "t.csv", "" if encoding.startswith("utf-8") else encoding)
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


RUSSIAN = {
    "t.csv": "a,размер\n1,да\n2,нет\n",
    "t.dat": "a размер\n1 да\n2 нет\n",
    "t.arff": "@relation t\n@attribute a real\n@attribute размер string\n@data\n1,да\n2,нет\n",
    "t.jsonl": '{"a": 1, "размер": "да"}\n{"a": 2, "размер": "нет"}\n',
}


@pytest.mark.parametrize("name", RUSSIAN)
@pytest.mark.parametrize("encoding", ["cp1251", "shift_jis", "utf-16", "utf-16-le", "utf-32"])
def test_another_encoding_is_read_only_if_it_is_named(tmp_path, name, encoding):
    path = tmp_path / name
    path.write_text(RUSSIAN[name], encoding)
    with pytest.raises(DataError, match="--encoding cp1252 .*cp1251 .*utf-16"):
        blocks(path)
    table = formats.open_file(path, formats.TableReading({"a"}, encoding))
    assert table.names == ["a", "размер"]
    assert blocks(path, encoding)[0].columns[1].to_pylist() == ["да", "нет"]


@pytest.mark.parametrize("name", RUSSIAN)
@pytest.mark.parametrize("encoding", ["", "utf-8", "utf-16-be"])
def test_a_byte_order_mark_is_no_part_of_a_name(tmp_path, name, encoding):
    path = tmp_path / name
    path.write_text(f"\ufeff{RUSSIAN[name]}", encoding or "utf-8")
    assert formats.open_file(path, formats.TableReading((), encoding)).names == ["a", "размер"]


@pytest.mark.parametrize("row", [b"1,K\xf6ln", b"1\xa0,x", b"# K\xf6ln"])
@pytest.mark.parametrize("rows_after", [0, 1000])
def test_a_late_byte_that_is_not_utf8_is_named_by_its_line(tmp_path, monkeypatch, row, rows_after):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 1000)
    monkeypatch.setattr(csv_text, "_TOP_BYTES", 1000)
    path = tmp_path / "t.csv"
    path.write_bytes(b"a,b\n" + b"1,x\n" * 1000 + row + b"\n" + b"1,x\n" * rows_after)
    table = formats.open_file(path, formats.TableReading({"a"}))
    with pytest.raises(DataError, match="line 1002: expected text, got .*--encoding cp1252"):
        [read((0,)) for read in table.blocks()]


def test_a_quote_that_is_never_closed_does_not_swallow_the_last_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 100)
    (tmp_path / "t.csv").write_text("a,b\n" + "1,x\n" * 500 + '2,"x\n' + "3,x\n" * 5)
    with pytest.raises(DataError, match="line 502: a cell does not end"):
        blocks(tmp_path / "t.csv")
