import csv as csv_module
import gzip
import io
import json
import zipfile
from decimal import Decimal

import numpy as np
import pytest

from hpcai.data import dataset, safe_files, sources
from hpcai.data.encoding.preprocessing import MAX_CLASSES, fit_scale
from hpcai.data.table import columns, csv_text, featurize
from hpcai.errors import DataError

ROWS = 40
BIG = 2**60


def csv(names, row, rows=ROWS, end="\n"):
    """A table of these names, whose row i is row(i)."""
    return end.join([names, *(row(i) for i in range(rows)), ""])


def ordinary(i):
    return f"{i if i < ROWS - 1 else 50},{(i * 7) % 5}.5,{int(i % 4 == 0)}"


TABLE = csv("a,b,kind", ordinary)


@pytest.fixture
def load(tmp_path):
    """Load a content as the table t.csv."""

    def loaded(content, label="y", ignore=(), categorical=(), task=None, name="t.csv"):
        path = tmp_path / name
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return sources.load(f"csv:{path}", None, label, ignore, categorical=categorical, task=task)

    return loaded


def expected_split(rows=ROWS):
    return dataset.hold_out(rows)


def zipped(name, content):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr(name, content)
        archive.writestr(f"__MACOSX/._{name}", b"\0\5\x16\7")
    return file.getvalue()


FORMS = {
    "plain": TABLE.encode(),
    "gz": gzip.compress(TABLE.encode()),
    "a Mac's zip": zipped("t.csv", TABLE),
    "byte order mark": b"\xef\xbb\xbf" + TABLE.encode(),
    "semicolons": TABLE.replace(",", ";").encode(),
    "tabs": TABLE.replace(",", "\t").encode(),
    "bars": TABLE.replace(",", "|").encode(),
    "Excel's first line": b"sep=;\n" + TABLE.replace(",", ";").encode(),
    "Windows": TABLE.replace("\n", "\r\n").encode(),
    "an old Mac": TABLE.replace("\n", "\r").encode(),
    "no last end": TABLE[:-1].encode(),
    "empty lines": b"\n\n" + TABLE.replace("\n", "\n\n").encode(),
    "spaces": TABLE.replace(",", " , ").encode(),
    "quotes": csv(
        '"a","b","kind"', lambda i: ",".join(f'"{cell}"' for cell in ordinary(i).split(","))
    ).encode(),
    "some quotes": csv(
        "a,b,kind", lambda i: ordinary(i) if i % 3 else '"{}",{}'.format(*ordinary(i).split(",", 1))
    ).encode(),
    "quotes around a line break": TABLE.replace("\n1,", '\n"1\n",').encode(),
    "quotes in the last row": (TABLE.removesuffix("0\n") + '"0"\n').encode(),
    "an index": csv(",a,b,kind", lambda i: f"{i},{ordinary(i)}").encode(),
    "names in quotes with a line break": TABLE.replace("b", '" b\n"', 1).encode(),
}
NOTES = {
    "semicolons": "its cells are separated by semicolons",
    "Excel's first line": "separated by semicolons",
    "tabs": "separated by tabs",
    "bars": "separated by bars",
    "an index": "an index: the first column has no name",
}


@pytest.mark.parametrize("name", FORMS)
def test_a_table_is_standardized_and_split_whatever_its_form(load, name):
    data = load(FORMS[name], "kind")
    cells = np.array([[float(cell) for cell in ordinary(i).split(",")] for i in range(ROWS)])
    train, test = expected_split()
    mean = cells[train, :2].mean(0)
    deviation = cells[train, :2].std(0)
    np.testing.assert_allclose(
        data.x_train, (cells[train, :2] - mean) / deviation, rtol=1e-6, atol=1e-6
    )
    np.testing.assert_allclose(
        data.x_test, (cells[test, :2] - mean) / deviation, rtol=1e-6, atol=1e-6
    )
    np.testing.assert_array_equal(data.y_train, cells[train, 2])
    np.testing.assert_array_equal(data.y_test, cells[test, 2])
    assert data.classes == 2
    assert data.encoding["label"] == {"name": "kind", "kind": "classes", "values": [0, 1]}
    assert [column["name"] for column in data.encoding["columns"]] == ["a", "b"]
    assert data.encoding["columns"][0]["mean"] == pytest.approx(mean[0])
    assert data.notes[0] == "t.csv: 32 rows for training, 8 for testing, 2 features"
    assert "classification with 2 classes (0, 1)" in data.notes[-1]
    assert NOTES.get(name, "") in " ".join(data.notes)
    assert len(data.notes) == 5 + (name in NOTES)


