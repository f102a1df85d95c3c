"""Fills in {task} and {OPTION} for each task of a sweep over a user's program.

A value is data. A *plain* one, such as 0.1, has no character that is special to bash, and may stand
anywhere. Any other reaches bash as a variable. Even that becomes code in `eval`, arithmetic or a
second shell, so only simple lines may have it.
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

_ARGUMENTS = r"(?:[^;&|()`\[$]|\$\w|\$\{\w+\}|>&\d)*"
"""Words and redirections, without pipes, further commands and arithmetic."""

_FILE_COMMAND = (
    rf"(?:touch|echo|printf|cat|cd|cp|mv|ln|rm|mkdir|dirname|basename|kill) {_ARGUMENTS}"
)

_ASSIGNMENT = r'(?:export )?\w+=[\w"/.{}$-]*\s*'

_PLAIN = r"(?:[\w./{}=:,@%+-]|\$\w)"

_TAKES_CODE = r"\b(?:eval|let|declare|trap|ssh|pdsh|watch|awk|sed)\b| -\w*[ce]\b"

_PROGRAM_CALL = rf'(?!.*(?:{_TAKES_CODE}))[\w./](?:{_PLAIN}|"{_PLAIN}*"|[ >])*'
"""One program, none of whose arguments looks like a script."""

_SAFE_LINE = re.compile(
    rf"{_PROGRAM_CALL}|(?:\s*(?:{_FILE_COMMAND}|{_ASSIGNMENT})(?:;|&&|\|\||$))+"
)
"""A line of bash that takes no variable's content for code."""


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
        done_when=_filled(job.done_when, values),
        restart_args=[_filled(word, values) for word in job.restart_args],
        save_command=_filled_bash(job.save_command, values),
    )


def _filled(text: str, values: Values, escape: Callable[[str], str] = str) -> str:
    """Replace the placeholders in one pass, so that a value that looks like one stays as it is."""
    return _PLACEHOLDER.sub(
        lambda match: escape(values[match[0]]) if match[0] in values else match[0], text
    )


def _filled_word(word: str, words_before: str, values: Values) -> str:
    """Fill in a word of the command line. Raises: UsageError if that word may be a script."""
    filled = _filled(word, values)
    skeleton = _PLACEHOLDER.sub("x", word)
    follows_shell = re.search(r"(?<![\w.])\w*sh [-+](.* -)?\w*c$", words_before)
    may_be_script = follows_shell or shlex.quote(skeleton) != skeleton
    if may_be_script and _filled(word, values, shlex.quote) != filled:
        raise UsageError(
            f"--fill-command: a value of --sweep with special characters could become code in "
            f"{word!r}; sweep plain values, or let your program read the --OPTION=VALUE that is "
            "appended to its command"
        )
    return filled


def _filled_bash(line: str, values: Values) -> str:
    """Fill in --save-command. Raises: UsageError unless a value is known to stay text there.

    A value that is not plain becomes a variable, whose content bash does not parse.

    >>> print(_filled_bash("touch {lr}/{case}", {"{lr}": "0.1", "{case}": "a b"}))
    hpcai_value1='a b'; touch 0.1/${hpcai_value1+"$hpcai_value1"}
    """
    outer_line = re.sub(rf"\$\({_FILE_COMMAND}\)", "x", line.strip())
    assignments = ""
    replacements = dict(values)
    for number, (placeholder, value) in enumerate(values.items()):
        if shlex.quote(value) == value or placeholder not in line:
            continue
        if not _SAFE_LINE.fullmatch(outer_line) or _is_literal(placeholder, line):
            raise UsageError(
                f"--save-command: {value!r} has special characters, so {placeholder} may stand "
                "only as a program's argument or among commands such as touch and cp, and not in "
                f"single quotes; write a script, and give `bash save.sh {placeholder}`"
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
