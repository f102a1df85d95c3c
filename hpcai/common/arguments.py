"""The parser of all commands, readers of their values, and a check of output files."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import math
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Generic, NoReturn, TypeVar

from hpcai.common import urls
from hpcai.common.commands import as_typed
from hpcai.common.options import REQUIRED, Reader, declaration_of, flag
from hpcai.common.text import did_you_mean, short_repr
from hpcai.errors import UsageError

LONGEST_MESSAGE = 1000

ENCRYPT = "--encrypt"
"""The flag that comm/jobs/command.py reads on every rank, before the ranks connect."""

T = TypeVar("T")

MAX_INTEGER = 2**53
"""The default upper bound of integers, as in JSON."""

_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,30})")
_NUMBER = re.compile(r"[-+]?([0-9]{1,400}(\.[0-9]{0,400})?|\.[0-9]{1,400})([eE][-+]?[0-9]{1,5})?")


class _Ignored(argparse.Action):
    def __call__(self, *arguments: Any, **options: Any) -> None:
        """Store nothing."""


class Parser(argparse.ArgumentParser, Generic[T]):
    """An argparse parser for a dataclass of options. It raises UsageError instead of exiting.

    Args:
        prog: the command's module, such as hpcai.predict.
        description: the text at the top of --help.
        options_class: a dataclass whose fields are declared as common/options.py shows.
    """

    def __init__(
        self, prog: str, description: str | None = None, options_class: type[T] | None = None
    ):
        super().__init__(
            prog=as_typed(prog),
            description=description,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        self._options_class: Any = options_class
        self._fields = (
            dataclasses.fields(options_class) if dataclasses.is_dataclass(options_class) else ()
        )
        self._groups: dict[str | None, Any] = {None: self}
        self._commands: dict[str, Parser[Any]] = {}
        self._subparsers_action: Any = None
        for field in self._fields:
            self.add_option(field.name, field)

    def add_option(self, name: str, field: dataclasses.Field[Any]) -> None:
        """Add what `option` or `positional` has declared."""
        declaration = declaration_of(field)
        settings: dict[str, Any] = {"help": _help_text(declaration.help, field.default)}
        if declaration.reader is not None:
            settings["type"] = argument(declaration.reader)
        if field.default is False:
            settings["action"] = "store_true"
        settings |= declaration.settings
        if declaration.is_positional:
            self.add_argument(name, **settings)
            return

        if declaration.group not in self._groups:
            self._groups[declaration.group] = self.add_argument_group(declaration.group)
        settings |= {"dest": name, "default": argparse.SUPPRESS}  # the dataclass has the default
        flags = declaration.flags or [flag(name)]
        is_required = field.default is REQUIRED
        self._groups[declaration.group].add_argument(*flags, required=is_required, **settings)

    def add_command(
        self, name: str, summary: str, options_class: type[Any], metavar: str = "COMMAND"
    ) -> Parser[Any]:
        """Add a subcommand with its own options, and return its parser."""
        if self._subparsers_action is None:
            self._subparsers_action = self.add_subparsers(
                dest="command", required=True, metavar=metavar, parser_class=_Subparser
            )
        description = f"{summary[0].upper()}{summary[1:]}."
        self._commands[name] = self._subparsers_action.add_parser(
            name, help=summary, description=description, options_class=options_class
        )
        return self._commands[name]

    def parse(self, arguments: Sequence[str] | None) -> T:
        """Return the options of a command line; None stands for sys.argv. Raises: UsageError."""
        return self.to_options(self.parse_args(arguments))

    def parse_command(self, arguments: Sequence[str] | None) -> tuple[str, Any]:
        """Return the name and the options of a command line's subcommand. Raises: UsageError."""
        parsed = self.parse_args(arguments)
        return parsed.command, self._commands[parsed.command].to_options(parsed)

    def to_options(self, parsed: argparse.Namespace) -> T:
        """Return argparse's result as the dataclass, with defaults for what was not given."""
        names = [field.name for field in self._fields]
        given = {name: value for name, value in vars(parsed).items() if value is not None}
        return self._options_class(**{name: given[name] for name in names if name in given})

    def add_encrypt(self) -> None:
        """Accept and describe --encrypt, for a command that `run_main` starts.

        The flag leaves no value among the options.
        """
        text = (
            "send all messages between ranks over TLS 1.3, with the key in $HPCAI_JOB_KEY_FILE "
            "(~/.config/hpcai/job.key)"
        )
        self.add_argument(ENCRYPT, action=_Ignored, nargs=0, default=argparse.SUPPRESS, help=text)

    def parse_args(self, args=None, namespace=None):
        """Return the values of options.

        The error for unknown options suggests a name for the first one.
        """
        for word in sys.argv[1:] if args is None else args:
            # Only up to a space, since a prompt may mention any URL.
            if "://" in word.partition(" ")[0]:
                urls.require_no_secret("the command line", word)
        options, unknown = self.parse_known_args(args, namespace)
        if unknown:
            is_option = unknown[0].startswith("-") or "=" in unknown[0]
            hint = self.suggest_option(unknown[0]) if is_option else ""
            self.error(f"unrecognized arguments: {shown_all(unknown)}{hint}")
        return options

    def suggest_option(self, argument: str) -> str:
        """Return the end of an error message that names the option closest to an unknown one."""
        visible_names = [
            spelling.removeprefix("--")
            for spelling, action in self._option_string_actions.items()
            if spelling.startswith("--") and action.help != argparse.SUPPRESS
        ]
        name = argument.lstrip("-").partition("=")[0]
        return did_you_mean(name, visible_names).replace("(is ", "(is --")

    def error(self, message: str) -> NoReturn:
        """Raise argparse's error message as a UsageError of one line."""
        raise usage_error(self.prog, message)


