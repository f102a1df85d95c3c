"""The programs of a job, as in `mpirun -n 1 python learner.py : -n 10 ./solver`.

MPI tells a process only the number of its own program (MPI_APPNUM). Open MPI sets a variable with
the sizes of all programs. The launchers of MPICH and Intel MPI set none, so their command line is
read.
"""

from __future__ import annotations

import itertools
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.comm.launch import host, processes
from hpcai.comm.launch.launcher import launch
from hpcai.common import environment
from hpcai.common.batch_job import batch_job
from hpcai.common.commands import module_of
from hpcai.errors import UsageError

LAUNCHERS = ("mpirun", "mpiexec", "prterun", "orterun")
"""How the process names of launchers begin."""

SIZE_OPTIONS = ("n", "np", "c")
"""The launchers' options, without dashes, that give a program's number of ranks."""

FILE_OPTIONS = ("configfile", "app")
"""Those that name a file with a line for each program."""


class Program(NamedTuple):
    """One program of a job.

    Attributes:
        name: for this process's program the name passed to `hpcai.init`; else its script, module
            or executable, or "" if this process cannot see the launcher's command line.
        ranks: its ranks in MPI_COMM_WORLD.
    """

    name: str
    ranks: Sequence[int]


def of_sizes(sizes: Sequence[int], names: Sequence[str] = ()) -> list[Program]:
    """Return programs of these sizes with consecutive ranks.

    The names count only if there is one for each program.

    >>> of_sizes([1, 10], ["learner", "solver"])
    [Program(name='learner', ranks=range(0, 1)), Program(name='solver', ranks=range(1, 11))]
    """
    names = names if len(names) == len(sizes) else [""] * len(sizes)
    ends = itertools.accumulate(sizes)
    return [
        Program(name, range(end - size, end))
        for name, size, end in zip(names, sizes, ends, strict=True)
    ]


def by_name(program: Program, names: Sequence[str]) -> list[Program]:
    """Return the program as one program for each name that its ranks give.

    >>> by_name(Program("", range(2, 6)), ["a", "b", "b", "a"])
    [Program(name='a', ranks=(2, 5)), Program(name='b', ranks=range(3, 5))]
    """
    members: dict[str, list[int]] = {}
    for rank, name in zip(program.ranks, names, strict=True):
        members.setdefault(name, []).append(rank)
    programs = []
    for name, ranks in members.items():
        span = range(ranks[0], ranks[-1] + 1)
        programs.append(Program(name, span if len(span) == len(ranks) else tuple(ranks)))
    return programs


def launched(size: int, variables: Mapping[str, str] = os.environ) -> list[Program] | None:
    """Return the programs of a job of `size` ranks; None if the launcher does not show them.

    Raises: UsageError if $HPCAI_PROGRAM_SIZES does not add up to `size`.
    """
    commands = _launcher_commands(size)
    names = [name for _, name in commands]
    if stated := environment.value_of("PROGRAM_SIZES", variables):
        sizes = [int(word) for word in stated.split(",")]
        if sum(sizes) != size:
            raise UsageError(
                f"HPCAI_PROGRAM_SIZES is {stated!r}; expected sizes that add up to the job's "
                f"size, {size}"
            )
        return of_sizes(sizes, names)
    open_mpi_words = variables.get("OMPI_APP_CTX_NUM_PROCS", "").split()
    from_open_mpi = [int(word) for word in open_mpi_words if word.isdecimal()]
    from_commands = [size] if len(commands) == 1 else [count for count, _ in commands]
    for sizes in (from_open_mpi, from_commands):
        if sum(sizes) == size and all(sizes):
            return of_sizes(sizes, names)
    return None


def _launcher_commands(size: int) -> list[tuple[int, str]]:
    """Return `parse` of the arguments of this job's launcher; nothing if it is on another node.

    It is an ancestor of this process, unless it starts its ranks through Slurm. Then it is a
    process of the same Slurm job.
    """
    for pid in host.ancestors(os.getppid()):
        if host.name(pid).startswith(LAUNCHERS):
            return _commands_of(pid)
    job = batch_job()
    if not launch().name.startswith("MPICH") or job.scheduler != "slurm":
        return []
    candidates = set()
    pids = [int(entry) for entry in os.listdir("/proc") if entry.isdecimal()]
    for pid in pids:
        is_launcher = host.name(pid).startswith(LAUNCHERS)
        if is_launcher and f"SLURM_JOB_ID={job.id}" in processes.words(pid, "environ"):
            commands = _commands_of(pid)
            counts = [count for count, _ in commands]
            if sum(counts) == size or counts == [0]:
                candidates.add(tuple(commands))
    return list(candidates.pop()) if len(candidates) == 1 else []


def _commands_of(pid: int) -> list[tuple[int, str]]:
    """Return `parse` of the command line of the launcher `pid`; nothing if it is unreadable."""
    try:
        return parse(processes.words(pid, "cmdline")[1:], Path(f"/proc/{pid}/cwd"))
    except (OSError, ValueError):
        return []


def parse(arguments: Sequence[str], folder: Path) -> list[tuple[int, str]]:
    """Return the rank count (0: not given) and the name of each program in a launcher's arguments.

    Args:
        folder: the launcher's working directory.
    Raises: OSError or ValueError if the file of -configfile cannot be read.

    >>> arguments = "-genv A 1 -n 2 python -m hpcai.train -n 5 : -np 10 -env B 2 ./solver"
    >>> parse(arguments.split(), Path())
    [(2, 'hpcai.train'), (10, 'solver')]
    """
    commands = []
    for is_separator, group in itertools.groupby(arguments, lambda word: word == ":"):
        if not is_separator:
            commands += _parse_command(list(group), folder)
    return commands


def _parse_command(words: list[str], folder: Path) -> list[tuple[int, str]]:
    """Parse the words between two colons: one program, or the programs of a file."""
    for index, (word, value) in enumerate(itertools.pairwise(words)):
        option = word.lstrip("-") if word.startswith("-") else ""
        if option in FILE_OPTIONS:
            arguments = []
            for line in (folder / value).read_text().splitlines():
                arguments += [*line.partition("#")[0].split(), ":"]
            return parse(arguments, folder)
        if option in SIZE_OPTIONS:
            if value.isdecimal():
                return [(int(value), _name(words[index + 2 :]))]
            break
    return [(0, _name(words))]


def _name(words: list[str]) -> str:
    """Return the script, module or executable of a command, after the launcher's options."""
    words = _skip_options(words)
    if not words:
        return ""
    is_python = re.fullmatch(r"python[0-9.]*", os.path.basename(words[0]))
    if is_python and "-c" not in words[1:2]:
        words = [word for word in words[1:] if not word.startswith("-")] or words
    name = os.path.basename(words[0])
    if name == "hpcai":
        return module_of(words)[0]
    return name.removesuffix(".py")


def _skip_options(words: list[str]) -> list[str]:
    """Return the words after the launcher's options, whose numbers of values are guessed."""
    while words and words[0].startswith("-"):
        option = words[0].lstrip("-")
        following = words[1] if len(words) > 1 else ""
        if option in ("env", "genv"):
            value_count = 1 if "=" in following else 2
        elif following.startswith("-") or shutil.which(following):
            value_count = 0
        else:
            value_count = 1
        words = words[1 + value_count :]
    return words
