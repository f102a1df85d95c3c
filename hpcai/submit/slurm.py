"""Calls Slurm's commands to test and submit a script, and to follow a job's log until the job ends."""

from __future__ import annotations

import os
import re
import shutil
import stat
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from hpcai.core.text import counted
from hpcai.errors import HpcaiError, UsageError

POLL_S = 1.0
"""Seconds between two reads of a followed log; Slurm is asked at every third read."""

GONE_AFTER = 5
"""Following stops after this many answers in a row that do not list the job."""

UNREACHABLE_AFTER = 200
"""Following stops after this many failed queries in a row: ten minutes or more, enough for a restart of the controller."""

FAILED = {"CANCELLED": 143, "TIMEOUT": 124}
"""Exit codes by state, for jobs that ended without an exit code; other states give 1."""

READ_BYTES = 1 << 20
"""A followed log is read in pieces of this size."""

ACTIVE = {"PENDING", "CONFIGURING", "RUNNING", "COMPLETING", "SUSPENDED", "REQUEUED", "RESIZING", "STOPPED", "SIGNALING"}
"""The common states of a job that has not ended. Slurm's versions add more, so `follow` tests for ENDED."""

MAY_REQUEUE = {"PREEMPTED", "NODE_FAIL"}
"""States that Slurm may change to PENDING; they are final only if the next answer repeats them."""

ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "BOOT_FAIL", "DEADLINE", *MAY_REQUEUE}
"""The final states of a job."""

States = dict[str, tuple[str, str]]
"""State and CODE:SIGNAL by job ID, which is JOB_INDEX for a task of an array."""


def require() -> None:
    """Raise UsageError if there is no sbatch command on this machine."""
    if shutil.which("sbatch") is None:
        raise UsageError("there is no sbatch on this machine; submit on a login node, or see the script by --dry-run")


def trial(script: str) -> None:
    """Test a script by `sbatch --test-only`. Raises: UsageError with Slurm's message if Slurm would reject the script."""
    process = _sbatch("--test-only", stdin=script)
    if process.returncode:
        raise UsageError(f"Slurm refuses the job: {_error_text(process.stderr)}")


def submit(path: Path) -> str:
    """Queue the script, and return the job's number. Raises: HpcaiError if Slurm rejects it."""
    return enqueue(path)[0]


def enqueue(path: Path) -> tuple[str, str]:
    """Like `submit`, but return the job's number and its cluster, which is empty unless sbatch was given --clusters."""
    process = _sbatch("--parsable", str(path.absolute()))
    if process.returncode:
        raise HpcaiError(f"Slurm refused {path}: {_error_text(process.stderr)}")
    match = re.search(r"^([0-9]+)(?:;(.*))?$", process.stdout.strip().rpartition("\n")[2])
    if not match:
        raise HpcaiError(
            f"sbatch took {path} but did not say the job's number: {_error_text(process.stdout)}; squeue --me lists jobs"
        )
    return match[1], match[2] or ""


def _sbatch(*words: str, stdin: str | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["sbatch", *words], input=stdin, capture_output=True, encoding="utf-8", errors="replace", check=False)


def _error_text(stderr: str) -> str:
    lines = [re.sub(r"^(sbatch: )?(error: )?", "", line).strip() for line in stderr.splitlines()]
    return "; ".join(line for line in lines if line) or "without saying why"


def follow(job: str, logs: Sequence[Path], cluster: str = "") -> int:
    """Print new lines of the tasks' logs until all tasks of the job have ended, across requeues.

    Returns: the largest exit code of the tasks. A task whose result Slurm does not report counts as 1.
    """
    flags = [f"--clusters={cluster}"] if cluster else []
    seen: States = {}
    offsets = dict.fromkeys(logs, 0)

    def print_logs() -> None:
        for i, log in enumerate(logs):
            offsets[log] = _print_new(log, offsets[log], f"[{i}] " if len(logs) > 1 else "")

    unlisted = failures = 0
    while unlisted < GONE_AFTER and failures < UNREACHABLE_AFTER:
        states = _states(job, *flags)
        failures = failures + 1 if states is None else 0
        unlisted = unlisted + 1 if states == {} else 0
        if states:
            may_requeue = any(now[0] in MAY_REQUEUE and seen.get(task) != now for task, now in states.items())
            seen |= states  # the controller forgets a task MinJobAge seconds after its end
            if _ended(states) == states and not may_requeue:
                break
        for _ in range(3):
            print_logs()
            time.sleep(POLL_S)
    print_logs()
    results = _ended(seen)
    if len(results) < len(logs):
        results = _ended(_accounted(job, *flags)) | results
    return _report(job, results, len(logs))


def _ended(states: States) -> States:
    return {task: result for task, result in states.items() if result[0] in ENDED}


