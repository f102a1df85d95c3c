"""PBS Professional and OpenPBS: a script's directives, qsub, and following a run through its jobs.

Users cannot requeue a job, so a run goes on in new jobs (job.sh). They append to the first job's
log. Beside it, a file with the suffix .status names the newest job, and in the end its exit code.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from shlex import quote

from hpcai.common.text import short_repr
from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import allocation, durations, gpus, launchers
from hpcai.submit.host_commands import error_text, query, submit
from hpcai.submit.logs import LogPrinter, status_of
from hpcai.submit.request import BatchJob, HostFacts, LaunchReport

UNREACHABLE_AFTER = 200
"""Following stops after this many failed queries in a row.

That takes ten minutes or more, so that --follow outlasts a restart of the server.
"""

RESERVED_OPTIONS = {
    "-N": "give --name instead",
    "-q": "give --partition instead",
    "-A": "give --account instead",
    "-J": "give --sweep instead",
    **dict.fromkeys(("-o", "-e", "-j", "-S", "-C", "-I", "-z"), "the script depends on it"),
}
RESERVED_RESOURCES = {
    **dict.fromkeys(("select", "nodes"), "give --nodes and --select instead"),
    **dict.fromkeys(("mpiprocs", "ppn"), "give --ranks-per-node instead"),
    "ncpus": "give --cpus-per-rank instead",
    "ngpus": "give --gpus-per-rank instead",
    "walltime": "give --time instead",
    "block": "give --follow instead",
    "max_run_subjobs": "give --max-parallel instead",
}

_JOB_ID = re.compile(r"[0-9]+(\[[0-9]*\])?(\.[\w.@-]+)?")


def check(job: BatchJob) -> None:
    """Raise UsageError for further options that are not qsub's, or that the script sets.

    A second value would contradict the one that the checks, the timer of the walltime and --follow
    rely on.
    """
    for option in job.more:
        flag, value = _split(option)
        if flag in RESERVED_OPTIONS:
            raise UsageError(
                f"--qsub={option!r}: {flag} is set by the script itself; {RESERVED_OPTIONS[flag]}"
            )
        # -l and -W take lists of NAME=VALUE, in which a reserved name may stand anywhere.
        names = re.findall(r"(?:^|,)\s*(\w+)=", value) if flag in ("-l", "-W") else []
        for name in names:
            if name in RESERVED_RESOURCES:
                raise UsageError(
                    f"--qsub={option!r}: {name} is set by the script itself; "
                    f"{RESERVED_RESOURCES[name]}"
                )
        if "depend" in names and len(names) > 1:  # later jobs of the run leave the whole line out
            raise UsageError(f"--qsub: expected depend= in an option of its own, got {option!r}")
    # --select goes into a #PBS line unquoted.
    if job.select and not re.fullmatch(r"\w+=[\w.-]+(:\w+=[\w.-]+)*", job.select, re.ASCII):
        raise UsageError(
            "--select: expected NAME=VALUE:NAME=VALUE, as in system=polaris, got "
            f"{short_repr(job.select)}"
        )
    chunk = _chunk(job)
    if "mpiprocs" in chunk:
        raise UsageError(
            "--select: mpiprocs is set by the script itself; give --ranks-per-node instead"
        )
    resources = (("ncpus", "cpus", job.cpus_per_rank), ("ngpus", "gpus", job.gpus_per_rank))
    for name, flag, per_rank in resources:
        if name in chunk and per_rank:
            raise UsageError(
                f"expected --{flag}-per-rank or --select {name}=, got both; leave one out"
            )
        # `reservation` and the job compute with these numbers.
        if name in chunk and not chunk[name].isdecimal():
            raise UsageError(f"--select: expected an integer for {name}, got {chunk[name]!r}")


def _split(option: str) -> tuple[str, str]:
    """Return the flag and the value of an option of qsub.

    A second option within the value is refused, since it would escape `check`.
    """
    match = re.fullmatch(r"(-[A-Za-z])\s*(.*?)\s*", option, re.DOTALL)
    if not match or re.search(r"(^|\s)-[A-Za-z]", match[2]):
        raise UsageError(
            "--qsub: expected one option of qsub, as in --qsub='-l filesystems=home', got "
            f"{short_repr(option)}"
        )
    return match[1], match[2]


def _chunk(job: BatchJob) -> dict[str, str]:
    """Return the resources of --select by name. PBS calls a node's resources a chunk."""
    return dict(re.findall(r"(\w+)=([^:]*)", job.select))


