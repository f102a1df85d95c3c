"""Tables as people have them: each kind of column is read with its right values, or refused once
with options that work.
"""

import datetime
import shlex

import numpy as np
import pytest

from hpcai.data import sources
from hpcai.data.dataset import hold_out
from hpcai.data.encoding.preprocessing import decode_labels
from hpcai.data.options import ADVICE
from hpcai.data.table import columns, csv_text, featurize
from hpcai.errors import DataError
from hpcai.train.options import parser
from tests.support.train.planned import load_local

pytestmark = pytest.mark.usefixtures("clean_environment")

ROWS = 60
ORDER = np.concatenate(hold_out(ROWS))
AMOUNTS = np.random.default_rng(0).integers(10, 400_000_000, ROWS) / 100
AMOUNTS[:2] = 7.5, 88_782


@pytest.fixture(params=["whole", "in blocks"])
def load(request, tmp_path, monkeypatch):
    """Load a text with options as on the command line, and an ordinary way or with kinds guessed
    from its first rows.
    """
    if request.param == "in blocks":
        monkeypatch.setattr(csv_text, "BLOCK_BYTES", 300)
        monkeypatch.setattr(columns, "HEAD_ROWS", 10)

    def loaded(content, options=""):
        (tmp_path / "t.csv").write_bytes(
            content if isinstance(content, bytes) else content.encode()
        )
        return load_local(
            parser.parse(
                [
                    "--data",
                    str(tmp_path / "t.csv"),
                    "--label-column",
                    "y",
                    "--epochs",
                    "1",
                    *shlex.split(options),
                ]
            )
        )

    return loaded


def table(delimiter=",", **cells):
    """A table of these columns, beside a feature x and a label y unless it has its own."""
    cells = {
        "x": [i * i % 17 for i in range(ROWS)],
        "y": [["no", "yes"][i % 2] for i in range(ROWS)],
    } | cells
    rows = [[*cells], *zip(*cells.values(), strict=True)]
    return "".join(
        delimiter.join(f'"{cell}"' if delimiter in str(cell) else str(cell) for cell in row) + "\n"
        for row in rows
    )


def names(data):
    return [column["name"] for column in data.encoding["columns"]]


def feature(data, name):
    """A feature's numbers before scaling, in the order of the file."""
    position = names(data).index(name)
    column = data.encoding["columns"][position]
    values = np.empty(ROWS)
    values[ORDER] = (
        np.concatenate([data.x_train, data.x_test])[:, position].astype(float) * column["deviation"]
        + column["mean"]
    )
    return values


def refusal(load, content, options=""):
    """The message that refuses a table, and the data set that its advice gives."""
    with pytest.raises(DataError) as caught:
        load(content, options)
    message = str(caught.value)
    return message, load(
        content, f"{options} {message.partition(ADVICE)[2]}"
    ) if ADVICE in message else None


def german(text):
    return text.translate(str.maketrans(",.", ".,"))


QUANTITIES = {
    "thousands": (",", lambda v: f"{v:,.2f}", 1),
    "dollars": (",", lambda v: f"${v:,.2f}", 1),
    "debts": (",", lambda v: f"-${v:,.2f}", -1),
    "accounting": (",", lambda v: f" $({v:,.2f})", -1),
    "decimal commas": (";", lambda v: german(f"{v:.2f}"), 1),
    "decimal commas in quotes": (",", lambda v: german(f"{v:.2f}"), 1),
    "euros": (";", lambda v: german(f"{v:,.2f} €"), 1),
    "French": (";", lambda v: f"{v:,.2f}".replace(",", "\u202f").replace(".", ","), 1),
    "Swiss": (";", lambda v: f"CHF {v:,.2f}".replace(",", "'"), 1),
    "percent": (",", lambda v: f"{v:.2f}%", 0.01),
    "a unit": ("\t", lambda v: f"{v:.2f} m²", 1),
    "a minus sign": (",", lambda v: f"\u2212{v:.2f}", -1),
    "exponents with commas": (";", lambda v: german(f"{v:.9E}"), 1),
}


