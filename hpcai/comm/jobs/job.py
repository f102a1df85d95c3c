"""The start and the end of a job under MPI.

`init` starts MPI, refuses ranks that cannot see each other, and installs the hooks that abort all
ranks when one rank crashes. After any other end a rank waits for the others (rank_exit.py).
rank_failure.py describes how ranks can continue without a failed peer instead. The ranks may be
those of one program among several (transport/mpi/programs.py), or of a host program's communicator
(guest.py).
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn

from hpcai import ops
from hpcai.comm.algorithms.table import ALGORITHM_NAMES
from hpcai.comm.communicator import Communicator
from hpcai.comm.jobs import arrival, ase_warning, guest
from hpcai.comm.jobs.rank_exit import INTERRUPTED, RankExit, exit_after_finalize, is_early_end
from hpcai.comm.launch import (
    host,
    identity,
    launcher,
    mismatch,
    placement,
    visible_gpus,
    without_mpi,
)
from hpcai.comm.launch.launcher import Launch, launch
from hpcai.comm.transport.mpi import deadlines, handles, library, ulfm
from hpcai.comm.transport.mpi.transport import MpiTransport, first_transport
from hpcai.comm.watchdog import ended_peers, foreign_waits, guard, signal_log, timeouts
from hpcai.common import at_end, environment, log
from hpcai.common.output import flush, ignoring_write_errors
from hpcai.common.text import one_line
from hpcai.errors import (
    HpcaiError,
    LaunchError,
    Preempted,
    RankFailed,
    RanksLost,
    StallError,
    UsageError,
)
from hpcai.ops import native, pools

if TYPE_CHECKING:
    from hpcai.comm.launch.programs import Program

JOIN_TIMEOUT_S = 30.0
"""The timeout for new ranks to start, and again to join.

If a rank fails meanwhile, Open MPI may wait and print forever.
"""

ENDED = (
    "after this rank has told the others that its program ends, as in a function that atexit got "
    "before hpcai.init(), after MPI.Finalize(), or in __del__ of an object that lives until the "
    "end: call it earlier"
)
"""The reason for refusing calls after the program has ended."""

_starting = threading.RLock()


class _Job:
    """The state of this process's job; MPI allows one job per process."""

    world: Communicator | None = None
    """The communicator of all ranks, once `init` or `join` has made it."""
    replaced = False
    """Whether `world` has replaced MPI's initial communicator, because ranks failed or may fail."""
    released = False
    """Whether this rank joined later, and the original ranks continue without it."""
    rank_exit: RankExit | None = None
    """The wait for the other ranks at the end; None if there are none, or if they may fail."""
    program = ""
    """The name of this process's program, whose ranks are `world`."""
    has_other_programs = False
    """Whether the job has ranks outside `world`."""
    programs: list[Program] | None = None
    """The job's programs, once they are known."""
    first_guest: Communicator | None = None
    """The result of the first `init(comm)`."""
    has_several_guests = False
    """Whether a later `init(comm)` had another communicator."""
    loading_s: float | None = None
    """See the function of this name."""
    aborts = False
    """Whether an uncaught error aborts the job."""
    failure_code = 1
    """See `replace_failure_code`."""
    placed = False
    """Whether `_place` has set the threads."""
    prepared = False
    """Whether `_prepare_process` has run."""


_job = _Job()


first_guest_listeners: list[Callable[[], object]] = []
"""Functions that `init(comm)` calls while the program has passed only one communicator."""


