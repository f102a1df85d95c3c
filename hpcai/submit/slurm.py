"""Slurm: a script's directives, and the commands that test it, submit it and follow its job.

A *task* here is one job of an array, and the *controller* is slurmctld, which scontrol asks.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpcai.common.text import counted
from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import bash, durations, gpus, launchers
from hpcai.submit.host_commands import error_text, query, submit
from hpcai.submit.logs import LogPrinter, status_of
from hpcai.submit.request import BatchJob, HostFacts, LaunchReport

GPU_VARIABLES = (
    "GRES",
    "GPUS",
    "GPUS_PER_NODE",
    "GPUS_PER_SOCKET",
    "GPUS_PER_TASK",
    "TRES_PER_TASK",
    "EXCLUSIVE",
)
"""sbatch reads these options also from variables with the prefix SBATCH_."""

RESERVED = {
    **dict.fromkeys(("--job-name", "-J"), "--name"),
    **dict.fromkeys(("--nodes", "-N"), "--nodes"),
    **dict.fromkeys(("--ntasks-per-node", "--ntasks", "-n"), "--ranks-per-node"),
    **dict.fromkeys(("--time", "-t"), "--time"),
    **dict.fromkeys(("--partition", "-p"), "--partition"),
    **dict.fromkeys(("--account", "-A"), "--account"),
    **dict.fromkeys(("--cpus-per-task", "-c"), "--cpus-per-rank"),
    **dict.fromkeys(("--array", "-a"), "--sweep"),
    "--gpus-per-task": "--gpus-per-rank",
    "--signal": "--signal-seconds",
    **dict.fromkeys(
        ("--output", "-o", "--chdir", "-D", "--open-mode", "--requeue", "--no-requeue", "--wrap"),
        "",
    ),
}
"""Options of sbatch that the script needs, each with the option of hpcai.submit that sets it."""

GONE_AFTER = 5
"""Following stops after this many answers in a row that do not list the job."""

UNREACHABLE_AFTER = 200
"""Following stops after this many failed queries in a row, enough for a controller's restart."""

# As in a shell: 143 is the end by TERM, and 124 the code of timeout(1).
FAILED = {"CANCELLED": 143, "TIMEOUT": 124}
"""Exit codes by state, for jobs that ended without an exit code; other states give 1."""

MAY_REQUEUE = {"PREEMPTED", "NODE_FAIL"}
"""States that Slurm may change to PENDING; they are final only if the next answer repeats them."""

ENDED = {
    "COMPLETED",
    "FAILED",
    "CANCELLED",
    "TIMEOUT",
    "OUT_OF_MEMORY",
    "BOOT_FAIL",
    "DEADLINE",
    *MAY_REQUEUE,
}
"""The final states of a job."""

_LOST_ANSWER = re.compile(
    "timed out|Zero Bytes|receive failure|Unexpected message|Connection reset"
)
"""Slurm's errors for a request that was sent, and got no answer."""

States = dict[str, tuple[str, str]]
"""State and CODE:SIGNAL by job ID, which is JOB_INDEX for a task of an array."""


def check(job: BatchJob) -> None:
    """Raise UsageError for a --sbatch that is not an option of sbatch, or that the script sets.

    Further options come last in the script, and would override what the checks, the requeue and
    --follow rely on.
    """
    for option in job.more:
        match = re.match(r"--[a-z][a-z-]*|-[A-Za-z]", option)
        if not match:
            raise UsageError(
                f"--sbatch: expected an option of sbatch, as in --sbatch=--qos=high, got {option!r}"
            )
        if match[0] in RESERVED:
            submit_option = RESERVED[match[0]]
            instead = (
                f"give {submit_option} instead" if submit_option else "the script depends on it"
            )
            raise UsageError(
                f"--sbatch={option!r}: {match[0]} is set by the script itself; {instead}"
            )
        value = option.removeprefix(match[0])
        # A second option after the space would escape the check above. With nothing after the
        # space, the option would get an empty value.
        if value.startswith(" ") and (not value.strip() or value.strip().startswith("-")):
            raise UsageError(
                "--sbatch: expected one option each, with its value after = or a space, got "
                f"{option!r}"
            )