@pytest.mark.parametrize("name", QUANTITIES)
def test_a_quantity_written_as_text_is_a_number_as_feature_and_as_label(load, name):
    delimiter, write, factor = QUANTITIES[name]
    data = load(table(delimiter, a=[*map(write, AMOUNTS)], y=[*map(write, AMOUNTS[::-1])]))
    assert data.classes == 0
    np.testing.assert_allclose(feature(data, "a"), factor * AMOUNTS, atol=abs(factor))
    labels = decode_labels(np.concatenate([data.y_train, data.y_test]), 0, data.encoding["label"])
    np.testing.assert_allclose(labels, factor * AMOUNTS[::-1][ORDER], atol=1e-6)


def test_a_mark_before_three_digits_is_decided_by_the_table_or_by_the_user(load):
    whole = np.array([68_525, 364, 88_782] * 20) + np.arange(ROWS)
    english = [f"{v:,}" for v in whole]
    np.testing.assert_allclose(feature(load(table(a=english)), "a"), whole, atol=0.1)
    points = [*map(german, english)]
    beside_commas = load(table(";", a=points, b=[f"{i},5" for i in range(ROWS)]))
    np.testing.assert_allclose(feature(beside_commas, "a"), whole, atol=0.1)
    message, advised = refusal(load, table(";", a=points))
    assert "--decimal . if it is 68.525, or --decimal , if it is 68525" in message
    assert advised is None


@pytest.mark.parametrize(
    ("delimiter", "mark", "more"),
    [(";", ".", []), (";", ",", []), (",", ",", []), ("\t", ",", []), ("\t", ".", ["364"])],
)
def test_no_guess_decides_between_decimals_and_thousands(load, delimiter, mark, more):
    content = table(
        delimiter, a=[*(f"{516 + i}{mark}723" for i in range(ROWS)), *more][::-1][:ROWS]
    )
    assert "may have decimals or a separator of thousands" in refusal(load, content)[0]
    for decimal in ".,":
        data = load(content, f"--decimal {decimal}")
        expected = 574.723 if decimal == mark else 574_723
        assert feature(data, "a")[1 + len(more)] == pytest.approx(expected)


def test_dollars_have_a_decimal_point(load):
    data = load(table(a=[f"${98 + i},100" for i in range(ROWS)]))
    assert feature(data, "a")[0] == pytest.approx(98_100)


NO_CLASSES = {
    "several units": lambda i: f"{i}{'KM'[i % 2]}",
    "several currencies": lambda i: f"{'$€'[i % 2]}{i + 1}",
    "durations": lambda i: f"1:{i:02}:30",
    "ranges": lambda i: f"{i}-{i + 5}",
    "dates": lambda i: f"2020-01-{1 + i % 28:02} 10:{i:02}",
    "names": lambda i: f"person {i}",
}


@pytest.mark.parametrize("name", NO_CLASSES)
def test_a_label_with_a_value_for_each_row_never_becomes_classes_unasked(load, name):
    content = table(y=[*map(NO_CLASSES[name], range(ROWS))])
    assert refusal(load, content)[1] is None
    assert load(content, "--task classification").classes == ROWS


def test_a_label_with_few_values_and_a_unit_stays_classes(load):
    assert load(table(y=["36 months", "60 months"] * 30)).class_names == ["36 months", "60 months"]
    assert load(table(y=["TRUE", "False", "true"] * 20)).class_names == ["False", "TRUE"]


INDICES = {
    "Unnamed: 0": [3 * i for i in range(ROWS)],
    "rownames": range(1, ROWS + 1),
    "anything": range(ROWS),
    "shuffled": [7 * i % ROWS + 1 for i in range(ROWS)],
    "from 5001": range(5001, 5001 + ROWS),
    "PassengerId": [1000 - 7 * i for i in range(ROWS)],
    "customer_id": [2**60 + 5 * i for i in range(ROWS)],
    "customerid": [1000 + i * i for i in range(ROWS)],
    "from 1001": range(1001, 1001 + ROWS),
    "No.": [i * i for i in range(ROWS)],
    "Name": [f"Person {i}" for i in range(ROWS)],
    "ticket": [f"A/{i}" if i % 4 == 0 else 100 + i for i in range(ROWS)],
    "nothing": [""] * ROWS,
}


