"""Readers keep the values of options whole."""

import pytest

from hpcai.errors import UsageError
from hpcai.train.options import parser, readers


def test_every_signal_is_read_in_each_spelling():
    for name in readers.known_signals():
        assert readers.signal_names(f"{name},SIG{name}, sig{name.lower()}") == (name,) * 3


def test_every_column_needs_a_known_kind_also_the_last():
    for end in ("", ",", ", "):
        assert readers.column_kinds(f"a=number,b=date:mdy{end}") == (
            ("a", "number"),
            ("b", "date:mdy"),
        )
    for wrong in ("b=numbr", "b=date:ymd", "b=", "b"):
        for value in (wrong, f"a=number,{wrong}"):
            with pytest.raises(UsageError, match="--columns: expected NAME=KIND pairs"):
                parser.parse(["--columns", value])
