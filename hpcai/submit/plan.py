"""`python -m hpcai.submit.plan FACTS -- COMMAND`: decides in a job how its ranks are started.

job.sh passes what only the host's commands can tell, and evaluates the bash that this prints.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence

from hpcai.core.arguments import Parser, split_at_dashes
from hpcai.core.commands import module_of
from hpcai.core.text import one_line
from hpcai.errors import HpcaiError
from hpcai.submit import allocation, gpus, launchers, schedulers
from hpcai.submit.request import HostFacts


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
    schedulers.check_launcher(args.launcher, args.scheduler)
    scheduler = schedulers.SCHEDULERS[args.scheduler]
    launcher = args.launcher
    if launcher == "auto":
        launcher = scheduler.choose_launcher(args, variables)
    job_allocation = scheduler.allocation(args, launcher, variables, seen)
    options = args.launcher_options.split()
    facts = launchers.JobFacts(args.library, job_allocation, seen, variables, options, args.elastic)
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
        notes.append(gpus.ONE_CORE_NOTICE)

    yield f"launcher={shlex.quote(launcher)}"
    yield f"launch=({shlex.join(planned.command)})"
    yield f"device=({shlex.join(device_flags)})"
    yield f"nodes={job_allocation.nodes}"
    if has_gpus and job_allocation.nodes > 1:
        yield "has_gpu_nodes=1"
    if stale_memory := launchers.stale_memory(launcher, facts):
        yield f"stale_memory=({shlex.join(stale_memory)})"
    if module_of(command)[0] == "hpcai.torch":
        yield "tells_when_ready=1"
    for name, value in planned.variables.items():
        yield f"unset {name}" if value is None else f"export {name}={shlex.quote(value)}"
    if timeout := variables.get("OPENBLAS_THREAD_TIMEOUT"):
        # `import hpcai` has set it here. In a user's program that may come after numpy's import.
        yield f"export OPENBLAS_THREAD_TIMEOUT={shlex.quote(timeout)}"
    for note in notes:
        yield f"say {shlex.quote(note)}"


if __name__ == "__main__":
    main(sys.argv[1:])
