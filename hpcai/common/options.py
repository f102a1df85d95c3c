"""How every command declares its options: as the fields of a frozen dataclass.

>>> from dataclasses import dataclass
>>> from hpcai.common.arguments import Parser, integer
>>> @dataclass(frozen=True, kw_only=True)
... class CountOptions:
...     file: str = positional("the file to read")
...     max_lines: int = option(10, "stop after N lines", integer(min=1))
>>> Parser("hpcai.count", None, CountOptions).parse(["a.txt", "--max-lines", "3"])
CountOptions(file='a.txt', max_lines=3)
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

Reader = Callable[[Any], Any]
"""Converts an option's value, or raises ValueError. Its docstring says what it accepts."""

REQUIRED: Any = dataclasses.MISSING
"""The default of an option that must be given."""


class OptionDeclaration(NamedTuple):
    """What a field says about its option, besides its name and default. See `option`."""

    text: str | Callable[[], str]
    reader: Reader | None
    group: str | None
    flags: Sequence[str]
    is_positional: bool
    settings: dict[str, Any]

    @property
    def help(self) -> str:
        """The text in --help."""
        return self.text() if callable(self.text) else self.text

    @property
    def metavar(self) -> str | None:
        """The name of the value in the help, as in --lr RATE."""
        return self.settings.get("metavar")


def option(
    default: Any,
    help: str | Callable[[], str],
    reader: Reader | None = None,
    *,
    group: str | None = None,
    flags: Sequence[str] = (),
    **settings: Any,
) -> Any:
    """Declare a dataclass field as an option. A field whose default is False is a switch.

    Args:
        default: the value if the option is not given, or REQUIRED.
        help: the text in --help. The default is appended, unless the text says "default". A
            function can list choices without importing them at every start.
        reader: converts and checks the value. Without one the value stays a string.
        group: the heading in --help.
        flags: the spellings, if they are not just the field's name, as in ("-b", "--begin").
        settings: further arguments of argparse's add_argument, such as metavar and choices.
    """
    declaration = OptionDeclaration(
        help, reader, group, flags, is_positional=False, settings=settings
    )
    return dataclasses.field(default=default, metadata={"option": declaration})


def positional(
    help: str, reader: Reader | None = None, *, default: Any = REQUIRED, **settings: Any
) -> Any:
    """Declare a dataclass field as a positional argument. The arguments are as for `option`."""
    declaration = OptionDeclaration(
        help, reader, group=None, flags=(), is_positional=True, settings=settings
    )
    return dataclasses.field(default=default, metadata={"option": declaration})


def declaration_of(field: dataclasses.Field[Any]) -> OptionDeclaration:
    """Return the declaration of a field that `option` or `positional` made."""
    return field.metadata["option"]


def flag(name: str) -> str:
    """Return the command-line flag of an option, such as --data-dir for data_dir."""
    return f"--{name.replace('_', '-')}"
