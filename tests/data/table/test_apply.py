"""Parts of a table are its rows, once and in order, however the file is written."""

import gzip
import random

import numpy as np
import pytest

from hpcai.data.dataset import unseen_warnings
from hpcai.data.table.apply import Table
from hpcai.errors import DataError

ENCODING = {
    "columns": [
        {"name": "a", "kind": "number", "mean": 0.0, "deviation": 1.0},
        {"name": "kind", "kind": "categories", "values": ["one\nline", "x", 'y"z']},
    ],
    "label": {"name": "b", "kind": "number", "mean": 1.0, "deviation": 2.0},
}
WRITTEN = {"one\nline": '"one\nline"', "x": "x", 'y"z': '"y""z"'}
ROWS = 700


def written(seed, end="\n"):
    """A table with line breaks in quotes and empty lines between rows, and the place of each row's
    category.
    """
    rng = random.Random(seed)
    kinds = [rng.randrange(3) for _ in range(ROWS)]
    names = [*WRITTEN.values()]
    lines = [
        f"{i},{names[kind]},{2 * i + 1}{end * rng.choice([1, 1, 1, 2])}"
        for i, kind in enumerate(kinds)
    ]
    return f"a,kind,b{end}" + "".join(lines).rstrip(end), kinds


@pytest.mark.parametrize("form", ["utf-8", "utf-16", "gzip", "returns"])
def test_every_row_is_in_one_part(tmp_path, monkeypatch, form):
    monkeypatch.setattr("hpcai.data.table.csv_text.BLOCK_BYTES", 200)
    text, kinds = written(0, "\r\n" if form == "returns" else "\n")
    raw = text.encode("utf-16" if form == "utf-16" else "utf-8")
    path = tmp_path / "table.csv"
    path.write_bytes(gzip.compress(raw) if form == "gzip" else raw)
    table = Table(path, ENCODING, text_encoding="utf-16" if form == "utf-16" else "")
    parts = [read() for read in table.parts()]
    assert len(parts) > 10
    x, y = (
        np.concatenate(some)
        for some in zip(*(part.take(np.arange(part.rows)) for part in parts), strict=True)
    )
    assert x[:, 0].tolist() == [*range(ROWS)]
    assert (x[:, 1:] == np.eye(3)[kinds]).all()
    assert y[:, 0].tolist() == [*range(ROWS)]


def test_an_absent_or_skipped_label_is_none(tmp_path):
    (tmp_path / "with.csv").write_text("kind,a,b\nx,1,2\n")
    (tmp_path / "without.csv").write_text("a,kind\n1,w\n")
    for name, labeled in (("with.csv", False), ("without.csv", True)):
        (read,) = Table(tmp_path / name, ENCODING, labeled).parts()
        assert read().take(np.arange(1))[1] is None
    assert read().unseen == {"kind": ["w"]}
    assert unseen_warnings(read().unseen) == [
        "column 'kind' has values that training did not see, which count as no category: w"
    ]


def test_a_class_beyond_f64_is_recognised_by_its_digits(tmp_path):
    label = {"name": "b", "kind": "classes", "values": [2**60, 2**60 + 1]}
    (tmp_path / "large.csv").write_text(f"a,kind,b\n1,x,{2**60 + 1}\n1,x,{2**60}\n")
    (read,) = Table(tmp_path / "large.csv", ENCODING | {"label": label}).parts()
    assert read().take(np.arange(2))[1].tolist() == [1, 0]


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("block", [4, 1 << 20])
def test_an_empty_line_is_a_row_of_a_table_of_one_column(tmp_path, monkeypatch, end, block):
    monkeypatch.setattr("hpcai.data.table.csv_text.BLOCK_BYTES", block)
    encoding = ENCODING | {"columns": ENCODING["columns"][:1], "impute": "mean"}
    for lines, expected in {
        ("1", "", "3"): [1, 0, 3],
        ("", "", "3", "", ""): [0, 0, 3],
        ("1", "  ", '""', "4"): [1, 0, 0, 4],
        (): [],
    }.items():
        (tmp_path / "one.csv").write_bytes(end.join(["a", *lines, ""]).encode())
        table = Table(tmp_path / "one.csv", encoding)
        parts = [read() for read in table.parts()]
        assert [x for part in parts for x in part.take(np.arange(part.rows))[0][:, 0]] == expected
    (tmp_path / "one.csv").write_bytes(end.join(["a", "1", "", "", "3"]).encode())
    with pytest.raises(
        DataError, match=r"line 3, column 'a': expected a number, got a missing value; fill it"
    ):
        [
            read()
            for read in Table(
                tmp_path / "one.csv", ENCODING | {"columns": ENCODING["columns"][:1]}
            ).parts()
        ]
    names = ENCODING | {"columns": ENCODING["columns"][1:], "impute": "mean"}
    (tmp_path / "one.csv").write_bytes(f'kind{end}"one\nline"{end}{end}x'.encode())
    assert sum(read().rows for read in Table(tmp_path / "one.csv", names).parts()) == 3