def test_columns_are_left_out_and_tables_found_by_folder(load, tmp_path):
    assert load(TABLE, "kind", ["b"]).shape == (1,)
    assert sources.load("csv:t.csv", tmp_path, " kind ", [" b"]).shape == (1,)
    assert load(csv("a,text,y", lambda i: f"{i},no number,{i % 2}"), ignore=["text"]).shape == (1,)


def test_a_regression_target_is_standardized(load):
    data = load(csv("x,y", lambda i: f"{i},{i * 0.37 + 5}", 50))
    assert data.classes == 0
    assert data.y_train.shape == (40, 1)
    assert abs(data.y_train.mean()) < 1e-9
    assert dataset.constant_score(data) == pytest.approx((data.y_test**2).mean())
    assert "it is kept, since the table has no other feature" in data.warnings[0]
    assert "'x' determines the label" in data.warnings[1]
    assert data.notes[-1].split() == ["y", "label", "regression"]


@pytest.mark.parametrize("last", ["0", '"0"'])
def test_the_label_may_be_any_column(load, last):
    content = csv("a,y,b", lambda i: f"{i * i},{int(i % 3 == 0)},{2 * i if i < ROWS - 1 else last}")
    train, _ = expected_split()
    data = load(content)
    np.testing.assert_array_equal(data.y_train, train % 3 == 0)
    assert [column["name"] for column in data.encoding["columns"]] == ["a", "b"]
    assert data.encoding["columns"][0]["mean"] == pytest.approx((train**2).mean())
    data = load(content, "a", ["b"])
    assert data.y_train[:, 0] * data.target_unit == pytest.approx(train**2 - (train**2).mean())
    assert data.encoding["columns"][0]["mean"] == pytest.approx((train % 3 == 0).mean())


def test_names_are_compared_without_spaces_and_in_one_spelling(load):
    assert load(csv("e\u0301,y", lambda i: f"{i % 2},{i}"), "\u00e9").classes == 2
    assert load(csv(" a b , y", lambda i: f"{i},{i % 2}")).encoding["columns"][0]["name"] == "a b"


TWOFOLD = {
    "feature": ("a,b,a,y", ["a", "b", "a.1"]),
    "but for spaces": ("a , b,a,y", ["a", "b", "a.1"]),
    "but for the byte order mark": ("\ufeffa,b,a,y", ["a", "b", "a.1"]),
    "but for its spelling": ("\u00e9,b,e\u0301,y", ["\u00e9", "b", "\u00e9.1"]),
    "none": (",b,,y", ["b", "column3"]),
    "none in the middle": ("a,,c,y", ["a", "column2", "c"]),
}


@pytest.mark.parametrize("name", TWOFOLD)
def test_each_column_gets_a_name_of_its_own(load, name):
    names, expected = TWOFOLD[name]
    data = load(csv(names, lambda i: f"{2 * i},{i % 3},{i % 5},{i % 2}"))
    assert [column["name"] for column in data.encoding["columns"]] == expected


def test_two_columns_with_the_name_of_the_label_are_refused(load):
    with pytest.raises(DataError, match="columns 2 and 4 are both called 'y'"):
        load(csv("a,y,c,y", lambda i: f"{i},1,2,{i % 2}"))


def test_columns_of_one_name_may_be_left_out_together(load):
    assert load(csv("a,b,a,y", lambda i: f"{i},{i * i},2,{i % 2}"), ignore=["a"]).shape == (1,)


COLUMN_OPTIONS = {
    "no label": ({"label": None}, "needs --label-column COLUMN.*a, b, kind"),
    "unknown label": ({"label": "sort"}, "no column 'sort'; its columns are a, b, kind$"),
    "unknown to ignore": ({"ignore": ["c"]}, "no column 'c'"),
    "unknown category": ({"categorical": ["c"]}, "no column 'c'"),
    "label left out": (
        {"ignore": ["kind"]},
        "--ignore-columns kind leaves out the column that --label-column is to predict",
    ),
    "both": (
        {"ignore": ["a"], "categorical": ["a"]},
        "'a' is given to both --categorical-columns and --ignore-columns",
    ),
    "nothing but a label": (
        {"ignore": ["a", "b"]},
        "1 column; expected at least 5 rows .* and a feature",
    ),
}


@pytest.mark.parametrize("name", COLUMN_OPTIONS)
def test_invalid_column_options_are_refused(load, name):
    options, words = COLUMN_OPTIONS[name]
    with pytest.raises(DataError, match=words):
        load(TABLE, **{"label": "kind", **options})


