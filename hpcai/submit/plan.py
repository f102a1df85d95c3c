"""`python -m hpcai.submit.plan FACTS -- COMMAND`: decides in a job how its ranks are started.

job.sh passes what only the host's commands can tell, and evaluates the bash that this prints.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from hpcai.core.arguments import Parser, split_at_dashes
from hpcai.core.commands import module_of
from hpcai.core.options import option
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError
from hpcai.submit import allocation, gpus, launchers


@dataclass(frozen=True, kw_only=True)
class HostFacts:
    """What job.sh has found out, as the options of this command."""

    scheduler: str = option("", "slurm or pbs")
    launcher: str = option("", "the launcher's name, or auto")
    launcher_options: str = option("", "further options of the launcher")
    elastic: str = option("", "as the option of training")
    library: str = option("", "the MPI library's version text")
    srun: str = option("", "the path of srun, if there is one")
    mpirun: str = option("", "the path of mpirun")
    mpiexec: str = option("", "the path of mpiexec")
    plugins: str = option("", "Slurm: the output of srun --mpi=list")
    mpi_default: str = option("", "Slurm: the line of MpiDefault in its configuration")
    tasks: str = option("", "PBS: the number of ranks on each node")
    select: str = option("", "PBS: the job's select statement")
    min_cpus: str = option("", "PBS: not empty if its cores are only the minimum for its GPUs")


def main(arguments: Sequence[str]) -> None:
    """Print assignments of launcher, launch, device and nodes, or a call of `refuse`."""
    host_arguments, command = split_at_dashes(arguments)
    args = Parser("hpcai.submit.plan", __doc__, HostFacts).parse(host_arguments)
    try:
        lines = list(statements(args, command, os.environ, allocation.processors()))
    except HpcaiError as error:
        lines = [f"refuse {error.exit_code} {shlex.quote(one_line(error))}"]
    sys.stdout.buffer.write(os.fsencode("\n".join(lines) + "\n"))


def statements(
    args: HostFacts,
    command: Sequence[str],
    variables: Mapping[str, str],
    seen: allocation.Processors,
) -> Iterator[str]:
    """Yield the lines of bash. Raises: UsageError if the job cannot run as it was asked for."""
    launchers.check_name(args.launcher, args.scheduler)
    launcher = _choose(args, variables) if args.launcher == "auto" else args.launcher
    if args.scheduler == "pbs":
        tasks = [int(word) for word in args.tasks.split()]
        whole_nodes = launcher == "pals"
        job_allocation = allocation.of_pbs(
            tasks, args.select, seen, whole_nodes, bool(args.min_cpus)
        )
    else:
        job_allocation = allocation.of_slurm(variables, seen)
    options = args.launcher_options.split()
    facts = launchers.JobFacts(
        args.scheduler, args.library, job_allocation, seen, variables, options, args.elastic
    )
    planned = launchers.plan(launcher, facts)

    notes = list(planned.notes)
    device_flags = []
    reserved = job_allocation.reservation
    has_gpus = reserved is not None and bool(reserved.per_rank or reserved.present)
    if gpus.takes_device(command):
        given_device = gpus.given_device(command)
        if reserved is not None:
            device_flags = gpus.device_flags(given_device, reserved)
            notes += gpus.warnings(given_device, reserved)
        has_gpus = "cuda" in (given_device, *device_flags) or (has_gpus and given_device == "auto")

    if has_gpus and job_allocation.cores_per_rank == 1:
        notes.append(gpus.ONE_CORE)

    yield f"launcher={shlex.quote(launcher)}"
    yield f"launch=({shlex.join(planned.command)})"
    yield f"device=({shlex.join(device_flags)})"
    yield f"nodes={job_allocation.nodes}"
    if has_gpus and job_allocation.nodes > 1:
        yield "has_gpu_nodes=1"
    if module_of(command)[0] == "hpcai.torch":
        yield "tells_when_ready=1"
    for name, value in planned.variables.items():
        yield f"unset {name}" if value is None else f"export {name}={shlex.quote(value)}"
    if timeout := variables.get("OPENBLAS_THREAD_TIMEOUT"):
        # `import hpcai` has set it here. In a user's program that may come after numpy's import.
        yield f"export OPENBLAS_THREAD_TIMEOUT={shlex.quote(timeout)}"
    for note in notes:
        yield f"say {shlex.quote(note)}"


def _choose(args: HostFacts, variables: Mapping[str, str]) -> str:
    """Return the launcher that "auto" means, by the scheduler and the MPI library."""
    if args.scheduler == "pbs":
        return "pals" if launchers.is_pals(args.library, args.mpiexec) else "mpirun"
    if not args.srun:
        return "mpirun"
    default = variables.get("SLURM_MPI_TYPE") or args.mpi_default.rpartition("=")[2].strip()
    return launchers.for_slurm(
        args.library, launchers.plugins(args.plugins), default, bool(args.mpirun)
    )


if __name__ == "__main__":
    main(sys.argv[1:])
