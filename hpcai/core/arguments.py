"""Parts that all commands' parsers share: one-line errors, readers of bounded numbers, and a check
of output files.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from hpcai.core.commands import as_typed
from hpcai.core.text import did_you_mean, short_repr
from hpcai.errors import UsageError

LONGEST_MESSAGE = 1000

ENCRYPT = "--encrypt"
"""The flag that comm/command.py reads on every rank, before the ranks connect."""

Reader = Callable[[Any], Any]

MAX_INTEGER = 2**53
"""The default upper bound of integers, as in JSON."""

_INTEGER = re.compile(r"-?(0|[1-9][0-9]{0,30})")
_NUMBER = re.compile(r"[-+]?([0-9]{1,400}(\.[0-9]{0,400})?|\.[0-9]{1,400})([eE][-+]?[0-9]{1,5})?")


class _Ignored(argparse.Action):
    def __call__(self, *arguments: Any, **options: Any) -> None:
        """Store nothing."""


class Parser(argparse.ArgumentParser):
    """An argparse parser that raises UsageError for an unknown option or a wrong value, instead of
    ending the program.
    """

    def __init__(self, prog: str, description: str | None):
        super().__init__(
            prog=as_typed(prog),
            description=description,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )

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
        options, unknown = self.parse_known_args(args, namespace)
        if unknown:
            is_option = unknown[0].startswith("-") or "=" in unknown[0]
            self.error(
                "unrecognized arguments: "
                f"{shown_all(unknown)}{self.suggest_option(unknown[0]) if is_option else ''}"
            )
        return options

    def suggest_option(self, argument: str) -> str:
        """Return a suggestion of the option that an unknown argument may mean, to be appended to an
        error message.
        """
        names = [
            flag.removeprefix("--") for flag in self._option_string_actions if flag.startswith("--")
        ]
        names = [
            name
            for name in names
            if self._option_string_actions[f"--{name}"].help != argparse.SUPPRESS
        ]
        return did_you_mean(argument.lstrip("-").partition("=")[0], names).replace("(is ", "(is --")

    def error(self, message: str) -> NoReturn:
        """Raise argparse's error message as a UsageError of one line."""
        raise usage_error(self.prog, message)


def local_path(text: str) -> str:
    """Return the path with ~ expanded.

    Shells do not expand it in --output=~/x, in files or in variables.
    """
    return os.path.expanduser(text)


def nonempty(value: Any) -> str:
    """a value (if a shell variable gives it, set the variable)"""
    if not value:  # it would count as an option that was left out, which may switch a check off
        raise ValueError
    return str(value)


def with_description(description: str, read: Reader) -> Reader:
    """Set a reader's docstring, which error messages quote as the expected value, and return the
    reader.
    """
    read.__doc__ = description
    return read


def integer(min: int = 0, max: int = MAX_INTEGER) -> Reader:
    """Return a reader of an integer within bounds, both included.

    >>> integer(min=1)("128")
    128
    """
    upto = "" if max == MAX_INTEGER else f" to {max:,}"

    def read(value: Any) -> int:
        text = (
            value.strip(" ") if isinstance(value, str) else str(value) if type(value) is int else ""
        )
        if not _INTEGER.fullmatch(text) or not min <= int(text) <= max:
            raise ValueError
        return int(text)

    return with_description(f"an integer from {min}{upto}", read)


def number(
    min: float = -math.inf,
    max: float = math.inf,
    above: float = -math.inf,
    below: float = math.inf,
    what: str = "a number",
) -> Reader:
    """Return a reader of a finite number within bounds: from `min` to `max`, greater than `above`,
    less than `below`.
    """
    bounds = ((min, "from"), (above, "above"), (max, "to"), (below, "below"))
    bounds_text = " ".join(f"{word} {bound:g}" for bound, word in bounds if math.isfinite(bound))

    def read(value: Any) -> float:
        text = (
            value.strip(" ")
            if isinstance(value, str)
            else repr(value)
            if type(value) in (int, float)
            else ""
        )
        parsed = float(text) if _NUMBER.fullmatch(text) else math.nan
        if not (min <= parsed <= max and above < parsed < below):
            # never true of NaN, nor of an infinity
            raise ValueError
        return parsed

    return with_description(f"{what} {bounds_text}".strip(), read)


def one_of(*choices: Any) -> Reader:
    """Return a reader of one of these values."""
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
            read(value.item() if getattr(value, "shape", None) == () else value)
        except ValueError:
            raise UsageError(f"{name}: expected {read.__doc__}, got {short_repr(value)}") from None


def integer_argument(min: int, max: int) -> Callable[[str], int]:
    """Return an argparse type for an integer from `min` to `max`."""
    return argument(integer(min, max))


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
    printable = "".join(character if character.isprintable() else " " for character in message)
    return UsageError(
        f"{' '.join(printable.split())[:LONGEST_MESSAGE]} ({as_typed(prog)} {help_flag} lists the "
        "options)"
    )


def shown_all(words: Sequence[str]) -> str:
    """Return command-line arguments as one shortened text."""
    text = " ".join(words)
    return text if len(text) <= LONGEST_MESSAGE // 2 else f"{text[: LONGEST_MESSAGE // 2]}..."


def require_file(path: Path) -> None:
    """Raise UsageError if the file cannot be opened for writing.

    The check changes no file and leaves nothing behind.
    """
    if path.exists() and not (path.is_file() or path.samefile(os.devnull)):
        raise UsageError(
            f"{path} is {'a folder' if path.is_dir() else 'not a regular file'}, but must be a "
            "file to write; give another path"
        )
    new_folders = [folder for folder in path.parents if not folder.exists()]
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        fresh = not path.exists()
        path.open("ab").close()
        if fresh:
            path.unlink()
        with contextlib.suppress(OSError):  # another run may have written into them
            for folder in new_folders:
                folder.rmdir()
    except OSError as error:
        raise UsageError(
            f"{path} cannot be written to: {error.strerror}; give another path"
        ) from None