class _Subparser(Parser[Any]):
    """The parser of a subcommand. It ignores the further arguments that argparse may pass."""

    def __init__(self, prog: str, description: str, options_class: type, **_: Any):
        super().__init__(prog, description, options_class)


def _help_text(text: str, default: Any) -> str:
    """Return an option's help with its default, escaped for argparse."""
    if text == argparse.SUPPRESS:
        return text
    has_default = default is not False and default not in (REQUIRED, None, "", ())
    if has_default and "default" not in text:
        text += f" (default: {default})"
    return text.replace("%", "%%")


def split_at_dashes(arguments: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the arguments before the first "--", and those after it."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    return list(arguments[:end]), list(arguments[end + 1 :])


def local_path(text: str) -> str:
    """Return the path with ~ expanded.

    Shells do not expand it in --output=~/x, in files or in variables.
    """
    return os.path.expanduser(text)


def local_file(text: str) -> Path:
    """Return `local_path` as a Path."""
    return Path(local_path(text))


def nonempty(value: Any) -> str:
    # A reader: it returns the value as text. Error messages quote its docstring after "expected".
    """a value (if a shell variable gives it, set the variable)"""
    if not value:  # it would count as an option that was left out, which may switch a check off
        raise ValueError
    return str(value)


def with_description(description: str, read: Reader) -> Reader:
    """Set the reader's docstring, which errors quote as the expected value, and return it."""
    read.__doc__ = description
    return read


def integer(min: int = 0, max: int = MAX_INTEGER) -> Reader:
    """Return a reader of an integer within bounds, both included.

    >>> integer(min=1)("128")
    128
    """
    upto = "" if max == MAX_INTEGER else f" to {max:,}"

    def read(value: Any) -> int:
        text = _as_text(value, (int,))
        if not _INTEGER.fullmatch(text) or not min <= int(text) <= max:
            raise ValueError
        return int(text)

    return with_description(f"an integer from {min}{upto}", read)


def _as_text(value: Any, number_types: tuple[type, ...]) -> str:
    """Return a string without surrounding spaces, or the digits of a number of these types."""
    if isinstance(value, str):
        return value.strip(" ")
    return repr(value) if isinstance(value, number_types) else ""


def number(
    min: float = -math.inf,
    max: float = math.inf,
    above: float = -math.inf,
    below: float = math.inf,
    what: str = "a number",
) -> Reader:
    """Return a reader of a finite number. `min` and `max` are included, `above` and `below` not."""
    bounds = ((min, "from"), (above, "above"), (max, "to"), (below, "below"))
    bounds_text = " ".join(f"{word} {bound:g}" for bound, word in bounds if math.isfinite(bound))

    def read(value: Any) -> float:
        text = _as_text(value, (int, float))
        parsed = float(text) if _NUMBER.fullmatch(text) else math.nan
        if not (min <= parsed <= max and above < parsed < below):  # NaN and infinities fail too
            raise ValueError
        return parsed

    return with_description(f"{what} {bounds_text}".strip(), read)


def one_of(*choices: Any) -> Reader:
    """Return a reader of one of these values."""
    # It serves as a check: `index` raises ValueError for other values, and returns a position.
    return with_description(" or ".join(map(repr, choices)), lambda value: choices.index(value))


def require(**arguments: tuple[Any, Reader]) -> None:
    """Check the arguments of a Python function, each with its reader.

    Raises: UsageError, also for a number in a string.

    >>> require(epochs=(0, integer(min=1)))
    Traceback (most recent call last):
    hpcai.errors.UsageError: epochs: expected an integer from 1, got 0
    """
    for name, (value, read) in arguments.items():
        try:
            if isinstance(value, str) and _NUMBER.fullmatch(value.strip(" ")):
                raise ValueError
            # Called only for its ValueError. numpy's scalars become Python's.
            read(value.item() if getattr(value, "shape", None) == () else value)
        except ValueError:
            raise UsageError(f"{name}: expected {read.__doc__}, got {short_repr(value)}") from None


def argument(reader: Reader) -> Reader:
    """Return an argparse type whose message for a wrong value says what the reader accepts."""

    def read(text: str) -> Any:
        try:
            return reader(text)
        except ValueError:
            raise argparse.ArgumentTypeError(
                f"expected {reader.__doc__}, got {short_repr(text)}"
            ) from None

    return read


def usage_error(prog: str, message: str, help_flag: str = "--help") -> UsageError:
    """Return a UsageError whose message is one printable line.

    help_flag: the flag that lists all options.
    """
    message = urls.without_secrets(message)
    printable = "".join(character if character.isprintable() else " " for character in message)
    line = " ".join(printable.split())[:LONGEST_MESSAGE]
    return UsageError(f"{line} ({as_typed(prog)} {help_flag} lists the options)")


def shown_all(words: Sequence[str]) -> str:
    """Return command-line arguments as one shortened text."""
    text = " ".join(words)
    return text if len(text) <= LONGEST_MESSAGE // 2 else f"{text[: LONGEST_MESSAGE // 2]}..."


def require_file(path: Path) -> None:
    """Raise UsageError if the file cannot be opened for writing.

    The check changes no file and leaves nothing behind.
    """
    if path.exists() and not (path.is_file() or path.samefile(os.devnull)):
        kind = "a folder" if path.is_dir() else "not a regular file"
        raise UsageError(f"{path} is {kind}, but must be a file to write; give another path")
    new_folders = [folder for folder in path.parents if not folder.exists()]
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        is_new = not path.exists()
        path.open("ab").close()  # appending tests the permission without changing the content
        if is_new:
            path.resolve().unlink()  # through a link, `open` has created the link's target
        with contextlib.suppress(OSError):  # another run may have written into them
            for folder in new_folders:
                folder.rmdir()
    except OSError as error:
        raise UsageError(
            f"{path} cannot be written to: {error.strerror}; give another path"
        ) from None
