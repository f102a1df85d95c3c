"""The launchers of a job's ranks: which one fits the MPI library, and how each binds ranks.

To *bind* a rank is to set its CPU affinity. Binding is only a default: each launcher's function
adds none where the user's options (HPCAI_LAUNCHER_OPTIONS) bind or change the layout. Hydra is
MPICH's mpirun, PALS is HPE's launcher under PBS, and a *plugin* is a value of `srun --mpi`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from hpcai.comm import ulfm
from hpcai.submit.allocation import Allocation, Processors, count

PASSED_VARIABLES = (
    *("PATH", "LD_LIBRARY_PATH", "PYTHON", "HPCAI_", "OMP_", "UCX_", "FI_"),
    *("PBS_JOBID", "PBS_ARRAY_INDEX"),
    *("NCCL_", "EBROOTNCCL", "OFI_NCCL_", "CUPY_", "CUDNN_", "CUBLAS_", "TORCH_", "PYTORCH_"),
    *("CUDA_", "NVIDIA_", "TRITON_"),
)
"""Prefixes of the variables that Open MPI is told to pass to its ranks under PBS."""

OF_THIS_NODE = ("_", "SHLVL", "PWD", "OLDPWD", "TMPDIR", "HOSTNAME")
"""Variables that must not reach other nodes, like the lists of visible devices."""

MAX_STEPS = 16
"""A batch script calls srun less often than this in one allocation; see `stale_memory`."""


class JobFacts(NamedTuple):
    """What the start of the ranks depends on."""

    library: str
    """The text of MPI_Get_library_version."""
    allocation: Allocation
    processors: Processors
    variables: Mapping[str, str]
    options: Sequence[str] = ()
    """The words of HPCAI_LAUNCHER_OPTIONS."""
    elastic: str = "never"
    of_site: Sequence[str] = ()
    """The names of the variables that site.sh has set."""


class LaunchPlan(NamedTuple):
    """A launcher's command line, and changes of its environment, where None unsets a variable."""

    command: list[str]
    variables: dict[str, str | None]
    notes: Sequence[str] = ()


def plugins(listing: str) -> list[str]:
    r"""Return the MPI plugins in the output of `srun --mpi=list`.

    Known names are searched for, since the listing mixes them with prose.

    >>> plugins("MPI plugin types are...\n\tnone\n\tpmix\nspecific pmix plugin versions: pmix_v4")
    ['none', 'pmix', 'pmix_v4']
    """
    names = re.findall(r"\b(?:none|cray_shasta|pmi2|pmix(?:_v[0-9]+)?)\b", listing)
    return list(dict.fromkeys(names))


def is_cray(library: str) -> bool:
    """Return whether the library is HPE's Cray MPICH.

    Its version text also says MPICH, so callers must ask this before they assume a plain MPICH.
    """
    return "CRAY MPICH" in library.upper()


def is_pals(library: str, mpiexec: str) -> bool:
    """Return whether this mpiexec is that of PALS, and can start the library's ranks.

    The launcher's name does not tell, since MPICH's is called mpiexec too.
    """
    # Open MPI needs its own mpirun, even where the mpiexec on PATH is that of PALS.
    if "Open MPI" in library or not mpiexec:
        return False
    # Cray's MPI has no launcher of its own, so its mpiexec is taken for PALS wherever it lies.
    return is_cray(library) or re.search(r"[/-]pals[/-]", mpiexec) is not None


def for_slurm(library: str, offered: Sequence[str], default: str, has_mpirun: bool) -> str:
    """Return the launcher for an MPI library: plain srun if the site's default plugin is right.

    With a wrong plugin nothing need fail: N ranks may each run alone, and the job ends with 0.

    `offered` lists Slurm's MPI plugins, and `default` is the one that plain srun uses.

    >>> for_slurm("CRAY MPICH version 8.1", ["cray_shasta", "pmi2"], "cray_shasta", False)
    'srun'
    >>> for_slurm("MPICH Version: 5.0", ["cray_shasta", "pmi2"], "cray_shasta", True)
    'srun-pmi2'
    """
    if is_cray(library):
        supported = ["cray_shasta"]
    elif "Open MPI" in library:
        supported = ["pmix"]
    elif re.search(r"--with-pmix(?!=no)|--with-pmi=pmix", library):
        # MPICH's version text has its configure options. Other builds fail under PMIx.
        supported = ["pmix", "pmi2"]
    else:
        supported = ["pmi2"]
    # The default may carry a version, as in pmix_v4. If the default is not known, Cray's MPI still
    # gets plain srun, which is how its sites start it.
    if default.partition("_v")[0] in supported or (is_cray(library) and not default):
        return "srun"
    for plugin in supported:
        if plugin in offered:
            return f"srun-{plugin}"
    # No plugin is known to fit. Cray's MPI has no mpirun of its own, so one on PATH is another
    # MPI's.
    return "mpirun" if has_mpirun and not is_cray(library) else "srun"


