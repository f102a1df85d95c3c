"""A table in another format, or in memory, is the data set of its CSV file."""

import datetime
import gzip
import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hpcai.data import sources
from hpcai.data.dataset import hold_out
from hpcai.data.encoding.preprocessing import decode_labels
from hpcai.data.options import DataOptions
from hpcai.data.table import cells, csv_text, formats, reader
from hpcai.errors import DataError
from tests.support.data.frame import Frame

ROWS = 20
COLUMNS = {
    "a": [i * i % 7 + 0.5 for i in range(ROWS)],
    "kind": ["uvw"[i % 3] for i in range(ROWS)],
    "y": [i % 2 for i in range(ROWS)],
}
LISTS = [[*row] for row in zip(*COLUMNS.values(), strict=True)]
RECORDS = [dict(zip(COLUMNS, row, strict=True)) for row in LISTS]
LINES = "".join(",".join(map(str, row)) + "\n" for row in LISTS)
OPTIONS = DataOptions("y")


def read_table(path, options):
    return reader.read_tables(f"csv:{path}", {"all": [path]}, options)


@pytest.fixture
def read(tmp_path):
    """Read a content as a file of this name."""

    def loaded(name, content):
        (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_table(tmp_path / name, OPTIONS)

    return loaded


@pytest.fixture
def expected(read):
    return read("t.csv", f"a,kind,y\n{LINES}")


def assert_same(data, expected):
    assert data.encoding == expected.encoding
    for name in ("x_train", "y_train", "x_test", "y_test"):
        np.testing.assert_array_equal(getattr(data, name), getattr(expected, name))


def cells_of(path, *names):
    """Return the cells of a small file by column."""
    table = formats.open_file(path, formats.TableReading(names))
    (block,) = table.blocks()
    return {
        name: column.to_pylist() for name, column in zip(table.names, block().columns, strict=True)
    }


DOCUMENTS = {
    "records": RECORDS,
    "columns": COLUMNS,
    "split": {"columns": [*COLUMNS], "index": [*range(ROWS)], "data": LISTS},
    "an answer of a server": {"meta": {"page": 1}, "errors": [], "rows": RECORDS},
}


@pytest.mark.parametrize("form", DOCUMENTS)
def test_each_form_of_json_is_the_table(read, expected, form):
    assert_same(read("t.json", json.dumps(DOCUMENTS[form], indent=1)), expected)


def test_nested_json_gives_dotted_columns_and_absent_keys_are_missing(tmp_path):
    (tmp_path / "t.json").write_text(
        '{"at": {"city": "Zug"}, "tags": [1], "any": 1} {"late": 2, "any": "x"} {"tags": []}'
    )
    assert cells_of(tmp_path / "t.json") == {
        "at.city": ["Zug", None, None],
        "tags": ["[1]", None, "[]"],
        "any": ["1", "x", ""],
        "late": [None, 2, None],
    }


def test_a_single_json_object_is_one_row(tmp_path):
    (tmp_path / "t.json").write_text('{"a": 1, "b": "x"}')
    assert cells_of(tmp_path / "t.json") == {"a": [1], "b": ["x"]}


@pytest.mark.parametrize(
    "content, words",
    [
        ('[{"y": 1}, 2]', "row 2 is int, not an object"),
        ('[{"y": 1}, {"y"', "Expecting"),
        ('{"a": [1], "y": [1, 2]}', ""),
    ],
)
def test_json_that_is_no_table_is_refused(read, content, words):
    with pytest.raises(
        DataError, match=f"t.json: expected JSON with an object for each row; {words}"
    ):
        read("t.json", content)


def parquet(table):
    sink = pa.BufferOutputStream()
    pq.write_table(table, sink)
    return sink.getvalue().to_pybytes()


def test_a_compressed_parquet_file_is_the_table(read, expected):
    assert_same(read("t.parquet.gz", gzip.compress(parquet(pa.table(COLUMNS)))), expected)


def test_a_parquet_file_without_rows_or_without_its_end_is_refused(read):
    with pytest.raises(DataError, match="t.parquet has 0 rows and 3 columns"):
        read("t.parquet", parquet(pa.table(COLUMNS).slice(0, 0)))
    with pytest.raises(DataError, match="t.parquet"):
        read("t.parquet", parquet(pa.table(COLUMNS))[:-20])


def test_declared_categories_of_numbers_stay_categories_and_lists_are_names(read):
    more = {
        "zip": pa.array(["8001", "3000"] * (ROWS // 2)).dictionary_encode(),
        "tags": [[1], [1, 2]] * (ROWS // 2),
    }
    columns = read("t.parquet", parquet(pa.table(COLUMNS | more))).encoding["columns"]
    values = {column["name"]: sorted(column.get("values", ())) for column in columns}
    assert (values["zip"], values["tags"]) == (["3000", "8001"], ["[1, 2]", "[1]"])


def test_sas_text_that_is_not_ascii_needs_its_encoding():
    pytest.importorskip("pandas")
    path = Path(__file__).with_name("cities.xpt")  # by pyreadstat.write_xport, in UTF-8
    with pytest.raises(DataError, match="--encoding utf-8"):
        sources.load(f"csv:{path}")
    (city,) = sources.load(f"csv:{path}", encoding="utf-8").encoding["columns"]
    assert city["values"] == ["Köln", "Łódź"]


def test_names_with_undecodable_bytes_stay_apart():
    cities = [name.encode("cp1251").decode(errors="surrogateescape") for name in ("Омск", "Тула")]
    assert len(cells.texts(cells.from_objects(cities)).values) == 2


def workbook(path, **sheets):
    pytest.importorskip("python_calamine")
    with pytest.importorskip("xlsxwriter").Workbook(
        path, {"default_date_format": "yyyy-mm-dd"}
    ) as book:
        for name, rows in sheets.items():
            sheet = book.add_worksheet(name)
            for number, row in enumerate(rows):
                sheet.write_row(number, 0, row)
    return path


def test_the_first_sheet_with_the_label_is_read(tmp_path, expected):
    about = [["name", "unit"], ["a", "m"]]
    path = workbook(
        tmp_path / "t.xlsx",
        empty=[],
        about=about,
        data=[[*COLUMNS], *LISTS],
        copy=[[*COLUMNS], *LISTS[:9]],
    )
    data = read_table(path, OPTIONS)
    assert_same(data, expected)
    assert "its sheet 'data' is read, not empty, about, copy" in data.notes


def test_the_error_about_a_missing_label_names_the_other_sheets(tmp_path):
    path = workbook(tmp_path / "t.xlsx", rents=[["area"], [1]], sales=[["price"], [2]])
    with pytest.raises(DataError, match="columns are area; its sheet 'rents' is read, not sales"):
        read_table(path, OPTIONS)


def test_a_sheet_gives_integers_and_days_beside_times(tmp_path):
    noon = datetime.datetime(2020, 1, 2, 12)
    path = workbook(
        tmp_path / "t.xlsx", data=[["n", "at"], [7, datetime.date(2020, 1, 1)], [8, noon]]
    )
    cells = cells_of(path, "n")
    assert [*map(str, cells["n"])] == ["7", "8"]
    assert cells["at"] == [datetime.datetime(2020, 1, 1), noon]


def test_a_workbook_needs_its_package_and_memory(tmp_path, monkeypatch):
    path = workbook(tmp_path / "t.xlsx", data=[[*COLUMNS], *LISTS])
    monkeypatch.setattr(formats, "find_spec", lambda package: None)
    with pytest.raises(
        DataError, match="t.xlsx needs the package python-calamine: pip install python-calamine"
    ):
        read_table(path, OPTIONS)
    monkeypatch.setattr(formats, "available", lambda: 1000)
    with pytest.raises(DataError, match="bytes, too many for a workbook"):
        read_table(path, OPTIONS)


ARFF = "@relation t\n@attribute a numeric\n@attribute kind string\n@attribute y numeric\n"


def test_an_arff_header_may_fill_several_blocks(read, expected, monkeypatch):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 50)
    monkeypatch.setattr(csv_text, "_TOP_BYTES", 20)
    assert_same(read("t.arff", f"{ARFF}@data\n{LINES}"), expected)


@pytest.mark.parametrize(
    "rest, words",
    [("", "has no line @data"), ("@data\n{0 1.5, 2 1}\n", "is sparse ARFF")],
)
def test_arff_without_dense_data_is_refused(read, rest, words):
    with pytest.raises(DataError, match=words):
        read("t.arff", ARFF + rest)


def test_an_open_quote_does_not_make_the_rest_of_a_file_one_row(read, monkeypatch):
    monkeypatch.setattr(csv_text, "MAX_ROW_BYTES", 500)
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 128)
    with pytest.raises(
        DataError, match=r"has a row of more than 500 bytes after line \d+; is a quote missing"
    ):
        read("t.csv", f'a,kind,y\n{LINES}1,"u,0\n{LINES * 20}')


@pytest.mark.parametrize("excess", [-2, 129], ids=["within", "a block beyond"])
@pytest.mark.parametrize(
    "name, delimiter, quote, newline",
    [
        ("t.csv", ",", "", "\n"),
        ("t.csv", ",", '"', "\r\n"),
        ("t.tsv", "\t", "", "\r"),
        ("t.dat", " ", "", "\n"),
        ("t.csv.gz", ",", "", "\n"),
    ],
)
@pytest.mark.parametrize("line", [0, 1, 90, -1], ids=["header", "first", "middle", "last"])
def test_a_row_has_a_limit(tmp_path, monkeypatch, line, name, delimiter, quote, newline, excess):
    monkeypatch.setattr(csv_text, "MAX_ROW_BYTES", 500)
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 128)
    monkeypatch.setattr(csv_text, "_TOP_BYTES", 128)
    rows = [[*COLUMNS], *([*map(str, row)] for row in LISTS * 8)]
    rows[line][1] = quote * 2 + ("x\nx" if quote else "")
    padding = "x" * (500 + excess - len(delimiter.join(rows[line])))
    rows[line][1] = f"{quote}x{padding}\nx{quote}" if quote else padding
    content = newline.join(map(delimiter.join, rows)).encode()
    path = tmp_path / name
    path.write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    if excess > 0:
        lines_above = line % len(rows)
        with pytest.raises(DataError, match=f"more than 500 bytes after line {lines_above};"):
            read_table(path, OPTIONS)
    else:
        data = read_table(path, OPTIONS)
        assert len(data.y_train) + len(data.y_test) == len(rows) - 1


def test_endless_blank_lines_do_not_fill_the_memory(read, monkeypatch):
    monkeypatch.setattr(csv_text, "MAX_ROW_BYTES", 500)
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 128)
    with pytest.raises(DataError, match="more than 500 bytes"):
        read("t.csv", f"a,kind,y\n{LINES}" + "\n" * 5000)