def init(comm: Any = None, *, program: str | None = None, encrypt: bool = False) -> Communicator:
    """Start MPI unless it is running, and return a communicator.

    It has all ranks of the job, or the ranks of `comm`, or those of this `program`.

    From here on an uncaught exception ends the job on all ranks, with a traceback that names its
    rank. A rank that ends while others wait for it in a collective causes an error on them. numpy's
    BLAS, OpenMP and PyTorch use this rank's share of the cores, unless the program or a variable
    such as OMP_NUM_THREADS has set their threads. A later call with the same argument returns the
    same communicator.

    Args:
        comm: a communicator of mpi4py or petsc4py, a Fortran handle (int) or a C handle
            (ctypes.c_void_p). Only its ranks call, and the program may use, and free, `comm` as
            before. A process may have several. If the program has started MPI, hpcai does not end
            MPI.
        program: a name for this process's program in a job of several, as in `mpirun -n 1 python
            a.py : -n 8 ./solver`. Only this program's ranks call, and from then on `hpcai.init()`
            returns their communicator too. Ranks that give different names get different
            communicators. Default: $HPCAI_PROGRAM.
        encrypt: whether all messages of this process's communicators travel over TLS 1.3. All ranks
            ask for it in their first call. HPCAI_ENCRYPT=1 does the same. The job's key is in the
            file $HPCAI_JOB_KEY_FILE, by default in ~/.config/hpcai/job.key, which the first job
            makes.
    Returns: the communicator; it has one rank without a launcher. It belongs to the thread that
        called first. Processes that a rank forks are not ranks: their calls raise UsageError.
    Raises: LaunchError if there is no MPI library, or if the launcher started N independent
        single-rank processes, as happens when it belongs to another MPI than mpi4py's library;
        UsageError if an argument or an HPCAI_ variable is invalid.
    """
    if encrypt is not False:
        identity.ask(encrypt)
    if comm is not None:
        if program is not None:
            raise UsageError(
                "hpcai.init expected comm or program, got both; comm alone says which ranks take "
                "part"
            )
        communicator = default(comm)
        if communicator is not comm:
            _record_guest(communicator)
        return communicator
    if program is not None and not (isinstance(program, str) and program):
        raise UsageError(f'program is {program!r}; expected a name, such as "learner"')
    if _job.world is None:
        with _starting, _reporting_failed_start(RanksLost):
            _job.world = _job.world or _start(program or os.environ.get("HPCAI_PROGRAM", ""))
    if program is not None and program != _job.program:
        if _job.program:
            earlier = f"hpcai.init(program={_job.program!r})"
        else:
            earlier = "hpcai.init() for all ranks of the job"
        raise UsageError(
            f"hpcai.init(program={program!r}) after {earlier}; a process has one program: name it "
            "in the first call"
        )
    if not _job.aborts:  # a world of one; PyTorch may have made its group since the last call
        without_mpi.warn()
    return _job.world


def _record_guest(comm: Communicator) -> None:
    """Record the result of `init(comm)`, which `default` returns while it is the only one."""
    _job.first_guest = _job.first_guest or comm
    if comm is not _job.first_guest:
        _job.has_several_guests = True
    if not _job.has_several_guests:
        for listener in first_guest_listeners:
            listener()


def default(comm: Any = None) -> Communicator:
    """Return the communicator for the argument `comm` of a function such as `fit`.

    Collective when it is first made.

    None means `init()`, unless the program has only called `init(comm)`: then it means that
    communicator.

    Raises: UsageError if `comm` is not a communicator, or if it is None and the program has passed
        several to `init`.
    """
    if isinstance(comm, Communicator):
        return comm
    if comm is None:
        if _job.world is not None or os.environ.get("HPCAI_PROGRAM") or _job.first_guest is None:
            return init()
        if _job.has_several_guests:
            raise UsageError(
                "expected comm=, since the program has called hpcai.init(comm) with several "
                "communicators"
            )
        return _job.first_guest
    if not handles.is_communicator(comm):
        advice = ""
        if isinstance(comm, str):
            advice = f"; for a program's name write hpcai.init(program={comm!r})"
        raise UsageError(
            f"comm is {type(comm).__name__}; expected an hpcai.Communicator, "
            f"{handles.EXPECTED}{advice}"
        )
    try:
        mpi_comm = handles.intracommunicator(comm)
    except UsageError:
        if not _job.aborts:
            MPI = library.load()
            if MPI.COMM_WORLD.size > 1:
                # else this rank waits in MPI_Finalize forever
                _install_guest_hooks(MPI.COMM_WORLD.rank, MPI)
        raise
    return guest.known(mpi_comm) or _start_guest(mpi_comm)