def reservation(job: BatchJob) -> gpus.Reservation:
    """Return the GPUs that the job asks for, by any option or variable of sbatch.

    A request that is missed here would get a second one added, or leave its GPUs idle.
    """
    options = {}
    for option in job.more:
        name, value = re.findall(r"(--[a-z-]+|-[A-Za-z])[= ]*(.*)", option, re.DOTALL)[0]
        name = "gpus" if name == "-G" else name.lstrip("-")
        options[name] = (value.strip(), f"--sbatch={option}")
    if job.gpus_per_rank:
        options["gpus-per-task"] = (str(job.gpus_per_rank), "--gpus-per-rank")
    for name in GPU_VARIABLES:  # variables win over a script's directives
        if value := os.environ.get(f"SBATCH_{name}"):
            options[name.lower().replace("_", "-")] = (value, f"SBATCH_{name}")

    requests = []
    for name, (value, source) in options.items():
        per_rank = gpus.for_each_rank(
            name, value, job.ranks_per_node, job.nodes * job.ranks_per_node
        )
        if per_rank is not None:
            requests.append(gpus.Reservation(per_rank, source))
    # Without --exclusive a job shares its nodes, as it does with --exclusive=user or mcs.
    exclusive, _ = options.get("exclusive", ("user", ""))
    shares_nodes = exclusive in ("user", "mcs")
    # Several options may ask for GPUs, and the largest request tells whether any stay idle.
    return max(requests, default=gpus.Reservation(whole_nodes=not shares_nodes))


def directives(job: BatchJob, requeues: bool) -> list[str]:
    """Return the #SBATCH lines. Raises: UsageError for a text that they cannot hold."""
    # A template has no folder, so its log bears the job's name (%x) where it is submitted. With a
    # folder, --follow and schedulers.sh expect the names below.
    log = "%x-%j.log"
    if job.folder:
        log = bash.log_pattern(job.folder, "slurm-%A_%a.log" if job.tasks else "slurm-%j.log")
    values = {
        "job-name": job.name,
        "nodes": job.nodes,
        "ntasks-per-node": job.ranks_per_node,
        "cpus-per-task": job.cpus_per_rank,
        "mincpus": job.min_cpus,
        "gpus-per-task": job.gpus_per_rank,
        "time": job.time,
        "partition": job.partition,
        "account": job.account,
        "output": log,
    }
    options = [
        f"--{name}={_value(name, value)}" for name, value in values.items() if value is not None
    ]
    if requeues:
        # Append, or a requeue would truncate the log. B: signals only the batch script, which
        # passes the signal on and must know of it to decide on a requeue.
        requeue = "--no-requeue" if job.resubmits else "--requeue"
        options += [requeue, "--open-mode=append", f"--signal=B:USR1@{job.signal_seconds}"]
    if job.tasks:
        limit = f"%{job.max_parallel:d}" if job.max_parallel else ""
        options.append(f"--array=0-{len(job.tasks) - 1}{limit}")
    options += map(_quote_option, job.more)
    return [f"#SBATCH {option}" for option in options]


def _value(name: str, value: object) -> str:
    """Quote an option's value. An empty one, as from an unset shell variable, is refused."""
    if value == "":
        raise UsageError(f"--{name}: expected a value, got ''")
    return bash.for_slurm(f"--{name}", str(value))


def _quote_option(option: str) -> str:
    """Quote --OPTION=VALUE as one word. In `--mem 4G` the value is a second word."""
    name, space, value = option.partition(" ")
    # After an = a space belongs to the value, as in --comment=a b.
    words = [name, value.strip()] if space and "=" not in name else [option]
    return " ".join(bash.for_slurm("--sbatch", word) for word in words)