@pytest.mark.parametrize(
    "content, label",
    [
        (csv("5.1,3.5,0", ordinary), "0"),
        (csv("5.1,3.5,setosa", lambda i: f"{i}.5,{i % 3},{'ab'[i % 2]}"), "setosa"),
        (csv("1,3,2,b", lambda i: f"{i}.5,{i % 3},{i % 2},{'ab'[i % 2]}"), "b"),
    ],
)
def test_a_table_without_names_is_refused_instead_of_losing_a_row(load, content, label):
    with pytest.raises(
        DataError,
        match="look like data, not names of columns.*--no-header --label-column column[34]$",
    ):
        load(content, label)
    with pytest.raises(DataError, match="look like data.*check which is the label"):
        load(content, "kind")


@pytest.mark.parametrize("names, label", [("0,1,2", "2"), ("2000,2005,y", "y"), ("1e3,m2,y", "y")])
def test_columns_may_be_counted(load, names, label):
    assert load(csv(names, ordinary), label).shape == (2,)


BAD = {
    "text": (
        "\n5,",
        "\nfive,",
        "line 7, column 'a': expected a number, got 'five'; correct it.*--missing-values five "
        "--impute mean$",
    ),
    "two texts": (
        "\n0,0.5,",
        "\nfive,six,",
        "has 2 problems.*'a'.*'b'.*--missing-values five,six --impute mean$",
    ),
    "empty": ("\n5,", "\n,", "line 7, column 'a': expected a number, got a missing value; fill it"),
    "many cells": ("\n5,", "\n5,5,", "line 7: 4 cells where the header has 3.*needs quotes"),
    "few cells": ("\n5,", "\n", "line 7: 2 cells where the header has 3$"),
    "nan": ("\n5,", "\nnan,", "line 7, column 'a': expected a number, got a missing value"),
    "infinity": (
        "\n5,",
        "\n1e999,",
        "line 7, column 'a': expected a number, got '1e999'.*--columns a=ignore$",
    ),
    "underscore": ("\n5,", "\n1_2,", "line 7, column 'a': expected a number, got '1_2'"),
    "wide digits": (
        "\n5,",
        "\n\uff11\uff12,",
        "line 7, column 'a': expected a number, got '\uff11\uff12'",
    ),
    "null byte": ("\n5,", "\n5\0,", "line 7: expected text"),
    "hexadecimal": ("\n5,", "\n0x5,", "expected a number, got '0x5'"),
    "a unit": ("\n5,", "\n5k,", "line 7, column 'a': expected a number, got '5k'"),
    "a bound": ("\n5,", "\n<5,", "line 7, column 'a': expected a number, got '<5'"),
    "open quote": ("\n5,", '\n"5,', "line 7: a cell does not end; is a quote missing"),
    "many digits": ("\n5,", f"\n{'5' * 5_000},", r"got '5+'\.\.\. \(5,000 characters\)"),
    "text in the label": (
        "\n5,0.5,0",
        "\n5,0.5,x",
        "line 7, column 'kind': expected a number, got 'x'",
    ),
    "empty label": (
        "\n5,0.5,0",
        "\n5,0.5,",
        "line 7, column 'kind': expected a label, got a missing value.*--impute mean$",
    ),
}


@pytest.mark.parametrize("quoted", [False, True])
@pytest.mark.parametrize("name", BAD)
def test_a_bad_cell_is_named_by_line_and_column(load, name, quoted):
    old, new, words = BAD[name]
    assert old in TABLE
    content = TABLE.replace(old, new, 1)
    if quoted:
        content = content.replace("\n1,", '\n"1",', 1)
    with pytest.raises(DataError, match=words) as caught:
        load(content, "kind")
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 600


@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("quote", ["", '"'])
def test_lines_are_counted_over_blocks(load, monkeypatch, end, quote):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 64)
    monkeypatch.setattr(columns, "HEAD_ROWS", 20)
    content = csv(
        "a,y",
        lambda i: (
            f"{quote if i > 30 else ''}{i if i != 77 else 'x'}{quote if i > 30 else ''},{i % 2}"
        ),
        100,
        end,
    )
    with pytest.raises(DataError, match="line 79, column 'a': expected a number, got 'x'"):
        load(content)
    assert len(load(content.replace("x", "77")).x_train) == 80