def _has_option(facts: JobFacts, *names: str) -> bool:
    """Return whether the user's launcher options include one of `names`.

    Launchers differ in their spelling, so one dash counts as two, and _ as -.
    """
    given = {
        word.partition("=")[0].lstrip("-").replace("_", "-")
        for word in facts.options
        if word.startswith("-")
    }
    # A short option may have its value attached, as in -n4.
    given |= {word[1] for word in facts.options if re.fullmatch(r"-[a-z][0-9]+", word)}
    return not given.isdisjoint(names)


def _srun(facts: JobFacts, plugin: str) -> LaunchPlan:
    """Return srun's command, which binds each rank to its share of cores unless the user binds."""
    command = ["srun", f"--mpi={plugin}"] if plugin else ["srun"]
    if not plugin.startswith("pmix"):  # only PMIx ends the other ranks by itself when one dies
        command.append("--kill-on-bad-exit=1")
    variables = _without_gpu_binding(facts)
    per_task = facts.variables.get("SLURM_CPUS_PER_TASK")
    if per_task:  # 22.05 and 23.02 do not hand it from sbatch to srun
        variables["SRUN_CPUS_PER_TASK"] = per_task
    if _binds_gpus_by_tres(facts):
        command.append("--gpu-bind=none")

    # With SLURM_CPU_BIND_TYPE, the binding is that of the step from which this job was submitted.
    is_bound_by_variable = (
        "SLURM_CPU_BIND" in facts.variables and "SLURM_CPU_BIND_TYPE" not in facts.variables
    )
    # --hint is a binding too, which srun does not combine with --cpu-bind.
    if is_bound_by_variable or _has_option(facts, "cpu-bind", "hint"):
        return LaunchPlan(command, variables)
    cores = facts.allocation.cores_per_rank
    cpu_count_variables = ("SLURM_CPUS_PER_TASK", "SRUN_CPUS_PER_TASK", "SLURM_CPUS_PER_GPU")
    has_cpu_count = any(map(facts.variables.get, cpu_count_variables)) or _has_option(
        facts, "c", "cpus-per-task"
    )
    # Options that change the layout make the computed share wrong. With the user's own count of
    # CPUs that share is not used, so binding stays safe.
    if not has_cpu_count and _has_option(facts, "n", "ntasks", "ntasks-per-node", "N", "nodes"):
        return LaunchPlan(command, variables)
    # One core is srun's default, and 0 means that ranks share cores.
    if not has_cpu_count and cores > 1:
        # else srun would bind each rank to one core, and leave the rest idle
        command.append(f"--cpus-per-task={cores}")
        if facts.processors.cpus > facts.processors.cores:
            # makes --cpus-per-task count cores on every site
            command.append("--threads-per-core=1")
    ranks = max(facts.allocation.tasks, default=0)
    # Only on a full node: on a partly used one, blocks would leave a socket idle. Two ranks cannot
    # be interleaved, so their order does not matter.
    fills_node = ranks > 2 and ranks * cores == facts.processors.cores
    if fills_node and "SLURM_DISTRIBUTION" not in facts.variables:
        # By default consecutive ranks lie on different sockets, so a subgroup's sums cross between
        # them. A variable, so that the user's --distribution wins.
        variables["SLURM_DISTRIBUTION"] = "block:block"
    command.append("--cpu-bind=cores")
    return LaunchPlan(command, variables)


def stale_memory(launcher: str, facts: JobFacts) -> list[str]:
    """Return the IDs of the files in /dev/shm that this job's killed ranks may have left.

    MPICH 5 names them by the FNV-1a hash of JOB.STEP. A requeued job numbers its steps from 0
    again, and MPI_Init then fails on a node that still has such a file.
    """
    is_requeued = count(facts.variables.get("SLURM_RESTART_COUNT"))
    # Only ranks that srun starts are named by JOB.STEP.
    if not (is_requeued and launcher.startswith("srun") and "MPICH" in facts.library):
        return []
    ids = []
    for step in range(MAX_STEPS):
        # FNV-1a's 32-bit offset basis, and below its prime.
        digest = 0x811C9DC5
        for byte in f"{count(facts.variables.get('SLURM_JOB_ID'))}.{step}".encode():
            digest = (digest ^ byte) * 0x01000193 % 2**32
        ids.append(f"{digest:x}")
    return ids


