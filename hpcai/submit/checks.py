"""Checks a run before it waits in a queue.

A job may wait for hours and then fail in its first second. These checks run on the login node, so
they refuse only what must fail, and warn where the compute nodes may differ.
"""

from __future__ import annotations

import errno
import os
import pkgutil
import re
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path

from hpcai.comm import asks_help, rank_failure
from hpcai.common import plots, program_files, torch_options
from hpcai.common.commands import COMMANDS, module_of
from hpcai.common.log import advisory
from hpcai.common.text import did_you_mean
from hpcai.common.version import PACKAGE_DIR
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.errors import HpcaiError, UsageError
from hpcai.run.queue.continuation import IN_REQUEUE, is_asked_by_variable
from hpcai.submit import walltime
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.planning import resolve
from hpcai.train.planning.checks import require_ranks
from hpcai.train.settings import TrainingSettings

SMALL_BYTES = 256 << 20
"""Data up to this size is read as training would read it. Larger data only has to exist.

The limit trades an early error against the time and memory of the login node.
"""

NAME_BYTES = 255
"""The longest name, in bytes, that file systems accept."""


def check_launcher(options: Options, launcher: str) -> None:
    """Raise UsageError for a launcher that ends all ranks when one fails, if the run is elastic.

    An elastic run goes on with the surviving ranks. auto passes, since job.sh then takes mpirun.
    """
    if options.elastic != "never" and launcher not in ("auto", "mpirun"):
        program = launcher.partition("-")[0]
        raise UsageError(
            f"--elastic {options.elastic} with --launcher {launcher}: {program} ends all ranks "
            "when one fails; take mpirun, or auto"
        )


def check_folder(options: Options) -> None:
    """Raise UsageError if the job would refuse the earlier run in its folder."""
    if options.resume == IN_REQUEUE and not is_asked_by_variable():
        TrainingSettings.of(options).origins.folder.require_no_run()


def check(options: Options, ranks: int, time: str, lead_s: int) -> None:
    """Check that a run could train.

    `time` is the walltime of one allocation, and the job is signaled `lead_s` seconds before its
    end.

    Raises: UsageError if the run would fail.
    """
    named = TrainingSettings.of(options).origins.folder
    # Spare ranks only wait for a failure, so the options must fit the other ranks.
    ranks = rank_failure.training_ranks(ranks, options.spare_ranks)
    require_ranks(TrainingSettings.of(options, ranks))
    if "USR1" not in options.signals:
        raise UsageError(
            "the batch script asks training to leave by USR1; add it to --signals "
            f"{','.join(options.signals)}"
        )
    # The plot is drawn after the training, which is a late time to miss its library.
    if options.plot:
        plots.require_matplotlib()
    data(options)  # raises if it cannot be read
    folders = named.local_folders()
    output_files = [Path(path) for path in (options.metrics_file, options.trace_file) if path]
    for folder in [*folders, *(path.parent for path in output_files)]:
        _require_writable(folder)
    walltime.check(time, lead_s, walltime.measured(Path(str(options.run_dir))))


def program_name(command: Sequence[str]) -> str:
    """Return the name of a program, which also names the default folder of its logs.

    Raises: UsageError if its file is missing. Modules outside hpcai are not looked for, since
        site.sh may give the job another environment.
    """
    first_word = command[0]
    # The job runs the command on every rank, so each rank would start a launcher of its own.
    if Path(first_word).name in ("mpirun", "mpiexec", "srun"):
        raise UsageError(
            f"expected a program after --, got the launcher {first_word!r}; the job adds it, so "
            "write -- FILE.py"
        )
    is_python = re.fullmatch(r"python[\d.]*", Path(first_word).name)
    # `python train.py` is named and checked as train.py. After Python's own options, as in `python
    # -u train.py`, the name stays "python": jobs that go on have their logs and records there.
    if is_python and len(command) > 1 and (command[1] == "-m" or command[1].endswith(".py")):
        return program_name(command[1:])
    module, arguments = module_of(command)
    # module_of turns `hpcai COMMAND` into the module of a known command, so this one is unknown.
    if module == "hpcai":
        word = arguments[0] if arguments else ""
        hint = did_you_mean(word, COMMANDS)
        raise UsageError(
            f"expected a command after hpcai, got {word!r}{hint}; hpcai --help lists the commands"
        )
    if first_word == "-m":
        if not re.fullmatch(r"\w[\w.-]*", module):
            raise UsageError(
                f"expected a module after -m, got {module!r}; write -- -m package.module"
            )
        package, _, name = module.partition(".")
        commands = [entry.name for entry in pkgutil.iter_modules([str(PACKAGE_DIR)])]
        if package == "hpcai" and name and name.partition(".")[0] not in commands:
            hint = did_you_mean(name, commands)
            raise UsageError(f"expected a command of hpcai after -m, got {module}{hint}")
        return module
    # The job's Python runs a FILE.py, which therefore need not be executable or on PATH.
    exists = os.path.isfile(first_word) if first_word.endswith(".py") else shutil.which(first_word)
    if not exists:
        raise UsageError(
            "expected an existing FILE.py, an executable, -m MODULE or options of hpcai.train "
            f"after --, got {first_word!r}; check the path and chmod +x, and write ./NAME for an "
            "executable in this folder"
        )
    return module or Path(first_word).stem