def test_many_blocks_give_the_same_table_as_one(load, monkeypatch):
    content = csv("a,t,y", lambda i: f'{i * 0.1},"u, {i % 3}\n{i % 2}",{i * i}', 200)
    whole = load(content, categorical=["t"])
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 10)
    monkeypatch.setattr(columns, "HEAD_ROWS", 3)
    in_parts = load(content, categorical=["t"])
    assert (whole.x_train == in_parts.x_train).all()
    assert (whole.y_test == in_parts.y_test).all()
    assert whole.encoding == in_parts.encoding


@pytest.mark.parametrize("write", ["{}", " {} ", "{} kg", '"€ {}"'])
def test_numbers_are_those_of_python_to_the_last_bit(load, write):
    numbers = np.random.default_rng(0).normal(size=ROWS) * 10.0 ** np.random.default_rng(
        1
    ).integers(-3, 12, ROWS)
    data = load(csv("a,y", lambda i: f"{write.format(repr(float(numbers[i])))},{i % 2}"))
    scale = fit_scale(numbers[expected_split()[0], None])
    assert (data.encoding["columns"][0]["mean"], data.encoding["columns"][0]["deviation"]) == (
        scale.mean[0],
        scale.deviation[0],
    )


LABELS = {
    "texts": (
        lambda i: ["barolo", "grignolino", "barbera"][i % 3],
        ["barbera", "barolo", "grignolino"],
        {},
    ),
    "texts with spaces": (lambda i: [" no", "yes "][i % 2], ["no", "yes"], {}),
    "quoted": (lambda i: ['"a, b"', '"a ""c"""'][i % 2], ['a "c"', "a, b"], {}),
    "beyond 2^53": (lambda i: str(BIG + i % 2), [BIG, BIG + 1], {}),
    "some beyond 2^53": (lambda i: str([7, BIG + 1, -BIG - 1][i % 3]), [-BIG - 1, 7, BIG + 1], {}),
    "beyond 2^64": (lambda i: str(2**70 + i % 2), [2**70, 2**70 + 1], {}),
    "beyond 2^64, leading zeros": (
        lambda i: ["00", ""][i % 2] + str(2**70),
        [f"00{2**70}", f"{2**70}"],
        {},
    ),
    "codes": (lambda i: ["007", "012"][i % 2], ["007", "012"], {}),
    "codes beside numbers": (lambda i: ["1", "2", "01"][i % 3], ["01", "1", "2"], {}),
    "codes of a letter": (
        lambda i: ["12E4", "1200E2"][i % 2],
        ["1200E2", "12E4"],
        {"task": "classification"},
    ),
    "versions": (
        lambda i: ["1.1", "1.10", "1.2"][i % 3],
        ["1.1", "1.10", "1.2"],
        {"task": "classification"},
    ),
    "one code late": (lambda i: "01" if i > 50 else str(i % 2), ["0", "01", "1"], {}),
    "equal numbers": (lambda i: ["+1", "1.0", "1e0", " 1", "-1"][i % 5], [-1, 1], {}),
    "decimals beyond 2^53": (lambda i: f"{BIG + i % 2}.0", [BIG, BIG + 1], {}),
    "decimals beyond 2^53 by task": (
        lambda i: f"{BIG + i % 2}.0",
        [BIG, BIG + 1],
        {"task": "classification"},
    ),
    "exponents beyond 2^53": (
        lambda i: ["9.007199254740992e15", "9.007199254740993E+15"][i % 2],
        [2**53, 2**53 + 1],
        {},
    ),
    "several spellings": (
        lambda i: [f"{BIG + 1}", f"{BIG + 1}.", f"+{BIG + 1}.00", "7e0"][i % 4],
        [7, BIG + 1],
        {},
    ),
    "large fractions": (
        lambda i: [f"{BIG}.25", f"{BIG}.5"][i % 2],
        [f"{BIG}.25", f"{BIG}.5"],
        {"task": "classification"},
    ),
    "mixed": (lambda i: ["1", "x"][i % 2], ["1", "x"], {}),
    "mixed, text first": (lambda i: ["x", "1"][i % 2], ["1", "x"], {"task": "classification"}),
    "mixed, by name": (lambda i: ["1", "x"][i % 2], ["1", "x"], {"categorical": ["y"]}),
    "large and fractions": (
        lambda i: ["5.5", str(BIG + 1), "x"][i % 3],
        [str(BIG + 1), "5.5", "x"],
        {"task": "classification"},
    ),
    "numbers as names": (lambda i: ["10", "9"][i % 2], ["9", "10"], {"categorical": ["y"]}),
    "fractions": (lambda i: ["0.5", "1.5"][i % 2], [0.5, 1.5], {"task": "classification"}),
    "many": (lambda i: str(i % 30 * 2), list(range(0, 60, 2)), {"task": "classification"}),
    "small": (lambda i: str(i % 3), [0, 1, 2], {}),
}


