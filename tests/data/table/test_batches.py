"""Batches of numpy columns are encoded as the rows of a table are."""

import numpy as np
import pyarrow as pa
import pytest

from hpcai.data.options import DataOptions
from hpcai.data.table import apply, reader
from hpcai.errors import DataError

OPTIONS = DataOptions(impute="mean", missing=["-999"])


def batch():
    rng = np.random.default_rng(0)
    return {
        "size": np.r_[-999, np.nan, rng.normal(5, 3, 58)].astype(np.float32),
        "flag": rng.random(60) < 0.5,
        "count": np.array([None, 1, 5] * 20, object),
        "day": rng.integers(0, 9000, 60).astype("datetime64[D]"),
        "city": np.array(["Graz", "Oslo", None, "Lyon"] * 15, object),
        "home": np.array([{"rooms": 2}, None, {"rooms": 3}] * 20, object),
    }


def test_batches_get_the_encoding_and_the_bits_of_a_table():
    columns = batch()
    fitted = reader.fit_columns("rows", columns, OPTIONS)
    table = pa.table(columns).flatten()
    y = np.arange(60) % 2
    whole = reader.read_frames("rows", (table, y, table, y), OPTIONS)
    assert (
        fitted.encoding | {key: whole.encoding[key] for key in ("label", "rows")} == whole.encoding
    )
    assert (fitted.width,) == whole.shape
    encode = apply.feature_encoder(fitted.encoding)
    for rows in (slice(None), slice(1, 2), slice(2, 3), slice(0)):
        x, unseen = encode({name: column[rows] for name, column in reversed(columns.items())})
        np.testing.assert_array_equal(x, whole.x_train[rows], strict=True)
        assert not unseen
    with pytest.raises(DataError, match=r"'size', row 1: .*infinity"):
        encode(columns | {"size": np.full(60, np.inf)})
    with pytest.raises(DataError, match="no column 'flag'"):
        encode({"size": columns["size"]})


def test_bytes_are_left_out_and_unreadable_numbers_are_refused():
    columns = {
        "raw": np.array([b"\xff", b"a"] * 30, object),
        "stray": np.array([*range(59), "x"], object),
    }
    with pytest.raises(DataError, match="column 'stray': expected a number, got 'x'"):
        reader.fit_columns("rows", columns, DataOptions())
    fitted = reader.fit_columns("rows", columns, DataOptions(columns=[("stray", "ignore")]))
    assert fitted.width == 0
    assert [note.split()[0] for note in fitted.notes if "left out" in note] == ["raw", "stray"]