def trial(job: BatchJob, script: str) -> None:
    """Raise UsageError if Slurm lacks the launcher's plugin, or would reject the script."""
    if plugin := job.launcher.partition("srun-")[2]:
        listing = "".join(query("srun", "--mpi=list"))
        offered = launchers.plugins(listing)
        # --test-only does not see the launcher. A listing without any known plugin proves nothing.
        # All its words are searched, since a site may have a plugin that `plugins` does not know.
        if offered and plugin not in re.findall(r"\w+", listing):
            raise UsageError(
                f"--launcher: expected a plugin of this Slurm ({', '.join(offered)}), got "
                f"{plugin}; take one, or auto"
            )
    # The script goes to stdin, so that a job that Slurm refuses leaves no file or folder.
    process = submit("sbatch", "--test-only", stdin=script)
    if process.returncode:
        raise UsageError(f"Slurm refuses the job: {error_text(process.stderr)}")


def choose_launcher(host: HostFacts, variables: Mapping[str, str]) -> str:
    """Return the launcher that "auto" means for the job's MPI library."""
    if not host.srun:
        return "mpirun"
    # As in srun, the variable overrides the site's MpiDefault.
    default = variables.get("SLURM_MPI_TYPE") or host.mpi_default.rpartition("=")[2].strip()
    offered = launchers.plugins(host.plugins)
    return launchers.for_slurm(host.library, offered, default, bool(host.mpirun))


def _field(report: LaunchReport, name: str) -> str:
    """Return a time from `scontrol show job`, but not from the lines with the user's texts.

    A job's name or comment may contain "PreemptTime=...". A value such as None or N/A gives "".
    """
    lines = r"^ +(?:RunTime|StartTime|PreemptEligibleTime|PreemptTime)=.*"
    text = " ".join(re.findall(lines, report.account, re.MULTILINE)) or report.account
    match = re.search(rf"(?:^|\s){name}=([0-9]\S*)", text)
    return match[1] if match else ""


def is_preempted(report: LaunchReport) -> bool:
    """Return whether a preemption has begun in this allocation.

    During its grace time a preempted job stays RUNNING, so only PreemptTime tells. That time may be
    left from an earlier allocation, hence the comparison. Slurm's times sort as text.
    """
    preempted_at = _field(report, "PreemptTime")
    return bool(preempted_at) and preempted_at >= _field(report, "StartTime")


def full_time(report: LaunchReport) -> str:
    """Return the script's --time, if backfilling has lowered the limit towards --time-min.

    Slurm would keep the lowered limit for all later requeues.
    """
    asked = re.search(r"--time=([0-9:-]+)$", report.directives, re.MULTILINE)
    limit = _field(report, "TimeLimit")
    # Without a log's folder the script is a template, whose time sbatch may have overridden.
    # Without TimeMin, a person has lowered the limit, and that choice stands.
    if not (asked and limit and report.log and _field(report, "TimeMin")):
        return ""
    return asked[1] if durations.seconds(limit) < durations.seconds(asked[1]) else ""


def resubmit_flags(report: LaunchReport, variables: Mapping[str, str]) -> list[str]:
    """Return sbatch's options for the run's next job, which appends to the same log."""
    folder, name = os.path.split(report.log)
    flags = ["--parsable", f"--output={bash.log_pattern(folder, name)}"]
    # job.sh removes the script's --array, so that only this task is submitted again.
    if task := report.first_job.partition("_")[2]:
        flags.append(f"--array={task}")
    # With --export=NONE the new job would not learn of the first.
    exported = variables.get("SLURM_EXPORT_ENV", "ALL")
    names = [] if exported == "NONE" else [exported]
    if exported != "ALL":
        flags.append(f"--export={','.join([*names, 'HPCAI_FIRST_JOB', 'HPCAI_RESTARTS'])}")
    return flags


class Refused(HpcaiError):
    """sbatch has not queued the job, although it has passed its trial."""


