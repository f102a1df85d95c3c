"""The programs of a job, as in `mpirun -n 1 python learner.py : -n 10 ./solver`, as far as the
launcher shows them.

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

from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.core import environment
from hpcai.core.commands import module_of
from hpcai.errors import UsageError

LAUNCHERS = ("mpirun", "mpiexec", "prterun", "orterun")
"""How the process names of launchers begin."""

SIZE_OPTIONS, FILE_OPTIONS = ("n", "np", "c"), ("configfile", "app")
"""The launchers' options, without dashes, that give a program's number of ranks, and a file with a
line for each program.
"""


class Program(NamedTuple):
    """One program of a job.

    name: for this process's program the name given to `hpcai.init`; else its script, module or
    executable, or "" if this process cannot see the launcher's command line. ranks: its ranks in
    MPI_COMM_WORLD.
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
    spans = {name: range(ranks[0], ranks[-1] + 1) for name, ranks in members.items()}
    return [
        Program(name, spans[name] if len(spans[name]) == len(ranks) else tuple(ranks))
        for name, ranks in members.items()
    ]


def launched(size: int, variables: Mapping[str, str] = os.environ) -> list[Program] | None:
    """Return the programs of a job of `size` ranks; None if the launcher does not show them to this
    process.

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
    of_open_mpi = [
        int(word)
        for word in variables.get("OMPI_APP_CTX_NUM_PROCS", "").split()
        if word.isdecimal()
    ]
    for sizes in (of_open_mpi, [size] if len(commands) == 1 else [count for count, _ in commands]):
        if sum(sizes) == size and all(sizes):
            return of_sizes(sizes, names)
    return None


def _launcher_commands(size: int) -> list[tuple[int, str]]:
    """Return `parse` of the arguments of this job's launcher; nothing if the launcher runs on
    another node.

    It is an ancestor of this process, unless it starts its ranks through Slurm. Then it is a
    process of the same Slurm job.
    """
    for pid in host.ancestors(os.getppid()):
        if host.name(pid).startswith(LAUNCHERS):
            return _commands_of(pid)
    if not launch().name.startswith("MPICH") or not (slurm_job := os.environ.get("SLURM_JOB_ID")):
        return []
    launchers = [
        int(pid)
        for pid in os.listdir("/proc")
        if pid.isdecimal() and host.name(int(pid)).startswith(LAUNCHERS)
    ]
    lines = {
        tuple(_commands_of(pid))
        for pid in launchers
        if f"SLURM_JOB_ID={slurm_job}" in _words(pid, "environ")
    }
    fitting = [
        line
        for line in lines
        if sum(count for count, _ in line) == size or [count for count, _ in line] == [0]
    ]
    return list(fitting[0]) if len(fitting) == 1 else []


def _commands_of(pid: int) -> list[tuple[int, str]]:
    try:
        return parse(_words(pid, "cmdline")[1:], Path(f"/proc/{pid}/cwd"))
    except (OSError, ValueError):
        return []


def _words(pid: int, name: str) -> list[str]:
    """Return the words of a process's file in /proc; none if this process may not read it."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/{name}").read_bytes()).split("\0")[:-1]
    except OSError:
        return []


def parse(arguments: Sequence[str], folder: Path) -> list[tuple[int, str]]:
    """Return the number of ranks (0: not given) and the name of each program in a launcher's
    arguments.

    folder: the launcher's working directory.
    Raises: OSError or ValueError if the file of -configfile cannot be read.

    >>> parse("-genv A 1 -n 2 python -m hpcai.train -n 5 : -np 10 -env B 2 ./solver".split(), Path())
    [(2, 'hpcai.train'), (10, 'solver')]
    """
    commands = []
    for is_separator, group in itertools.groupby(arguments, ":".__eq__):
        if is_separator:
            continue
        words = list(group)
        known = (
            i
            for i, word in enumerate(words[:-1])
            if word[:1] == "-" and word.lstrip("-") in SIZE_OPTIONS + FILE_OPTIONS
        )
        at = next(known, None)
        if at is not None and words[at].lstrip("-") in FILE_OPTIONS:
            lines = [
                line.partition("#")[0].split()
                for line in (folder / words[at + 1]).read_text().splitlines()
            ]
            commands += parse([word for line in lines for word in (*line, ":")], folder)
        elif at is not None and words[at + 1].isdecimal():
            commands.append((int(words[at + 1]), _name(words[at + 2 :])))
        else:
            commands.append((0, _name(words)))
    return commands


def _name(words: list[str]) -> str:
    """Return the script, module or executable of a command that may begin with options of the
    launcher.
    """
    while words and words[0].startswith("-"):
        option = words[0].lstrip("-")
        value = "".join(words[1:2])
        if option in ("env", "genv"):
            words = words[2 if "=" in value else 3 :]
        else:
            words = words[1 if value.startswith("-") or shutil.which(value) else 2 :]
    if (
        words
        and re.fullmatch(r"python[0-9.]*", os.path.basename(words[0]))
        and "-c" not in words[1:2]
    ):
        words = [word for word in words[1:] if not word.startswith("-")] or words
    if words and os.path.basename(words[0]) == "hpcai":
        return module_of(words)[0]
    return os.path.basename(words[0]).removesuffix(".py") if words else ""