@pytest.mark.parametrize("name", INDICES)
def test_a_column_that_names_the_rows_is_left_out_and_listed(load, name):
    data = load(table(**{name: INDICES[name]}))
    assert names(data) == ["x"]
    assert any(note.strip().startswith(name) and "left out" in note for note in data.notes)


def test_years_and_an_index_that_the_user_wants_are_numbers(load):
    data = load(
        table(year=range(1950, 1950 + ROWS), t=range(ROWS), paid=range(0, 2 * ROWS, 2)),
        "--columns t=number",
    )
    assert names(data) == ["x", "year", "t", "paid"]


def test_texts_with_few_values_are_categories_and_truth_values_are_numbers(load):
    data = load(
        table(
            doors=["2", "3", "5more"] * 20,
            city=["Zu\u0308rich", "Zürich", "NA", ""] * 15,
            new=["TRUE", "false"] * 30,
        )
    )
    assert [column.get("values") for column in data.encoding["columns"]] == [
        None,
        None,
        ["2", "3", "5more"],
        ["", "Zürich"],
    ]
    np.testing.assert_allclose(feature(data, "new"), [1, 0] * 30, atol=1e-6)


def test_many_columns_of_texts_keep_their_most_frequent_values(load, monkeypatch):
    monkeypatch.setattr(featurize, "GUESSED_FEATURES", 32)
    texts = {f"c{n}": ["usual" if i % 2 else f"v{i % 20}" for i in range(ROWS)] for n in range(10)}
    data = load(table(few=["a", "b"] * 30, **texts))
    assert data.shape == (1 + 2 + 10 * 3,)
    assert all(
        "usual" in column["values"] and column["rare"] for column in data.encoding["columns"][2:]
    )


MOMENTS = [
    datetime.datetime(1999, 12, 20) + datetime.timedelta(days=5 * i, hours=i % 24)
    for i in range(ROWS)
]
DATES = [
    "%Y-%m-%d", "%Y/%m/%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%m/%d/%y", "%d-%b-%y", "%B %d, %Y", "%d %b %Y",
    "%Y-%m-%d %H:%M:%S", "%Y-%m-%dT%H:%M:%S.%fZ", "%m/%d/%Y %I:%M %p",
]  # fmt: skip


@pytest.mark.parametrize("form", DATES)
def test_dates_become_numbers(load, form):
    data = load(table(when=[moment.strftime(form) for moment in MOMENTS]))
    expected = {
        "year": [moment.year for moment in MOMENTS],
        "month": [moment.month for moment in MOMENTS],
        "weekday": [moment.weekday() for moment in MOMENTS],
        **({"hour": [moment.hour for moment in MOMENTS]} if "%M" in form else {}),
        "days": [(moment - datetime.datetime(1970, 1, 1)).days for moment in MOMENTS],
    }
    assert names(data) == ["x", *(f"when:{part}" for part in expected)]
    for part, values in expected.items():
        np.testing.assert_allclose(feature(data, f"when:{part}"), values, atol=1e-3)


def test_the_order_of_day_and_month_is_never_guessed(load):
    content = table(when=[f"{1 + i % 12:02}/{1 + i // 12:02}/2024" for i in range(ROWS)])
    message, advised = refusal(load, content)
    assert (
        "line 3, column 'when': the date '02/01/2024' may begin with the day or the month"
        in message
    )
    assert advised is None
    assert "when=date:dmy to --columns for day first, or when=date:mdy for month first" in message
    day_first = load(content, "--columns when=date:dmy")
    np.testing.assert_allclose(feature(day_first, "when:month")[:13], [1] * 12 + [2], atol=1e-3)
    np.testing.assert_allclose(
        feature(load(content, "--columns when=date:mdy"), "when:month")[:3], [1, 2, 3], atol=1e-3
    )
    message, _ = refusal(
        load, table(when=[f"2024-02-{1 + i % 28}" for i in range(ROWS - 1)] + ["2024-02-30"])
    )
    assert "line 61, column 'when': expected a date, got '2024-02-30'" in message


