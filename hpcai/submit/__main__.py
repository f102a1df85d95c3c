"""`hpcai submit`: write a batch script into the run's folder, submit it, and follow its log.

    hpcai submit --nodes 2 --ranks-per-node 4 --time 1:00:00 -- --data fashion-mnist --model cnn
    hpcai submit --sweep lr=0.1,0.01 --sweep seed=0,1,2 -- --optimizer sgd    # an array of six runs
    hpcai submit --nodes 2 -- my_script.py --my-option 3                      # your own program
    hpcai submit --scheduler pbs --account A --qsub='-l filesystems=home' -- --epochs 50

After -- come the options of hpcai.train. Options with which the run would fail are rejected before
the job is queued. The job goes on from its newest checkpoint, and asks for another allocation when
its time is up, it is pre-empted, or a node fails.

Your own program (FILE.py, -m MODULE or an executable) gets USR1 before the time is up, and is
requeued when it exits with 85. Lightning and Trainer do so under `-- hpcai torch train.py`.
A program that has its own checkpoints needs neither the signal nor the exit code:

    hpcai submit --checkpoints 'out/*.chk' --restart-args='--restart {checkpoint}' -- ./solver
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import os
import re
import shutil
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.comm import ALGORITHM_NAMES
from hpcai.common import commands, environment, files, torch_options
from hpcai.common.arguments import integer, local_file, local_path, nonempty, split_at_dashes
from hpcai.common.options import flag, option
from hpcai.common.text import counted, one_line
from hpcai.common.version import PACKAGE_DIR
from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import bash, checks, gpus, pattern, schedulers, script, site_file, slurm, sweep
from hpcai.submit.durations import seconds
from hpcai.submit.request import BatchJob
from hpcai.submit.schedulers import SCHEDULERS
from hpcai.train.options.help import ParserBeforeTraining
from hpcai.train.options.parser import only_prints, parse
from hpcai.train.planning.files import read_options

MAX_COUNT = 1_000_000
"""The upper limit of the numbers of nodes, of ranks on a node, and of restarts."""

LONGEST_LEAD_S = 65_535
"""The largest number of seconds before the end that Slurm accepts for a signal."""

CHECK_TIME = "0:30:00"
"""The longest default walltime of --check-resume, since a short job leaves the queue sooner."""

# --launcher takes the same names as the variable HPCAI_LAUNCHER, so one row validates both.
_LAUNCHER = environment.VARIABLES["LAUNCHER"]


def _launcher(text: str) -> str:
    """Parse --launcher. A list of choices would not do, since srun-PLUGIN takes any plugin."""
    if not _LAUNCHER.is_valid(text):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {text!r} (choose from {_LAUNCHER.expected})"
        )
    return text


_count = integer(1, MAX_COUNT)
_checked_steps = integer(1, torch_options.MAX_CHECKED_STEPS)


@dataclasses.dataclass(frozen=True, kw_only=True)
class SubmitOptions:
    """The options of hpcai.submit, which stand before the --."""

    scheduler: str = option(
        "",
        "the batch system (default: pbs if only qsub is on PATH, else slurm)",
        choices=SCHEDULERS,
    )
    nodes: int = option(1, "nodes", _count)
    ranks_per_node: int = option(1, "ranks on each node", _count)
    time: str = option("1:00:00", "walltime of one allocation, as sbatch takes it")
    partition: str | None = option(None, "partition or queue", flags=["--partition", "--queue"])
    account: str | None = option(None, "account")
    cpus_per_rank: int | None = option(None, "cores for each rank", _count)
    gpus_per_rank: int | None = option(None, "GPUs for each rank", _count)
    launcher: str = option("auto", f"how ranks are started: {_LAUNCHER.expected}", _launcher)
    signal_seconds: int = option(
        120, "seconds before the end to write a checkpoint", integer(1, LONGEST_LEAD_S)
    )
    max_restarts: int = option(100, "requeue no more often than this", integer(0, MAX_COUNT))
    checkpoints: str | None = option(
        None,
        "your program's own checkpoints, as in 'out/**/*.pt'; it is requeued while it writes more",
        metavar="PATTERN",
    )
    checkpoint_order: str = option(
        "auto",
        "which of --checkpoints is the newest; time trusts the files' times, whatever their names",
        choices=("auto", "time"),
    )
    restart_args: str = option(
        "",
        "arguments to append if there is a checkpoint, as --restart-args='--resume {checkpoint}'",
        metavar="WORDS",
    )
    save_signal: str = option(
        "",
        "the signal that makes your program save a checkpoint (default: none)",
        torch_options.signal_name,
        choices=torch_options.SAVE_SIGNALS,
    )
    save_command: str = option(
        "",
        "a line of bash that makes your program save, as in 'touch STOP'; the program must delete "
        "such a file (default: none)",
        metavar="COMMAND",
    )
    done_when: str | None = option(
        None,
        "a file that your program writes when it has finished; without it the job is not complete",
        nonempty,
        metavar="FILE",
    )
    check_resume: bool = option(
        False, "do not train: measure in one short job whether `-- hpcai torch ...` resumes exactly"
    )
    check_at: int | None = option(
        None, "the step after which the check preempts (default: 5)", _checked_steps, metavar="STEP"
    )
    check_steps: int | None = option(
        None, "how many steps the check compares (default: 10)", _checked_steps, metavar="N"
    )
    check_time: str = option(
        "",
        f"walltime of the check (default: --time, but at most {CHECK_TIME})",
        metavar="TIME",
    )
    resubmit: bool = option(
        False, "for sites that forbid requeueing: each allocation submits the next as a new job"
    )
    sweep: Sequence[str] = option(
        (), "an array job; may be repeated", action="append", metavar="OPTION=V,V,..."
    )
    fill_command: bool | None = option(
        None,
        "with --sweep: whether to replace {task} and {OPTION} in your program's command line",
        action=argparse.BooleanOptionalAction,
    )
    max_parallel: int | None = option(
        None, "run at most N tasks of --sweep at once (default: no limit)", _count, metavar="N"
    )
    log_dir: str | None = option(
        None, "folder for the script and logs of your program (default: runs/PROGRAM)", local_path
    )
    name: str | None = option(None, "the job's name (default: that of the run's folder)")
    site: Path | None = option(
        None,
        "the site's settings (default: slurm/site.sh here, else beside the package)",
        local_file,
    )
    sbatch: Sequence[str] = option(
        (),
        "a further option, as --sbatch=--qos=high; may be repeated",
        action="append",
        metavar="OPTION",
    )
    qsub: Sequence[str] = option(
        (), "a further option, as --qsub='-m e'; may be repeated", action="append", metavar="OPTION"
    )
    select: str = option("", "PBS: further resources of each node", metavar="NAME=VALUE:...")
    dry_run: bool = option(False, "print the script and submit nothing")
    follow: bool = option(False, "print the log until the job ends, and exit with its exit code")


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code: with --follow that of the job."""
    submit_arguments, training = split_at_dashes(sys.argv[1:] if arguments is None else arguments)
    try:
        args = ParserBeforeTraining("hpcai.submit", __doc__, SubmitOptions).parse(submit_arguments)
        # `-- --help` is answered here, since a job would wait in the queue only to print it. After
        # a program, --help is that program's own option.
        if not _is_program(training) and only_prints(training):
            parse(training)  # prints what was asked for, such as the help
            return 0
        return _submit(args, training)
    except (HpcaiError, OSError, MemoryError) as error:
        # MemoryError, since the checks load data, and a login node may limit a user's memory.
        _say(f"error: {one_line(error)}")
        return getattr(error, "exit_code", 1)


