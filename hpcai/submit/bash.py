"""Checks and quotes the texts that go into a batch script."""

from __future__ import annotations

import re
import unicodedata

from hpcai.common import urls
from hpcai.common.text import short_repr
from hpcai.errors import UsageError

LINE_BYTES = 4096
"""The longest word of an #SBATCH line. Older Slurms read it into 8 KiB without a check."""

SECRET_ADVICE = (
    "let the program read the URL from a variable, which the job inherits. hpcai itself reads "
    "~/.netrc and $HPCAI_SIGNED_URLS"
)

_PLAIN = re.compile(r"[A-Za-z0-9@%+=:,./_-]+")
# sbatch takes packjob and hetjob for the separator of a heterogeneous job, even inside a value.
_JOB_OF_JOBS = re.compile("(pack|het)(?=job)", re.IGNORECASE)


def check(label: str, text: str) -> None:
    """Raise UsageError for a URL's secret, control characters, and what UTF-8 cannot encode.

    A line break would end a directive or a comment, and bash would run the rest as a command. No
    quoting prevents that, so such a text is refused.
    """
    urls.require_no_secret(label, text, SECRET_ADVICE)
    for character in text:
        # Cc are control characters. Cs are surrogates, which stand for the bytes of a file name
        # that is not UTF-8. U+2028 and U+2029 are the line ends of Unicode.
        if unicodedata.category(character) in ("Cc", "Cs") or character in "\u2028\u2029":
            raise UsageError(
                f"{label} has {character!r} in it, which a batch script cannot hold; take it out: "
                f"{short_repr(text)}"
            )


def for_slurm(label: str, text: str) -> str:
    r"""Quote a text as one word of an #SBATCH line.

    Slurm has its own rules: a backslash is special in any quotes, older versions support double
    quotes only, a # begins a comment, and the words packjob and hetjob are overwritten anywhere.

    >>> print(for_slurm("--name", "plain"), for_slurm("--name", "a 'b' #1"))
    plain "a 'b' \#1"

    Raises: UsageError if it is too long.
    """
    quoted = text if _PLAIN.fullmatch(text) and not _JOB_OF_JOBS.search(text) else _in_quotes(text)
    if len(quoted.encode()) > LINE_BYTES:
        raise UsageError(
            f"{label} is too long for a line that Slurm reads ({LINE_BYTES:,} bytes): "
            f"{short_repr(text)}"
        )
    return quoted


def _in_quotes(text: str) -> str:
    """Return a text in double quotes, with Slurm's special characters and words escaped."""
    escaped = re.sub(r'[\\"#]', r"\\\g<0>", text)
    # Slurm does not find its word in het\job, and drops the backslash when it reads the value.
    escaped = _JOB_OF_JOBS.sub(lambda match: match[0] + "\\", escaped)
    return f'"{escaped}"'


def log_pattern(folder: str, name: str) -> str:
    """Return the path of a log for --output.

    Slurm replaces %j and the like in `name`, but not in the folder.

    >>> log_pattern("/runs/50%", "slurm-%j.log")
    '/runs/50%%/slurm-%j.log'

    Raises: UsageError for a folder with a backslash, which turns all replacements off.
    """
    if "\\" in folder:
        raise UsageError(
            "Slurm writes no log into a folder with a backslash in its name, got "
            f"{short_repr(folder)}; give another as --run-dir"
        )
    # Slurm reads %% as a plain %. rstrip keeps the root directory from giving //NAME.
    return f"{folder.rstrip('/').replace('%', '%%')}/{name}"