def check_torch_program(command: Sequence[str], site: str, is_resume_check: bool) -> list[str]:
    """Check what follows `hpcai torch` or `hpcai torch.horovod`, and return warnings.

    Raises: UsageError if the job would fail. A file may be missing here, since it may lie on the
        nodes or come from an earlier job; and so may a command, if the site's settings can add it.
    """
    module, words = module_of(command)
    prefers_command = False
    # A request for help names no program. Only the first word counts, since a --help after the
    # program is that program's own option.
    if module not in ("hpcai.torch", "hpcai.torch.horovod") or asks_help(words[:1]):
        return []
    if module == "hpcai.torch":
        # A --help after other options exits here, and must not do so in silence.
        options = torch_options.parse(words, None, prints_help=True)
        # For `hpcai submit --check-resume`, _resume_check has put the flag there itself.
        if options.check_resume and not is_resume_check:
            raise UsageError(
                "--check-resume: expected it before --, got it after `hpcai torch`, where the job "
                "would be requeued for each start; write hpcai submit --check-resume -- ..."
            )
        words = [] if options.is_module else options.program
        prefers_command = options.no_python
    # A module is not looked for, since site.sh may give the job another environment.
    if not words or words[0] == "-m":
        return []
    name = words[0]
    # For hpcai.torch.horovod, which makes this same call in the job. The name is no module here,
    # and `parse` has already checked the arguments of hpcai.torch.
    program_files.check_words(name, False, ())
    try:
        program_files.find(name, prefers_command)
    except UsageError as error:
        is_file = os.sep in name or name.endswith((".py", ".pyc", ".pyz", ".zip"))
        # site.sh, or a Python that the command names, may bring commands that are not found here.
        has_other_environment = command[0] != "-m" or _has_commands(site)
        # Refuse only what fails on every node: a file that is here but cannot be run, or a command
        # that nothing could add to PATH.
        if os.path.isfile(name) or not (is_file or has_other_environment):
            raise
        return [f"warning: the job will fail unless its nodes differ from this one: {error}"]
    return []


def _has_commands(site: str) -> bool:
    """Return whether site.sh has more than comments, and so may change the job's PATH."""
    path = Path(os.environ.get("HPCAI_SITE") or site)
    return path.is_file() and bool(re.search(rb"(?m)^\s*[^#\s]", path.read_bytes()))


def _without_python_options(command: Sequence[str]) -> Sequence[str]:
    """Return a command line without the options between `python` and its program.

    >>> _without_python_options("python -u -X utf8 -Wignore train.py -u".split())
    ['python', 'train.py', '-u']
    """
    if not re.fullmatch(r"python[\d.]*", Path(command[0]).name):
        return command
    words = list(command[1:])
    while words and (
        option := re.fullmatch(r"(?s)-(?=.)[bBdEiIOPqRsSuvx]*(?:([WX])(.*))?", words[0])
    ):
        takes_next_word = option[1] and not option[2]
        del words[: 2 if takes_next_word else 1]
    return [command[0], *words]