def features_of(table):
    (read,) = table.parts()
    part = read()
    return part.take(np.arange(part.rows))[0].tolist()


def test_an_empty_row_is_predicted_if_all_features_are_categories(tmp_path):
    kind = ENCODING["columns"][1] | {"values": ["", "x"]}
    encoding = ENCODING | {"columns": [kind, kind | {"name": "other"}]}
    (tmp_path / "t.csv").write_text("kind,other\nx,x\n,\nx,\n")
    assert features_of(Table(tmp_path / "t.csv", encoding)) == [
        [0, 1, 0, 1],
        [1, 0, 1, 0],
        [0, 1, 1, 0],
    ]


@pytest.mark.parametrize("header", ["", "column1,column2\n"])
def test_a_table_that_training_read_without_a_header_may_have_gained_one(tmp_path, header):
    columns = [ENCODING["columns"][0] | {"name": name} for name in ("column1", "column2")]
    (tmp_path / "t.csv").write_text(f"{header}1,2\n3,4\n")
    assert features_of(
        Table(tmp_path / "t.csv", ENCODING | {"columns": columns, "no_header": True})
    ) == [[1, 2], [3, 4]]


@pytest.mark.parametrize("named", ["", "cp1251", "utf-16"])
def test_new_rows_need_not_have_the_text_encoding_of_training(tmp_path, named):
    kind = ENCODING["columns"][1] | {"values": ["да", "нет"]}
    encoding = ENCODING | {"columns": [ENCODING["columns"][0], kind], "text_encoding": "cp1251"}
    (tmp_path / "t.csv").write_text("a,kind\n1,нет\n2,да\n", named or "utf-8")
    table = Table(tmp_path / "t.csv", encoding, text_encoding=named)
    assert features_of(table) == [[1, 0, 1], [2, 1, 0]]


def test_new_rows_keep_an_encoding_of_7_bits_which_would_pass_for_utf_8(tmp_path):
    kind = ENCODING["columns"][1] | {"values": ["東", "西"]}
    encoding = ENCODING | {
        "columns": [ENCODING["columns"][0], kind],
        "text_encoding": "ISO-2022-JP",
    }
    (tmp_path / "t.csv").write_text("a,kind\n1,西\n2,東\n", "iso2022_jp")
    assert features_of(Table(tmp_path / "t.csv", encoding)) == [[1, 0, 1], [2, 1, 0]]


def test_a_point_before_three_digits_is_as_in_training_unless_it_may_group_thousands(tmp_path):
    (tmp_path / "t.csv").write_text("a;kind\n1.125;x\n")
    of_semicolons = ENCODING | {"semicolons": True}
    assert features_of(Table(tmp_path / "t.csv", of_semicolons))[0][0] == 1.125
    assert features_of(Table(tmp_path / "t.csv", ENCODING, decimal=","))[0][0] == 1125
    with pytest.raises(DataError, match="--decimal . if it is 1.125"):
        Table(tmp_path / "t.csv", ENCODING)
    (tmp_path / "t.csv").write_text("a;kind\n1.125;x\n364;x\n")
    with pytest.raises(DataError, match="column 'a': '1.125' may have decimals or a separator"):
        Table(tmp_path / "t.csv", of_semicolons)