@pytest.mark.parametrize("name", LABELS)
def test_labels_become_classes_by_their_exact_value(load, name):
    label, values, options = LABELS[name]
    data = load(csv("a,y", lambda i: f"{i * i},{label(i)}", 60), **options)
    assert data.encoding["label"] == {"name": "y", "kind": "classes", "values": values}
    assert data.classes == len(values)
    train, test = expected_split(60)
    for rows, classes in ((train, data.y_train), (test, data.y_test)):
        spellings = [next(csv_module.reader([label(int(i))]))[0].strip() for i in rows]
        exact = (
            [str(int(Decimal(spelling))) for spelling in spellings]
            if isinstance(values[-1], int)
            else spellings
        )
        assert [str(values[code]) for code in classes] == exact
    json.dumps(data.encoding)


LATE_LABELS = {
    "a code": (["1", "2"], "01", None, ["01", "1", "2"]),
    "a name": (["1", "2.0"], "x", "classification", ["1", "2.0", "x"]),
    "a large integer": (["1", "1.0"], str(BIG + 1), None, [1, BIG + 1]),
    "a large integer, then a name": (
        ["1.0", str(BIG + 1)],
        "x",
        "classification",
        ["1.0", str(BIG + 1), "x"],
    ),
    "a version": (["1.1", "1.2"], "1.10", "classification", ["1.1", "1.10", "1.2"]),
}


@pytest.mark.parametrize("quote", ["", '"'])
@pytest.mark.parametrize("name", LATE_LABELS)
def test_a_late_label_changes_the_kind(load, monkeypatch, name, quote):
    early, late, task, classes = LATE_LABELS[name]
    labels = [late if i == 150 else early[i % 2] for i in range(200)]
    content = csv("a,y", lambda i: f"{i},{quote}{labels[i]}{quote}", 200)
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 200)
    monkeypatch.setattr(columns, "HEAD_ROWS", 20)
    data = load(content, task=task)
    assert data.encoding["label"]["values"] == classes
    train, _ = dataset.hold_out(200)
    parse = str if isinstance(classes[0], str) else Decimal
    assert [classes[number] for number in data.y_train] == [parse(labels[i]) for i in train]


@pytest.mark.parametrize("label", ["1_2", "\u0661"])
def test_labels_that_only_python_takes_for_numbers_are_names(load, label):
    data = load(csv("a,y", lambda i: f"{i},{['1', '12', label][i % 3]}"), task="classification")
    assert data.encoding["label"]["values"] == ["1", "12", label]


@pytest.mark.parametrize(
    "write",
    [repr, "{:.17e}".format, "{:.18e}".format, "{:.3e}".format, "{:.1f}".format, "{:.20g}".format],
)
def test_large_regression_targets_are_read_in_any_notation(load, write):
    data = load(csv("a,y", lambda i: f"{i * i},{write(6.02214076e23 * (i + 1) / 7)}", 60))
    assert data.classes == 0


REFUSED_LABELS = {
    "texts": (lambda i: "xy"[i % 2], "regression", "expected a number, got 'x'"),
    "large, as a quantity": (
        lambda i: str(BIG + 1 + i % 2),
        "regression",
        "beyond what f64 holds.*--task classification",
    ),
    "many large": (
        lambda i: str(BIG + 1 + 3 * i),
        None,
        "beyond what f64 holds.*--task classification",
    ),
    "a long text": (
        lambda i: "x" * 300,
        None,
        "line 2, column 'y': 'x+'... .300 characters. is too long for a name",
    ),
    "empty among texts": (
        lambda i: ["x", " "][i % 2],
        None,
        "line 3, column 'y': expected a label, got a missing value",
    ),
    "too many texts": (
        lambda i: f"n{i}",
        None,
        "1,005 different values in 1,005 rows.*too many to be classes",
    ),
    "too many large": (lambda i: str(BIG + 1 + 2 * i), None, "beyond what f64 holds"),
}


@pytest.mark.parametrize("name", REFUSED_LABELS)
def test_labels_that_fit_neither_task_are_refused(load, name):
    label, task, words = REFUSED_LABELS[name]
    with pytest.raises(DataError, match=words):
        load(
            csv(
                "a,y",
                lambda i: f"{i * i},{label(i)}",
                MAX_CLASSES + 5 if "too many" in name else ROWS,
            ),
            task=task,
        )


