"""Fills in {task} and {OPTION} for each task of a sweep over a user's program.

A value is data. A line of bash gets it as a variable, whose content bash does not parse.
"""

from __future__ import annotations

import glob
import re
import shlex
from collections.abc import Callable, Mapping

from hpcai.common.torch_options import PLACEHOLDER
from hpcai.errors import UsageError
from hpcai.submit.request import BatchJob

Values = Mapping[str, str]
"""A task's values by their placeholders."""

_PLACEHOLDER = re.compile(r"(?<!\$)\{[^{}]*\}")  # ${NAME} is the shell's

_BEFORE_SCRIPT = re.compile(
    r"(?:^|[ /])(?:(?P<shell>(?:ba|da|k|z)?sh)|t?csh|python[\d.]*)"
    r"(?: [-+]\S+| pipefail)* -[a-z]*c[a-z]*(?: [-+]\S+| pipefail)*$"
)
"""The words of a command before one that is code, as in `bash -e -c`."""

_LEADING_ASSIGNMENTS = re.compile(r"(?:\s*(?:export )?\w+=[^\s;'(`\[]*;)*")

_PARSES_AGAIN = re.compile(
    r"""(?x)
    \(\( | \$\[ | \w\[ | \[\[.*\s-(?:eq|ne|lt|le|gt|ge)\s | \$\{\w+:[^-=+?]  # bash's arithmetic
    | (?<![\w.$-]) (?:
        (?:eval|let|declare|trap|ssh|pdsh|xargs|perl|awk)\s
        | (?:ba|da|k|z|t?c)?sh (?:\s+- | \s*(?:$|[;)<]))  # but not `bash FILE`
        | python[\d.]* (?:\s+-\w+)* \s+-c
    )
    """
)
"""What makes a line of bash take the content of a variable for code."""


def of_task(job: BatchJob, task: int) -> BatchJob:
    """Return a program's job with a task's values for {task} and {OPTION}.

    Raises: UsageError if a value would not stay text, or if the command line has a placeholder and
        the user has not said whose it is: braces may be the program's own templates.
    """
    values = {"{task}": str(task)}
    for flag in job.tasks[task]:
        name, _, value = flag.removeprefix("--").partition("=")
        values.setdefault(f"{{{name.replace('-', '_')}}}", value)
        values[f"{{{name}}}"] = value
    # {checkpoint} is filled in at each restart, even if a swept option has that name.
    if job.checkpoints:
        values.pop(PLACEHOLDER, None)

    arguments = list(job.arguments)
    for index, word in enumerate(job.arguments):
        if job.fills_command is False or _filled(word, values) == word:
            continue
        if job.fills_command is None:
            raise UsageError(
                f"all tasks of --sweep would get {word!r} as it is, and could overwrite each "
                "other's files; add --fill-command, or --no-fill-command if the program fills in "
                "the braces itself"
            )
        arguments[index] = _filled_word(word, " ".join(job.arguments[:index]), values)
    return job._replace(
        arguments=arguments,
        checkpoints=_filled(job.checkpoints, values, glob.escape),
        restart_args=[_filled(word, values) for word in job.restart_args],
        save_command=_filled_bash("--save-command", job.save_command, values),
    )


def _filled(text: str, values: Values, escape: Callable[[str], str] = str) -> str:
    """Replace the placeholders in one pass, so that a value that looks like one stays as it is."""
    return _PLACEHOLDER.sub(
        lambda match: escape(values[match[0]]) if match[0] in values else match[0], text
    )


def _filled_word(word: str, words_before: str, values: Values) -> str:
    """Fill in a word of the command line, which may be the script of an interpreter."""
    interpreter = _BEFORE_SCRIPT.search(words_before)
    if interpreter and interpreter["shell"]:
        return _filled_bash("--fill-command", word, values)
    if interpreter and _filled(word, values, shlex.quote) != _filled(word, values):
        raise UsageError(
            f"--fill-command: a value of --sweep would become code in {word!r}; let that script "
            "read the value from its arguments"
        )
    return _filled(word, values)


def _filled_bash(option: str, line: str, values: Values) -> str:
    """Fill in a line of bash. Raises: UsageError where even a variable would not stay text.

    A value such as 0.1 has no special character, and stands in the line itself.

    >>> print(_filled_bash("", "touch {lr}/{case}", {"{lr}": "0.1", "{case}": "a b"}))
    hpcai_value1='a b'; touch 0.1/${hpcai_value1+"$hpcai_value1"}
    """
    # From there on, the user's own variable holds the value.
    rest = _LEADING_ASSIGNMENTS.sub("", line, count=1)
    assignments = ""
    replacements = dict(values)
    for number, (placeholder, value) in enumerate(values.items()):
        if shlex.quote(value) == value or placeholder not in line:
            continue
        if placeholder in rest and (_PARSES_AGAIN.search(rest) or _is_literal(placeholder, rest)):
            raise UsageError(
                f"{option}: {value!r} cannot stand for {placeholder} in single quotes, nor in a "
                f"line with arithmetic or another interpreter; begin the line with `export "
                f'value={placeholder};` and write "$value" where it is used'
            )
        variable = f"hpcai_value{number}"
        assignments += f"{variable}={shlex.quote(value)}; "
        # This form is one word both inside and outside of double quotes.
        replacements[placeholder] = f'${{{variable}+"${variable}"}}'
    return assignments + _filled(line, replacements)


def _is_literal(placeholder: str, line: str) -> bool:
    """Return whether a placeholder stands in single quotes, where bash expands no variable."""
    # The first two alternatives skip apostrophes that open nothing.
    single_quoted = re.findall(r"""\\.|"[^"{]*"|('[^']*')""", line)
    return any(placeholder in text for text in single_quoted)
