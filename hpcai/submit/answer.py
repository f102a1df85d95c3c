"""How Python answers job.sh: lines of a verb, a name and a value, which bash never evaluates.

job.sh's `ask` skips all other lines, such as the banner of a site's wrapper around Python.

Values include paths and the user's own words. If bash evaluated the answer, a checkpoint's name
could run a command.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from typing import Literal, NamedTuple


class AnswerLine(NamedTuple):
    """A line for the log, a variable of the script or of the ranks, or a word for an array."""

    verb: Literal["say", "set", "export", "unset", "add"]
    name: str
    value: str = ""


def read_facts(options: Iterable[str]) -> dict[str, str]:
    """Return the variables that `ask` has passed with its question.

    >>> read_facts(["--job-file=lr=1/.slurm-7", "--code="])
    {'job_file': 'lr=1/.slurm-7', 'code': ''}
    """
    pairs = (option.removeprefix("--").split("=", 1) for option in options)
    return {name.replace("-", "_"): value for name, value in pairs}


def say(text: str) -> AnswerLine:
    """Return a line for the job's log."""
    # The name must not be empty: bash's `read` takes two tabs for one, and would lose the text.
    return AnswerLine("say", "-", text)


def assign(**values: object) -> list[AnswerLine]:
    """Return the lines that set variables of the script."""
    return [AnswerLine("set", name, str(value)) for name, value in values.items()]


def add(array: str, words: Iterable[str]) -> list[AnswerLine]:
    """Return the lines that append words to one of the arrays launch, device and words.

    job.sh accepts only these three names: the launcher's command, the flags of the device, and the
    words for the next launch or submission.
    """
    return [AnswerLine("add", array, word) for word in words]


def send(lines: Iterable[AnswerLine]) -> None:
    """Print the lines, with each value escaped for printf's %b.

    A tab or a line break in a value would split the answer. Escaping all but printable ASCII also
    carries file names that are not valid UTF-8.
    """
    for verb, name, value in lines:
        # A backslash is escaped too, or %b would read the \n of a value as a line break.
        text = "".join(
            chr(byte) if 32 <= byte < 127 and byte != ord("\\") else f"\\x{byte:02x}"
            for byte in os.fsencode(value)
        )
        sys.stdout.write(f"hpcai-{verb}\t{name}\t{text}\n")