FRAME = Frame(a=np.array(COLUMNS["a"]), kind=np.array(COLUMNS["kind"], object))
TARGETS = np.stack([np.arange(ROWS) * 1.5, 1000.0 - np.arange(ROWS) ** 2], 1)


@pytest.mark.parametrize(
    "y, names", [(TARGETS, ["y1", "y2"]), (Frame(p=TARGETS[:, 0], q=TARGETS[:, 1]), ["p", "q"])]
)
def test_each_column_of_y_beside_a_frame_is_a_target_in_its_own_unit(y, names):
    data = reader.read_frames("data", (FRAME, y), DataOptions())
    assert data.encoding["label"]["values"] == names
    np.testing.assert_allclose(
        decode_labels(data.y_test, 0, data.encoding["label"]), TARGETS[hold_out(ROWS)[1]], atol=1e-3
    )


@pytest.mark.parametrize(
    "parts, options, words",
    [
        ((FRAME, TARGETS[1:]), {}, r"one y for each row, got 20 rows and y of shape \(19, 2\)"),
        (
            (FRAME, TARGETS, TARGETS, TARGETS),
            {},
            "expected a DataFrame and one y for each row, got ndarray",
        ),
        (
            (FRAME, TARGETS, FRAME, TARGETS[:, 0]),
            {},
            r"expected 2 labels for each row, got y of shape \(20,\)",
        ),
        ((FRAME, TARGETS, FRAME[["a"]], TARGETS), {}, "x_test has no column 'kind'"),
        ((FRAME, TARGETS, FRAME, TARGETS), {"group": "kind"}, "x_test gives the test rows"),
        (
            (FRAME, TARGETS),
            {"group": "kind", "time": "a"},
            "each decide the test rows; give one of them",
        ),
    ],
)
def test_frames_and_labels_that_do_not_fit_together_are_refused(parts, options, words):
    with pytest.raises(DataError, match=words):
        reader.read_frames("data", parts, DataOptions(**options))


def test_a_feature_of_an_earlier_model_cannot_become_the_groups(tmp_path, expected):
    with pytest.raises(DataError, match="column 'kind' is a feature of the checkpoint's model"):
        read_table(tmp_path / "t.csv", OPTIONS._replace(like=expected.encoding, group="kind"))
