"""Runs programs as a user does: real processes under the launcher beside this Python."""

import contextlib
import functools
import os
import re
import shlex
import signal
import stat
import subprocess
import sys
import time
import tomllib
from pathlib import Path

import pytest

from hpcai.common import node_disk
from tests.support import owned
from tests.support.tied import tied

MPIRUN = Path(sys.executable).parent / "mpirun"
needs_mpirun = pytest.mark.skipif(
    not MPIRUN.exists(), reason="there is no mpirun beside this Python"
)
LAUNCHER_VERSION = subprocess.getoutput(shlex.join([str(MPIRUN), "--version"]))
OPEN_MPI = "Open MPI" in LAUNCHER_VERSION
INTEL_MPI = "Intel" in LAUNCHER_VERSION
HAS_ULFM = OPEN_MPI and not re.search(r"\(Open MPI\) [1-4]\.", LAUNCHER_VERSION)


FOLDER_OF_NUMBA = {"NUMBA_CACHE_DIR": f"{node_disk.scratch_folder()}/numba"}
"""Launched programs share this process's cache, so that each kernel is compiled once."""


def ulfm(test):
    """Mark a test whose job outlives ranks."""
    needs_ulfm = pytest.mark.skipif(not HAS_ULFM, reason="needs the ULFM of Open MPI 5")
    return pytest.mark.open_mpi(needs_ulfm(test))


def environment(**more):
    """Return the variables for a launched program.

    With PYTHONPATH="" it collects its garbage as a user's does, also when it exits.
    """
    not_kept = ("HPCAI_", "PMI", "OMPI_COMM", "OPENBLAS_CORETYPE")
    kept = {key: value for key, value in os.environ.items() if not key.startswith(not_kept)}
    allow = {
        "OMPI_ALLOW_RUN_AS_ROOT": "1",
        "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
        "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
    }
    paths = (os.environ.get("PYTHONPATH"), str(Path(__file__).with_name("launched")))
    kept["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    return kept | allow | FOLDER_OF_NUMBA | {"TMPDIR": str(folder_of_launchers())} | more


@functools.cache
def folder_of_launchers():
    """Return a private TMPDIR: Open MPI's launcher fails on a folder left by a killed launcher with
    the same process ID.
    """
    return owned.folder("launchers")


@functools.cache
def console_script():
    """Return a script `hpcai` as pip writes it from pyproject.toml, since an environment that is
    older than the script has none.
    """
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    module, function = project["scripts"]["hpcai"].split(":")
    path = owned.folder("scripts") / "hpcai"
    path.write_text(
        f"#!{sys.executable}\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"
    )
    path.chmod(stat.S_IRWXU)
    return path


def pretend(monkeypatch, folder, **programs):
    """Write shell scripts with these names and put them first on PATH."""
    folder.mkdir(exist_ok=True)
    for name, text in programs.items():
        (folder / name).write_text(text)
        (folder / name).chmod(stat.S_IRWXU)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


def start(ranks, *arguments, program=("-m", "hpcai.train"), launcher=(), errors=None, **more):
    """Start the launcher, which ends with this process.

    Its stderr goes to a pipe, or to the file `errors`.
    """
    command = [MPIRUN, *launcher, "-n", str(ranks), sys.executable, *program, *map(str, arguments)]
    how = {"env": environment(**more)}
    if errors is None:
        return subprocess.Popen(
            tied(command), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **how
        )
    with errors.open("w") as file:
        return subprocess.Popen(tied(command), stdout=subprocess.DEVNULL, stderr=file, **how)


def end(process):
    """Kill a launcher and all that it started: a frozen rank would stay when its launcher is gone."""
    for pid in (*descendants(process.pid), process.pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    process.wait()


def run(ranks, *arguments, limit=150, **more):
    process = start(ranks, *arguments, **more)
    try:
        out, err = process.communicate(timeout=limit)
    except subprocess.TimeoutExpired:
        with process:  # closes its pipes, whose warnings would fail a later test
            end(process)
        raise
    return process.returncode, out, err


def children(process, program=b"hpcai.train"):
    """Return the process IDs of the ranks that a launcher started, recognized by their command
    line.
    """
    return [
        pid
        for pid in descendants(process.pid)
        if program in (line := command_line(pid)) and not LAUNCHERS.search(line)
    ]


LAUNCHERS = re.compile(rb"mpirun|mpiexec|proxy|prterun")


def descendants(pid):
    """Return the IDs of all living descendants of a process."""
    pids = []
    tasks = [pid]
    while tasks:
        task = tasks.pop()
        with contextlib.suppress(OSError):  # it has ended
            kids = [
                int(kid) for kid in Path(f"/proc/{task}/task/{task}/children").read_text().split()
            ]
            tasks += kids
            pids += kids
    return pids


def command_line(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def trains(run):
    """Return whether a run has made its first step: its metrics have a line. (The empty file exists
    earlier, as a write test.)
    """
    with contextlib.suppress(FileNotFoundError):
        return (run / "metrics.jsonl").stat().st_size > 0
    return False


def wait_for(condition, limit=120):
    """Wait until condition() is true.

    The limit only catches hangs, so it is far above the time that a slow machine takes.
    """
    end = time.monotonic() + limit
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.02)
