"""Finds the ranks of this process's program, if possible without the help of other programs.

No message goes to a rank of another program, which might mistake it for one of its own. If the
launcher does not show the programs on this node, ranks learn them through MPI's name service
(MPI_Publish_name), which the launcher runs.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import time
from array import array
from typing import Any

from hpcai.comm.launch import programs
from hpcai.comm.launch.launcher import launch
from hpcai.comm.launch.programs import Program
from hpcai.comm.transport.mpi import ulfm

TAG = 31997
"""The tag of MPI_Comm_create_group on MPI_COMM_WORLD."""

SIZES_KEY = "hpcai-program-sizes"
"""The published name of the sizes of all programs."""

NUMBER_KEY = "hpcai-program-of-{}"
"""The published name of a rank's MPI_APPNUM."""

# The pause between two lookups of a name doubles from the first to the longest.
FIRST_PAUSE_S = 0.005
LONGEST_PAUSE_S = 0.5


def visible(MPI: Any) -> list[Program] | None:
    """Return the job's programs if this process can tell them without other ranks; else None."""
    world = MPI.COMM_WORLD
    if MPI.Comm.Get_parent():
        # the launcher's command line, variables and names are those of the parent's job
        return programs.of_sizes([world.size])
    found = programs.launched(world.size)
    if found is not None:
        return found
    if world.size == 1 or launch().name == "srun" or world.Get_attr(MPI.APPNUM) is None:
        # srun --multi-prog numbers no programs: only their names tell them apart
        return programs.of_sizes([world.size])
    return None


def find(MPI: Any) -> list[Program]:
    """Return the job's programs.

    If they are not `visible`, wait until a rank that sees them, or else all ranks, have called.
    """
    world = MPI.COMM_WORLD
    found = visible(MPI)
    if found is not None:
        if launch().local_size < world.size and launch().name.startswith("MPICH"):
            _publish_sizes(MPI, [len(program.ranks) for program in found])
        return found
    _publish(MPI, NUMBER_KEY.format(world.rank), str(world.Get_attr(MPI.APPNUM)))
    numbers = list[str]()
    pause_s = FIRST_PAUSE_S
    while (published := _look_up(MPI, SIZES_KEY)) is None:
        # Rank 0 collects the program numbers that have been published so far, in rank order.
        while world.rank == 0 and len(numbers) < world.size:
            number = _look_up(MPI, NUMBER_KEY.format(len(numbers)))
            if not number:
                break
            numbers.append(number)
        if len(numbers) == world.size:
            _publish_sizes(MPI, [len(list(ranks)) for _, ranks in itertools.groupby(numbers)])
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
    sizes = []
    for run in published.split(","):  # such as "1x2,40x8"; see `_publish_sizes`
        count, size = run.split("x")
        sizes += [int(size)] * int(count)
    return programs.of_sizes(sizes)


def communicator_of(MPI: Any, program: Program) -> Any:
    """Return a new mpi4py communicator of the program's ranks. Collective over them alone."""
    everyone = MPI.COMM_WORLD.Get_group()
    members = everyone.Incl(program.ranks)
    try:
        vendor, version = MPI.get_vendor()
        is_open_mpi_5 = vendor == "Open MPI" and version >= (5,)
        if is_open_mpi_5 and launch().name.startswith("Open MPI") and not ulfm.enabled():
            # Its MPI_Comm_create_group sends messages that a pending receive of the program with
            # MPI_ANY_TAG would take.
            name = f"hpcai-{os.environ.get('PMIX_NAMESPACE')}-{program.ranks[0]}"
            return MPI.Intracomm.Create_from_group(members, name)
        return MPI.COMM_WORLD.Create_group(members, TAG)
    finally:
        members.Free()
        everyone.Free()


def gather_names(comm: Any, name: str) -> list[str]:
    """Return the name that each rank passes.

    It uses no pickle, since a job that encrypts unpickles only authenticated bytes.
    """
    raw = name.encode(errors="surrogatepass")
    lengths = array("i", [0] * comm.size)
    comm.Allgather(array("i", [len(raw)]), lengths)
    gathered = bytearray(sum(lengths))
    comm.Allgatherv(raw, [gathered, list(lengths)])
    ends = itertools.pairwise(itertools.accumulate(lengths, initial=0))
    return [gathered[start:stop].decode(errors="surrogatepass") for start, stop in ends]


def _publish_sizes(MPI: Any, sizes: list[int]) -> None:
    """Publish the sizes as runs, such as "1x2,40x8": a published text has 255 bytes at most."""
    runs = [f"{len(list(run))}x{size}" for size, run in itertools.groupby(sizes)]
    _publish(MPI, SIZES_KEY, ",".join(runs))


def _publish(MPI: Any, key: str, text: str) -> None:
    with contextlib.suppress(MPI.Exception):  # another rank was first
        MPI.Publish_name(key, text)


def _look_up(MPI: Any, key: str) -> str | None:
    try:
        return MPI.Lookup_name(key)
    except MPI.Exception:
        return None
