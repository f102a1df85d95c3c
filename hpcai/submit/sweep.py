"""--sweep: options with several values, and the runs of all their combinations.

An *axis* is one option with its values. Each combination is a task of one array job.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from pathlib import Path

from hpcai.common.options import flag
from hpcai.common.text import did_you_mean
from hpcai.errors import UsageError
from hpcai.train.options.options import Options, hint_for
from hpcai.train.planning.files import read_options

FIXED = (
    "run-dir",
    "resume",
    "config",
    "metrics-file",
    "metrics-textfile",
    "metrics-port",
    "trace-file",
    "signals",
    "checkpoint-dir",
    "elastic",
)
"""Options that a sweep cannot vary: all runs share them, or they follow from the run's folder."""

MAX_RUNS = 10_000
"""The largest number of runs of a sweep. Slurm's MaxArraySize is a thousand by default."""


def axes(sweeps: Sequence[str]) -> dict[str, list[str]]:
    """Return the values of each option, from texts `NAME=V,V,...`.

    Semicolons separate values that contain commas.

    >>> axes(["lr=0.1,0.01", "hidden=64,32;128"])
    {'lr': ['0.1', '0.01'], 'hidden': ['64,32', '128']}

    Raises: UsageError for other texts, equal values, and options that cannot be varied or are given
        twice.
    """
    varied: dict[str, list[str]] = {}
    known = [field.replace("_", "-") for field in Options.__dataclass_fields__]
    for name, values in map(_axis, sweeps):
        # Both spellings become one name, so that an option given twice is noticed.
        name = name.replace("_", "-")
        if name not in known or name in FIXED or name in varied:
            # A real option that is fixed or repeated is no misspelling.
            hint = ""
            if name not in known:
                hint = hint_for(name.replace("-", "_")) or did_you_mean(name, known)
            raise UsageError(
                f"--sweep cannot vary {name!r}{hint}: expected an option of hpcai.train, once, "
                f"and none of {', '.join(FIXED)}"
            )
        varied[name] = values
    return varied


def _axis(text: str) -> tuple[str, list[str]]:
    """Split `NAME=V,V,...` into the name and the values.

    Equal values would give two tasks the same run, and so the same folder.

    Raises: UsageError for other texts and equal values.
    """
    name, _, values = text.partition("=")
    name = name.strip().removeprefix("--")
    parts = [part.strip() for part in values.split(";" if ";" in values else ",")]
    if not name or not all(parts) or len(set(parts)) < len(parts):
        raise UsageError(
            f"--sweep: expected OPTION=VALUE,VALUE,... with different values, got {text!r}"
        )
    return name, parts


def _combinations(varied: dict[str, list[str]]) -> list[list[tuple[str, str]]]:
    """Return all combinations, each as pairs of name and value.

    Raises: UsageError for more than MAX_RUNS.
    """
    # Counted before the list is built, since a few axes can multiply to more than memory holds.
    count = math.prod(map(len, varied.values()))
    if count > MAX_RUNS:
        raise UsageError(
            f"--sweep asks for {count:,} runs and allows {MAX_RUNS:,} at most; vary fewer options "
            "or values"
        )
    return [
        list(zip(varied, values, strict=True)) for values in itertools.product(*varied.values())
    ]


def program_flags(sweeps: Sequence[str]) -> list[list[str]]:
    """Return the flags of each task of a sweep over a user's program. Names keep their spelling.

    hpcai does not know a program's options, so it can neither check nor rename them.

    >>> program_flags(["step_size=1,2", "seed=0"])
    [['--step_size=1', '--seed=0'], ['--step_size=2', '--seed=0']]

    Raises: UsageError for an invalid text, an option that is given twice, and more than MAX_RUNS
        tasks.
    """
    varied: dict[str, list[str]] = {}
    for name, values in map(_axis, sweeps):
        if name in varied:
            raise UsageError(
                f"--sweep: expected each option once, got {name!r} twice; list all its values in "
                "one --sweep"
            )
        varied[name] = values
    # Without a sweep there is one empty combination, which must not make the job an array.
    return [
        [f"--{name}={value}" for name, value in pairs] for pairs in _combinations(varied) if pairs
    ]


def runs(arguments: Sequence[str], sweeps: Sequence[str]) -> list[tuple[list[str], Options]]:
    """Return the further flags and the options of each combination.

    The flags include a run folder below the sweep's folder.

    Without a sweep there is one run without further flags.
    Raises: UsageError for invalid options, and more than MAX_RUNS runs.
    """
    base = read_options(arguments)
    varied = axes(sweeps)
    if not varied:
        return [([], base)]
    # The tasks run at the same time, and would all write to that file.
    for name in ("metrics_file", "metrics_textfile", "trace_file"):
        if getattr(base, name):
            raise UsageError(
                f"{flag(name)} {getattr(base, name)} is one file for all runs of "
                "--sweep; leave it out"
            )
    tasks = []
    folders = set()
    for pairs in _combinations(varied):
        subfolder = _folder(pairs)
        if subfolder in folders:
            raise UsageError(
                f"--sweep: expected a folder for each run, got {subfolder!r} twice, since / "
                "becomes _; rename a value"
            )
        folders.add(subfolder)
        flags = [f"--{name}={value}" for name, value in pairs]
        flags.append(f"--run-dir={Path(str(base.run_dir)) / subfolder}")
        # Runs that shared a directory would resume from each other's checkpoints.
        if base.checkpoint_dir:
            flags.append(f"--checkpoint-dir={base.checkpoint_dir.rstrip('/')}/{subfolder}")
        # Each combination is parsed, so that an invalid one is refused before any task is queued.
        tasks.append((flags, read_options([*arguments, *flags])))
    return tasks


def _folder(pairs: Sequence[tuple[str, str]]) -> str:
    """Return the name of a run's folder: its options with their values."""
    return ",".join(f"{name}={value}" for name, value in pairs).replace("/", "_")