@advisory(list)
def program_warnings(command: Sequence[str], ranks: int, has_pattern: bool = False) -> list[str]:
    """Return what the text of a Python program suggests will go wrong in its job.

    Both mistakes are silent and costly: ranks that each train alone, and a job that is lost at its
    time limit. A search of one file's text can be wrong, so these are only warnings.
    """
    command = _without_python_options(command)
    module, _ = module_of(command)
    # hpcai's own commands connect their ranks; the warnings are for a user's program.
    if module.partition(".")[0] == "hpcai":
        return []
    # FILE.py is the first word, or the second after `python`. A later one is an argument.
    scripts = [word for word in command[:2] if word.endswith(".py")]
    if module:
        stem = module.replace(".", "/")
        scripts = [f"{stem}.py", f"{stem}/__main__.py"]
    script = next(filter(os.path.isfile, scripts), None)
    # `program_name` has not looked behind Python's options. No refusal, since the file may lie on
    # the nodes. After any other executable, the word need not name a file at all.
    if scripts and not (script or module) and Path(command[0]).name.startswith("python"):
        return [
            f"warning: there is no {scripts[0]} here; the job will fail unless its nodes have it"
        ]
    text = Path(script).read_text(errors="replace") if script else ""
    # The text is unknown or tells nothing, or the program already uses hpcai's bridge to PyTorch.
    if "import" not in text or "hpcai.torch" in text:
        return []
    advice = f"write -- hpcai torch {f'-m {module}' if module else script}"
    has_framework = re.search(
        r"(import|from) +(accelerate|transformers|(pytorch_)?lightning)", text
    )
    found = []
    # These frameworks set up their own world of ranks, so a mention of MPI does not clear them.
    if ranks > 1 and (has_framework or not re.search("hpcai|mpi4py|horovod", text)):
        found.append(
            f"warning: unless {script} connects its ranks itself, each is a world of one "
            f"and trains alone; for PyTorch, Lightning, Trainer and accelerate {advice}"
        )
    # With --checkpoints the batch script stops and requeues a program that knows no signal.
    if not has_pattern and not re.search("hpcai|USR1", text):
        found.append(
            f"warning: {script} names neither hpcai nor USR1; unless it answers that signal, it "
            f"is not requeued at the time limit. Name its own checkpoints by --checkpoints, use "
            f"hpcai.Run, or for Lightning and Trainer {advice}"
        )
    return found


def check_program(folder: Path, time: str, lead_s: int) -> None:
    """Raise UsageError if the logs cannot be written, or the signal would precede the start."""
    _require_writable(folder)
    walltime.check(time, lead_s)


def data(options: Options) -> Dataset | None:
    """Return the data set, or None if its files are too large to read here.

    Raises: UsageError if it cannot be read.
    """
    data_dir = Path(options.data_dir) if options.data_dir else None
    # A loader reads its data while it trains, so only the folder is checked. A URL or a pattern is
    # no path whose existence could be tested.
    if sources.uses_loader(options.data):
        place = sources.place_of(options.data, options.data_dir)
        if not re.search(r"://|[*?[{]", place) and not Path(place).exists():
            raise UsageError(f"--data {options.data}: expected a folder, but there is no {place}")
        return None
    try:
        # A user's own function (module:function) has no files whose size could be known.
        files = [] if own_name.is_own(options.data) else sources.files(options.data, data_dir)
        if sum(path.stat().st_size for path in files) > SMALL_BYTES:
            return None
        # As the job does, so that a stored run's data are read by its rules.
        return resolve.load_local(TrainingSettings.of(options.replace(resume="auto")))
    except (HpcaiError, OSError) as error:
        # Before a job is queued, unreadable data is a mistake in the command: exit code 2.
        raise UsageError(str(error)) from None


def _require_writable(folder: Path) -> None:
    """Raise UsageError unless the folder, or its nearest existing ancestor, is writable.

    The folder is not created, since a refused job or a dry run must leave nothing behind.
    """
    existing = folder.absolute()
    try:
        while not existing.exists() and existing != existing.parent:
            # A name below a missing folder merely looks absent; only mkdir would find it too long.
            if len(os.fsencode(existing.name)) > NAME_BYTES:
                raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
            existing = existing.parent
        # Not os.access, which would accept a plain file as the folder, and sees no quota.
        with tempfile.TemporaryFile(dir=existing):
            pass  # creating the file is the test
    except OSError as error:
        raise UsageError(
            f"nothing can be written to {folder}: {error.strerror or error} ({existing})"
        ) from None