def _place(job: BatchJob) -> str:
    """Return the value of the user's `-l place=`, if any. It replaces the default placement."""
    options = ",".join(value for flag, value in map(_split, job.more) if flag == "-l")
    match = re.search(r"(?:^|,)\s*place=([^,]*)", options)
    return match[1] if match else ""


def reservation(job: BatchJob) -> gpus.Reservation:
    """Return the GPUs that the job asks for.

    An exclusive placement (excl, exclhost) gives whole nodes, and their GPUs with them.
    """
    if job.gpus_per_rank:
        return gpus.Reservation(job.gpus_per_rank, "--gpus-per-rank")
    if on_node := _chunk(job).get("ngpus"):
        return gpus.Reservation(int(on_node) / job.ranks_per_node, f"--select ngpus={on_node}")
    return gpus.Reservation(whole_nodes="excl" in _place(job))


def job_name(folder_name: str) -> str:
    """Return a name that PBS accepts.

    The default name is that of the run's folder, which may have any character.

    >>> job_name("lr=0.1,seed=2"), job_name("-x")
    ('lr_0.1_seed_2', 'x')
    """
    # PBS limits a name's length, and a leading dash would look like an option after -N.
    return re.sub(r"[^A-Za-z0-9_.+-]", "_", folder_name).lstrip("_.+-")[:200] or "hpcai"


def directives(job: BatchJob, requeues: bool) -> list[str]:
    """Return the #PBS lines. Raises: UsageError for a text that they cannot hold."""
    if job.name != job_name(job.name):
        raise UsageError(
            f"--name: expected letters, digits and _.+- for PBS, as in {job_name(job.name)}, got "
            f"{short_repr(job.name)}"
        )
    chunk = {
        "ncpus": str(job.min_cpus or job.ranks_per_node * (job.cpus_per_rank or 1)),
        "mpiprocs": str(job.ranks_per_node),
    }
    if job.gpus_per_rank:
        chunk["ngpus"] = str(job.ranks_per_node * job.gpus_per_rank)
    resources = ":".join(f"{name}={value}" for name, value in (chunk | _chunk(job)).items())
    options = [f"-N {job.name}", f"-l select={job.nodes}:{resources}"]
    if not _place(job):
        # One chunk on each node. PBS might otherwise pack several of --nodes onto one.
        options.append("-l place=scatter")
    # Always H:M:S, since PBS reads a bare number as seconds and --time means minutes.
    options.append(f"-l walltime={durations.slurm_time(durations.seconds(job.time))}")
    if job.partition is not None:
        options.append(f"-q {_quote('--partition', job.partition)}")
    if job.account is not None:
        options.append(f"-A {_quote('--account', job.account)}")
    # Only for a folder that needs no quotes. The log does not depend on -o (see `setup`), so
    # another name is no reason to refuse the job.
    if job.folder and re.fullmatch(r"[\w./+=,-]+", job.folder, re.ASCII):
        options.append(f"-o {job.folder}/")  # for PBS's own messages; else they go where qsub ran
    # One stream of output; bash whatever the login shell is; and the user's environment, which
    # sbatch passes on by default.
    options += ["-j oe", "-S /bin/bash", "-V"]
    extra_options = [_split(option) for option in job.more]
    # A second -r would contradict the user's own, such as --qsub='-r n'.
    if requeues and "-r" not in dict(extra_options):
        # Rerunnable, so that PBS starts the job again after a preemption.
        options.append("-r y")
    if len(job.tasks) > 1:  # PBS has no array of one task
        limit = f"%{job.max_parallel:d}" if job.max_parallel else ""
        options.append(f"-J 0-{len(job.tasks) - 1}{limit}")
    options += [
        f"{flag} {_quote('--qsub', value)}" if value else flag for flag, value in extra_options
    ]
    return [f"#PBS {option}" for option in options]