def test_regression_targets_may_have_leading_zeros(load):
    data = load(csv("a,y", lambda i: f"{i},{i:03}", 60))
    assert data.classes == 0
    assert (
        data.encoding["label"]["mean"]
        == load(csv("a,y", lambda i: f"{i},{i}", 60)).encoding["label"]["mean"]
    )


def test_ages_are_regression_targets_unless_the_task_is_given(load):
    ages = csv("a,y", lambda i: f"{i * i},{18 + i}", 70)
    data = load(ages)
    assert data.classes == 0
    assert data.notes[-1].endswith("regression; --task classification takes its values as classes")
    assert load(ages, task="classification").classes == 70
    assert load(TABLE, "kind", task="regression").classes == 0


def test_categories_become_one_hot(load):
    train, test = expected_split()
    rare = train[3]
    only = test[2]

    def region(i):
        return {rare: "west", only: "north"}.get(i, ["south", "east"][i % 2])

    data = load(
        csv("size,region,y", lambda i: f"{2 * i}, {region(i)} ,{i % 2}"), categorical=["region"]
    )
    categories = ["east", "south", "west"]
    assert data.encoding["columns"][1] == {
        "name": "region",
        "kind": "categories",
        "values": categories,
    }
    for rows, x in ((train, data.x_train), (test, data.x_test)):
        expected = [[float(region(i) == category) for category in categories] for i in rows]
        np.testing.assert_array_equal(x[:, 1:], expected)
    assert data.shape == (4,)
    assert (
        "  region  category  3 values: east, south, west; not in the training rows: north; as given"
        in data.notes
    )


def test_categories_may_be_numbers_beyond_2_53_and_all_there_is(load):
    data = load(
        csv("a,b,y", lambda i: f"{BIG + i % 2},{[10, 9][i // 2 % 2]},{i % 2}"),
        categorical=["a", "b"],
    )
    assert [column["values"] for column in data.encoding["columns"]] == [
        [str(BIG), str(BIG + 1)],
        ["9", "10"],
    ]
    assert (data.x_train.sum(1) == 2).all()
    assert any("'a" in warning and "determines the label" in warning for warning in data.warnings)


def test_a_column_of_too_many_values_is_no_category(load):
    with pytest.raises(
        DataError,
        match=(
            "column 'a': more than 1,000 different values are too many to be categories.*--columns "
            "a=ignore"
        ),
    ):
        load(csv("a,b,y", lambda i: f"n{i},{i},{i % 2}", 1100), categorical=["a"])


def test_constant_columns_and_outliers_give_warnings(load):
    _, test = expected_split()
    data = load(
        csv(
            "c,far,y",
            lambda i: f"{0.1 if i != test[0] else 5},{i % 3 if i != test[1] else 1e7},{i % 2}",
        )
    )
    assert any(
        "one value in all rows for training, and so left at 0: column c" in warning
        for warning in data.warnings
    )
    assert not data.x_train[:, 0].any()
    assert not data.x_test[:, 0].any()
    assert any(
        f"'far': 10000000.0 in data row {test[1] + 1}, which is for testing" in warning
        for warning in data.warnings
    )
    with pytest.raises(
        DataError, match=f"'far': 1e.300 in data row {test[1] + 1}, .* is beyond any scale"
    ):
        load(csv("far,y", lambda i: f"{i % 3 if i != test[1] else 1e300},{i % 2}"))
    with pytest.raises(DataError, match="beyond any scale"):
        load(csv("far,y", lambda i: f"{i % 3 * 1e-320 if i != test[1] else 1},{i % 2}"))


