"""The table of launchers, and this process's rank and size.

They come from the launcher's variables, and from MPI once it runs.

A launcher passes on the variables of the launchers around it, and some imitate others: `srun` with
Cray's plugin sets those of PALS, and most set PMI_RANK. So a row counts only if its variables agree
with the rest. If several do, the nearest daemon among this process's ancestors decides, and else
the table's order, in which the usual inner launchers come first.

The rows of PALS and Flux, and what concerns Cray's MPI, follow these programs' documentation and
source. They were never run.
"""

from __future__ import annotations

import functools
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from hpcai.comm.launch import processes
from hpcai.common import log
from hpcai.common.batch_job import batch_job

Variables = Mapping[str, str]


class Launch(NamedTuple):
    """This process's position among the processes that the launcher started.

    Attributes:
        name: the launcher's; empty without one.
        knows_size: if not, `size` is a lower bound.
        knows_local_size: if not, `local_size` is an estimate; without any hint it counts all ranks.
    """

    name: str
    rank: int
    size: int
    local_size: int
    local_rank: int = 0
    knows_size: bool = True
    knows_local_size: bool = True


class LauncherRow(NamedTuple):
    """A row of the table.

    Attributes:
        rank, size, local_rank, local_size, nodes: the names of variables; empty if there is none.
        is_current: whether the variables are this launcher's own, and not those of an outer
            launcher or an imitation.
        daemons: the name prefixes of the processes that start its ranks.
        binding: its options that give each rank {cores} cores, which are {cpus} logical processors.
        commands: for each family of MPI libraries that it can start besides its own, the command
            that does so.
    """

    name: str
    rank: str
    size: str
    local_rank: str
    local_size: str
    is_current: Callable[[Variables], bool]
    daemons: tuple[str, ...]
    binding: str
    commands: Mapping[str, str] = {}
    nodes: str = ""


def _number(variables: Variables, name: str) -> int | None:
    text = variables.get(name, "")
    return int(text) if text.isascii() and text.isdigit() else None


def _agrees_with_pmi(variables: Variables, launcher: LauncherRow) -> bool:
    """Return whether PMI's rank and size are this launcher's.

    They are set by the innermost launcher that has PMI.
    """
    pairs = (("PMI_RANK", launcher.rank), ("PMI_SIZE", launcher.size))
    return all(pmi in variables and variables[pmi] == variables.get(name) for pmi, name in pairs)


def _is_flux(variables: Variables) -> bool:
    return "PMI_RANK" not in variables or _agrees_with_pmi(variables, FLUX)


def _is_pals(variables: Variables) -> bool:
    if variables.get("PALS_APID", "").startswith(f"{batch_job(variables).id}."):
        # srun's plugin: JOB.STEP
        return False
    return PALS.local_size in variables or not _agrees_with_pmi(variables, SRUN)


def _is_srun(variables: Variables) -> bool:
    """Return whether PMI's variables are absent, srun's, or those of an outer one-task step."""
    return variables.get("PMI_SIZE", "1") == "1" or _agrees_with_pmi(variables, SRUN)