def _binds_gpus_by_tres(facts: JobFacts) -> bool:
    """Return whether Slurm 23.11 or later would give each rank only its own GPUs.

    Ranks need to see all GPUs of their node; see `_without_gpu_binding`. TRES is Slurm's word for
    trackable resources.
    """
    return re.search("gres[/:]gpu", facts.variables.get("SLURM_TRES_PER_TASK", "")) is not None


def _without_gpu_binding(facts: JobFacts) -> dict[str, str | None]:
    """Unset Slurm's variables that hide a node's other GPUs from a rank.

    A rank picks its GPU by its local rank, and maps the memory of the others.
    """
    hidden = []
    # With SLURM_NTASKS, srun does not need the ranks per GPU to count its ranks.
    if facts.variables.get("SLURM_NTASKS"):
        hidden.append("SLURM_NTASKS_PER_GPU")  # it also makes the srun of mpirun fail
    if facts.variables.get("SLURM_GPUS_PER_TASK"):  # with --gpu-bind=none, 22.05 would show no GPU
        hidden += ["SLURM_GPUS_PER_TASK", "SLURM_GPU_BIND"]
    return dict.fromkeys(name for name in hidden if name in facts.variables)


def _mpirun(facts: JobFacts, _plugin: str) -> LaunchPlan:
    """Return mpirun's command, for Open MPI or for Hydra.

    Only srun has plugins; `_plugin` gives all rows of _LAUNCHERS one signature.
    """
    allocation = facts.allocation
    cores = allocation.cores_per_rank
    notes = []
    # The user binds, or changes the number of ranks, which makes the computed share wrong.
    if _has_option(facts, "bind-to", "map-by", "cpu-set", "cpu-list", "rankfile", "n", "np", "ppn"):
        cores = 0
    # Outside a job there are no tasks, and a note on other jobs' cores would mislead.
    elif allocation.tasks and (obstacle := _obstacle_to_binding(facts)):
        notes.append(f"ranks are not bound to cores, since {obstacle}")
        cores = 0
    if "Open MPI" in facts.library:
        command = ["mpirun", *_open_mpi_options(facts, cores)]
    else:
        command = ["mpirun", *_counts(facts, "-ppn")]
        if cores and "Intel" not in facts.library:  # Intel's mpirun divides the cores by itself
            command += ["-bind-to", f"core:{cores}"]
    variables = _without_gpu_binding(facts) | _gpus_of_daemons(facts)
    return LaunchPlan(command, variables, notes)


def _obstacle_to_binding(facts: JobFacts) -> str:
    """Return why mpirun, which counts cores from the first that it sees, must not bind; else ""."""
    if facts.elastic == "grow":
        return "new ranks need free cores"
    if not facts.allocation.owns_visible_cpus:
        return "other jobs may use the same cores; reserve whole nodes"
    if not facts.allocation.cores_per_rank:
        return "a node has more ranks than cores"
    return ""


def _open_mpi_options(facts: JobFacts, cores: int) -> list[str]:
    """Return Open MPI's options for hosts, binding and failures. cores: per rank; 0: unbound."""
    options = []
    tasks = facts.allocation.tasks
    ranks_per_node = count(facts.variables.get("SLURM_NTASKS_PER_NODE"))
    # Only PBS has a hostfile. Under Slurm, mpirun learns the hosts from the scheduler.
    if facts.allocation.hostfile is not None and tasks:
        ranks_per_node = tasks[0] if len(set(tasks)) == 1 else 0
        if not _has_option(facts, "host", "H", "hostfile", "machinefile"):
            options += ["--hostfile", facts.allocation.hostfile]
        # Without PBS's library Open MPI starts its daemons by ssh, which passes no variables on.
        names = {name for name in facts.variables if name.startswith(PASSED_VARIABLES)}
        # isidentifier drops exported functions such as BASH_FUNC_module%%, which are no variables.
        for name in sorted(names.union(filter(str.isidentifier, facts.of_site))):
            # This node's GPUs and paths would be wrong on the other nodes.
            if not name.endswith("_VISIBLE_DEVICES") and name not in OF_THIS_NODE:
                options += ["-x", name]
    # "none" must be said, since Open MPI binds by default.
    if not _has_option(facts, "bind-to"):
        options += ["--bind-to", "core" if cores else "none"]
    # With neither a count for each node nor cores to give, Open MPI's default mapping will do.
    if (ranks_per_node or cores) and not _has_option(facts, "map-by"):
        # ppr puts equally many ranks on each node. Uneven nodes are filled by their slots instead.
        mapping = f"ppr:{ranks_per_node}:node" if ranks_per_node else "slot"
        options += ["--map-by", f"{mapping}:PE={cores}" if cores else mapping]
        # Unlike ppr, a mapping by slot does not tell the number of ranks.
        if not ranks_per_node:
            options += ["-n", str(sum(tasks))]
    if facts.elastic != "never" and ulfm.is_offered_by(facts.library):  # else training says why not
        options += ["--with-ft", "ulfm"]
        if facts.elastic == "grow":
            # Without this, the end of a rank that was spawned later would fail the whole job.
            options += ["--prtemca", ulfm.RECOVERABLE, "1"]
    return options


