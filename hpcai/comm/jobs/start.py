"""Starts MPI, gives a rank its share of the cores, and makes the communicator of all ranks.

The *world* has all ranks of the job, or those of one program among several
(transport/mpi/programs.py). guest.py uses the same steps for a host program's communicator.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING, Any

from hpcai import ops
from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import arrival, ase_world, ending
from hpcai.comm.jobs.rank_exit import RankExit
from hpcai.comm.jobs.state import this_job
from hpcai.comm.launch import host, launcher, placement, visible_gpus, without_mpi
from hpcai.comm.launch.launcher import launch
from hpcai.comm.transport.mpi import deadlines, library, ulfm
from hpcai.comm.transport.mpi.transport import first_transport
from hpcai.comm.watchdog import ended_peers, foreign_waits, timeouts
from hpcai.common import environment, log
from hpcai.errors import HpcaiError, RanksLost
from hpcai.ops import pools

if TYPE_CHECKING:
    from hpcai.comm.launch.programs import Program


def make_world(program: str) -> Communicator:
    """Return the communicator of all ranks, or of the ranks of this program if it has a name."""
    MPI = start_mpi()
    with ending.reporting_failed_start(HpcaiError):
        without_mpi.refuse()
    if program:
        world = _start_program(MPI, program)
    else:
        with arrival.of_job(MPI):
            duplicate = MPI.COMM_WORLD.Dup()
            place(MPI, duplicate, is_world=True)
            world = Communicator(first_transport(duplicate))
            world.program_mpi = MPI.COMM_WORLD
            _watch(world)
    this_job.world = world
    ending.install_hooks(world)
    prepare_process(world)
    return world


def _start_program(MPI: Any, name: str) -> Communicator:
    """Return the communicator of this program's ranks that passed this name; record the names."""
    from hpcai.comm.launch.programs import by_name
    from hpcai.comm.transport.mpi import programs as mpi_programs

    found = programs()
    index = next(i for i, program in enumerate(found) if MPI.COMM_WORLD.rank in program.ranks)
    with arrival.of_program(MPI, found[index], name):
        program_comm = mpi_programs.communicator_of(MPI, found[index])
        names = mpi_programs.gather_names(program_comm, name)
        named_comm = program_comm.Split(names.index(name), program_comm.rank)
        place(MPI, program_comm)
        program_comm.Free()
        transport = first_transport(named_comm.Dup())
        transport.family.serve_host()
        world = Communicator(transport)
        world.program_mpi = named_comm
        _watch(world)
    found[index : index + 1] = by_name(found[index], names)
    this_job.programs = found
    this_job.program = name
    this_job.has_other_programs = world.size < MPI.COMM_WORLD.size
    return world


def _watch(world: Communicator) -> None:
    """Start the watchdog, and prepare the ranks' common end. Collective."""
    timeouts.start_watchdog(world)
    if world.size > 1 and not ulfm.enabled():
        this_job.rank_exit = RankExit(world, ending.abort)
        ended_peers.attach(world)


def programs() -> list[Program]:
    """Return the programs of this job, in the launcher's order.

    Each has its `name` and its `ranks` in MPI_COMM_WORLD.

    It starts MPI if necessary. It is not collective, and the other programs need not use hpcai.
    `srun --multi-prog` does not tell its programs apart: there they are known from
    $HPCAI_PROGRAM_SIZES, or after `hpcai.init(program=...)` on all ranks.

    Raises: LaunchError and UsageError, as `hpcai.init`.
    """
    from hpcai.comm.transport.mpi import programs as mpi_programs

    if this_job.programs is None:
        MPI = start_mpi()
        with ending.reporting_failed_start(RanksLost), arrival.of_programs(MPI):
            this_job.programs = mpi_programs.find(MPI)
    return list(this_job.programs)


def start_mpi() -> Any:
    """Start MPI unless it runs, and return mpi4py's module."""
    if this_job.loading_s is None:
        this_job.loading_s = host.age_s()
    with ending.reporting_failed_start(HpcaiError):
        check_environment()
        visible_gpus.warn_of_earlier_changes()
        with _start_deadline(), arrival.of_mpi():
            MPI = library.load()
        adopt_world(MPI)
    return MPI


def check_environment() -> None:
    """Raise UsageError if a variable is invalid.

    Other ranks wait a second first, so that normally only rank 0 prints it.
    """
    try:
        environment.check()
        environment.check_choice("ALGORITHM", ALGORITHM_NAMES)
    except HpcaiError:
        time.sleep(min(launch().rank, 1))
        raise


def _start_deadline() -> contextlib.AbstractContextManager[None]:
    """Return the deadline for MPI's start; the lowest rank that waits prints the error."""
    launched = launch()
    limit_s = max(deadlines.MIN_START_TIMEOUT_S, timeouts.timeout_s())
    if launched.size == 1 and launched.knows_size:
        return contextlib.nullcontext()
    everyone = f"all {launched.size} ranks" if launched.knows_size else "all ranks"
    message = (
        f"[rank {launched.rank}] StallError: MPI did not start on {everyone} within {limit_s:g} "
        "s. Some ranks are not there: they may not have been started, be frozen, be out of the "
        "network's reach, or run a program that does not start MPI; $HPCAI_TIMEOUT_S sets the "
        "limit\n"
    )
    code = RanksLost.exit_code if ulfm.enabled() else 1
    return deadlines.deadline(limit_s + arrival.delay_s(launched.rank), code, message)


def adopt_world(MPI: Any) -> None:
    """Check that the launcher's processes are one job, and take this rank's place from MPI."""
    _refuse_singletons(MPI)
    foreign_waits.MPI = MPI
    launcher.adopt_world(MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size)
    visible_gpus.warn_of_late_variables()


def _refuse_singletons(MPI: Any) -> None:
    launched = launch()
    if launched.size > 1 and MPI.COMM_WORLD.size == 1:
        library.refuse_launcher(MPI, "each process is rank 0 of 1")


def place(MPI: Any, mpi_comm: Any, is_world: bool = False) -> None:
    """Decide this rank's share of the cores, and set its threads, unless that has been done.

    Collective over an mpi4py communicator, before hpcai's own, which depends on the threads.
    """
    neighbors = [placement.own_binding()]
    index = 0
    if not ulfm.enabled():  # a failure would not end the split; Open MPI's launcher states the node
        node = MPI.Intracomm(mpi_comm).Split_type(MPI.COMM_TYPE_SHARED)
        neighbors = node.allgather(neighbors[0])
        index = node.rank
        if is_world:
            launcher.adopt_node(index, node.size)
        node.Free()
    if this_job.placed:
        return
    this_job.placed = True
    placed = placement.decide(neighbors, index)
    threads = min(placed.threads, placed.cores)  # or ranks would wait for each other's cores
    share = pools.CoreShare(threads, placement.default_counts(placed.binding))
    pools.fit(share._replace(notify=log.notice) if mpi_comm.rank == 0 else share)


def prepare_process(comm: Communicator) -> None:
    """Once per process, keep ASE serial, and warn of idle cores, missing kernels and variables."""
    visible_gpus.warn_of_late_variables()  # MPI may start CUDA only with its first messages
    is_first = not this_job.prepared
    this_job.prepared = True
    if is_first and launch().size > 1:
        ase_world.install()
    if not is_first or comm.rank != 0:
        return
    if cure := placement.idle_cores(comm.transport.describe()):
        log.notice(cure)
    if not ops.is_native():
        log.notice(
            f"the native kernels are not built; numpy folds instead, slower ({ops.remedy()})"
        )
    environment.warn_unknown("hpcai")