OPEN_MPI = LauncherRow(
    name="Open MPI's mpirun",
    rank="OMPI_COMM_WORLD_RANK",
    size="OMPI_COMM_WORLD_SIZE",
    local_rank="OMPI_COMM_WORLD_LOCAL_RANK",
    local_size="OMPI_COMM_WORLD_LOCAL_SIZE",
    is_current=lambda _: True,
    daemons=("prted", "prterun", "orted", "orterun"),
    binding="mpirun --map-by slot:PE={cores} --bind-to core",
)
FLUX = LauncherRow(
    name="flux run",
    rank="FLUX_TASK_RANK",
    size="FLUX_JOB_SIZE",
    local_rank="FLUX_TASK_LOCAL_ID",
    local_size="",
    nodes="FLUX_JOB_NNODES",
    is_current=_is_flux,
    daemons=("flux-shell",),
    binding="flux run --cores-per-task={cores} -o cpu-affinity=per-task",
    commands={
        "Open MPI": "flux run -o pmi=pmix",
        "Cray": "flux run -o pmi=cray-pals",
        "MPICH": "flux run -o pmi=simple",
    },
)
HYDRA = LauncherRow(
    name="MPICH's or Intel's mpiexec",
    rank="PMI_RANK",
    size="PMI_SIZE",
    local_rank="MPI_LOCALRANKID",
    local_size="MPI_LOCALNRANKS",
    is_current=lambda variables: "MPI_LOCALNRANKS" in variables,
    daemons=("hydra_pmi_proxy",),
    binding="mpiexec -bind-to core:{cores}",
)
PALS = LauncherRow(
    name="PALS's mpiexec",
    rank="PALS_RANKID",
    size="",  # PMI_SIZE with Cray's PMI, as on Polaris; none with PMIx, as on Aurora
    local_rank="PALS_LOCAL_RANKID",
    local_size="PALS_LOCAL_SIZE",
    is_current=_is_pals,
    daemons=("palsd",),
    binding="mpiexec --depth {cpus} --cpu-bind depth",
    commands={"Open MPI": "mpiexec --pmi=pmix", "Cray": "mpiexec --pmi=cray"},
)
SRUN = LauncherRow(
    name="srun",
    rank="SLURM_PROCID",
    # not set in the batch script itself, where a world of one is right
    size="SLURM_STEP_NUM_TASKS",
    local_rank="SLURM_LOCALID",
    local_size="SLURM_STEP_TASKS_PER_NODE",
    is_current=_is_srun,
    daemons=("slurmstepd",),
    binding="srun --cpus-per-task={cpus} --cpu-bind=cores",
    commands={
        "Open MPI": "srun --mpi=pmix",
        "Cray": "srun --mpi=cray_shasta",
        "MPICH": "srun --mpi=pmi2",
    },
)
PLAIN_PMI = HYDRA._replace(
    local_rank="PMI_LOCAL_RANK", local_size="PMI_LOCAL_SIZE", is_current=lambda _: True, daemons=()
)
"""Any other launcher with PMI, such as MPICH's gforker."""

LAUNCHERS = (OPEN_MPI, FLUX, HYDRA, PALS, SRUN, PLAIN_PMI)

OTHER_STARTERS = ("mpirun", "mpiexec")
"""Ancestors that may start ranks themselves, but do not show which launcher they are.

Daemons beyond them are outer ones.
"""

UNKNOWN = "an unknown launcher"
"""The name of a launcher that is not in the table, once MPI has shown several ranks."""

CONNECTION_VARIABLES = ("PMI_FD", "PMI_PORT", "PMIX_NAMESPACE", "PMIX_SERVER_URI")
"""Prefixes of the variables by which MPI reaches the launcher. Without them it starts alone."""

MPI_VARIABLES = (
    *("PMI_FD", "PMI_PORT", "PMI_ID", "PMI_JOBID", "PMI_RANK", "PMI_SIZE", "PMI_LOCAL_", "PMIX_"),
    *("PMI_CONTROL_", "PMI_SHARED_", "PMI_UNIVERSE_", "PMI_HOSTNAME"),
    *("MPI_LOCAL", "HYDI_", "HYDRA_BSTRAP_", "I_MPI_INFO_", "I_MPI_PIN_INFO", "I_MPI_PIN_MAPPING"),
    *("OMPI_COMM_", "OMPI_UNIVERSE_", "OMPI_FIRST_", "OMPI_APP_", "OMPI_NUM_", "PRTE_LAUNCHED"),
)
"""Prefixes of the variables by which a program can tell that it is a rank of MPI."""

RANK_VARIABLES = (*MPI_VARIABLES, "SLURM_STEP")
"""Prefixes of the variables that tie a process to its launcher."""

JOB_VARIABLES = (
    *RANK_VARIABLES,
    *("SLURM_", "SRUN_", "PALS_", "FLUX_", "OMPI_MCA_orte_", "OMPI_MCA_ess"),
)
"""Those, and the prefixes of the variables that describe its job."""