@pytest.mark.parametrize("mark", ["", "NA", "..", ".", "\\N", "#N/A", "None", "?", "-", "unknown"])
@pytest.mark.parametrize("row", [0, 41])
def test_a_missing_number_is_answered_with_imputation(load, mark, row):
    message, advised = refusal(
        load, table(a=[mark if i == row else AMOUNTS[i] for i in range(ROWS)])
    )
    assert f"line {row + 2}, column 'a'" in message
    assert "--impute mean" in message
    assert "categor" not in message
    assert feature(advised, "a")[row] == advised.encoding["columns"][1]["mean"]


def test_a_number_may_be_declared_missing_and_an_undeclared_one_gives_a_warning(load):
    content = table(
        ";", a=[["-200", "-200,0"][i % 2] if i % 7 == 0 else f"{i},5" for i in range(ROWS)]
    )
    assert "give --missing-values=-200 --impute mean" in load(content).warnings[0]
    data = load(content, "--missing-values=-200 --impute mean")
    assert data.encoding["columns"][1]["mean"] == pytest.approx(
        np.mean([i + 0.5 for i in ORDER[:48] if i % 7])
    )


def test_a_missing_label_is_no_class_unless_the_user_says_so(load):
    content = table(y=["NA", "Europe", "Asia"] * 20)
    message, advised = refusal(load, content)
    assert (advised.class_names, len(advised.x_train) + len(advised.x_test)) == (
        ["Asia", "Europe"],
        40,
    )
    assert "give --missing-values ''" in message
    assert load(content, "--missing-values ''").class_names == ["Asia", "Europe", "NA"]
    assert load(table(y=["NA", "EU", "AS"] * 20)).class_names == ["AS", "EU", "NA"]


def test_all_problems_come_at_once_with_options_that_work(load):
    cells = {
        "gaps": ["NA", *AMOUNTS[1:]],
        "marks": [*AMOUNTS[1:], "n.d."],
        "Depth [m]": ["<5", *AMOUNTS[1:]],
        "when": ["01/02/2024", "02/02/2024"] * 30,
        "y": ["", *AMOUNTS[1:]],
        "zip": [8000, 3000] * 30,
    }
    message, advised = refusal(load, table(**cells), "--columns zip=category")
    assert "has 5 problems" in message
    assert advised is None  # only the user knows the order of day and month
    _, advised = refusal(load, table(**cells), "--columns zip=category,when=date:dmy")
    assert names(advised) == ["x", "gaps", "marks", "when:weekday", "when:days", "zip"]
    message, advised = refusal(
        load, table(gaps=cells["gaps"][::-1]).partition("\n")[2], "--label-column column2"
    )
    assert "has 2 problems" in message
    assert names(advised) == ["column1", "column3"]