def enqueue(path: Path) -> tuple[str, str]:
    """Queue the script; return the job's number and, if sbatch got --clusters, its cluster.

    Raises: Refused, or HpcaiError if the job may be queued.
    """
    # Absolute, since sbatch would take a folder whose name begins with a dash for an option.
    process = submit("sbatch", "--parsable", str(path.absolute()))
    if process.returncode:
        reason = error_text(process.stderr)
        # A busy controller may queue the job although its answer is lost, or sbatch is killed.
        if process.returncode < 0 or _LOST_ANSWER.search(reason):
            raise HpcaiError(
                f"sbatch failed, but may have queued {path}: {reason}; squeue --me lists jobs"
            )
        raise Refused(f"Slurm refused {path}: {reason}")
    # The last line, since a site's wrapper may print a banner first.
    match = re.search(r"^([0-9]+)(?:;(.*))?$", process.stdout.strip().rpartition("\n")[2])
    if not match:
        raise HpcaiError(
            f"sbatch took {path} but did not say the job's number: {error_text(process.stdout)}; "
            "squeue --me lists jobs"
        )
    return match[1], match[2] or ""


def follow(job: str, logs: Sequence[Path], cluster: str = "") -> int:
    """Print new lines of the tasks' logs until all tasks of the job have ended, across requeues.

    Returns: the largest exit code of the tasks, where a task without a result counts as 1.
    """
    flags = [f"--clusters={cluster}"] if cluster else []
    printer = LogPrinter(logs)
    results = _await_end(job, logs, printer, flags)
    for log in logs:
        task = log.stem.removeprefix("slurm-")
        # `newest != followed` ends the loop at a job that was killed before it left an exit code.
        followed = ""
        newest, code = status_of(log)
        while code is None and newest != followed:  # the task has submitted itself again
            followed = newest
            # sbatch --parsable has answered JOB or JOB;CLUSTER.
            states = _await_end(newest.partition(";")[0], [log], printer, flags)
            # The earlier job's exit code only says that it had a successor.
            results.pop(task, None)
            if states:
                results[task] = next(iter(states.values()))
            newest, code = status_of(log)
        # Slurm calls a job PREEMPTED that was ever preempted, even if it has finished since.
        if code is not None:
            results[task] = ("FAILED" if code else "COMPLETED", f"{code}:0")
    return _report(job, results, len(logs))


def _await_end(job: str, logs: Sequence[Path], printer: LogPrinter, flags: Sequence[str]) -> States:
    """Print the logs until a job has ended, and return the results that Slurm has.

    One answer is not trusted: the controller may be restarting, and a job that is PREEMPTED or
    NODE_FAIL may be PENDING a moment later.
    """
    seen: States = {}
    empty_answers = failed_queries = 0
    while empty_answers < GONE_AFTER and failed_queries < UNREACHABLE_AFTER:
        states = _states(job, *flags)
        failed_queries = failed_queries + 1 if states is None else 0
        empty_answers = empty_answers + 1 if states == {} else 0
        if states:
            may_requeue = any(
                state in MAY_REQUEUE and seen.get(task) != (state, code)
                for task, (state, code) in states.items()
            )
            seen |= states  # the controller forgets a task MinJobAge seconds after its end
            if _ended(states) == states and not may_requeue:
                break
            # Slurm may requeue a job that has ended, which then starts nothing.
            is_idle = all(state in ENDED | {"PENDING"} for state, _ in states.values())
            if is_idle and all(status_of(log)[1] is not None for log in logs):
                break
        printer.print_for_a_while()
    printer.print_new()
    results = _ended(seen)
    # Ask the accounting database only for tasks that the controller has forgotten. The controller's
    # answers win, since the database may lag behind.
    return _ended(_accounted(job, *flags)) | results if len(results) < len(logs) else results


def _ended(states: States) -> States:
    """Return the tasks that are in a final state."""
    return {task: (state, code) for task, (state, code) in states.items() if state in ENDED}


def _report(job: str, results: States, tasks: int) -> int:
    """Print the final states and each failed task on stderr, and return the job's exit code."""
    codes = {task: _code(*result) for task, result in results.items()}
    lines = [
        f"task {task}: {state}, exit code {codes[task]}"
        for task, (state, _) in results.items()
        # A single job's state is in the last line.
        if codes[task] and tasks > 1
    ]
    states = sorted({state for state, _ in results.values()})
    # A task without a result counts as a failure, so that `--follow && next` does not go on.
    unknown_tasks = max(1, tasks) - len(results)
    if unknown_tasks > 0:
        states.append(
            f"no result from Slurm for {counted(unknown_tasks, 'task')}; see the log and "
            f"squeue -j {job}"
        )
    for line in (*lines, f"job {job}: {', '.join(states)}"):
        print(f"hpcai.submit: {line}", file=sys.stderr, flush=True)
    return max([int(unknown_tasks > 0), *codes.values()])