def is_part() -> bool:
    """Return whether the program has asked for only a part of the launcher's ranks.

    It does not start MPI.
    """
    if _job.world is not None:
        return _job.has_other_programs
    has_one_guest = _job.first_guest is not None and not _job.has_several_guests
    return has_one_guest or bool(os.environ.get("HPCAI_PROGRAM"))


def programs() -> list[Program]:
    """Return the programs of this job, in the launcher's order.

    Each has its `name` and its `ranks` in MPI_COMM_WORLD.

    It starts MPI if necessary. It is not collective, and the other programs need not use hpcai.
    `srun --multi-prog` does not tell its programs apart: there they are known from
    $HPCAI_PROGRAM_SIZES, or after `hpcai.init(program=...)` on all ranks.

    Raises: LaunchError and UsageError, as `hpcai.init`.
    """
    from hpcai.comm.transport.mpi import programs as mpi_programs

    if _job.programs is None:
        MPI = _start_mpi()
        with _reporting_failed_start(RanksLost), arrival.of_programs(MPI):
            _job.programs = mpi_programs.find(MPI)
    return list(_job.programs)


def _start_mpi() -> Any:
    """Start MPI unless it runs, and return mpi4py's module."""
    if _job.loading_s is None:
        _job.loading_s = host.age_s()
    with _reporting_failed_start(HpcaiError):
        _check_environment()
        visible_gpus.warn_of_earlier_changes()
        with _start_deadline(), arrival.of_mpi():
            MPI = library.load()
        _adopt_world(MPI)
    return MPI


@contextlib.contextmanager
def _reporting_failed_start(kind: type[HpcaiError]) -> Iterator[None]:
    """Let an uncaught error of this kind end the process with one line and its own exit code."""
    try:
        yield
    except kind:
        if sys.excepthook is sys.__excepthook__:
            sys.excepthook = _failed_start_excepthook
        raise


def _adopt_world(MPI: Any) -> None:
    _refuse_singletons(MPI)
    foreign_waits.MPI = MPI
    launcher.adopt_world(MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size)
    visible_gpus.warn_of_late_variables()


def _place(MPI: Any, mpi_comm: Any, is_world: bool = False) -> None:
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
    if _job.placed:
        return
    _job.placed = True
    placed = placement.decide(neighbors, index)
    threads = min(placed.threads, placed.cores)  # or ranks would wait for each other's cores
    share = pools.CoreShare(threads, placement.default_counts(placed.binding))
    pools.fit(share._replace(notify=log.notice) if mpi_comm.rank == 0 else share)


def position() -> Launch:
    """Return `launch()` with the job's true size.

    It starts MPI only if the launcher does not state the size, as PALS may not.

    Raises: LaunchError and UsageError, as `hpcai.init`.
    """
    if not launch().knows_size:
        _start_mpi()
    return launch()


def loading_s() -> float | None:
    """Return the seconds from this process's creation until it started MPI; None if unknown."""
    return _job.loading_s


def _start(program: str) -> Communicator:
    """Return the communicator of all ranks, or of the ranks of this program if it has a name."""
    MPI = _start_mpi()
    if program:
        world = _start_program(MPI, program)
    else:
        with arrival.of_job(MPI):
            duplicate = MPI.COMM_WORLD.Dup()
            _place(MPI, duplicate, is_world=True)
            world = Communicator(first_transport(duplicate))
            world.program_mpi = MPI.COMM_WORLD
            _watch(world)
    _install_hooks(world)
    _prepare_process(world)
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
        _place(MPI, program_comm)
        program_comm.Free()
        transport = first_transport(named_comm.Dup())
        transport.family.serve_host()
        world = Communicator(transport)
        world.program_mpi = named_comm
        _watch(world)
    found[index : index + 1] = by_name(found[index], names)
    _job.programs = found
    _job.program = name
    _job.has_other_programs = world.size < MPI.COMM_WORLD.size
    return world


def _watch(world: Communicator) -> None:
    """Start the watchdog, and prepare the ranks' common end. Collective."""
    timeouts.start_watchdog(world)
    if world.size > 1 and not ulfm.enabled():
        _job.rank_exit = RankExit(world, _abort)
        ended_peers.attach(world)


def rank_exit() -> RankExit | None:
    """Return this rank's wait for the others at its end; None if it does not wait that way."""
    return _job.rank_exit