def _quote(label: str, text: str) -> str:
    """Quote a value for a #PBS line. Raises: UsageError, which names `label`, if impossible."""
    if not text or re.search(r"[\\\"']", text):
        raise UsageError(
            f"{label}: expected a value without quotes and backslashes for PBS, got "
            f"{short_repr(text)}"
        )
    return text if re.fullmatch(r"[\w@%+=:,./\[\]-]+", text, re.ASCII) else f'"{text}"'


def setup(job: BatchJob) -> list[str]:
    """Return the script's first commands, which do what Slurm does by itself.

    PBS sends no signal before the walltime, so the script gets the numbers to time its own. PBS
    also starts a job in the home directory, and gives each job of a run a log of its own.
    """
    lines = [
        f"walltime_s={durations.seconds(job.time)}",
        f"signal_seconds={job.signal_seconds}",
        # The first job's number, without index and server, names the log of the whole run.
        "first_job=${HPCAI_FIRST_JOB:-${PBS_JOBID%%[.[]*}}",
    ]
    # Tells the job that ncpus is hpcai's default, and no limit that the user has chosen.
    if job.min_cpus:
        lines.append(f"min_cpus={job.min_cpus}")
    if job.tasks:
        # Only a run's first job is an array. Later jobs get the index by HPCAI_SWEEP_INDEX, and a
        # sweep of one task never was an array.
        only_task = ":-0" if len(job.tasks) == 1 else ""
        task = f"${{PBS_ARRAY_INDEX:-${{HPCAI_SWEEP_INDEX{only_task}}}}}"
        lines.append(f"task={task}; export PBS_ARRAY_INDEX=$task")
        log_name = "${first_job}_$task"
    else:
        lines.append("task=")
        log_name = "$first_job"
    folder = quote(job.folder) if job.folder else '"${PBS_O_WORKDIR:-.}"'
    lines += [
        f"log={folder}/pbs-{log_name}.log",
        # A script that is run by hand, outside a job, keeps its directory and its terminal.
        'if [[ -n $PBS_JOBID ]]; then cd "$PBS_O_WORKDIR" && exec >>"$log" 2>&1 || exit 1; fi',
    ]
    # With ompthreads in --select, the variable holds the user's own choice.
    if "ompthreads" not in _chunk(job):
        lines.append("unset OMP_NUM_THREADS # PBS gives each rank the threads of a whole node")
    return lines


def choose_launcher(host: HostFacts, variables: Mapping[str, str]) -> str:
    """Return the launcher that "auto" means for the job's MPI library.

    `variables` is unused; schedulers.py calls Slurm's function with the same arguments.
    """
    return "pals" if launchers.is_pals(host.library, host.mpiexec) else "mpirun"


def granted(
    host: HostFacts, launcher: str, variables: Mapping[str, str], seen: allocation.Processors
) -> allocation.Allocation:
    """Return the allocation of the running job."""
    tasks = [int(word) for word in host.tasks.split()]
    # Sites with PALS, such as ALCF, are taken to give whole nodes whatever ncpus says.
    whole_nodes = launcher == "pals"
    found = allocation.of_pbs(tasks, host.select, seen, whole_nodes, bool(host.min_cpus))
    # Never None, by which launchers.py recognizes Slurm.
    return found._replace(hostfile=variables.get("PBS_NODEFILE", ""))


def resubmit_flags(report: LaunchReport, variables: Mapping[str, str]) -> list[str]:
    """Return qsub's options for the run's next job: what the first qsub's command line has set.

    The next job is submitted from a copy of the script, which lacks those options.
    """
    attributes = dict(re.findall(r"^ +(\S+) = (.*)$", report.account, re.MULTILINE))
    # -V passes on the environment, by which the new job learns of the first job and the restarts.
    flags = ["-V"]
    # Not all of Resource_List, which also has the totals that PBS derives from select. ALCF refuses
    # a job without filesystems.
    for name in ("select", "place", "walltime", "filesystems"):
        if value := attributes.get(f"Resource_List.{name}"):
            flags += ["-l", f"{name}={value}"]
    named = {
        "-A": attributes.get("Account_Name"),
        "-N": attributes.get("Job_Name"),
        "-q": variables.get("PBS_O_QUEUE"),  # not the queue that it was routed to
    }
    return flags + [word for flag, value in named.items() if value for word in (flag, value)]


