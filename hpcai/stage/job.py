"""Stages the environment on all nodes of the current allocation."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hpcai.common import commands
from hpcai.common.text import counted
from hpcai.errors import HpcaiError, LaunchError, UsageError
from hpcai.stage import archive, contents, node
from hpcai.stage.node import NodeAnswer, NodeRequest

SLURM_GPU_VARIABLES = (
    "SLURM_GPU",
    "SLURM_TRES_",
    "SLURM_CPUS_PER_GPU",
    "SLURM_MEM_PER_GPU",
    "SLURM_NTASKS_PER_GPU",
)
"""How the variables begin by which a step would ask for the job's GPUs."""


class NodeLauncher(NamedTuple):
    """The words that start one process on each node, and the number of nodes."""

    words: Sequence[str] = ()
    nodes: int = 1
    has_sbcast: bool = False


def detect_launcher(environment: Mapping[str, str] = os.environ) -> NodeLauncher:
    """Return the launcher of a Slurm or PBS job; outside a job, one that runs on this machine."""
    if "FLUX_URI" in environment:
        raise UsageError(
            "expected a job of Slurm or PBS, got one of Flux; add --nodes N -- flux exec -r all"
        )
    if count := environment.get("SLURM_JOB_NUM_NODES"):
        srun = ["srun", "--overlap", "--mpi=none", "--gres=none"]
        srun += ["-N", count, "-n", count, "--ntasks-per-node=1"]
        return NodeLauncher(srun, int(count), has_sbcast=True)
    if node_file := environment.get("PBS_NODEFILE"):
        nodes = len(set(Path(node_file).read_text().split()))
        if nodes > 1:
            version = _run(["mpiexec", "--version"]).stdout
            is_open_mpi = "Open MPI" in version or "OpenRTE" in version
            placement = ["--map-by", "ppr:1:node"] if is_open_mpi else ["-ppn", "1"]
            # PALS copies the program to the nodes. A copy of Python would be outside its
            # environment; one of env does no harm.
            return NodeLauncher(["mpiexec", "-n", str(nodes), *placement, "env"], nodes)
    return NodeLauncher()


def stage(disk: Path, launcher: NodeLauncher | None = None) -> str:
    """Copy this Python's environment to each node's own disk, and return the copy's Python.

    Nodes that have the copy from an earlier job keep it.
    Raises: HpcaiError if any node lacks it in the end.
    """
    if not disk.is_absolute():
        raise UsageError(
            f"expected an absolute path on the nodes' own disks, such as /tmp, got {str(disk)!r}"
        )
    try:
        return _stage(disk, contents.this_installation(), launcher or detect_launcher())
    except (OSError, subprocess.TimeoutExpired) as error:
        raise HpcaiError(str(error)) from error


def _stage(disk: Path, installation: contents.Installation, launcher: NodeLauncher) -> str:
    """Ask the nodes for the copy. If one lacks it, pack and send the archive, and ask again."""
    listed = contents.entries(installation)
    request = NodeRequest(str(disk), contents.fingerprint(listed), contents.disk_bytes(listed))
    folder = node.copies_folder(disk)
    answers = _ask_nodes(launcher, request)
    if not all(answer.is_ready for answer in answers):
        request = request._replace(archive=str(archive.find_or_pack(installation, listed)))
        if launcher.has_sbcast:
            request = request._replace(broadcast=str(folder / f"{os.urandom(8).hex()}.tar"))
            # a node that sbcast does not reach reads the archive itself
            with contextlib.suppress(FileNotFoundError):
                _run(["sbcast", request.archive, request.broadcast])
        _ask_nodes(launcher, request)  # now they unpack; this raises if one fails
    return str(folder / request.key / contents.PYTHON)


def _ask_nodes(launcher: NodeLauncher, request: NodeRequest) -> list[NodeAnswer]:
    """Return the answer of each node. Raises: HpcaiError if one fails or does not answer."""
    process = _run([*launcher.words, *commands.python(), "-m", node.__name__, json.dumps(request)])
    lines = [
        line.partition(node.MARK)[2] for line in process.stdout.splitlines() if node.MARK in line
    ]
    answers = sorted(NodeAnswer(*json.loads(line)) for line in lines)
    if failed := [answer for answer in answers if answer.error]:
        others = f" (and on {counted(len(failed) - 1, 'other node')})" if failed[1:] else ""
        raise HpcaiError(f"on {failed[0].host}{others}: {failed[0].error}")
    hosts = {answer.host for answer in answers}
    if len(hosts) != launcher.nodes:
        message = f"expected an answer from {counted(launcher.nodes, 'node')}, got {len(hosts)}"
        last_error_line = process.stderr.strip().rpartition("\n")[2]
        raise LaunchError(f"{message}: {last_error_line}" if last_error_line else message)
    return answers


def _run(command: Sequence[str]) -> subprocess.CompletedProcess[str]:
    """Run a command without Slurm's GPU variables, and capture its output."""
    environment = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(SLURM_GPU_VARIABLES)
    }
    return subprocess.run(
        command,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=node.WAIT_S,
    )