def _report(job: str, results: States, tasks: int) -> int:
    """Print the job's final states and each failed task on stderr, and return the job's exit code."""
    codes = {task: _code(*result) for task, result in results.items()}
    lines = [f"task {task}: {results[task][0]}, exit code {code}" for task, code in codes.items() if code and tasks > 1]
    states = sorted({state for state, _ in results.values()})
    unknown = max(1, tasks) - len(results)
    if unknown > 0:
        states.append(f"no result from Slurm for {counted(unknown, 'task')}; see the log and squeue -j {job}")
    for line in (*lines, f"job {job}: {', '.join(states)}"):
        print(f"hpcai.submit: {line}", file=sys.stderr, flush=True)
    return max([int(unknown > 0), *codes.values()])


def _print_new(log: Path, start: int, prefix: str) -> int:
    """Print the log's complete lines from byte `start`, and return the offset after them."""
    while new := _read(log, start):
        lines = new[: new.rfind(b"\n") + 1] or (new if len(new) == READ_BYTES else b"")
        for line in lines.decode("utf-8", "replace").removesuffix("\n").split("\n") if lines else ():
            print(f"{prefix}{line}", flush=True)
        start += len(lines)
        if len(new) < READ_BYTES:
            break
    return start


def _read(log: Path, start: int) -> bytes:
    """Return up to READ_BYTES of the log from byte `start`; nothing if it is not a regular file, since a pipe may never end."""
    try:
        handle = os.open(log, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return b""
    with open(handle, "rb") as file:
        if not stat.S_ISREG(os.fstat(handle).st_mode):
            return b""
        file.seek(start)
        return file.read(READ_BYTES)


def _query(*command: str) -> tuple[str, str]:
    """Return stdout and stderr of a Slurm command; both are empty if it is not installed."""
    variables = os.environ | {"SLURM_BITSTR_LEN": "0"}  # otherwise Slurm cuts lists of tasks after 64 characters
    try:
        process = subprocess.run(command, env=variables, capture_output=True, encoding="utf-8", errors="replace", timeout=60)
    except subprocess.TimeoutExpired:
        return "", "timed out"
    except OSError:
        return "", ""
    return process.stdout, process.stderr


def _states(job: str, *flags: str) -> States | None:
    """Return the tasks of a job that the controller still knows, or None if the query failed."""
    out, errors = _query("scontrol", *flags, "show", "job", job)
    return None if errors and not out and "Invalid job id" not in errors else _parse_states(out)


def _accounted(job: str, *flags: str) -> States:
    """Return the tasks of a job from the accounting database; empty if the site has none."""
    out, _ = _query("sacct", *flags, "--noheader", "--parsable2", "--allocations", "--format=JobID,State,ExitCode", "-j", job)
    rows = re.findall(r"^(\d+)(?:_\[?([^]|]+)]?)?\|(\w+)[^|]*\|(\d+:\d+)$", out, re.MULTILINE)
    return {task: (state, code) for number, indices, state, code in rows for task in _task_ids(number, indices)}


def _task_ids(job: str, indices: str | None) -> list[str]:
    """Return the job IDs of a record. The tasks of an array that have not started share one record.

    >>> _task_ids("7", None), _task_ids("7", "0,2-3%2"), _task_ids("7", "1-5:4")
    (['7'], ['7_0', '7_2', '7_3'], ['7_1', '7_5'])
    """
    ranges = re.findall(r"(\d+)(?:-(\d+)(?::([1-9]\d*))?)?", (indices or "").partition("%")[0])
    return [f"{job}_{i}" for first, last, step in ranges for i in range(int(first), int(last or first) + 1, int(step or 1))] or [
        job
    ]


def _parse_states(output: str) -> States:
    r"""Return state and exit code by task, from the output of `scontrol show job`. Names, comments and paths may hold any text,
    but they never begin a line.

    >>> record = "JobId=7 JobName=x JobState=FAILED\n   JobState=RUNNING Reason=None\n   Requeue=1 Restarts=0 ExitCode=0:0\n"
    >>> _parse_states(record)
    {'7': ('RUNNING', '0:0')}
    """
    states: States = {}
    for record in re.split(r"^(?=JobId=)", output, flags=re.MULTILINE):
        number = re.match(r"JobId=(\d+)", record)
        state = re.search(r"^ +JobState=(\w+)", record, re.MULTILINE)
        code = re.search(r"^ +Requeue=\d+ (?:\w+=\d+ )*ExitCode=(\d+:\d+)", record, re.MULTILINE)
        if number and state and code:
            array = re.search(r" ArrayJobId=(\d+) ArrayTaskId=(\S*)", record.partition("JobName=")[0])
            states |= dict.fromkeys(_task_ids(array[1], array[2]) if array else [number[1]], (state[1], code[1]))
    return states


def _code(state: str, exit_code: str) -> int:
    """Return the shell-style exit code for a job's state and Slurm's CODE:SIGNAL.

    >>> _code("COMPLETED", "0:0"), _code("FAILED", "85:0"), _code("FAILED", "0:9"), _code("NODE_FAIL", "0:0")
    (0, 85, 137, 1)
    """
    code, _, number = exit_code.partition(":")
    if state == "COMPLETED":
        return 0
    return int(code) or (128 + int(number) if number.isdigit() and int(number) else FAILED.get(state, 1))
