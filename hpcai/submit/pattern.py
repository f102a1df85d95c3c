"""--checkpoints: the options for a program with its own checkpoints, and their checks.

The *pattern* is the glob of --checkpoints. The options that go with it first act at the time limit,
perhaps a day into the job, so their mistakes are looked for at submission.
"""

from __future__ import annotations

import glob
import re
import subprocess
from pathlib import Path

from hpcai.common.options import flag
from hpcai.common.torch_options import PLACEHOLDER
from hpcai.errors import UsageError
from hpcai.submit import globbing, search
from hpcai.submit.placeholders import of_task
from hpcai.submit.request import BatchJob

SEARCH_S = 30
"""How long `hpcai submit` looks for existing checkpoints. The user waits, and only for notes."""


def _check_save_command(line: str) -> None:
    """Refuse a line whose fault would only show at the time limit. Raises: UsageError."""
    # Only --restart-args gets the path filled in; here the placeholder would stay text.
    if PLACEHOLDER in line:
        raise UsageError(f"expected {PLACEHOLDER} in --restart-args, got it in --save-command")
    # -n only parses the line, and runs nothing.
    syntax = subprocess.run(["bash", "-n", "-c", line], capture_output=True, check=False)
    # bash accepts a blank line, but the job would wait for a save that nothing has asked for.
    if syntax.returncode or not line.strip():
        raise UsageError(f"--save-command: expected a line of bash, got {line!r}; correct it")


def require_own(job: BatchJob, field: str) -> list[BatchJob]:
    """Return a sweep's tasks. Raises: UsageError if two have the same path in this field.

    They would resume from each other's checkpoints, or take another's word that it has finished.
    """
    tasks = [of_task(job, task) for task in range(len(job.tasks))]
    if len({getattr(task, field) for task in tasks}) < len(tasks):
        raise UsageError(
            f"{flag(field)}: expected a path that differs between the tasks of --sweep, got "
            f"{getattr(job, field)!r}; put {{task}} into it, or {{OPTION}} for each swept option"
        )
    return tasks


def check(job: BatchJob) -> list[str]:
    """Return notes on how the job will resume. Raises: UsageError if it could not resume."""
    if any(PLACEHOLDER in word for word in job.arguments):
        raise UsageError(
            f"expected {PLACEHOLDER} in --restart-args, got it after --; the first start has no "
            f"checkpoint, so move that option, as in --restart-args='--resume {PLACEHOLDER}'"
        )
    if job.save_command:
        _check_save_command(job.save_command)
    tasks = require_own(job, "checkpoints")
    notes = []
    # A name with a number and no wildcard is probably what the shell made of an unquoted *. Only
    # the stem counts, since the digits of run1/last.h5 number no checkpoint.
    if not glob.has_magic(job.checkpoints) and re.search("[0-9]", Path(job.checkpoints).stem):
        notes.append(
            f"warning: --checkpoints {job.checkpoints!r} matches only this one checkpoint. If "
            "your shell has expanded a *, put the pattern in quotes"
        )
    try:
        with globbing.within(SEARCH_S):
            for task in tasks or [job]:
                notes += _about_existing(task)
    except OSError as error:
        # Only a warning, since the job searches again, with more time and from another node.
        notes.append(f"warning: {error}")
    return notes


def _about_existing(job: BatchJob) -> list[str]:
    """Return notes on the checkpoint from which the job will resume, if there is one.

    The job would log the same doubts, but at submission the user can still act on them.
    """
    record = search.read_record(job.folder or "", job.checkpoints)
    listing = search.find(job.checkpoints, record, trusts_times=job.checkpoint_order == "time")
    if not listing.found:
        return []
    return [
        f"{listing.found[-1].path!r} exists, so the job resumes; to start afresh, move the "
        "checkpoints away",
        *(f"warning: {doubt}" for doubt in listing.doubts()),
    ]
