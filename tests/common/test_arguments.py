"""The checks of the arguments of Python functions."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import pytest

from hpcai.common.arguments import Parser, integer, require, require_file
from hpcai.common.options import REQUIRED, option, positional
from hpcai.errors import UsageError


def test_a_number_in_a_string_is_no_number():
    require(epochs=(3, integer(min=1)), steps=(np.array(3), integer(min=1)))
    with pytest.raises(UsageError, match="epochs: expected an integer from 1, got '3'"):
        require(epochs=("3", integer(min=1)))


@dataclass(frozen=True, kw_only=True)
class Example:
    source: str = positional("what to read", default="here", nargs="?")
    output: str = option(REQUIRED, "where to write")
    max_lines: int = option(10, "at most 100 % of N", integer(min=1))
    quiet: bool = option(False, "print nothing", flags=["-q"])
    stop: Sequence[str] = option((), "may be repeated", action="append")


def test_a_dataclass_gets_the_values_given_and_its_defaults():
    parser = Parser("hpcai.example", None, Example)
    assert parser.parse(["--output", "o"]) == Example(output="o")
    words = ["s", "--output=o", "--max-lines", "3", "-q", "--stop", "a", "--stop", "b"]
    expected = Example(source="s", output="o", max_lines=3, quiet=True, stop=["a", "b"])
    assert parser.parse(words) == expected
    with pytest.raises(UsageError, match="required: --output"):
        parser.parse([])


def test_an_option_shows_its_default_and_refuses_a_bad_value():
    parser = Parser("hpcai.example", None, Example)
    assert "at most 100 % of N (default: 10)" in parser.format_help()
    with pytest.raises(UsageError, match="--max-lines: expected an integer from 1, got '0'"):
        parser.parse(["--output=o", "--max-lines", "0"])


def test_checking_an_output_keeps_a_link_to_a_file_that_is_yet_to_be_written(tmp_path):
    link = tmp_path / "latest.json"
    link.symlink_to("results.json")
    require_file(link)
    assert link.is_symlink()
    assert list(tmp_path.iterdir()) == [link]
