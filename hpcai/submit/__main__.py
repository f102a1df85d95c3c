"""`hpcai submit`: write a batch script into the run's folder, submit it, and follow its log.

    hpcai submit --nodes 2 --ranks-per-node 4 --time 1:00:00 -- --data fashion-mnist --model cnn
    --epochs 50
    hpcai submit --sweep lr=0.1,0.01 --sweep seed=0,1,2 -- --optimizer sgd    # an array of six runs
    hpcai submit --nodes 2 -- my_script.py --my-option 3                      # your own program
    hpcai submit --scheduler pbs --account A --qsub='-l filesystems=home' -- --epochs 50

After -- come the options of hpcai.train. Options with which the run would fail are rejected before
the job is queued. The job goes on from its newest checkpoint, and asks for another allocation when
its time is up, it is pre-empted, or a node fails.

Your own program (FILE.py, -m MODULE or an executable) gets USR1 before the time is up, and is
requeued when it exits with 85.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.core import commands, environment, files
from hpcai.core.arguments import Parser, integer_argument, local_path
from hpcai.core.text import counted, one_line
from hpcai.core.version import PACKAGE_DIR
from hpcai.errors import HpcaiError, UsageError
from hpcai.submit import checks, gpus, launchers, schedulers, script, sweep
from hpcai.submit.request import Job
from hpcai.submit.schedulers import SCHEDULERS
from hpcai.submit.walltime import seconds
from hpcai.train.options.options import Options
from hpcai.train.options.parser import only_prints, parse
from hpcai.train.planning.files import read_options

MAX_COUNT = 1_000_000
"""The upper limit of the numbers of nodes, of ranks on a node, and of restarts."""

LONGEST_LEAD_S = 65_535
"""The largest number of seconds before the end that Slurm accepts for a signal."""

_LAUNCHER = environment.VARIABLES["LAUNCHER"]


def main(arguments: Sequence[str] | None = None) -> int:
    """Run with these arguments (default: the command line's).

    Return the exit code; with --follow the job's exit code.
    """
    argv = list(sys.argv[1:] if arguments is None else arguments)
    cut = argv.index("--") if "--" in argv else len(argv)
    try:
        args, training = _parser().parse_args(argv[:cut]), argv[cut + 1 :]
        if not _is_program(training) and only_prints(training):
            parse(training)
            return 0
        return _submit(args, training)
    except (HpcaiError, OSError, MemoryError) as error:
        _say(f"error: {one_line(error)}")
        return getattr(error, "exit_code", 1)


class _SubmitParser(Parser):
    """A parser that tells the user to put training options after --."""

    def suggest_option(self, argument: str) -> str:
        """Return what an unknown argument may mean, to be appended to an error message."""
        name = argument.removeprefix("--").partition("=")[0].replace("-", "_")
        return (
            " (options of hpcai.train go after --)"
            if name in Options.__dataclass_fields__
            else super().suggest_option(argument)
        )


def _launcher(text: str) -> str:
    if not _LAUNCHER.is_valid(text):
        raise argparse.ArgumentTypeError(
            f"invalid choice: {text!r} (choose from {_LAUNCHER.expected})"
        )
    return text


def _parser() -> argparse.ArgumentParser:
    parser = _SubmitParser("hpcai.submit", __doc__)
    count = integer_argument(1, MAX_COUNT)
    parser.add_argument(
        "--scheduler",
        choices=SCHEDULERS,
        help="the batch system (pbs if only qsub is on PATH, else slurm)",
    )
    parser.add_argument("--nodes", type=count, default=1, help="nodes (1)")
    parser.add_argument("--ranks-per-node", type=count, default=1, help="ranks on each node (1)")
    parser.add_argument(
        "--time", default="1:00:00", help="walltime of one allocation, as sbatch takes it (1:00:00)"
    )
    parser.add_argument("--partition", "--queue", help="partition or queue")
    parser.add_argument("--account", help="account")
    parser.add_argument("--cpus-per-rank", type=count, help="cores for each rank")
    parser.add_argument("--gpus-per-rank", type=count, help="GPUs for each rank")
    parser.add_argument(
        "--launcher",
        type=_launcher,
        default="auto",
        help=f"how ranks are started: {_LAUNCHER.expected} (auto)",
    )
    lead = integer_argument(1, LONGEST_LEAD_S)
    parser.add_argument(
        "--signal-seconds",
        type=lead,
        default=120,
        help="seconds before the end to write a checkpoint (120)",
    )
    parser.add_argument(
        "--max-restarts",
        type=integer_argument(0, MAX_COUNT),
        default=100,
        help="requeue no more often than this (100)",
    )
    parser.add_argument(
        "--sweep",
        action="append",
        default=[],
        metavar="OPTION=V,V,...",
        help="an array job; may be repeated",
    )
    parser.add_argument(
        "--max-parallel",
        type=count,
        metavar="N",
        help="run at most N tasks of --sweep at once (no limit)",
    )
    parser.add_argument(
        "--log-dir",
        type=local_path,
        help="folder for the script and logs of your program (runs/PROGRAM)",
    )
    parser.add_argument("--name", help="the job's name (that of the run's folder)")
    parser.add_argument(
        "--site",
        type=lambda text: Path(local_path(text)),
        help="the site's settings (slurm/site.sh here, else beside the package)",
    )
    parser.add_argument(
        "--sbatch",
        action="append",
        default=[],
        metavar="OPTION",
        help="a further option, as --sbatch=--qos=high; repeatable",
    )
    parser.add_argument(
        "--qsub",
        action="append",
        default=[],
        metavar="OPTION",
        help="a further option, as --qsub='-m e'; repeatable",
    )
    parser.add_argument(
        "--select", default="", metavar="NAME=VALUE:...", help="PBS: further resources of each node"
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="print the script and submit nothing"
    )
    parser.add_argument(
        "--follow",
        action="store_true",
        help="print the log until the job ends, and end with its exit code",
    )
    return parser


class _Submission(NamedTuple):
    """A checked job, its script's name without the suffix, the script, and what the user should
    know.
    """

    job: Job
    stem: str
    text: str
    notes: Sequence[str]


def _is_program(words: Sequence[str]) -> bool:
    """Return whether the words after -- are a command line, not options of hpcai.train."""
    return bool(words) and (words[0] == "-m" or not words[0].startswith("-"))


def _training(args: argparse.Namespace, training: list[str]) -> _Submission:
    if args.log_dir:
        raise UsageError(
            "--log-dir: expected a program after --, got options of hpcai.train; give --run-dir "
            "after -- instead"
        )
    checks.check_flags(training)
    runs = sweep.runs(training, args.sweep)
    base_options = read_options(training)
    checks.check_launcher(base_options, args.launcher)
    folder = Path(str(base_options.run_dir)).absolute()
    job = _job(args, training, folder, base_options.elastic, [flags for flags, _ in runs if flags])
    job, notes = _with_gpus(job, ["-m", "hpcai.train"])
    if job.arguments != training:
        runs = sweep.runs(job.arguments, args.sweep)
    ranks = args.nodes * args.ranks_per_node
    estimates = [
        checks.check(options, ranks, args.time, args.signal_seconds) for _, options in runs
    ]
    return _Submission(job, "train", script.train(job), [*notes, *estimates])


def _program(args: argparse.Namespace, command: list[str]) -> _Submission:
    if command[0] == "hpcai":
        # run by the job's Python, which may be a staged copy or in a container
        command = ["-m", *command]
    name = checks.program_name(command)
    folder = Path(args.log_dir or f"runs/{name}").absolute()
    notes = []
    if name == "hpcai.train" and not any(word.partition("=")[0] == "--resume" for word in command):
        command = [*command, "--resume", "auto"]  # or each allocation would begin afresh
        notes.append(
            "--resume auto is added; give only the options after --, and they are checked before "
            "the job is queued"
        )
    job, gpu_notes = _with_gpus(
        _job(args, command, folder, None, sweep.program_flags(args.sweep)), []
    )
    text = script.program(job)
    checks.check_program(folder, args.time, args.signal_seconds)
    return _Submission(job, "program", text, [*notes, *gpu_notes])


def _with_gpus(job: Job, program: Sequence[str]) -> tuple[Job, list[str]]:
    """Return the job with a reservation and a device that agree, and notes on what was changed.

    program: the words before the job's arguments. Raises: UsageError if they contradict each other.
    """
    command = [*program, *job.arguments]
    if not gpus.takes_device(command):
        return job, []
    reserved = SCHEDULERS[job.scheduler].reservation(job)
    devices = {gpus.given_device([*command, *task]) for task in job.tasks or [[]]}
    notes = []
    if "cuda" in devices and reserved == gpus.Reservation():
        job = job._replace(gpus_per_rank=1)
        notes.append("--device cuda: one GPU per rank is reserved")
        reserved = gpus.Reservation(1, "the device cuda")
    if not reserved.source:  # a site may give GPUs unasked, so the job decides
        return job, notes
    flags = [gpus.device_flags(device, reserved) for device in devices]
    if devices == {None} and flags[0]:
        job = job._replace(arguments=[*job.arguments, *flags[0]])
        notes.append(f"{reserved.source} reserves GPUs: --device cuda is added")
    return job, notes


def _submit(args: argparse.Namespace, words: list[str]) -> int:
    environment.check()
    environment.warn_unknown("hpcai.submit")
    seconds(args.time)
    args.scheduler = args.scheduler or schedulers.detect()
    scheduler = SCHEDULERS[args.scheduler]
    _check_combination(args)
    if not args.dry_run:
        scheduler.require()
    prepare = _program if _is_program(words) else _training
    submission = prepare(args, words)
    if commands.is_shadowed():
        _say(
            f"warning: the job's Python will import {Path('hpcai').absolute()}, not this hpcai; "
            "submit from another folder"
        )
    if args.dry_run:
        _print(submission.text)
        return 0

    job = submission.job
    scheduler.trial(job, submission.text)
    folder = Path(str(job.folder))
    with _written(folder / f"{submission.stem}{scheduler.suffix}", submission.text) as path:
        number, address = scheduler.enqueue(path)
    for note in dict.fromkeys([*submission.notes, *scheduler.caveats(job)]):
        _say(note)
    log = f"{args.scheduler}-{number}"
    logs = [folder / f"{log}_{task}.log" for task in range(len(job.tasks))] or [
        folder / f"{log}.log"
    ]
    task_count = f" ({counted(len(job.tasks), 'task')})" if job.tasks else ""
    print(
        f"job {number}{task_count}, log {logs[0] if len(logs) == 1 else folder / f'{log}_*.log'}",
        flush=True,
    )
    if not args.follow:
        return 0
    try:
        return scheduler.follow(number, logs, address)
    except KeyboardInterrupt:
        _say(
            f"no longer following; job {number} goes on "
            f"({scheduler.how_to_cancel.format(job=number)})"
        )
        return 130


def _check_combination(args: argparse.Namespace) -> None:
    """Raise UsageError for options that need another option, or another scheduler."""
    for name, scheduler in SCHEDULERS.items():
        for option in scheduler.options:
            if name != args.scheduler and getattr(args, option):
                own = SCHEDULERS[args.scheduler].command
                raise UsageError(
                    f"--{option}: expected --scheduler {name}, got {args.scheduler}; give --{own} "
                    "instead"
                )
    launchers.check_name(args.launcher, args.scheduler)
    if args.max_parallel and not args.sweep:
        raise UsageError(
            "--max-parallel: expected a sweep, got a single job; add --sweep, or leave "
            "--max-parallel out"
        )


def _print(script: str) -> None:
    """Print the script on stdout, in UTF-8 as in the file if the terminal's encoding lacks a
    character.
    """
    try:
        sys.stdout.write(script)
    except UnicodeEncodeError:
        sys.stdout.buffer.write(script.encode())


def _say(text: str) -> None:
    """Print one line on stderr."""
    print(f"hpcai.submit: {text}", file=sys.stderr, flush=True)


def _job(
    args: argparse.Namespace,
    words: list[str],
    folder: Path,
    elastic: str | None,
    tasks: list[list[str]],
) -> Job:
    """Return the script's settings.

    Paths are absolute, except in training options, so you can resubmit it from any folder.
    """
    scheduler = SCHEDULERS[args.scheduler]
    default_name = scheduler.job_name(os.path.basename(os.path.abspath(folder)) or "hpcai")
    job = Job(
        name=default_name if args.name is None else args.name,
        nodes=args.nodes,
        ranks_per_node=args.ranks_per_node,
        time=args.time,
        partition=args.partition,
        account=args.account,
        cpus_per_rank=args.cpus_per_rank,
        gpus_per_rank=args.gpus_per_rank,
        signal_seconds=args.signal_seconds,
        max_restarts=args.max_restarts,
        launcher=args.launcher,
        elastic=elastic,
        folder=str(folder),
        python=sys.executable,
        site=_site(args.site),
        arguments=words,
        tasks=tasks,
        more=getattr(args, scheduler.command),
        max_parallel=args.max_parallel,
        scheduler=args.scheduler,
        select=args.select,
    )
    scheduler.check(job)
    return job


def _site(requested: Path | None) -> str:
    """Return the file of the site's settings: the requested file, else the first that exists, else
    ./slurm/site.sh.

    Raises: UsageError if the requested path is not a file.
    """
    if requested is not None and not requested.is_file():
        raise UsageError(f"--site {str(requested)!r} is not a file")
    checkout = Path(PACKAGE_DIR).parent
    installed = Path(sysconfig.get_path("data"), "share", "hpcai")
    candidates = [folder / "slurm" / "site.sh" for folder in (Path(), checkout, installed)]
    site = requested or next((path for path in candidates if path.is_file()), candidates[0])
    return str(site.absolute())


@contextlib.contextmanager
def _written(path: Path, text: str) -> Iterator[Path]:
    """Write the script atomically. If the scheduler refuses it, leave the folders as they were."""
    new_folders = [folder for folder in path.parents if not folder.exists()]
    earlier = path.read_bytes() if path.is_file() else None
    path.parent.mkdir(parents=True, exist_ok=True)
    with files.replacing(path) as temporary:
        temporary.write_text(text, encoding="utf-8")
    try:
        yield path
    except UsageError:
        with contextlib.suppress(OSError):
            if earlier is None:
                path.unlink()
            else:
                path.write_bytes(earlier)
            for folder in new_folders:
                folder.rmdir()
        raise


if __name__ == "__main__":
    sys.exit(main())
