"""Trials of GPU transfers between ranks. `hpcai.doctor` runs each trial as a separate job, since an unsupported path may crash.

mpirun -n 2 python -m hpcai.doctor.gpus node    # ranks of a node address each other's GPUs
mpirun -n 2 python -m hpcai.doctor.gpus mpi     # the MPI library takes addresses of GPUs
"""

from __future__ import annotations

import contextlib
import json
import operator
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.comm import job, votes
from hpcai.comm.communicator import Communicator
from hpcai.comm.gpu import mpi_aware
from hpcai.comm.gpu.device import device_of
from hpcai.comm.launch.naming import host_list
from hpcai.core.text import counted, one_line
from hpcai.doctor.verdicts import Finding
from hpcai.errors import HpcaiError, UsageError
from hpcai.ops.gpu import device

SIZES = (8, 1 << 12, 1 << 17, 1 << 24)
"""Bytes of the arrays that a trial reduces. MPI libraries use different protocols for short and long messages."""

TRIAL_S = 90
"""How long a trial may take; the first use of a GPU compiles kernels."""

TRIALS = {
    "node": {"HPCAI_REACH": "", "HPCAI_NODE": "", "HPCAI_GPU_MPI": "0"},
    "mpi": {"HPCAI_REACH": "0", "HPCAI_NODE": "0", "HPCAI_GPU_MPI": "1"},
}
"""The environment variables of each trial, which force its arrays onto the path under test."""

LAUNCHER_PREFIXES = (
    "PMI",
    "OMPI_COMM_",
    "OMPI_UNIVERSE_",
    "OMPI_FIRST_",
    "OMPI_APP_",
    "OMPI_NUM_",
    "PRTE_LAUNCHED",
    "MPI_LOCAL",
    "HYDI_",
    "SLURM_",
    "PALS_",
    "FLUX_",
)
"""Prefixes of launcher and scheduler variables. A trial starts its own ranks on this node, so it must not inherit them."""

OPEN_MPI_SETTINGS = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}
"""Open MPI needs these variables to start 2 ranks in a container, or on one core."""

DEVICE_FILES = Path("/dev")
"""The folder with a device file for each GPU: nvidia0, nvidia1 and so on."""


def findings(comm: Communicator) -> Iterator[Finding]:
    """Yield (name, description, ok), equal on all ranks; without a GPU only one finding. Collective."""
    description, xp = _local_gpu(comm.split_by_node().rank)
    absent = votes.first(comm, description if xp is None else None)
    if absent is not None:
        if votes.any_true(comm, xp is not None):
            hosts = comm.allreduce_object({socket.gethostname()} if xp is None else set(), operator.or_)
            absent = f"not on all ranks: {absent} (on {host_list(hosts)})"
        yield "GPU", absent, True
        return
    yield "GPU", comm.broadcast_object(description), True
    if problem := votes.first(comm, device.bf16_problem()):
        yield "  bf16 on GPUs", problem, True  # everything else works
    if votes.any_true(comm, len(votes.distinct(comm.split_by_node(), _accessible_gpus())) > 1):
        yield (
            "  visible GPUs",
            "expected a node's ranks to have access to the same GPUs, got different ones: cgroups or containers isolate them, "
            "which blocks CUDA IPC; request GPUs by --gpus-per-node, or use one container a node",
            False,
        )
    yield "  between ranks", *comm.on_root(lambda: _node(trial("node")))
    yield "  GPUs and MPI", *comm.on_root(lambda: _mpi(trial("mpi"), comm.transport.describe()))


def _accessible_gpus() -> tuple[str, ...]:
    """Return the device files of the GPUs that this rank may open. CUDA IPC depends on these, not on CUDA_VISIBLE_DEVICES."""
    names = []
    for path in sorted(DEVICE_FILES.glob("nvidia[0-9]*")):
        with contextlib.suppress(OSError):  # a cgroup leaves the file visible and denies the open
            os.close(os.open(path, os.O_RDWR))
            names.append(path.name)
    return tuple(names)