def _counts(facts: JobFacts, per_node_flag: str) -> list[str]:
    """Return the options for the numbers of ranks under PBS. Under Slurm launchers read them."""
    tasks = facts.allocation.tasks
    if facts.allocation.hostfile is None or not tasks or _has_option(facts, "n", "np"):
        return []
    # One number for each node cannot describe uneven nodes, and must not contradict the user's.
    if len(set(tasks)) > 1 or _has_option(facts, "ppn"):
        return ["-n", str(sum(tasks))]
    return ["-n", str(sum(tasks)), per_node_flag, str(tasks[0])]


def _gpus_of_daemons(facts: JobFacts) -> dict[str, str | None]:
    """Return variables that let the daemons, which mpirun starts by srun, see all their GPUs.

    mpirun starts one daemon on a node, and the node's ranks inherit the daemon's GPUs. To Slurm the
    daemon is a single task.
    """
    variables = facts.variables
    gpus_on_node = count(variables.get("SLURM_GPUS_ON_NODE"))
    # On a single node mpirun starts the ranks itself, without srun.
    if facts.allocation.nodes == 1 or not gpus_on_node:
        return {}
    changes: dict[str, str | None] = {}
    agents = [
        variables.get("HYDRA_LAUNCHER", ""),
        variables.get("HYDRA_BOOTSTRAP", ""),
        *facts.options,
    ]
    is_hydra = "Open MPI" not in facts.library
    # Only if srun starts the daemons, and so sets each node's own list; ssh and rsh set none.
    if is_hydra and not re.search("[sr]sh", " ".join(agents)):
        changes["CUDA_VISIBLE_DEVICES"] = None  # Hydra would copy this node's list to the others

    # Before 23.11 the daemons get the GPUs of one task each, unless they ask for more.
    gpus_per_task = count(variables.get("SLURM_GPUS_PER_TASK", "").rpartition(":")[2])
    gpus_per_job = gpus_per_task * count(variables.get("SLURM_NTASKS"))
    gpus_per_job = gpus_per_job or count(variables.get("SLURM_GPUS", "").rpartition(":")[2])
    # One number for each node fits only if all nodes have equally many ranks. Otherwise the daemons
    # ask for the job's total.
    if gpus_per_task and len(set(facts.allocation.tasks)) <= 1:
        changes["SLURM_GPUS_PER_NODE"] = str(gpus_on_node)
    elif gpus_per_job:
        # Open MPI has no daemon on this node.
        changes["SLURM_GPUS"] = str(gpus_per_job if is_hydra else gpus_per_job - gpus_on_node)
    return changes


def _pals(facts: JobFacts, _plugin: str) -> LaunchPlan:
    """Return the mpiexec command of HPE's PALS, which binds ranks to cores unless the user does."""
    # By default PALS runs a copy of the executable, and a copy of Python finds no environment.
    command = ["mpiexec", *_counts(facts, "--ppn"), "--no-transfer"]
    cores = facts.allocation.cores_per_rank
    # The user binds, or changes the number of ranks, which makes the computed share wrong.
    has_option = _has_option(facts, "cpu-bind", "n", "np", "ppn")
    is_bound = has_option or facts.variables.get("PALS_CPU_BIND")
    if cores and not is_bound:
        # The depth is PALS's word for the CPUs of each rank.
        if not _has_option(facts, "d", "depth"):
            command += ["--depth", str(cores)]
        command += ["--cpu-bind", "depth"]
    return LaunchPlan(command, {})


_LAUNCHERS: dict[str, Callable[[JobFacts, str], LaunchPlan]] = {
    "srun": _srun,
    "mpirun": _mpirun,
    "pals": _pals,
}


def plan(launcher: str, facts: JobFacts) -> LaunchPlan:
    """Return how a launcher other than auto starts the job's ranks."""
    name, _, plugin = launcher.partition("-")
    planned = _LAUNCHERS[name](facts, plugin)
    # The user's options come last, so that they override ours where a launcher lets them.
    return planned._replace(command=[*planned.command, *facts.options])