FILES = {
    "empty": (b"", "no column 'y'; its columns are .none: the file is empty"),
    "header alone": (b"a,y\n", "0 rows and 2 columns; expected at least 5 rows"),
    "few rows": (
        b"a,y\n1,2\n2,3\n1,4\n5,6\n",
        "4 rows and 2 columns; expected at least 5 rows .a fifth is for testing",
    ),
    "one column": (b"y\n1\n2\n3\n4\n5\n", "5 rows and 1 column"),
    "two encodings": (
        "größe,y\n".encode() + "ß,2\n".encode("latin-1"),
        r"line 2: expected text, got the bytes .*\\xdf,2.*--encoding",
    ),
    "PDF": (b"%PDF-1.4 and so on", "not a table but PDF; expected CSV"),
    "zip in gz": (gzip.compress(zipped("t.csv", TABLE)), "not a table but zip"),
    "npy": (b"\x93NUMPY\1\0", "not a table but npy"),
    "gz of 100 MB of zeros": (gzip.compress(bytes(100 << 20)), "line 1: expected text"),
    "gz of 100 MB of one line": (
        gzip.compress(b"a,y\n" + b"1" * (100 << 20)),
        "more than 200 times its size",
    ),
    "gz of short rows": (
        gzip.compress(b"a,y\n" + b"\n" * (50 << 20)),
        "more than 200 times its size",
    ),
    "a line of 70 MB": (b"a,y\n" + b"1" * (70 << 20), "more than 67,108,864 bytes"),
    "a first line of 70 MB": (b"a" * (70 << 20), "more than 67,108,864 bytes"),
    "two million columns": (b"a," * (2 << 20) + b"y\n", "more than 1,048,576 columns"),
    "two million cells": (b"a,y\n" + b"1," * (2 << 20) + b"1\n", "more than 1,048,576 columns"),
    "a name of 200,000 characters": (
        b"a" * 200_000 + b",y\n",
        "does not begin with names of columns: field larger",
    ),
    "a quote that does not end": (b'a,"y\n' + b"1,2\n" * 100_000, "is a quote missing"),
}


@pytest.mark.parametrize("name", FILES)
def test_files_that_are_no_table_are_refused_in_a_line(load, name):
    content, words = FILES[name]
    with pytest.raises(DataError, match=words) as caught:
        load(content)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 1000


def test_a_line_may_have_more_characters_than_it_may_have_cells(load):
    """In columns that are left out."""
    long = [f"text{i}" for i in range(11)]
    rows = "".join(f'{i},{",".join(["a" * 100_000] * len(long))},"{i % 2}"\n' for i in range(6))
    data = load(f"x,{','.join(long)},y\n{rows}", ignore=long)
    assert len(data.x_train) + len(data.x_test) == 6