def _start_guest(mpi_comm: Any) -> Communicator:
    """Return a new communicator on a host program's mpi4py communicator. Collective over it."""
    _check_environment()
    visible_gpus.warn_of_earlier_changes()
    MPI = library.load()
    _adopt_world(MPI)
    with _reporting_failed_start(RanksLost), arrival.of_communicator(MPI, mpi_comm):
        _place(MPI, mpi_comm)
        comm = guest.make(mpi_comm)
    if not _job.aborts and max(comm.size, MPI.COMM_WORLD.size) > 1:
        _install_guest_hooks(comm.rank, MPI)
    _prepare_process(comm)
    if mpi_comm != MPI.COMM_SELF:
        without_mpi.warn()
    return comm


def _prepare_process(comm: Communicator) -> None:
    """Once per process, warn of idle cores, missing kernels, unknown variables and ASE."""
    visible_gpus.warn_of_late_variables()  # MPI may start CUDA only with its first messages
    is_first = not _job.prepared
    _job.prepared = True
    if not is_first or comm.rank != 0:
        return
    if cure := placement.idle_cores(comm.transport.describe()):
        log.notice(cure)
    if not ops.is_native():
        log.notice(
            f"the native kernels are not built; numpy folds instead, slower ({ops.remedy()})"
        )
    environment.warn_unknown("hpcai")
    if launch().size > 1:
        ase_warning.install()


def _check_environment() -> None:
    """Raise UsageError if a variable is invalid.

    Other ranks wait a second first, so that normally only rank 0 prints it.
    """
    try:
        environment.check()
        environment.check_choice("ALGORITHM", ALGORITHM_NAMES)
    except HpcaiError:
        time.sleep(min(launch().rank, 1))
        raise


def merge_with_parents() -> MpiTransport:
    """In a process that `MpiTransport.grow` spawned, return a transport of old and new ranks."""
    try:
        # no rank waits any more, so the job has not failed
        with deadlines.deadline(2 * JOIN_TIMEOUT_S, code=0):
            MPI = library.load()
    except LaunchError:  # the earlier ranks have failed, or continue without this rank
        deadlines.quit()
    with deadlines.collective_deadline("joining the others", RanksLost.exit_code, JOIN_TIMEOUT_S):
        try:
            return MpiTransport(MPI.Comm.Get_parent().Merge(high=True))
        except HpcaiError:  # in the exchange of addresses; the earlier ranks report it
            deadlines.quit()
            raise


def join(transport: MpiTransport) -> Communicator:
    """Make a communicator on this transport the world, and install the hooks, as `init` does."""
    world = Communicator(transport)
    adopt(world)
    _install_hooks(world)
    return world


def adopt(world: Communicator) -> None:
    """Make `init` return this communicator of the surviving ranks from now on."""
    _job.world = world
    _job.replaced = True
    _job.rank_exit = ended_peers.state.world = None


def has_all(comm: Any) -> bool:
    """Return whether this communicator has all ranks of the job."""
    if not isinstance(comm, Communicator) or guest.has(comm):
        return False
    return _job.world is None or comm.size >= _job.world.size


def survives_failures() -> bool:
    """Return whether this program continues without ranks that have failed or may fail."""
    return _job.replaced or ulfm.enabled()


def release_newcomers(world: Communicator, came_later: bool) -> Communicator | None:
    """Separate the original ranks from those that joined later. Collective.

    It follows their common work (train/optional/elastic/join.py). The original ranks continue their
    program; the newcomers end.

    Returns: the communicator of the original ranks; None on newcomers, unless no original rank is
        left.
    Raises: RankFailed, on all ranks.
    """
    group = None
    activity = "the parting from ranks that came later"
    with deadlines.collective_deadline(activity, RanksLost.exit_code):
        try:
            group = world.split(int(came_later))
        except RankFailed:
            # else ranks that finished the split would wait in the vote for the rest
            world.transport.revoke()
        if not world.transport.all_agree(group is not None) or group is None:
            raise RankFailed("another rank failed while the ranks that came later were separated")
    _job.released = came_later and group.size < world.size
    if _job.released:
        return None
    adopt(group)
    return group


