"""--help has the common options, and --help-all has all options, with names for their values."""

import dataclasses
import re
import typing

import pytest

from hpcai.common.options import flag
from hpcai.train.options import parser
from hpcai.train.options.help import WIDTH, value_name
from hpcai.train.options.options import Options


def page(capsys, argument):
    assert parser.only_prints([argument])
    with pytest.raises(SystemExit) as ended:
        parser.parse([argument])
    assert ended.value.code == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("argument", ["-h", "--help"])
def test_help_has_twenty_options_on_a_screen_and_points_to_the_rest(capsys, argument):
    lines = page(capsys, argument).splitlines()
    entries = [line.split("  ")[1] for line in lines if line.startswith("  --")]
    assert len(entries) == 20
    assert {"--data NAME|PATH", "--epochs N", "--lr RATE", "--dry-run"} <= set(entries)
    assert len(lines) <= 45
    assert max(map(len, lines)) <= WIDTH
    assert "--help-all" in lines[-1]


def test_help_all_names_every_value(capsys):
    text = page(capsys, "--help-all")
    hints = typing.get_type_hints(Options)
    for field in dataclasses.fields(Options):
        name = value_name(field, parser.readers_of(Options)[field.name])
        assert re.search(rf"^  {flag(field.name)} \[?{re.escape(name)}", text, re.MULTILINE), (
            field.name
        )
        assert name != "N" or hints[field.name] in (int, int | None), (
            f"{field.name} needs metavar=NAME"
        )
    assert not re.search(r"\bX\b", text)
