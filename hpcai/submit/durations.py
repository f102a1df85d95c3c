"""Reads and writes times in Slurm's notation.

--time has this notation under PBS too, so that one command line serves both schedulers.
"""

import re
from math import ceil

from hpcai.errors import UsageError

LONGEST_S = 366 * 86_400
"""The longest allocation, in seconds. Slurm's own numbers overflow at thousands of years."""


def seconds(text: str, flag: str = "--time") -> int:
    """Parse a Slurm time (M, M:S, H:M:S, D-H, D-H:M or D-H:M:S) into seconds.

    >>> seconds("90"), seconds("1:30:00"), seconds("2-12")
    (5400, 5400, 216000)

    Raises: UsageError for other texts, for 0, and for more than a year.
    """
    match = re.fullmatch(r"(?:([0-9]+)-)?([0-9]+)(?::([0-9]+))?(?::([0-9]+))?", text)
    # The limit on the length keeps int() from raising ValueError for thousands of digits.
    if not match or len(text) > 40:
        raise UsageError(f"{flag}: expected minutes, H:M:S or D-H:M:S, as in 1:00:00, got {text!r}")
    days, *fields = match.groups()
    numbers = [int(field) for field in fields if field is not None]
    if days is None and len(numbers) < 3:  # M and M:S have no hours
        numbers.insert(0, 0)
    hours, minutes, secs = numbers + [0] * (3 - len(numbers))
    total = 86_400 * int(days or 0) + 3600 * hours + 60 * minutes + secs
    # To Slurm, 0 means no limit, and the job's signal is timed from its limit.
    if not total:
        raise UsageError(f"{flag} {text} is 0; expected a time above 0")
    if total > LONGEST_S:
        raise UsageError(
            f"{flag} {text} is longer than a year; ask for less, the job is requeued by itself"
        )
    return total


def slurm_time(amount_s: float) -> str:
    """Format seconds as H:M:S, rounded up.

    Hours are not carried into days, since PBS's walltime gets this text too.

    >>> slurm_time(3725)
    '1:02:05'
    """
    minutes, rest = divmod(ceil(amount_s), 60)
    return f"{minutes // 60}:{minutes % 60:02d}:{rest:02d}"