def end(code: int, failed: bool = False) -> int:
    """Prepare the program's end with this exit code, and return the code.

    If ranks have failed or may fail, exit the process here instead, since MPI_Finalize may hang. If
    the program has `failed` in a job of several programs, abort the job, since the other programs
    may wait for this one.
    """
    if failed and _job.has_other_programs:
        time.sleep(0.2 + min(init().rank, 1))  # rank 0's message comes first
        _abort(code)
    if _job.released:  # the original ranks' program decides the job's exit code
        deadlines.quit()
    if survives_failures():
        assert _job.world is not None
        try:
            _job.world.leave()
        except RankFailed:  # the other ranks may be in a recovery, after which they end or continue
            deadlines.quit(code)
        flush()
        with deadlines.collective_deadline("the vote to end", code):
            _job.world.transport.all_agree(True)  # as a barrier of the survivors
        deadlines.quit(code)
    return code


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


def _refuse_singletons(MPI: Any) -> None:
    launched = launch()
    if launched.size > 1 and MPI.COMM_WORLD.size == 1:
        library.refuse_launcher(MPI, "each process is rank 0 of 1")


def _install_hooks(world: Communicator) -> None:
    """Abort the whole job when this rank fails, since the others would wait for it forever."""
    ending = threading.Event()

    def abort(kind: type[BaseException], error: BaseException, trace: Any) -> None:
        """The excepthook: report the error, and end the job."""
        if isinstance(error, HpcaiError) and error.everywhere and not _job.has_other_programs:
            # raised if not all ranks have the error after all
            with contextlib.suppress(HpcaiError):
                _end_together(error)
        if not _job.has_other_programs and not survives_failures():
            _exit_if_preempted(error)  # `leave` then waits for the other ranks
        rank = init().rank
        is_main_thread = threading.current_thread() is threading.main_thread()
        if _job.rank_exit is not None and is_main_thread and is_early_end(error):
            raise SystemExit(fail(_job.rank_exit, error))  # `leave` waits for the others
        _report(kind, error, trace, rank, _label(rank))
        if is_main_thread and wraps_preemption(error) and not _job.has_other_programs:
            raise SystemExit(_job.failure_code)  # srun would lose the code of an abort
        ending.set()
        _abort(_code_of_uncaught(error))

    def abort_on_thread(args: threading.ExceptHookArgs) -> None:
        error = args.exc_value or args.exc_type()
        if _job.rank_exit is not None and is_early_end(error):
            _job.rank_exit.exit_with(fail(_job.rank_exit, error))
        else:
            abort(args.exc_type, error, args.exc_traceback)

    if world.size == 1 and not _job.has_other_programs:
        if not _job.aborts:
            sys.excepthook = _single_rank_excepthook
            threading.excepthook = _exit_on_gpu_stall
        return
    _job.aborts = True
    sys.excepthook = abort
    threading.excepthook = abort_on_thread

    def leave() -> None:
        """At exit or in MPI_Finalize, wait until all ranks have ended their programs."""
        if ending.is_set():  # MPI_Abort may return before the launcher ends this process
            time.sleep(deadlines.LAUNCHER_GRACE_S)
            return
        if ended_peers.state.has_ended:  # by os._exit
            return
        try:
            wait_for_others()
        except HpcaiError as error:
            if not (survives_failures() and isinstance(error, RankFailed)):  # others may recover
                rank = init().rank
                _report(type(error), error, None, rank, _label(rank))
                ending.set()
                _abort(exit_code(error))

    def forked() -> None:
        """Remove the hooks in a forked child, whose end concerns no other process."""
        _job.rank_exit = None
        sys.excepthook = sys.__excepthook__
        threading.excepthook = threading.__excepthook__

    library.end_before_finalize(leave)
    os.register_at_fork(after_in_child=forked)


def wait_for_others() -> None:
    """Wait until all ranks have ended their programs, and refuse later calls. Collective.

    Raises: HpcaiError if a rank has failed.
    """
    if _job.rank_exit is None:
        init().guard.take_over()
        init().leave()
    else:
        _job.rank_exit.wait()
        at_end.functions.append(_job.rank_exit.exit_as_others)
    guard.shut_all(ENDED)
    if _job.has_other_programs and ended_peers.state.has_failed:
        _abort(1)  # the other programs may wait for this one
    if survives_failures():
        with deadlines.collective_deadline("the vote to end", 1):
            init().transport.all_agree(True)  # as a barrier of the survivors


