"""An empty value, as from a shell variable that is not set, switches no check of a registry off."""

import dataclasses

import pytest

from hpcai.common.options import declaration_of, flag
from hpcai.errors import UsageError
from hpcai.tools.registry import changes, commands, verifying
from hpcai.tools.registry.cli import COLLECTIVE_COMMANDS
from hpcai.tools.registry.folder import Registry
from tests.support.registry.checkpoints import checkpoint

COMMANDS = commands.ROOT_COMMANDS | COLLECTIVE_COMMANDS


def spellings(command):
    """Return the names of a command's positional arguments, and the flags of its options."""
    return [
        field.name if declaration_of(field).is_positional else flag(field.name)
        for field in dataclasses.fields(COMMANDS[command].options)
    ]


VALUES = [
    (name, option)
    for name in COMMANDS
    for option in spellings(name)
    if option not in ("--json", "--folder")
]
HARMLESS = [("list", "name"), ("reproduce", "--run-dir")]


def parse(*words):
    return commands.parser(COMMANDS, "").parse_command(["--folder", "models", *words])


@pytest.mark.parametrize("name, option", VALUES)
def test_an_empty_value_is_refused(name, option):
    positionals = [other for other in spellings(name) if not other.startswith("--")]
    words = [name, *("" if other == option else "verify" for other in positionals)]
    if option.startswith("--"):
        words += [option, ""]
    if (name, option) in HARMLESS:
        parse(*words)
    else:
        with pytest.raises(UsageError, match="expected an? .*, got ''"):
            parse(*words)


def test_an_empty_identity_before_the_command_is_refused():
    with pytest.raises(UsageError, match="--identity: expected a value"):
        parse("--identity", "", "list")


def test_functions_do_not_pass_over_an_empty_key_or_head(tmp_path):
    changes.register(registry := Registry(tmp_path / "models"), "ash", checkpoint(tmp_path / "run"))
    with pytest.raises(UsageError, match="key: expected a file, got ''"):
        verifying.verified(registry, "ash", "")
    assert verifying.verified(registry, "ash")[0] == verifying.verified(registry, "ash", None)[0]
    with pytest.raises(UsageError, match="NUMBER:HASH.*got ''"):
        verifying.verify(registry, "")