class _Submission(NamedTuple):
    """A checked job, its script's name without the suffix, the script, and notes for the user."""

    job: BatchJob
    stem: str
    text: str
    notes: Sequence[str]


def _is_program(words: Sequence[str]) -> bool:
    """Return whether the words after -- are a command line, not options of hpcai.train.

    Every option of the trainer begins with a dash, and of command lines only `-m MODULE` does. No
    words at all mean a training with the default options.
    """
    return bool(words) and (words[0] == "-m" or not words[0].startswith("-"))


def _training(args: SubmitOptions, training: list[str]) -> _Submission:
    """Check a training run, or each run of a sweep, and return its submission.

    A mistake that the job itself finds costs a wait in the queue, so the trainer's options, data
    and folders are all checked here.
    """
    if args.fill_command:
        raise UsageError(
            "--fill-command: expected a program after --, got options of hpcai.train, whose tasks "
            "get their own directories; leave --fill-command out"
        )
    if args.log_dir:
        raise UsageError(
            "--log-dir: expected a program after --, got options of hpcai.train; give --run-dir "
            "after -- instead"
        )
    if args.checkpoints or args.done_when:
        name = "--checkpoints" if args.checkpoints else "--done-when"
        raise UsageError(
            f"{name}: expected a program after --, got options of hpcai.train, which keeps its "
            f"own record; leave {name} out"
        )
    runs = sweep.runs(training, args.sweep)
    base_options = read_options(training)
    checks.check_launcher(base_options, args.launcher)
    folder = Path(str(base_options.run_dir)).absolute()
    # Without a sweep the only run has no flags, and must not make the job an array.
    tasks = [flags for flags, _ in runs if flags]
    job = _job(args, training, folder, base_options.elastic, tasks)
    job, notes = _with_gpus(job, ["-m", "hpcai.train"])
    # After _with_gpus, which may reserve the GPUs that need these cores.
    job, notes = _with_cores(job, notes)
    # If _with_gpus has added --device, the checks must see the options that the job gets.
    if job.arguments != training:
        runs = sweep.runs(job.arguments, args.sweep)
    if not args.dry_run:  # its script may be submitted later, or with HPCAI_RESUME
        for _, options in runs:
            checks.check_folder(options)
    ranks = args.nodes * args.ranks_per_node
    for _, options in runs:
        checks.check(options, ranks, args.time, args.signal_seconds)
    return _Submission(job, "train", script.train(job), notes)