def _label(rank: int) -> str:
    return f"{_job.program} rank {rank}" if _job.has_other_programs else f"rank {rank}"


def _install_guest_hooks(rank: int, MPI: Any) -> None:
    """Abort the job on an uncaught error, but leave the host its own hooks and threads."""
    pid = os.getpid()
    host_hook = sys.excepthook
    host_thread_hook = threading.excepthook

    def abort(kind: type[BaseException], error: BaseException, trace: Any) -> None:
        """The excepthook: call the host's own hook if it has one, then report and end the job."""
        is_rank = os.getpid() == pid and not MPI.Is_finalized()
        default_hooks = (sys.__excepthook__, _single_rank_excepthook, _failed_start_excepthook)
        if not is_rank or host_hook not in default_hooks:
            with contextlib.suppress(Exception):
                host_hook(kind, error, trace)
        if is_rank and isinstance(error, Preempted) and error.run_size == MPI.COMM_WORLD.size:
            _exit_if_preempted(error)
        if is_rank:
            _report(kind, error, trace, rank, f"rank {MPI.COMM_WORLD.rank}")
            _abort_among_others(_code_of_uncaught(error))

    def abort_on_thread(args: threading.ExceptHookArgs) -> None:
        if isinstance(args.exc_value, HpcaiError):
            abort(args.exc_type, args.exc_value, args.exc_traceback)
        else:
            host_thread_hook(args)

    sys.excepthook = abort
    threading.excepthook = abort_on_thread
    _job.aborts = True


def fail(own_exit: RankExit, error: BaseException) -> int:
    """Begin this rank's end after an uncaught error that is no crash, and return its exit code.

    The lowest of the ranks that end this way prints its error.
    """
    code = INTERRUPTED if isinstance(error, KeyboardInterrupt) else 1
    own_exit.fail(code)
    time.sleep(0.4 * min(init().rank, 1))  # lower ranks may be about to fail
    if own_exit.is_lowest("has_failed"):
        _report(type(error), error, error.__traceback__, 0, _label(init().rank))
    return code