BODY = table(a=AMOUNTS)
SUMS = f"{sum(i * i % 17 for i in range(ROWS))},,{AMOUNTS.sum():.2f}"
AROUND = {
    "separators at the ends": BODY.replace("\n", ",,\n"),
    "separators after the rows only": BODY.replace("\n", ",\n").replace("a,\n", "a\n", 1),
    "separators after the names only": BODY.replace("\n", ",,\n", 1),
    "empty rows": BODY.replace("\n1,", "\n,,\n   \n1,") + ",,\n,,\n \n",
    "titles": "Homes 2024,,\n,,\nSource: the office,,\n" + BODY,
    "a title with commas": "Homes, flats and more\n\n" + BODY,
    "comments": "# exported 2024, by x, y\n# second\n" + BODY.replace("\n4,", "\n# remark\n4,", 1),
    "numpy's header": "# " + BODY,
    "units": BODY.replace("\n", "\nm,,USD\n", 1),
    "a total": BODY + "Total,,1\n",
    "a total without a word": BODY + SUMS + "\n",
    "a total and statistics": BODY + "Total,,1\nMean,,2\nStd,,3\n",
    "notes below": BODY + "\nSource: the office\nAll rights reserved\n",
    "a total and a note": BODY + f"{SUMS}\n,,\nSource: the office,,\n",
    "files that were joined": BODY.replace("\n4,", "\nx,y,a\n4,", 1),
    "R's write.table": "".join(
        f"{f'{chr(34)}{i}{chr(34)},' * bool(i)}{line}\n" for i, line in enumerate(BODY.splitlines())
    ),
    "R's write.table with spaces": "".join(
        f"{f'r{i} ' * bool(i)}{line.replace(',', ' ')}\n"
        for i, line in enumerate(BODY.splitlines())
    ),
    "aligned columns": "".join(
        "".join(f"{cell:>12}" for cell in line.split(",")) + "\n" for line in BODY.splitlines()
    ),
    "ARFF": (
        "% remark\n"
        "@RELATION r\n"
        "@attribute x real\n"
        "@attribute 'y' {no,yes}\n"
        "@attribute a numeric\n"
        "@data\n"
        "% first\n"
    )
    + BODY.partition("\n")[2].replace("yes", "'yes'"),
}


@pytest.mark.parametrize("name", AROUND)
def test_what_stands_around_a_table_changes_nothing(load, monkeypatch, name):
    if "total" in name:
        # sums are only compared in a table of one block
        monkeypatch.setattr(csv_text, "BLOCK_BYTES", 1 << 20)
    plain = load(BODY)
    data = load(AROUND[name])
    assert data.encoding == plain.encoding
    for array, expected in zip(data[1:5], plain[1:5], strict=True):
        np.testing.assert_array_equal(array, expected)


def test_a_last_row_of_data_is_no_total(load):
    for last in ("Total Recall", "Summer", "Mean Girls", "Average"):
        data = load(
            "title,x,y\n"
            + "".join(f"{last if i == 59 else 'ab'[i % 2]},{i % 7},{i % 3}\n" for i in range(ROWS))
        )
        assert len(data.x_train) + len(data.x_test) == ROWS


@pytest.mark.parametrize(
    "name", ["Depth [m]", "City, state", "a=b", "[mg/l]", "two\nlines", "it's"]
)
def test_options_can_name_any_column(load, name):
    content = table(**{name: [1, 2, 4] * 20}).replace("two\nlines", '"two\nlines"')
    word = name.replace("\n", " ")
    assert names(load(content, f"--ignore-columns {shlex.quote(word)}")) == ["x"]
    assert names(load(content, f"--columns {shlex.quote(f'{word}=category,x=ignore')}")) == [name]
    assert load(content, f"--label-column {shlex.quote(word)}").classes == 3


def test_a_name_alone_makes_no_index(load):
    cells = {name: AMOUNTS.round() for name in ("level_1", "price index", "NO", "paid")}
    assert names(load(table(**cells))) == ["x", *cells]


@pytest.mark.parametrize("unit", ["%", "K", " CR"])
def test_numbers_with_and_without_a_unit_are_not_mixed(load, unit):
    message, _ = refusal(load, table(a=[f"{i + 1}{unit * (i < 57)}" for i in range(ROWS)]))
    assert "line 59, column 'a': expected a number, got '58'" in message


def test_a_mark_in_most_cells_is_no_category_and_a_dash_in_accounts_is_0(load):
    mostly = [AMOUNTS[i] if i % 5 < 2 else "unknown" for i in range(ROWS)]
    message, advised = refusal(load, table(a=mostly, y=mostly))
    assert message.endswith("--missing-values unknown --impute mean")
    assert (advised.classes, advised.shape) == (0, (2,))
    np.testing.assert_allclose(
        feature(load(table(a=["$ -", "$5"] * 30)), "a"), [0, 5] * 30, atol=1e-6
    )