def _local_gpu(local_rank: int) -> tuple[str, Any]:
    """Return a description of this rank's GPU and its array library; or the reason why there is no GPU, and None."""
    try:
        xp = device.gpu(local_rank)
    except UsageError as error:
        return f"none: {one_line(error)}", None
    driver = xp.cuda.runtime.driverGetVersion()
    return f"{device.describe(xp)}; driver for CUDA {driver // 1000}.{driver % 1000 // 10}, cupy {xp.__version__}", xp


def _node(outcome: Mapping[str, Any]) -> tuple[str, bool]:
    if outcome.get("directly"):
        return f"a node's ranks address each other's GPUs (16 MiB reduced on 2 ranks in {1e3 * outcome['seconds']:.2f} ms)", True
    return f"arrays go through pinned memory of the hosts: {outcome['why']}", True


def _mpi(outcome: Mapping[str, Any], library: str) -> tuple[str, bool]:
    works = bool(outcome.get("directly"))
    try:
        mpi_aware.keep(library, works)
        cached = "between nodes HPCAI_GPU_MPI=auto now uses this result"
    except OSError as error:
        cached = f"which could not be kept ({error}); set HPCAI_CACHE to a folder"
    verdict = "takes addresses of GPUs" if works else f"does not take addresses of GPUs ({outcome['why']}): pinned memory instead"
    return f"{library} {verdict}; {cached}", True


def trial(path: str) -> dict[str, Any]:
    """Run a trial as a separate job on 2 ranks of this node, and return its outcome. The key `why` explains a failure."""
    sibling = Path(sys.executable).with_name("mpirun")
    launcher = str(sibling) if sibling.exists() else shutil.which("mpirun")
    if launcher is None:
        return {"why": "not tried, as there is no mpirun"}
    environment = {name: value for name, value in os.environ.items() if not name.startswith(LAUNCHER_PREFIXES)}
    environment |= OPEN_MPI_SETTINGS | TRIALS[path]
    command = [launcher, "-n", "2", sys.executable, "-m", "hpcai.doctor.gpus", path]
    try:
        process = subprocess.run(
            command, env=environment, capture_output=True, text=True, errors="replace", timeout=TRIAL_S + 20, check=False
        )
    except subprocess.TimeoutExpired:
        return {"why": f"a trial did not end within {TRIAL_S} s"}
    for line in process.stdout.splitlines():
        if line.startswith('{"'):
            outcome: dict[str, Any] = json.loads(line)
            return outcome
    errors = [line for line in process.stderr.splitlines() if line.strip()] or ["no message"]
    return {"why": f"a trial ended with exit code {process.returncode}: {one_line(RuntimeError(errors[-1]))}"}


def main(path: str) -> int:
    """Run the trial on this rank. Rank 0 prints the outcome as JSON."""
    signal.alarm(TRIAL_S)  # ends the process even if a library hangs
    comm = job.init()
    xp = device.gpu(comm.rank)
    seconds = 0.0
    for nbytes in SIZES:
        index = xp.arange(nbytes // 4, dtype=np.int64) % 1021
        x = comm.adopt((index * (comm.rank + 1)).astype(np.float32))
        comm.allreduce(x)
        if not bool((x == index * (comm.size * (comm.size + 1) // 2)).all()):
            raise HpcaiError(f"sums of {counted(nbytes, 'byte')} are wrong")
        begin = time.perf_counter()
        comm.allreduce(x)
        device.synchronize(x)
        seconds = time.perf_counter() - begin
    transfers = device_of(comm, xp)
    directly = transfers.peers is not None if path == "node" else transfers.mpi_takes_gpus
    outcome = {"directly": directly, "why": transfers.why, "seconds": seconds}
    if comm.rank == 0:
        print(json.dumps(outcome), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