SITE_SETTINGS = (
    *("SLURM_CONF", "SLURM_CLUSTERS", "SLURM_JWT", "SLURM_MPI_TYPE", "SLURM_HINT", "SLURM_EXIT_"),
    *("PBS_CONF_FILE", "PBS_DEFAULT", "PBS_EXEC", "PBS_SERVER", "PALS_PMI", "PALS_CPU_BIND"),
    *("PMIX_MCA_", "PMIX_PREFIX", "PMIX_INSTALL_", "PMIX_ROOT", "PMIX_HOME"),
)
"""Variables with such prefixes that a site or a user sets."""

_by_mpi: dict[Launch, Launch] = {}
"""Maps what the variables say to what MPI has found since."""


def launch(environment: Variables = os.environ) -> Launch:
    """Return which launcher started this process, as which rank of how many.

    After `hpcai.init()` the numbers are MPI's.

    >>> variables = {"PMI_RANK": "3", "PMI_SIZE": "4"}
    >>> launch(variables | {"MPI_LOCALNRANKS": "2", "MPI_LOCALRANKID": "1"})[:5]
    ("MPICH's or Intel's mpiexec", 3, 4, 2, 1)
    >>> launch({})[:5]
    ('', 0, 1, 1, 0)
    """
    stated = _from_variables(environment)
    return _by_mpi.get(stated, stated) if environment is os.environ else stated


def adopt_world(rank: int, size: int) -> None:
    """Make `launch` return this rank and size of MPI_COMM_WORLD from now on."""
    log.mpi_rank = rank
    known = launch()
    name = known.name or (UNKNOWN if size > 1 else "")
    _by_mpi[_from_variables(os.environ)] = known._replace(
        name=name, rank=rank, size=size, knows_size=True
    )


def adopt_node(local_rank: int, local_size: int) -> None:
    """Make `launch` return this rank and size of MPI's node from now on.

    If MPI's shared memory is switched off, it puts each rank on a node of its own. Then the
    launcher's numbers stay.
    """
    known = launch()
    if local_size > 1 or not known.knows_local_size:
        _by_mpi[_from_variables(os.environ)] = known._replace(
            local_rank=local_rank, local_size=local_size, knows_local_size=True
        )


def without(prefixes: tuple[str, ...], variables: Variables) -> dict[str, str]:
    """Return the variables that have none of these prefixes, and the site's settings."""
    return {
        name: value
        for name, value in variables.items()
        if name.startswith(SITE_SETTINGS) or not name.startswith(prefixes)
    }


def unset(prefixes: tuple[str, ...]) -> None:
    """Remove the launcher's variables that have these prefixes. `launch` keeps its result."""
    known = launch()
    for name in os.environ.keys() - without(prefixes, os.environ).keys():
        del os.environ[name]
    _by_mpi[_from_variables(os.environ)] = known


def leave_shell_step() -> None:
    """In the shell of `srun --pty`, hide the step from MPI, which would wait for its tasks."""
    is_cray = "PALS_APID" in os.environ  # whose MPI may not start outside a step
    if not launch().name and _is_typed() and not is_cray:
        unset(RANK_VARIABLES)


def _is_typed() -> bool:
    """Return whether this process was started in the shell of `srun --pty`, and not as a task."""
    if "SLURM_PTY_PORT" not in os.environ:
        return False
    has_pmi = "PMI_RANK" in os.environ or "PMIX_RANK" in os.environ
    for pid in processes.ancestors(os.getppid()):
        name = processes.name(pid)
        if name.startswith(SRUN.daemons + OTHER_STARTERS):
            break
        if name.endswith("sh"):
            # All tasks run a shell's script, and with PMI they can reach each other.
            has_script = any(word[:1] != "-" for word in processes.words(pid, "cmdline")[1:])
            if not has_script or (os.isatty(0) and not has_pmi):
                return True
    return False


