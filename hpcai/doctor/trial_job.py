"""Start a job of a few ranks from within a running job, so that its crash ends nothing else.

The launcher is the running job's. The row of PALS follows its documentation, and was never run.
"""

from __future__ import annotations

import shutil
import socket
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpcai.comm.gpu.mpi_aware import SETTINGS
from hpcai.comm.launch import launcher
from hpcai.common.batch_job import batch_job

ALLOCATION_VARIABLES = (
    *("SLURM_CLUSTER_NAME", "SLURM_NETWORK"),
    *("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_JOB_NODELIST", "SLURM_NODELIST"),
    *("SLURM_NNODES", "SLURM_JOB_CPUS_PER_NODE", "SLURM_TASKS_PER_NODE"),
)
"""The variables by which srun, also as mpirun's agent, finds the allocation."""

GPU_BINDING = (
    "SLURM_GPUS_PER_TASK",
    "SLURM_TRES_PER_TASK",
    "SLURM_GPU_BIND",
    "SLURM_TRES_BIND",
    "SLURM_GRES_FLAGS",
)
"""Those by which srun binds ranks to GPUs, which decides whether CUDA IPC works."""

OPEN_MPI_SETTINGS = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}
"""Open MPI needs these variables to start 2 ranks in a container, or on one core."""

FORWARDED_PREFIXES = (
    "PATH",
    "LD_",
    "PYTHON",
    "HPCAI_",
    "XDG_CACHE_HOME",
    "CUDA_HOME",
    "CUDA_PATH",
    "CUPY_",
    "UCX_",
    "NCCL_",
    *SETTINGS,
)
"""The variables that Open MPI is told to pass on, since it passes none by ssh."""

STEP_WAIT_S = 20
"""How long srun may wait for Slurm to admit the step."""


def node_name(launched_by: str, variables: Mapping[str, str]) -> str:
    """Return the name by which the launcher knows this node.

    mpirun may copy the first node's $SLURMD_NODENAME to all ranks.
    """
    if launched_by == launcher.SRUN.name and "SLURMD_NODENAME" in variables:
        return variables["SLURMD_NODENAME"]
    host = socket.gethostname()
    return host.partition(".")[0] if batch_job(variables).scheduler == "slurm" else host


def command(
    launched_by: str, hosts: Sequence[str], variables: Mapping[str, str], ranks: int = 2
) -> list[str] | None:
    """Return the launcher's command; None if no launcher is known to start the ranks.

    Args:
        launched_by: the name of the running job's launcher.
        hosts: one or two hosts.
        variables: this rank's environment.
        ranks: they fill the hosts in equal blocks.
    """
    names = ",".join(hosts)
    per_host = ranks // len(hosts)
    if launched_by == launcher.SRUN.name:
        sharing = [
            "--overlap",
            "--overcommit",
            "--cpu-bind=none",
            f"--immediate={STEP_WAIT_S}",
            "--kill-on-bad-exit=1",
        ]
        placement = [f"--nodes={len(hosts)}", f"--ntasks={ranks}", f"--nodelist={names}"]
        if ranks > 2:
            placement.append(f"--ntasks-per-node={per_host}")
        return ["srun", *_plugin(variables), *sharing, *placement]
    if launched_by == launcher.PALS.name:
        return [
            "mpiexec",
            "-n",
            str(ranks),
            "--ppn",
            str(per_host),
            "--hosts",
            names,
            "--no-transfer",
        ]
    sibling = Path(sys.executable).with_name("mpirun")
    mpirun = str(sibling) if sibling.exists() else shutil.which("mpirun")
    if mpirun is None:
        return None
    if len(hosts) == 1:
        return [mpirun, "-n", str(ranks)]
    if launched_by == launcher.HYDRA.name:
        return [mpirun, "-n", str(ranks), "-ppn", str(per_host), "-hosts", names]
    if launched_by == launcher.OPEN_MPI.name:
        slots = ",".join(host for host in hosts for _ in range(per_host))
        mapping = "node" if per_host == 1 else f"ppr:{per_host}:node:oversubscribe"
        words = [
            mpirun,
            "-n",
            str(ranks),
            "--host",
            slots,
            "--map-by",
            mapping,
            "--bind-to",
            "none",
        ]
        for name in sorted(variables):
            if name.startswith(FORWARDED_PREFIXES):
                words += ["-x", name]
        return words
    return None


def environment(
    launched_by: str, hosts: Sequence[str], variables: Mapping[str, str]
) -> dict[str, str]:
    """Return the environment for `command`.

    An mpirun for one host gets no allocation, so that it stays on this node.
    """
    kept = launcher.without(launcher.JOB_VARIABLES, variables)
    if launched_by == launcher.SRUN.name or len(hosts) > 1:
        kept |= {name: variables[name] for name in ALLOCATION_VARIABLES if name in variables}
        kept["SLURM_OVERLAP"] = "1"  # the running job holds all resources
    if launched_by == launcher.SRUN.name:
        kept |= {name: variables[name] for name in GPU_BINDING if name in variables}
    return kept | OPEN_MPI_SETTINGS


def _plugin(variables: Mapping[str, str]) -> list[str]:
    """Return srun's option for the running step's MPI plugin.

    Without it, $SLURM_MPI_TYPE or the site's default counts.
    """
    if "SLURM_MPI_TYPE" in variables or "PALS_APID" in variables:
        # Cray's plugin sets PMI's variables too
        return []
    if "PMIX_RANK" in variables:
        return ["--mpi=pmix"]
    return ["--mpi=pmi2"] if launcher.srun_pmi2(variables) else []
