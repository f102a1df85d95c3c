"""Parts that the parsers of all commands share: messages of one line, numbers within bounds, files that can be written."""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from hpcai.core.text import did_you_mean, short_repr
from hpcai.errors import UsageError

LONGEST_MESSAGE = 1000

Reader = Callable[[Any], Any]

MAX_INTEGER = 2**53
"""The default upper bound of whole numbers, as in JSON."""

_WHOLE = re.compile(r"-?(0|[1-9][0-9]{0,30})")
_NUMBER = re.compile(r"[-+]?([0-9]{1,400}(\.[0-9]{0,400})?|\.[0-9]{1,400})([eE][-+]?[0-9]{1,5})?")


class Parser(argparse.ArgumentParser):
    """An argparse parser that raises UsageError for an unknown option or a wrong value, instead of ending the program."""

    def __init__(self, prog: str, description: str | None):
        super().__init__(
            prog=prog, description=description, formatter_class=argparse.RawDescriptionHelpFormatter, allow_abbrev=False
        )

    def parse_args(self, args=None, namespace=None):
        """Return the values of options. The error for unknown options suggests a name for the first one."""
        found, others = self.parse_known_args(args, namespace)
        if others:
            is_option = others[0].startswith("-") or "=" in others[0]
            self.error(f"unrecognized arguments: {shown_all(others)}{self.meant(others[0]) if is_option else ''}")
        return found

    def meant(self, argument: str) -> str:
        """Return a suggestion of the option that an unknown argument may mean, to be appended to an error message."""
        names = [flag.removeprefix("--") for flag in self._option_string_actions if flag.startswith("--")]
        names = [name for name in names if self._option_string_actions[f"--{name}"].help != argparse.SUPPRESS]
        return did_you_mean(argument.lstrip("-").partition("=")[0], names).replace("(is ", "(is --")

    def error(self, message: str) -> NoReturn:
        """Raise argparse's error message as a UsageError of one line."""
        raise usage_error(self.prog, message)


def local_path(text: str) -> str:
    """Return the path with the home folder for ~, which shells leave in --output=~/x, and files and variables always have."""
    return os.path.expanduser(text)


def with_description(wanted: str, read: Reader) -> Reader:
    """Return the reader with this docstring."""
    read.__doc__ = wanted
    return read


def whole(least: int = 0, most: int = MAX_INTEGER) -> Reader:
    """Return a reader of a whole number within bounds, both included.

    >>> whole(1)("128")
    128
    """
    upto = "" if most == MAX_INTEGER else f" to {most:,}"

    def read(value: Any) -> int:
        text = value.strip(" ") if isinstance(value, str) else str(value) if type(value) is int else ""
        if not _WHOLE.fullmatch(text) or not least <= int(text) <= most:
            raise ValueError
        return int(text)

    return with_description(f"a whole number from {least}{upto}", read)


def number(
    least: float = -math.inf, most: float = math.inf, above: float = -math.inf, below: float = math.inf, what: str = "a number"
) -> Reader:
    """Return a reader of a finite number within bounds: from `least` to `most`, greater than `above`, less than `below`."""
    bounds = ((least, "from"), (above, "above"), (most, "to"), (below, "below"))
    said = " ".join(f"{word} {bound:g}" for bound, word in bounds if math.isfinite(bound))

    def read(value: Any) -> float:
        text = value.strip(" ") if isinstance(value, str) else repr(value) if type(value) in (int, float) else ""
        found = float(text) if _NUMBER.fullmatch(text) else math.nan
        if not (least <= found <= most and above < found < below):  # never true of NaN, nor of an infinity
            raise ValueError
        return found

    return with_description(f"{what} {said}".strip(), read)


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return an argparse type for a whole number from `least` to `most`."""
    return argument(whole(least, most))


def argument(reader: Reader) -> Reader:
    """Return an argparse type whose message for a wrong value says what the reader accepts."""

    def read(text: str) -> Any:
        try:
            return reader(text)
        except ValueError:
            raise argparse.ArgumentTypeError(f"wants {reader.__doc__}, got {short_repr(text)}") from None

    return read


def usage_error(prog: str, message: str) -> UsageError:
    """Return a UsageError whose message is one printable line."""
    said = "".join(one if one.isprintable() else " " for one in message)
    return UsageError(f"{' '.join(said.split())[:LONGEST_MESSAGE]} (python -m {prog} --help lists the options)")


def shown_all(words: Sequence[str]) -> str:
    """Return the values as they were given, shortened."""
    said = " ".join(words)
    return said if len(said) <= LONGEST_MESSAGE // 2 else f"{said[: LONGEST_MESSAGE // 2]}..."


def require_file(path: Path) -> None:
    """Raise UsageError if the file cannot be opened for writing. What exists is unchanged, and nothing is left."""
    if path.exists() and not (path.is_file() or path.samefile(os.devnull)):
        raise UsageError(
            f"{path} is {'a folder' if path.is_dir() else 'not a regular file'}, but must be a file to write; give another path"
        )
    made = [folder for folder in path.parents if not folder.exists()]
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        fresh = not path.exists()
        path.open("ab").close()
        if fresh:
            path.unlink()
        with contextlib.suppress(OSError):  # another run may have written into them
            for folder in made:
                folder.rmdir()
    except OSError as error:
        raise UsageError(f"{path} cannot be written to: {error.strerror}; give another path") from None