def _program(args: SubmitOptions, command: list[str]) -> _Submission:
    """Check the job of a user's own program, and return its submission.

    command: the words after --, which begin with FILE.py, -m MODULE, hpcai or an executable.
    """
    # First, since other errors quote these words.
    for word in command:
        bash.check("the program's command line", word)
    if command[0] == "hpcai":
        # run by the job's Python, which may be a staged copy or in a container
        command = ["-m", *command]
    name = checks.program_name(command)
    folder = Path(args.log_dir or f"runs/{name}").absolute()
    ranks = args.nodes * args.ranks_per_node
    notes = checks.program_warnings(command, ranks, has_pattern=bool(args.checkpoints))
    # These options, or a placeholder, may give each task a directory of its own.
    has_own_folders = args.fill_command or re.search("run.dir=|config=", " ".join(args.sweep))
    if name == "hpcai.train" and args.sweep and not has_own_folders:
        raise UsageError(
            "--sweep: expected a directory for each task, got one for all, where they would resume "
            "from each other; leave out `hpcai train`, and give only its options after --"
        )
    job = _job(args, command, folder, None, sweep.program_flags(args.sweep))
    notes += checks.check_torch_program(command, job.site, args.check_resume)
    job, gpu_notes = _with_cores(*_with_gpus(job, []))
    text = script.program(job)
    # After script.program, which refuses texts such as a NUL that the checks would hand to bash.
    if job.checkpoints:
        notes += pattern.check(job)
    if job.done_when:
        pattern.require_own(job, "done_when")
        if "*" in job.done_when or Path(job.done_when).is_dir():
            raise UsageError(
                f"--done-when: expected one file, got the directory or pattern {job.done_when!r}; "
                "name the file that the program writes last"
            )
    checks.check_program(folder, args.time, args.signal_seconds)
    return _Submission(job, "program", text, [*notes, *gpu_notes])