def row_of(name: str) -> LauncherRow | None:
    """Return the launcher of this `Launch.name`; None if the table has none."""
    return next((launcher for launcher in LAUNCHERS if launcher.name == name), None)


def _from_variables(variables: Variables) -> Launch:
    """Return what the variables say."""
    launcher = _innermost(variables, _ancestor_names if variables is os.environ else tuple)
    if launcher is None or (launcher is SRUN and variables is os.environ and _is_typed()):
        return Launch("", 0, 1, 1)
    rank = int(variables[launcher.rank])
    size = _number(variables, launcher.size)
    local_rank = _number(variables, launcher.local_rank)
    task_counts = variables.get(launcher.local_size, "")
    local_size = _tasks_on_node(task_counts, variables.get("SLURM_NODEID", ""))
    # PALS states no size itself, so PMI's is used unless its variables are stale.
    pmi_size = _number(variables, "PMI_SIZE") or 0
    is_pmi_current = _number(variables, "PMI_RANK") == rank and pmi_size >= (local_size or 1)
    if launcher is PALS and is_pmi_current:
        size = pmi_size
        local_size = local_size or _number(variables, "PMI_LOCAL_SIZE")
    min_size = size or max(rank + 1, local_size or 1)
    nodes = _number(variables, launcher.nodes) or 1
    estimate = max(math.ceil(min_size / nodes), (local_rank or 0) + 1)
    return Launch(
        name=launcher.name,
        rank=rank,
        size=min_size,
        local_size=local_size or estimate,
        local_rank=rank if local_rank is None else local_rank,
        knows_size=size is not None,
        knows_local_size=bool(local_size),
    )


def _innermost(
    variables: Variables, ancestor_names: Callable[[], Sequence[str]]
) -> LauncherRow | None:
    """Return the launcher that has started this process; None without one.

    ancestor_names: returns the names of this process's ancestors, the nearest first.
    """
    candidates = [
        launcher
        for launcher in LAUNCHERS
        if _has_numbers(variables, launcher) and launcher.is_current(variables)
    ]
    if len({launcher.name for launcher in candidates}) > 1:
        for name in ancestor_names():
            if name.startswith(OTHER_STARTERS):
                break
            for launcher in candidates:
                if name.startswith(launcher.daemons):
                    return launcher
    return candidates[0] if candidates else None


def _has_numbers(variables: Variables, launcher: LauncherRow) -> bool:
    return all(
        _number(variables, name) is not None for name in (launcher.rank, launcher.size) if name
    )


@functools.cache
def _ancestor_names() -> list[str]:
    return [processes.name(pid) for pid in processes.ancestors(os.getppid())]


def _tasks_on_node(counts: str, node: str) -> int | None:
    """Return a node's entry in a list of task counts, or None if it has none.

    A single entry holds for every node.

    >>> [_tasks_on_node("4(x2),3", node) for node in "0123"], _tasks_on_node("4", "2")
    ([4, 4, 3, None], 4)
    """
    entries = re.findall(r"([0-9]+)(?:\(x([0-9]+)\))?", counts)
    index = int(node) if len(entries) > 1 and node.isdecimal() else 0
    for count, repeats in entries:
        index -= int(repeats or 1)
        if index < 0:
            return int(count)
    return None


def knows_local_size(environment: Variables = os.environ) -> bool:
    """Return whether this process has a launcher, and the number of ranks on its node is known."""
    launched = launch(environment)
    return bool(launched.name) and launched.knows_local_size


def srun_pmi2(environment: Variables) -> bool:
    """Return whether srun has started this process with PMI's variables, as with --mpi=pmi2."""
    return _from_variables(environment).name == SRUN.name and _agrees_with_pmi(environment, SRUN)


def pretended_node(rank: int) -> int | None:
    """Return a rank's simulated node under $HPCAI_RANKS_PER_NODE; None if that is not set."""
    per_node = os.environ.get("HPCAI_RANKS_PER_NODE", "")
    return rank // int(per_node) if per_node.isdigit() and int(per_node) > 0 else None