def test_memory_is_checked_before_it_is_allocated(load, monkeypatch):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 1000)
    content = csv("a,b,y", lambda i: f"{i},{i * i},{i % 2}", 20_000)
    monkeypatch.setattr(columns, "HEAD_ROWS", 100)
    needed = 20_000 * (10 * 2 + 8 + 48)
    monkeypatch.setattr(columns, "available", lambda: 2 * needed)
    assert len(load(content).x_train) == 16_000
    monkeypatch.setattr(columns, "available", lambda: needed // 3)
    with pytest.raises(
        DataError,
        match=r"does not fit into memory: at least 1\d,\d\d\d rows of 76 bytes .*--ignore-columns",
    ):
        load(content)  # foreseen from the first blocks
    monkeypatch.setattr(safe_files, "MAX_EXPANSION", 1e9)
    # nobody knows how much is to come
    with pytest.raises(DataError, match="does not fit into memory: at least 6,... rows"):
        load(gzip.compress(content.encode()))


def test_a_manifest_takes_descriptions_of_some_size(load, monkeypatch):
    content = csv("a,c,y", lambda i: f"{2 * i},n{i % 10},{i % 2}")
    whole = load(content, categorical=["c"]).encoding
    size = len(json.dumps({part: whole[part] for part in ("columns", "label")}))
    monkeypatch.setattr("hpcai.data.table.featurize._MAX_ENCODING_BYTES", size - 1)
    del whole["rows"]
    assert load(content, categorical=["c"]).encoding == whole | {"columns": None}
    monkeypatch.setattr("hpcai.data.table.featurize._MAX_ENCODING_BYTES", 40)
    assert load(content, categorical=["c"]).encoding == {
        "columns": None,
        "label": None,
        "missing": [],
    }


def test_memory_for_one_hot_columns_is_checked(load, monkeypatch):
    monkeypatch.setattr("hpcai.data.table.featurize.available", lambda: 10_000)
    with pytest.raises(
        DataError,
        match="one-hot, the table has 100 features in each of 200 rows, more than fit into memory",
    ):
        load(csv("a,c,y", lambda i: f"{2 * i},n{i % 100},{i % 2}", 200), categorical=["c"])


def test_a_wide_table_is_read(load):
    names = ",".join(f"c{i}" for i in range(21_000))
    content = csv(
        f"{names},y",
        lambda i: ",".join("0123456789"[(i * j) % 10] for j in range(21_000)) + f",{i % 2}",
        6,
    )
    data = load(content)
    assert data.shape == (21_000,)
    assert len(data.encoding["columns"]) == 21_000
    assert len(data.warnings) < 30


@pytest.mark.parametrize("label", ["a", "b", "c"])
def test_the_column_to_predict_is_the_one_that_is_named(tmp_path, label):
    values = {"a": [0, 1] * 5, "b": [0, 1, 2, 3, 4] * 2, "c": [*([7, 8, 9] * 3), 7]}
    rows = zip(*values.values(), strict=True)
    (tmp_path / "t.csv").write_text(
        "a,b,c\n" + "".join(",".join(map(str, row)) + "\n" for row in rows)
    )
    data = sources.load(f"csv:{tmp_path / 't.csv'}", label=label)
    assert data.encoding["label"]["values"] == sorted(set(values[label]))
    order = np.concatenate(dataset.hold_out(10))
    labels = np.concatenate([data.y_train, data.y_test])
    assert [data.encoding["label"]["values"][i] for i in labels] == [
        values[label][i] for i in order
    ]
    assert [column["name"] for column in data.encoding["columns"]] == [
        name for name in values if name != label
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("row", [None, 0, 7, 5000])
def test_a_null_character_anywhere_is_refused_by_its_line(tmp_path, encoding, row):
    lines = ["a,y", *(f"{i},red" for i in range(6000))]
    at = 0 if row is None else row + 1
    lines[at] += "\0"
    (tmp_path / "t.csv").write_bytes("\n".join(lines).encode(encoding))
    named = None if encoding == "utf-8" else encoding
    with pytest.raises(DataError, match=f"line {at + 1}: expected text"):
        sources.load(f"csv:{tmp_path / 't.csv'}", label="y", encoding=named)


@pytest.mark.parametrize(
    "content, words",
    [
        (TABLE.encode("utf-16")[:-1], "is not utf-16 .*truncated data"),
        (TABLE.encode("utf-16-le"), "is not utf-16 .*--encoding .*utf-16-le"),
    ],
    ids=["cut off", "without a mark"],
)
def test_text_that_is_not_in_the_named_encoding_is_refused(tmp_path, content, words):
    (tmp_path / "t.csv").write_bytes(content)
    with pytest.raises(DataError, match=words):
        sources.load(f"csv:{tmp_path / 't.csv'}", label="kind", encoding="utf-16")


def test_long_lines_and_names_are_read_up_to_their_limits(load):
    wide = ",".join(f"c{i}" for i in range(11)) + ",y"
    pad = " " * 120_000
    data = load(
        csv(
            wide,
            lambda i: ",".join(f'"{i * j % 7}{pad * (i == 3)}"' for j in range(11)) + f",{i % 2}",
            20,
        )
    )
    assert data.shape == (11,)
    names = ["n" * 200, "m"]
    assert load(csv("a,y", lambda i: f"{i},{names[i % 2]}", 20)).encoding["label"][
        "values"
    ] == sorted(names)
    with pytest.raises(DataError, match="too long for a name"):
        load(csv("a,y", lambda i: f"{i},n{names[i % 2]}", 20))


def test_the_delimiter_is_the_one_at_which_the_label_is_found(load):
    data = load(csv("a,x;b;y", lambda i: f"{2 * i};{i * 7 % 5};{i % 2}"))
    assert (data.shape, data.classes) == ((2,), 2)


def test_only_a_column_that_determines_the_label_gives_a_leakage_warning():
    rng = np.random.default_rng(0)
    y = rng.normal(size=200)
    x = np.stack(
        [rng.normal(size=200), 3 - 2 * y, np.zeros(200), y + rng.normal(size=200), 1e-8 * y], 1
    )
    warnings = featurize.leakage_warnings(
        x, y, ["a", "b", "c=1", "d", "e"], ["a", "b", "c", "d", "e"]
    )
    assert [line.split("'")[1] for line in warnings] == ["b", "e"]
    assert "(correlation 1.0000)" in warnings[0]
    assert (
        featurize.leakage_warnings(x[:, [0, 2, 3]] * 1e6, y * 1e3, ["a", "c", "d"], ["a", "c", "d"])
        == ()
    )


def test_a_label_in_disguise_is_left_out_by_its_whole_name(load):
    for categorical in ((), ["pay<=50"]):
        data = load(
            csv("a,pay<=50,y", lambda i: f"{i * 7 % 5},{1 - i % 2},{i % 2}"),
            categorical=categorical,
        )
        assert "--ignore-columns 'pay<=50'" in data.warnings[0]


def test_whole_labels_are_told_apart_at_the_last_that_f64_has(load):
    for first in (2**53 - 1, 2**53, 2**53 + 1, -(2**53)):
        data = load(csv("a,y", lambda i, first=first: f"{i},{first + i % 2}"))
        assert data.classes == 2
        assert sorted(map(int, data.encoding["label"]["values"])) == [first, first + 1]
