"""`python -m hpcai.submit.plan FACTS -- COMMAND`: decides in a job how its ranks are started.

job.sh passes what only the host's commands can tell, and takes the answer (answer.py).
"""

# This is decided in the job and not at submission, since site.sh may load another MPI, only the
# allocation shows its cores and GPUs, and a script may be submitted by hand.

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hpcai.common import urls
from hpcai.common.arguments import split_at_dashes
from hpcai.common.commands import module_of
from hpcai.common.text import one_line
from hpcai.errors import HpcaiError
from hpcai.submit import allocation, answer, bash, gpus, launchers, library, schedulers, site_file
from hpcai.submit.answer import AnswerLine
from hpcai.submit.request import HostFacts


def main(arguments: Sequence[str]) -> None:
    """Answer with launcher, launch, device and nodes; or with a problem and its exit code."""
    host_arguments, command = split_at_dashes(arguments)
    args = HostFacts(**answer.read_facts(host_arguments))
    try:
        # Collected first, so that an error does not leave job.sh with half a plan.
        lines = list(statements(args, command, os.environ, allocation.processors()))
    except HpcaiError as error:
        lines = answer.assign(code=error.exit_code, problem=one_line(error))
    answer.send(lines)


def statements(
    args: HostFacts,
    command: Sequence[str],
    variables: Mapping[str, str],
    seen: allocation.Processors,
) -> Iterator[AnswerLine]:
    """Yield the answer. Raises: UsageError if the job cannot run as it was asked for.

    `command` is what the ranks will run, `variables` the job's environment, and `seen` has the
    processors of its first node.
    """
    # Checked again for scripts that were submitted by hand. The log would show the command.
    site_file.check(args.site)
    for word in command:
        urls.require_no_secret("the command line", word, bash.SECRET_ADVICE)
    schedulers.check_launcher(args.launcher, args.scheduler)
    scheduler = schedulers.SCHEDULERS[args.scheduler]
    launcher = args.launcher
    if launcher == "auto":
        launcher = scheduler.choose_launcher(args, variables)
    job_allocation = scheduler.allocation(args, launcher, variables, seen)
    options = args.launcher_options.split()
    facts = launchers.JobFacts(
        args.library, job_allocation, seen, variables, options, args.elastic, args.of_site.split()
    )
    planned = launchers.plan(launcher, facts)

    notes = list(planned.notes)
    # srun and PALS belong to the site, but each MPI has an mpirun of its own.
    if launcher == "mpirun" and command:
        planned.command[0], warnings = _mpirun_for(command, args, variables.get("PATH", ""))
        notes += warnings
    device_flags = []
    reserved = job_allocation.reservation
    has_gpus = reserved is not None and bool(reserved.per_rank or reserved.present)
    if gpus.takes_device(command):
        given_device = gpus.given_device(command)
        # None means that the scheduler has not told, and then the device is left alone.
        if reserved is not None:
            device_flags = gpus.device_flags(given_device, reserved)
            notes += gpus.warnings(given_device, reserved)
        # Where the device is known, GPUs count only if the ranks will compute on them.
        has_gpus = "cuda" in (given_device, *device_flags) or (has_gpus and given_device == "auto")

    # Not for 0, which may also mean that the share of cores is unknown.
    if has_gpus and job_allocation.cores_per_rank == 1:
        notes.append(gpus.ONE_CORE_NOTICE)

    yield from answer.assign(launcher=launcher, nodes=job_allocation.nodes)
    yield from answer.add("launch", planned.command)
    yield from answer.add("device", device_flags)
    # job.sh then tries whether MPI can send from GPU memory between nodes.
    if has_gpus and job_allocation.nodes > 1:
        yield from answer.assign(has_gpu_nodes=1)
    if ids := launchers.stale_memory(launcher, facts):
        yield from answer.assign(stale_memory=" ".join(f"/dev/shm/mpich_???_{id}_*" for id in ids))
    # USR1 would kill these ranks or be lost while they start, so job.sh holds it until they are
    # ready.
    if module_of(command)[0] == "hpcai.torch":
        yield from answer.assign(tells_when_ready=1)
    changes = dict(planned.variables)
    # After sbatch --export=NONE, srun would give the ranks neither site.sh's variables nor ours.
    # The values in --export=NAME=VALUE still win, and a choice in site.sh stands.
    for name in ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV"):
        exported = variables.get(name, "ALL")
        if exported.partition(",")[0] != "ALL" and name not in facts.of_site:
            changes[name] = f"ALL,{exported}" if "=" in exported else "ALL"
    if timeout := variables.get("OPENBLAS_THREAD_TIMEOUT"):
        # `import hpcai` has set it here. In a user's program that may come after numpy's import.
        changes["OPENBLAS_THREAD_TIMEOUT"] = timeout
    for name, value in changes.items():
        yield AnswerLine("unset", name) if value is None else AnswerLine("export", name, value)
    yield from map(answer.say, notes)


def _mpirun_for(command: Sequence[str], args: HostFacts, path: str) -> tuple[str, list[str]]:
    """Return the mpirun of the program's own MPI, and a warning if that is in doubt.

    The batch script has put Python's directory before the user's `path`, for Python's own MPI.
    """
    folder, _, users_path = path.partition(os.pathsep)
    # Whether the mpirun on PATH is the one beside Python, in the directory that the script has put
    # first. If site.sh has put another before that, the user has chosen.
    is_pythons = Path(args.mpirun).parent == Path(folder) == Path(sys.executable).parent
    users = shutil.which("mpirun", path=users_path)
    if linked := library.linked(command):
        own = library.mpirun_of(linked, args.library)
        # One that the user has chosen, such as a site's wrapper, stays unless it cannot be right.
        if args.mpirun and not is_pythons:
            is_wrong = own is not None and library.fits(args.mpirun, args.library) is False
            return str(own) if is_wrong else "mpirun", []
        if own is not None:
            return "mpirun" if is_pythons and own.samefile(args.mpirun) else str(own), []
        # Python's mpirun is first on PATH only through the script, so prefer the user's. But the
        # program may bring a copy of Python's library, and the user's be of another MPI.
        if is_pythons and users:
            is_wrong = library.fits(args.mpirun, args.library) is False
            return users if is_wrong or library.fits(users, args.library) else "mpirun", []
        return "mpirun", []
    # A command such as a shell script does not show its MPI. If there are two to choose from, the
    # wrong one would fail in silence, so warn. For a Python program, Python's mpirun is right.
    if (
        is_pythons
        and users
        and not library.is_python(command)
        and not Path(users).samefile(args.mpirun)
    ):
        return "mpirun", [
            f"warning: the ranks start by Python's {args.mpirun}, since {command[0]} does not show "
            f"which MPI it uses. If it needs {users}, each rank runs alone: cancel the job, and "
            f"add PATH={Path(users).parent}:$PATH to site.sh"
        ]
    return "mpirun", []


if __name__ == "__main__":
    main(sys.argv[1:])