def test_dates_as_numbers_and_texts_that_are_no_dates(load):
    days = np.array([(moment - datetime.datetime(1970, 1, 1)).days for moment in MOMENTS])
    cells = {"date": [f"{moment:%Y%m%d}" for moment in MOMENTS], "sold": days * 86_400_000}
    data = load(
        table(
            **cells,
            long=[f"{moment:%A, %B %d, %Y %H:%M} GMT" for moment in MOMENTS],
            season=["2004-05", "2005-06"] * 30,
        )
    )
    for name in ("date", "sold", "long"):
        np.testing.assert_allclose(feature(data, f"{name}:days"), days, atol=1e-3)
    assert data.encoding["columns"][-1]["values"] == ["2004-05", "2005-06"]


def test_a_header_may_have_falling_years_but_no_second_order(load):
    assert names(
        load(table(**{"2021": AMOUNTS, "2020": AMOUNTS[::-1]}).replace("x,", "2022,", 1))
    ) == ["2022", "2021", "2020"]
    message, advised = refusal(load, BODY.replace("\n4,", "\na,y,x\n4,", 1))
    assert "got a second header with a, y, x" in message
    assert advised is None


def test_a_row_of_data_above_the_header_is_no_title(load):
    header, first, rest = BODY.split("\n", 2)
    with pytest.raises(DataError, match="look like data"):
        load(f"{first}\n{header}\n{rest}")


def test_a_damaged_number_among_few_rows_makes_no_categories(load):
    message, _ = refusal(load, "a,b,y\n0.05,1,3\n-0.28,4,3\n3x62,2,2\n9.03,7,2\n1.5,1,3\n")
    assert "line 4, column 'a': expected a number, got '3x62'" in message


def test_an_encoding_can_be_given(load):
    content = table(city=["東京", "大阪"] * 30)
    assert load(content.encode("shift_jis"), "--encoding shift_jis").encoding["columns"][1][
        "values"
    ] == ["大阪", "東京"]
    assert "expected an encoding such as" in refusal(load, content, "--encoding rot13")[0]


def test_groups_and_later_times_stay_out_of_the_training_rows(load):
    people = [i * 7 % 15 for i in range(ROWS)]
    data = load(
        table(x=people, person=[f"p{n}" for n in people]), "--group-column person --validation 0.25"
    )
    sides = [set(x[:, 0].tolist()) for x in (data.x_train, data.x_validation, data.x_test)]
    assert names(data) == ["x"]
    assert [len(side) for side in sides] == [9, 3, 3]
    assert len(set.union(*sides)) == 15
    days = [f"2024-03-{1 + n:02}" for n in people]
    data = load(
        table(x=people, day=days), "--time-column day --ignore-columns day --validation 0.25"
    )
    assert (
        data.x_train.max() < data.x_validation.min() <= data.x_validation.max() < data.x_test.min()
    )
    assert (names(data), len(data.x_test)) == (["x"], 12)
    assert (
        "expected a date or a number in every row"
        in refusal(load, table(day=["a", "b"] * 30), "--time-column day")[0]
    )


def test_load_takes_the_options_of_a_table_as_keywords(tmp_path):
    (tmp_path / "t.csv").write_text(table(";", a=["1.500"] * 30 + ["2"] * 30))
    assert feature(sources.load("csv:t.csv", tmp_path, "y", decimal=","), "a")[0] == pytest.approx(
        1500
    )


def notes_of(data, name):
    """The line about a column in the list at the start of a run."""
    return next(note for note in data.notes if note.split()[0] == name)