def _states(job: str, *flags: str) -> States | None:
    """Return the tasks of a job that the controller still knows, or None if the query failed."""
    out, errors = query("scontrol", *flags, "show", "job", job)
    # "Invalid job id" is an answer: the controller has forgotten the job. With output, the text on
    # stderr is only a warning.
    failed = errors and not out and "Invalid job id" not in errors
    return None if failed else _parse_states(out)


def _accounted(job: str, *flags: str) -> States:
    """Return the tasks of a job from the accounting database; empty if the site has none."""
    # --allocations leaves out the job's steps, which have states and exit codes of their own.
    table = ("--noheader", "--parsable2", "--allocations", "--format=JobID,State,ExitCode")
    out, _ = query("sacct", *flags, *table, "-j", job)
    # An id is 7, 7_2 or 7_[3-5], and a state may have more words, as in "CANCELLED by 1000".
    rows = re.findall(r"^(\d+)(?:_\[?([^]|]+)]?)?\|(\w+)[^|]*\|(\d+:\d+)$", out, re.MULTILINE)
    return {
        task: (state, code)
        for number, indices, state, code in rows
        for task in _task_ids(number, indices)
    }


def _task_ids(job: str, indices: str | None) -> list[str]:
    """Return the job IDs of a record. The tasks of an array that have not started share one record.

    >>> _task_ids("7", None), _task_ids("7", "0,2-3%2"), _task_ids("7", "1-5:4")
    (['7'], ['7_0', '7_2', '7_3'], ['7_1', '7_5'])
    """
    # Ranges are FIRST-LAST:STEP. The number after % limits the running tasks, and is no index.
    ranges = re.findall(r"(\d+)(?:-(\d+)(?::([1-9]\d*))?)?", (indices or "").partition("%")[0])
    ids = []
    for first, last, step in ranges:
        ids += [f"{job}_{i}" for i in range(int(first), int(last or first) + 1, int(step or 1))]
    return ids or [job]


def _parse_states(output: str) -> States:
    r"""Return state and exit code by task, from the output of `scontrol show job`.

    Names, comments and paths may hold any text, but they never begin a line.

    >>> _parse_states(
    ...     "JobId=7 JobName=x JobState=FAILED\n"
    ...     "   JobState=RUNNING Reason=None\n"
    ...     "   Requeue=1 Restarts=0 ExitCode=0:0\n"
    ... )
    {'7': ('RUNNING', '0:0')}
    """
    states: States = {}
    for record in re.split(r"^(?=JobId=)", output, flags=re.MULTILINE):
        number = re.match(r"JobId=(\d+)", record)
        state = re.search(r"^ +JobState=(\w+)", record, re.MULTILINE)
        code = re.search(r"^ +Requeue=\d+ (?:\w+=\d+ )*ExitCode=(\d+:\d+)", record, re.MULTILINE)
        if number and state and code:
            # The job's name follows on the same line, and could imitate these fields.
            before_name = record.partition("JobName=")[0]
            array = re.search(r" ArrayJobId=(\d+) ArrayTaskId=(\S*)", before_name)
            for task in _task_ids(array[1], array[2]) if array else [number[1]]:
                states[task] = (state[1], code[1])
    return states


def _code(state: str, exit_code: str) -> int:
    """Return the shell-style exit code for a job's state and Slurm's CODE:SIGNAL.

    >>> _code("COMPLETED", "0:0"), _code("FAILED", "85:0"), _code("FAILED", "0:9")
    (0, 85, 137)
    >>> _code("NODE_FAIL", "0:0")
    1
    """
    code, _, signal = exit_code.partition(":")
    if state == "COMPLETED":
        return 0
    if int(code):
        return int(code)
    if signal.isdigit() and int(signal):
        return 128 + int(signal)
    # Slurm may give 0:0 for a job that did not complete, which must not look like success.
    return FAILED.get(state, 1)
