"""--checkpoints: the options for a program with its own checkpoints, and their checks.

The *pattern* is the glob of --checkpoints. The options that go with it first act at the time limit,
perhaps a day into the job, so their mistakes are looked for at submission.
"""

from __future__ import annotations

import glob
import re
import shlex
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from hpcai.common.torch_options import PLACEHOLDER
from hpcai.errors import UsageError
from hpcai.submit import globbing, search
from hpcai.submit.request import BatchJob

SEARCH_S = 30
"""How long `hpcai submit` looks for existing checkpoints. The user waits, and only for notes."""


def of_task(job: BatchJob, task: int) -> BatchJob:
    """Return a program's job with a task's values for {task} and {OPTION}.

    The command line is filled only on request, since braces there may be the program's own
    templates, as in a prompt or a file name.

    Raises: UsageError if a value would not stay text in --save-command.
    """
    values = {"{task}": str(task)}
    for flag in job.tasks[task]:
        name, _, value = flag.removeprefix("--").partition("=")
        values[f"{{{name}}}"] = value
    # {checkpoint} is filled in at each restart, even if a swept option has that name.
    values.pop(PLACEHOLDER, None)
    names = re.compile(f"(?<![$])(?:{'|'.join(map(re.escape, values))})")  # ${NAME} is the shell's

    # Inside the user's quotes, shlex.quote's own quotes would not protect a value from bash. A
    # value that needs no quotes, such as 0.1, is safe anywhere.
    for match in names.finditer(job.save_command):
        value = values[match[0]]
        if shlex.quote(value) != value and _ends_in_quotes(job.save_command[: match.start()]):
            raise UsageError(
                f"--save-command: expected {match[0]} outside quotes, got it within them, where "
                f"{value!r} would not stay text; hpcai quotes it itself"
            )

    # One pass, so that a value that looks like a placeholder is not replaced in turn.
    def filled(text: str, escape: Callable[[str], str] = str) -> str:
        return names.sub(lambda name: escape(values[name[0]]), text)

    # A value must stay text: no wildcard in the pattern, and no command in the line of bash.
    return job._replace(
        arguments=list(map(filled, job.arguments)) if job.fills_command else job.arguments,
        checkpoints=filled(job.checkpoints, glob.escape),
        restart_args=list(map(filled, job.restart_args)),
        save_command=filled(job.save_command, shlex.quote),
    )


def unfilled_warnings(job: BatchJob) -> list[str]:
    """Return a warning if a sweep's command line has a placeholder that stays text."""
    if job.fills_command or not job.tasks:
        return []
    filled = of_task(job._replace(fills_command=True), 0).arguments
    words = [word for word, new in zip(job.arguments, filled, strict=True) if word != new]
    return [
        f"warning: all tasks get {word!r} as it is. Unless the program fills in the braces itself, "
        "they may overwrite each other's files: cancel the job, and add --fill-command"
        for word in words[:1]
    ]


def _ends_in_quotes(line: str) -> bool:
    """Return whether a quote is still open at the end of this beginning of a line of bash."""
    try:
        shlex.split(line)
    except ValueError:
        return True
    return False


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


def check(job: BatchJob) -> list[str]:
    """Return notes on how the job will resume. Raises: UsageError if it could not resume."""
    if any(PLACEHOLDER in word for word in job.arguments):
        raise UsageError(
            f"expected {PLACEHOLDER} in --restart-args, got it after --; the first start has no "
            f"checkpoint, so move that option, as in --restart-args='--resume {PLACEHOLDER}'"
        )
    if job.save_command:
        _check_save_command(job.save_command)
    patterns = [of_task(job, task).checkpoints for task in range(len(job.tasks))]
    # Tasks with the same pattern would resume from each other's checkpoints.
    if len(set(patterns)) < len(patterns):
        raise UsageError(
            f"--checkpoints: expected a pattern that differs between the tasks of --sweep, got "
            f"{job.checkpoints!r}; put {{task}} into it, or {{OPTION}} for each swept option"
        )
    notes = []
    # Single quotes protect the *, but also keep the shell from expanding $NAME.
    if re.search(r"\$[{A-Za-z_]", job.checkpoints):
        notes.append(
            f"warning: --checkpoints {job.checkpoints!r} keeps its $ as text, so it may match "
            "nothing. To expand a variable, put the pattern in double quotes"
        )
    # A name with a number and no wildcard is probably what the shell made of an unquoted *. Only
    # the stem counts, since the digits of run1/last.h5 number no checkpoint.
    if not glob.has_magic(job.checkpoints) and re.search("[0-9]", Path(job.checkpoints).stem):
        notes.append(
            f"warning: --checkpoints {job.checkpoints!r} matches only this one checkpoint. If "
            "your shell has expanded a *, put the pattern in quotes"
        )
    if not any(PLACEHOLDER in word for word in job.restart_args):
        # After a task's values are filled in, a remaining {NAME} is probably a misspelled
        # placeholder.
        words = (of_task(job, 0) if job.tasks else job).restart_args
        unknown = re.search(r"\{\w*\}", " ".join(words))
        cause = f"warning: {unknown[0]} in --restart-args stays text, so " if unknown else ""
        notes.append(
            f"{cause}the program must find its newest checkpoint by itself; to pass it, write "
            f"--restart-args='--YOUR-OPTION {PLACEHOLDER}'"
        )
    tasks = [of_task(job, task) for task in range(len(job.tasks))]
    try:
        with globbing.within(SEARCH_S):
            for task, flags in zip(tasks or [job], job.tasks or [()], strict=True):
                notes += _about_existing(task, [*task.arguments, *flags])
    except OSError as error:
        # Only a warning, since the job searches again, with more time and from another node.
        notes.append(f"warning: {error}")
    return notes


def _about_existing(job: BatchJob, command: Sequence[str]) -> list[str]:
    """Return notes on the checkpoint from which the job will resume, if there is one.

    The job would log the same doubts, but at submission the user can still act on them.
    """
    record = search.read_record(job.folder or "", job.checkpoints)
    listing = search.find(job.checkpoints, record, trusts_times=job.checkpoint_order == "time")
    if not listing.found:
        return []
    # The same digest as job.sh's command_digest, which the record holds.
    doubts = listing.doubts(record, search.digest_of(" ".join(command)))
    return [
        f"{listing.found[-1].path!r} exists, so the job resumes; to start afresh, move the "
        "checkpoints away",
        *(f"warning: {doubt}" for doubt in doubts),
    ]