def test_a_name_has_at_most_200_characters(load):
    def cells(length):
        return ["a", "b"] * (ROWS // 2 - 1) + ["c" * length, "a"]

    assert names(load(table(note=cells(200)))) == ["x", "note"]
    data = load(table(note=cells(201)))
    assert names(data) == ["x"]
    assert "long texts" in notes_of(data, "note")
    message, data = refusal(load, table(note=cells(201)), "--columns note=category")
    assert f"line {ROWS}" in message
    assert "is too long for a name" in message
    assert names(data) == ["x"]


@pytest.mark.parametrize("different, is_kept", [(4, True), (5, False), (9, False)])
def test_a_column_of_more_texts_than_the_limit_is_left_out(load, monkeypatch, different, is_kept):
    monkeypatch.setattr("hpcai.data.table.guess.MAX_CATEGORIES", 4)
    data = load(table(town=["abcdefghi"[i % different] for i in range(ROWS)]))
    assert ("town" in names(data)) == is_kept
    assert ("more than 4 different texts" in notes_of(data, "town")) != is_kept


def test_a_table_whose_columns_are_all_left_out_gives_the_reasons(load):
    with pytest.raises(
        DataError, match=r"all columns are left out: x \(the same text in every row\); --columns"
    ):
        load(table(x=["same"] * ROWS))


def test_years_of_two_digits_that_land_far_in_the_future_are_refused(load):
    content = table(born=[f"25/03/{50 + i % 10}" for i in range(ROWS)])
    assert (
        "19xx or 20xx; write four digits, or give --columns born=date" in refusal(load, content)[0]
    )
    data = load(content, "--columns born=date")
    assert feature(data, "born:year") == pytest.approx([2050 + i % 10 for i in range(ROWS)])


def test_numbers_of_eight_digits_that_are_no_days_stay_numbers(load):
    values = [20200101 + i % 20 for i in range(ROWS - 1)] + [20201399]
    assert names(load(table(date=values))) == ["x", "date"]


@pytest.mark.parametrize(
    "name, values, advice",
    [
        ("X", [3 * i + i % 2 for i in range(ROWS)], "if it is an index, give --columns X=ignore"),
        (
            "user_id",
            [i * 7 % 40 * 3 for i in range(ROWS)],
            "if they name the rows, give --ignore-columns user_id",
        ),
    ],
)
def test_numbers_that_may_name_the_rows_are_kept_with_a_warning(load, name, values, advice):
    data = load(table(**{name: values}))
    assert feature(data, name) == pytest.approx(values, abs=1e-3)
    assert any(advice in warning for warning in data.warnings)


def test_999_among_numbers_of_its_size_is_no_mark_for_a_missing_one(load):
    data = load(table(height=[999 - i * i % 600 for i in range(ROWS)]))
    assert not any("999" in warning for warning in data.warnings)


def test_the_weights_of_the_training_rows_have_the_mean_1_and_are_no_feature(load):
    weights = np.arange(ROWS) % 4
    data = load(table(w=weights), "--weight-column w")
    trained = weights[hold_out(ROWS)[0]]
    np.testing.assert_allclose(data.sample_weights, trained / trained.mean())
    assert names(data) == ["x"]


def test_a_column_of_times_may_order_the_rows_without_being_a_feature(load):
    data = load(
        table(t=[i * 7 % ROWS * 1.5 for i in range(ROWS)]), "--time-column t --ignore-columns t"
    )
    (column,) = data.encoding["columns"]
    latest = [i for i in range(ROWS) if i * 7 % ROWS >= 0.8 * ROWS]
    assert data.x_test[:, 0] * column["deviation"] + column["mean"] == pytest.approx(
        [i * i % 17 for i in latest], abs=1e-4
    )


@pytest.mark.parametrize(
    "cells, options, words",
    [
        ([1, 2, -3], "--weight-column z", "line 4.*expected a weight of at least 0, got -3"),
        ([0], "--weight-column z", "all training rows have the weight 0"),
        (["a", "b", ""], "--group-column z", "line 4.*expected a group, got a missing value"),
        (["a"], "--group-column z", "column 'z' has too few different values to hold some out"),
        ([1, 2], "--group-column y", "column 'y' is the label, and cannot also give groups"),
        ([1, 2], "--columns y=date", "a label cannot be a date"),
        (
            [1, 2],
            "--label-column x,z --task classification",
            r"several labels \(x, z\) must be regression targets",
        ),
    ],
)
def test_columns_that_cannot_have_their_role_are_refused(load, cells, options, words):
    with pytest.raises(DataError, match=words):
        load(table(z=cells * (ROWS // len(cells))), options)


def test_names_in_single_quotes_lose_them(load):
    assert names(load(table().replace("x,y", "'x','y'", 1))) == ["x"]


@pytest.mark.parametrize(
    "last, is_total", [("Total,5,no", False), ("Total,,no", True), ("Total,480,no", True)]
)
def test_a_last_row_named_total_goes_only_if_it_differs_from_the_data(load, last, is_total):
    rows = "".join(f"{'abc'[i % 3]},{i * i % 17},{['no', 'yes'][i % 2]}\n" for i in range(ROWS))
    data = load(f"shop,x,y\n{rows}{last}\n")
    assert len(data.x_train) + len(data.x_test) == ROWS + (not is_total)
    assert (
        any("does not sum up the rows above, and is kept" in note for note in data.notes)
        != is_total
    )


def test_a_long_list_of_columns_ends_with_a_count_and_the_label(load, monkeypatch):
    monkeypatch.setattr("hpcai.data.table.reader._LISTED_COLUMNS", 2)
    rows = "".join(
        ",".join("ab"[i // (n + 2) % 2] for n in range(5)) + f",{i % 2}\n" for i in range(ROWS)
    )
    data = load(f"p,q,r,s,t,y\n{rows}")
    assert data.notes[-2].split() == ["3", "more", "columns", "3", "category"]
    assert data.notes[-1].split()[:2] == ["y", "label"]


def test_too_many_classes_with_digits_are_answered_with_advice_on_units(load):
    with pytest.raises(DataError, match="60 different values in 60 rows.*if they are quantities"):
        load(table(y=[f"size {i} or so" for i in range(ROWS)]))
    with pytest.raises(DataError, match="too many to be classes; --task classification"):
        load(table(y=["name" + "x" * i for i in range(ROWS)]))


@pytest.mark.parametrize(
    "cell, features",
    [
        (lambda i: "abcdefg"[i % 7], ["x", "z"]),
        (lambda i: ["Marburg", "Augsburg", "Novara"][i % 3], ["x", "z"]),
        (lambda i: f"{2001 + i % 9}-03-01", ["x", "z:year", "z:weekday", "z:days"]),
    ],
    ids=["names", "names like months", "dates"],
)
def test_a_sample_of_a_long_column_tells_texts_from_dates(load, monkeypatch, cell, features):
    monkeypatch.setattr("hpcai.data.table.guess._SAMPLED_CELLS", ROWS // 10)
    assert names(load(table(z=[*map(cell, range(ROWS))]))) == features


def test_a_long_column_has_dates_whether_the_day_or_the_month_comes_first(load, monkeypatch):
    monkeypatch.setattr("hpcai.data.table.guess._SAMPLED_CELLS", ROWS // 10)
    dates = [datetime.date(2024, 1 + i % 12, 13 + i % 16) for i in range(ROWS)]
    for form in ("%d/%m/%Y", "%m/%d/%Y"):
        data = load(table(when=[date.strftime(form) for date in dates]))
        assert "when:month" in names(data), form
        np.testing.assert_allclose(
            feature(data, "when:month"), [date.month for date in dates], atol=1e-3
        )


def test_an_unnamed_last_row_is_a_total_if_two_and_half_of_its_numbers_are_sums(tmp_path):
    numbers = np.random.default_rng(0).integers(1, 9, (ROWS, 6))
    for sums, width, is_total in [
        (1, 2, False),
        (2, 2, True),
        (2, 4, True),
        (2, 5, False),
        (3, 5, True),
        (3, 6, True),
    ]:
        last = [*numbers.sum(0)[:sums], *[4] * (width - sums)]
        cells = {f"c{i}": [*numbers[:, i], last[i]] for i in range(width - 1)}
        content = table(
            x=["ab"[i % 2] for i in range(ROWS + 1)], y=[*numbers[:, width - 1], last[-1]], **cells
        )
        (tmp_path / "t.csv").write_text(content)
        flags = ["--label-column", "y", "--task", "regression", "--epochs", "1"]
        data = load_local(parser.parse(["--data", str(tmp_path / "t.csv"), *flags]))
        assert len(data.x_train) + len(data.x_test) == (ROWS if is_total else ROWS + 1), (
            sums,
            width,
        )