def _exit_if_preempted(error: BaseException) -> None:
    """Exit without an abort if a run was preempted.

    Runs on other ranks may still be writing their checkpoints.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if isinstance(error, Preempted) and error.run_size and is_main_thread:
        if error.run_rank == 0:
            _print_error(error)
        raise SystemExit(error.exit_code)


def _report(
    kind: type[BaseException], error: BaseException, trace: Any, print_order: int, label: str
) -> None:
    """Print an uncaught error with a label before each line.

    A rank first sleeps in proportion to `print_order`, so that the first failing rank aborts the
    others and only its traceback is printed.
    """
    time.sleep(min(0.4 * print_order, 4.0))
    if kind is KeyboardInterrupt:
        lines = ["interrupted\n"]
    elif issubclass(kind, HpcaiError):
        lines = [f"{kind.__name__}: {error}\n"]
    else:
        lines = traceback.format_exception(kind, error, trace)
    _write_stderr("".join(f"[{label}] {line}\n" for line in "".join(lines).splitlines()))
    time.sleep(0.2)  # MPICH's launcher drops what it has not read yet


def replace_failure_code(code: int) -> None:
    """Exit, or abort the job, with this code in place of 1. The exit needs the kernels."""
    _job.failure_code = code
    if replace := getattr(native.kernels(), "replace_failure_code", None):
        replace(code)


def wraps_preemption(error: BaseException) -> bool:
    """Return whether a framework has made this error of a Preempted that all ranks have."""
    cause = error.__context__
    while cause is not None and not isinstance(cause, Preempted):
        cause = cause.__context__
    return cause is not None and _job.rank_exit is not None and cause.run_size == init().size


def _abort(code: int) -> None:
    """Abort the job with this exit code."""
    code = _job.failure_code if code == 1 else code
    signal_log.wait_for_lines()
    if library.load().Is_finalized():  # the other ranks may still be saving
        flush()
        exit_after_finalize(code)
    if _job.has_other_programs:
        _abort_among_others(code)
    deadlines.kill_launcher_later()
    if survives_failures() and ulfm.is_last(init().transport):
        # mpirun would end with 0 after MPI_Abort of a job whose other ranks have failed
        deadlines.quit(code)
    _comm_to_abort().Abort(code)


def _abort_among_others(code: int) -> NoReturn:
    """Abort a job that has ranks of another program or of a host."""
    deadlines.kill_launcher_later()
    if not ulfm.enabled():
        # else the exit code ends the job; after MPI_Abort it may be lost if ranks have failed
        library.load().COMM_WORLD.Abort(code)
        # MPI_Abort may return before the launcher ends this process
        time.sleep(deadlines.LAUNCHER_GRACE_S)
    os._exit(code)


def _comm_to_abort() -> Any:
    """Return the MPI communicator on which to abort: COMM_WORLD itself, unless ranks have failed.

    After an abort on a duplicate, Intel MPI's launcher exits with 255 instead of the exit code.
    """
    if survives_failures():
        return init().transport.comm  # type: ignore[attr-defined]
    return library.load().COMM_WORLD


def _single_rank_excepthook(kind: type[BaseException], error: BaseException, trace: Any) -> None:
    """On a single rank, print an HpcaiError as one line and exit with its code.

    Leave other errors to Python.
    """
    if not issubclass(kind, HpcaiError) or hasattr(sys, "ps1") or sys.flags.interactive:
        sys.__excepthook__(kind, error, trace)
        return
    _print_error(error)
    raise SystemExit(exit_code(error))


def _failed_start_excepthook(kind: type[BaseException], error: BaseException, trace: Any) -> None:
    """Print an error of the start as one line, and not on every rank."""
    if isinstance(error, HpcaiError) and not mismatch.takes_turn(launch()):
        raise SystemExit(exit_code(error))
    _single_rank_excepthook(kind, error, trace)


def _exit_on_gpu_stall(args: threading.ExceptHookArgs) -> None:
    """On a single rank, exit if a thread reports a stalled GPU, on which the others would hang."""
    if not issubclass(args.exc_type, StallError) or args.exc_value is None:
        threading.__excepthook__(args)
        return
    print(f"{args.exc_type.__name__}: {one_line(args.exc_value)}", file=sys.stderr, flush=True)
    deadlines.quit(exit_code(args.exc_value))


def _end_together(error: HpcaiError) -> None:
    """Exit on an error that all ranks have; rank 0 prints it.

    Raises: HpcaiError if not all ranks have it.
    """
    if not survives_failures():
        # otherwise `end` asks all ranks, as it does on ranks that joined later
        init().leave()
    if init().rank == 0:
        _print_error(error)
    if _job.rank_exit is not None:
        _job.rank_exit.limit()
    raise SystemExit(end(exit_code(error)))  # Python honors SystemExit from an excepthook


def _print_error(error: BaseException) -> None:
    _write_stderr(f"{type(error).__name__}: {one_line(error)}\n")


def _write_stderr(text: str) -> None:
    """Write to stderr, or to the original stderr if a StringIO has replaced it.

    torch.distributed does that while an excepthook runs, and the text would be lost at the exit.
    """
    flush()
    out = sys.__stderr__ if isinstance(sys.stderr, io.StringIO) else sys.stderr
    with contextlib.redirect_stderr(out), ignoring_write_errors("stderr"):
        sys.stderr.write(text)


def _code_of_uncaught(error: BaseException) -> int:
    """Return the exit code for an uncaught error."""
    if isinstance(error, HpcaiError):
        return exit_code(error)
    if type(error) is KeyboardInterrupt:
        return INTERRUPTED
    return _job.failure_code


def exit_code(error: BaseException) -> int:
    """Return the exit code for this error.

    If ranks may survive failures, a StallError has the code that requests a restart.
    """
    if isinstance(error, StallError) and ulfm.enabled():
        return RanksLost.exit_code
    return getattr(error, "exit_code", 1)