def enqueue(path: Path) -> tuple[str, str]:
    """Queue the script, and return the job's number and its full ID.

    Raises: UsageError if PBS refuses it.
    """
    # Absolute, since qsub would take a folder whose name begins with a dash for an option.
    process = submit("qsub", str(path.absolute()))
    if process.returncode:
        raise UsageError(f"PBS refuses the job: {error_text(process.stderr)}")
    # The last line, since a site's wrapper may print a banner first.
    job_id = process.stdout.strip().rpartition("\n")[2]
    if not _JOB_ID.fullmatch(job_id):
        raise HpcaiError(
            f"qsub took {path} but did not say the job's number: {short_repr(job_id)}; qstat "
            "lists jobs"
        )
    return re.split(r"[.\[]", job_id)[0], job_id


def follow(number: str, logs: Sequence[Path], job_id: str) -> int:
    """Print the tasks' logs until the last job of each has ended; return the largest exit code."""
    printer = LogPrinter(logs)
    # An array's id is 7[].server, and that of its task 2 is 7[2].server.
    open_jobs = {log: job_id.replace("[]", f"[{task}]") for task, log in enumerate(logs)}
    codes: dict[str, int | None] = {}
    failed_queries = 0
    while open_jobs and failed_queries < UNREACHABLE_AFTER:
        printer.print_for_a_while()
        active = _active(open_jobs.values())
        failed_queries = failed_queries + 1 if active is None else 0
        for log, job in list(open_jobs.items()):
            # A server that does not answer is no sign that the job has ended.
            if active is None or _without_server(job) in active:
                continue
            # A job names its successor before it ends, so this is read after the query.
            newest, code = status_of(log)
            if newest and _without_server(newest) != _without_server(job):
                open_jobs[log] = newest
            else:
                del open_jobs[log]
                # A job that was killed has left no exit code.
                codes[job] = _exit_status(job) if code is None else code
    printer.print_new()

    codes |= dict.fromkeys(open_jobs.values())
    for job, code in codes.items():
        unknown = f"no result from PBS; see the log and qstat -x -f '{job}'"
        result = unknown if code is None else f"exit code {code}"
        # A sweep may have thousands of tasks, so only the failed ones are named.
        if code != 0 or len(logs) == 1:
            print(f"hpcai.submit: job {job}: {result}", file=sys.stderr, flush=True)
    # An unknown result counts as a failure, so that `--follow && next` does not go on.
    return max(1 if code is None else code for code in codes.values())


def _without_server(job_id: str) -> str:
    """Return a job's ID without the server, whose name qsub and qstat may spell differently."""
    return job_id.partition(".")[0]


def _qstat(*words: str) -> tuple[dict[str, dict[str, str]], str]:
    """Return the attributes of each job that qstat lists, and its error messages."""
    out, errors = query("qstat", *words)
    # qstat breaks a long value by a line break and a tab.
    records = re.split(r"^Job Id: *", out.replace("\n\t", ""), flags=re.MULTILINE)[1:]
    jobs = {}
    for record in records:
        job_id = _without_server(record.partition("\n")[0])
        jobs[job_id] = dict(re.findall(r"^ +(\S+) = (.*)$", record, re.MULTILINE))
    return jobs, errors


def _active(job_ids: Iterable[str]) -> set[str] | None:
    """Return the jobs that have not ended; None if the server did not answer."""
    jobs, errors = _qstat("-f", *job_ids)
    # qstat also reports an ended job as an error, but that is an answer. So is any listed job.
    if not jobs and not re.search("Unknown Job Id|has finished", errors):
        return None
    # F is a finished job, and X a finished task of an array.
    return {
        job for job, attributes in jobs.items() if attributes.get("job_state") not in ("F", "X")
    }


def _exit_status(job_id: str) -> int | None:
    """Return a job's exit code from PBS's history, as a shell would give it; None if unknown.

    A site may keep no history, so `follow` tries the job's .status file first.
    """
    jobs, _ = _qstat("-x", "-f", job_id)
    text = jobs.get(_without_server(job_id), {}).get("Exit_status", "")
    if not re.fullmatch(r"-?[0-9]+", text):
        return None
    status = int(text)
    if status < 0:  # PBS could not run the job
        return 1
    # For a job killed by signal N, PBS gives 256 + N and a shell 128 + N.
    return status - 128 if status > 256 else status