def _resume_check(args: SubmitOptions, command: list[str]) -> _Submission:
    """Return the submission of one short job that runs `hpcai torch --check-resume` to its end.

    The check starts the program several times. One allocation holds all these starts, so that the
    user waits in the queue once.
    """
    module, words = commands.module_of(command)
    if module != "hpcai.torch":
        raise UsageError(
            "--check-resume: expected `hpcai torch PROGRAM` after --, got another command; the "
            "check needs a PyTorch program"
        )
    if args.sweep or args.save_command:
        raise UsageError(
            "--check-resume: expected one program that a signal preempts, got --sweep or "
            "--save-command; leave it out"
        )
    # The check must preempt as the real job would, which ends such a program by TERM.
    if args.checkpoints and not args.save_signal:
        args = dataclasses.replace(args, save_signal="TERM")
    given = {name: getattr(args, name) for name in torch_options.CHECK_OPTIONS}
    # An option that is not given is left out, so that the default of `hpcai torch` holds.
    flags = [f"{flag(name)}={value}" for name, value in given.items() if value]
    command = ["-m", module, "--check-resume", *flags, *words]
    time = args.check_time or min(args.time, CHECK_TIME, key=seconds)
    # The real job's --signal-seconds may exceed the check's whole walltime, and _program would
    # refuse that. So the signal takes at most 10% of the time, and at least the 1 s that the option
    # requires.
    lead_s = min(args.signal_seconds, 1 + seconds(time, "--check-time") // 10)
    # `hpcai torch` has the pattern in `flags`. The batch script must not restart from it too.
    args = dataclasses.replace(args, time=time, signal_seconds=lead_s, checkpoints=None)
    submission = _program(args, command)
    note = f"the check may take {time}; --check-time changes that. Its verdict ends the log"
    text = script.resume_check(submission.job)
    return _Submission(submission.job, "check", text, [*submission.notes, note])


def _with_gpus(job: BatchJob, program: Sequence[str]) -> tuple[BatchJob, list[str]]:
    """Return the job with a reservation and a device that agree, and notes on what was changed.

    program: the words before the job's arguments.
    """
    command = [*program, *job.arguments]
    if not gpus.takes_device(command):
        return job, []
    reserved = SCHEDULERS[job.scheduler].reservation(job)
    # A sweep may vary --device, but all tasks of an array share one reservation. A job without a
    # sweep counts as one task without flags.
    devices = {gpus.given_device([*command, *task]) for task in job.tasks or [[]]}
    notes = []
    # Only if the user has said nothing about GPUs. Whole nodes bring theirs, and an explicit
    # --gres=none gets a warning below.
    if "cuda" in devices and reserved == gpus.Reservation():
        job = job._replace(gpus_per_rank=1)
        notes.append("--device cuda: one GPU per rank is reserved")
        reserved = gpus.Reservation(1, "the device cuda")
    if not reserved.source:  # a site may give GPUs unasked, so the job decides
        return job, notes
    notes += sorted({line for device in devices for line in gpus.warnings(device, reserved)})
    flags = gpus.device_flags(None, reserved)
    # No task names a device, so the reserved GPUs would stay idle. `flags` is empty if the request
    # is for no GPUs, as with --gres=none.
    if devices == {None} and flags:
        job = job._replace(arguments=[*job.arguments, *flags])
        notes.append(f"{reserved.source} reserves GPUs: --device cuda is added")
    return job, notes


def _with_cores(job: BatchJob, notes: list[str]) -> tuple[BatchJob, list[str]]:
    """Return the job with the cores that its GPUs need, unless the user has chosen, and notes.

    A scheduler may give a rank one core, on which the threads that feed a GPU would take turns (see
    gpus.CORES_PER_GPU). The request is a minimum, so a site's larger default still holds.
    """
    # A rank uses one GPU at most, so further GPUs need no cores.
    gpus_per_rank = min(1, SCHEDULERS[job.scheduler].reservation(job).per_rank)
    # The user's choice of one core stands, but only a rank with a GPU needs the warning.
    if gpus_per_rank and job.cpus_per_rank == 1:
        return job, [*notes, gpus.ONE_CORE_NOTICE]
    cpus = round(gpus.CORES_PER_GPU * gpus_per_rank * job.ranks_per_node)
    options = " ".join([*job.more, job.select])
    # Cores may also be chosen by --sbatch or --select; `cpu=` is that of --tres-per-task.
    has_chosen = re.search(r"(--cpus-per-gpu|--mincpus|\bncpus|\bcpu)[= :]", options)
    if job.cpus_per_rank or has_chosen or os.environ.get("SBATCH_CPUS_PER_GPU"):
        return job, notes
    # One core for each rank comes without a request.
    if cpus <= job.ranks_per_node:
        return job, notes
    note = f"each GPU gets at least {gpus.CORES_PER_GPU} cores; --cpus-per-rank changes that"
    return job._replace(min_cpus=cpus), [*notes, note]


def _submit(args: SubmitOptions, words: list[str]) -> int:
    """Write the batch script and queue it; with --dry-run only print it.

    words: those after --, either options of hpcai.train or a program's command line.

    Returns: the exit code; with --follow, that of the job.
    """
    # The job inherits this environment, and would fail on an invalid variable only after its wait.
    environment.check()
    environment.check_choice("ALGORITHM", ALGORITHM_NAMES)
    environment.warn_unknown("hpcai.submit")
    seconds(args.time)  # raises UsageError for an invalid --time
    args = dataclasses.replace(args, scheduler=args.scheduler or schedulers.detect())
    scheduler = SCHEDULERS[args.scheduler]
    _check_combination(args)
    if not args.dry_run and shutil.which(scheduler.command) is None:
        raise UsageError(
            f"there is no {scheduler.command} on this machine; submit on a login node, or see the "
            "script by --dry-run"
        )
    prepare = _program if _is_program(words) else _training
    if args.check_resume:
        prepare = _resume_check
    submission = prepare(args, words)
    # HPCAI_SITE comes first, as in the batch script.
    site_file.check(os.environ.get("HPCAI_SITE") or submission.job.site)
    if commands.is_shadowed():
        _say(
            f"warning: the job's Python will import {Path('hpcai').absolute()}, not this hpcai; "
            "submit from another folder"
        )
    if args.dry_run:
        # Most notes describe a job that is queued. A dry run shows only warnings, and the note on
        # cores that the script requests although the user has not.
        for note in submission.notes:
            if note.startswith("warning:") or "--cpus-per-rank" in note:
                _say(note)
        _print(submission.text)
        return 0

    try:
        scheduler.trial(submission.job, submission.text)  # raises if the scheduler would refuse it
    except UsageError:
        if not submission.job.min_cpus:
            raise
        # The nodes may lack the cores that _with_cores has added. That default must not get a job
        # refused, so try again with one core, of which the user is warned.
        submission = prepare(dataclasses.replace(args, cpus_per_rank=1), words)
        scheduler.trial(submission.job, submission.text)
    job = submission.job
    folder = Path(str(job.folder))
    with _writing_script(folder / f"{submission.stem}{scheduler.suffix}", submission.text) as path:
        job_number, address = scheduler.enqueue(path)
    for note in dict.fromkeys(submission.notes):  # each note once
        _say(note)
    # The names that slurm.directives and pbs.setup give the logs.
    stem = f"{args.scheduler}-{job_number}"
    if job.tasks:
        logs = [folder / f"{stem}_{task}.log" for task in range(len(job.tasks))]
        task_count = f" ({counted(len(job.tasks), 'task')})"
    else:
        logs = [folder / f"{stem}.log"]
        task_count = ""
    log_pattern = logs[0] if len(logs) == 1 else folder / f"{stem}_*.log"
    print(f"job {job_number}{task_count}, log {log_pattern}", flush=True)
    if not args.follow:
        return 0
    try:
        return scheduler.follow(job_number, logs, address)
    except KeyboardInterrupt:
        how_to_cancel = scheduler.how_to_cancel.format(job=job_number)
        _say(f"no longer following; job {job_number} goes on ({how_to_cancel})")
        return 130  # a shell's exit code for Ctrl-C


def _check_combination(args: SubmitOptions) -> None:
    """Raise UsageError for options that need another option, or another scheduler.

    Such an option would otherwise be ignored in silence.
    """
    for name, scheduler in SCHEDULERS.items():
        for own in scheduler.options:
            if name != args.scheduler and getattr(args, own):
                command = SCHEDULERS[args.scheduler].command
                raise UsageError(
                    f"--{own}: expected --scheduler {name}, got {args.scheduler}; "
                    f"give --{command} instead"
                )
    schedulers.check_launcher(args.launcher, args.scheduler)
    has_order = args.checkpoint_order != "auto"
    pattern_options = (args.restart_args, args.save_signal, args.save_command, has_order)
    # `is not None` also catches --checkpoints with an empty value.
    needs_pattern = any(pattern_options) or args.checkpoints is not None
    if needs_pattern and not args.checkpoints:
        raise UsageError(
            "expected a pattern of the program's checkpoints, got none; give one in quotes, as in "
            "--checkpoints 'out/*.pt'"
        )
    if (args.check_at or args.check_steps or args.check_time) and not args.check_resume:
        raise UsageError(
            "--check-at, --check-steps, --check-time: expected --check-resume, got a real job; "
            "add --check-resume"
        )
    for name in ("max_parallel", "fill_command"):
        if getattr(args, name) and not args.sweep:
            raise UsageError(
                f"{flag(name)}: expected a sweep, got a single job; add --sweep, or leave "
                f"{flag(name)} out"
            )


def _print(script: str) -> None:
    """Print the script on stdout; in UTF-8 if the terminal's encoding lacks a character.

    The output is often redirected and submitted, so a replaced character would change a path. UTF-8
    gives the same bytes as the file that `_writing_script` writes.
    """
    try:
        sys.stdout.write(script)
    except UnicodeEncodeError:
        sys.stdout.buffer.write(script.encode())


def _say(text: str) -> None:
    """Print one line on stderr.

    stdout is kept for the script of --dry-run, and for the job's number and log.
    """
    print(f"hpcai.submit: {text}", file=sys.stderr, flush=True)


def _job(
    args: SubmitOptions,
    words: list[str],
    folder: Path,
    elastic: str | None,
    tasks: list[list[str]],
) -> BatchJob:
    """Return the script's settings.

    Paths are absolute, except in training options, so the script can be submitted again from any
    folder.

    Args:
        words: the options of training, or the program's command line.
        folder: for the script and the logs.
        elastic: the trainer's --elastic, which limits the choice of launcher. None for a program,
            whose script reads HPCAI_ELASTIC instead.
        tasks: the further flags of each task of a sweep; empty for a single job.
    """
    scheduler = SCHEDULERS[args.scheduler]
    # abspath resolves a final "..", and the root directory has no name.
    default_name = scheduler.job_name(os.path.basename(os.path.abspath(folder)) or "hpcai")
    # An option goes into the field of its name, unless it is converted below.
    given = {name: value for name, value in vars(args).items() if name in BatchJob._fields}
    job = BatchJob(**given)._replace(
        name=default_name if args.name is None else args.name,
        elastic=elastic,
        folder=str(folder),
        python=sys.executable,
        site=_site(args.site),
        arguments=words,
        tasks=tasks,
        # --sbatch or --qsub: each option is named after the command that it serves.
        more=list(getattr(args, scheduler.command)),
        checkpoints=args.checkpoints or "",
        restart_args=torch_options.split_arguments(args.restart_args),
        done_when=args.done_when or "",
        fills_command=args.fill_command,
        resubmits=args.resubmit,
    )
    scheduler.check(job)
    return job


def _site(requested: Path | None) -> str:
    """Return the file of the site's settings.

    That is the requested file, else the first candidate that exists, else ./slurm/site.sh.

    Raises: UsageError if the requested path is not a file.
    """
    if requested is not None and not requested.is_file():
        raise UsageError(f"--site {str(requested)!r} is not a file")
    checkout = Path(PACKAGE_DIR).parent
    installed = Path(sysconfig.get_path("data"), "share", "hpcai")
    # The user's own file comes before the templates of a checkout and of a wheel. The last resort
    # need not exist: the batch script skips a default file that is missing.
    candidates = [folder / "slurm" / "site.sh" for folder in (Path(), checkout, installed)]
    site = requested or next((path for path in candidates if path.is_file()), candidates[0])
    return str(site.absolute())


@contextlib.contextmanager
def _writing_script(path: Path, text: str) -> Iterator[Path]:
    """Write the script atomically. If the scheduler refuses it, leave the folders as they were.

    Replacing an earlier script is safe, since the scheduler keeps its own copy of a queued one.
    """
    files.require_own(path, "max_restarts=", "move it, or give another --log-dir or --run-dir")
    # Innermost first, the order in which rmdir can remove them.
    new_folders = [folder for folder in path.parents if not folder.exists()]
    previous_script = path.read_bytes() if path.is_file() else None
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.atomic_write(path) as temporary:
        temporary.write_text(text, encoding="utf-8")
    if previous_script is None:
        path.chmod(0o600)  # a program's command line may hold a token
    try:
        yield path
    except (UsageError, slurm.Refused):
        # Only a refusal is undone: after another error the job may be queued, and needs the
        # folder for its log. A failure to tidy up must not hide the scheduler's message.
        with contextlib.suppress(OSError):
            if previous_script is None:
                path.unlink()
            else:
                path.write_bytes(previous_script)
            for folder in new_folders:
                folder.rmdir()
        raise


if __name__ == "__main__":
    sys.exit(main())
