"""A time with a zone is one instant, in every spelling and from every source."""

import datetime

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest

import hpcai
from hpcai.comm import threads
from hpcai.data import sources
from hpcai.data.table import apply, cells, columns, csv_text
from hpcai.errors import DataError

HOURS = np.arange(48)
START = datetime.datetime(2024, 3, 30, tzinfo=datetime.UTC)  # Berlin's clocks change on the 31st
TIMES = [START + datetime.timedelta(hours=int(hour)) for hour in HOURS]
IN_UTC = [time.isoformat() for time in TIMES]
NAIVE = [text.removesuffix("+00:00") for text in IN_UTC]
IN_BERLIN = pa.array(TIMES, pa.timestamp("us", "Europe/Berlin"))
TOKYO = datetime.timezone(datetime.timedelta(hours=9))


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr(csv_text, "BLOCK_BYTES", 300)
    monkeypatch.setattr(columns, "HEAD_ROWS", 10)

    def loaded(times, **options):
        rows = (f"{time},{i * i % 7},{i / 8}\n" for i, time in enumerate(times))
        (tmp_path / "t.csv").write_text("when,x,y\n" + "".join(rows))
        return sources.load(f"csv:{tmp_path}/t.csv", **options)

    return loaded


def hour_of(encoding, time):
    """The hour that a server's model gets; a DataFrame must give the same."""
    position = [column["name"] for column in encoding["columns"]].index("when:hour")
    rows, _ = apply.request_rows(encoding, {"when": np.array([time], object), "x": np.ones(1)})
    chunk = apply.frame_chunk("x", pa.table({"when": [time], "x": [1]}), encoding)
    column = encoding["columns"][position]
    scaled = chunk.take([0])[0][0, position]
    hour = rows[0, position]
    assert scaled * column["deviation"] + column["mean"] == pytest.approx(hour, abs=1e-4)
    return hour


def without_zones(encoding):
    def stripped(column):
        return {key: value for key, value in column.items() if key != "zone"}

    return encoding | {"columns": [*map(stripped, encoding["columns"])]}


@pytest.mark.promise
def test_all_spellings_of_an_instant_give_one_hour(load):
    encoding = load(IN_UTC).encoding
    spellings = ["06:00Z", "15:00:00+09:00", "15:00+0900", "15:00+09", "05:30-00:30", "07:00 CET"]
    times = [f"2024-03-30T{spelling}" for spelling in spellings]
    times += [
        "2024-03-29 11:00 PM PDT",
        TIMES[6].astimezone(TOKYO),
        str(int(TIMES[6].timestamp() * 1000)),
    ]
    assert [hour_of(encoding, time) for time in times] == [6] * len(times)


@pytest.mark.parametrize("form", ["%F %T%z", "%F %T %Z"])
def test_offsets_may_change_within_a_column(load, form):
    data = load([time.strftime(form) for time in IN_BERLIN.to_pylist()])
    np.testing.assert_array_equal(data.x_train, load(IN_UTC).x_train)


@pytest.mark.parametrize(
    ("trained", "given", "expected"),
    [
        (IN_UTC, NAIVE[0], "with an offset"),
        (IN_UTC, TIMES[0].replace(tzinfo=None), "with an offset"),
        (IN_UTC, f"{NAIVE[0]} CST", "with an offset"),
        (NAIVE, IN_UTC[0], "without a zone"),
        (NAIVE, TIMES[0], "without a zone"),
        ([f"{text} IST" for text in NAIVE], IN_UTC[0], "in IST"),
    ],
)
def test_times_that_cannot_be_compared_are_refused(load, trained, given, expected):
    encoding = load(trained).encoding
    assert hour_of(encoding, trained[6]) == 6
    with pytest.raises(DataError, match=f"expected a time {expected}"):
        hour_of(encoding, given)
    with pytest.raises(DataError, match=f"line 50, column 'when': expected a time {expected}"):
        load([*trained, given])
    with pytest.raises(DataError, match=f"expected a time {expected}"):
        load([given] * 10, like=encoding)


def test_a_time_without_a_zone_is_not_taken_for_utc_beside_others():
    mixed = cells.from_objects([TIMES[0], TIMES[1].replace(tzinfo=None), None])
    assert cells.dates(mixed, cells.Notation(zone="UTC")).invalid.tolist() == [False, True, False]


def test_an_encoding_without_a_zone_reads_times_as_they_are_written(load):
    local = IN_BERLIN.to_pylist()
    on_the_wall = load([time.replace(tzinfo=None) for time in local])
    stored = without_zones(on_the_wall.encoding)
    resumed = load(local, like=stored)
    np.testing.assert_array_equal(resumed.x_train, on_the_wall.x_train)
    assert resumed.encoding == stored
    assert hour_of(stored, local[6]) == hour_of(stored, str(local[6])) == 7


def test_the_latest_rows_are_the_latest_instants(load):
    times = [time.astimezone(TOKYO) if i < 38 else time for i, time in enumerate(TIMES)]
    options = {"time": "when", "ignore": ["when"]}
    np.testing.assert_array_equal(load(times, **options).y_test, load(IN_UTC, **options).y_test)


def test_streamed_files_keep_their_zones(tmp_path):
    def folder(name, times):
        (tmp_path / name).mkdir()
        rows = pa.table({"when": times, "label": np.sin(HOURS)})
        pyarrow.parquet.write_table(rows, tmp_path / name / "rows.parquet")
        return f"data-files:{tmp_path / name}"

    options = {"steps": 1, "batch": 8, "run_dir": tmp_path / "run", "comm": threads.alone()}
    trained = hpcai.fit("mlp", folder("berlin", IN_BERLIN), **options)
    in_tokyo = folder("tokyo", IN_BERLIN.cast(pa.timestamp("us", "+09:00")))
    predicted = hpcai.predictions(trained.checkpoint, in_tokyo).columns["prediction"]
    np.testing.assert_allclose(predicted, trained.predict({"when": IN_UTC}).ravel(), atol=1e-6)
    with pytest.raises(DataError, match="expected a time with an offset"):
        hpcai.predictions(trained.checkpoint, folder("naive", IN_BERLIN.cast(pa.timestamp("us"))))
