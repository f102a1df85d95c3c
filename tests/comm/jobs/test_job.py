"""The start and the end of a job, by fakes of MPI, the launcher and the end of a process."""

import contextlib
import io
import os
import sys
import threading
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, call

import pytest

from hpcai.comm import threads
from hpcai.comm.jobs import elastic, ending, guest, job, start
from hpcai.comm.jobs.state import this_job
from hpcai.comm.launch.launcher import Launch
from hpcai.comm.transport.mpi import deadlines, ulfm
from hpcai.comm.transport.mpi import library as mpi_library
from hpcai.comm.watchdog import timeouts
from hpcai.errors import (
    CheckpointError,
    LaunchError,
    Preempted,
    RankFailed,
    RankMismatch,
    RanksLost,
    StallError,
    UsageError,
)
from tests.support.comm.ending import Ended


@pytest.fixture(autouse=True)
def new_job(monkeypatch):
    monkeypatch.setattr(this_job, "__dict__", {})


@pytest.mark.parametrize("enabled", ["0", "1"])
def test_a_timeout_requests_a_restart_only_under_ulfm(monkeypatch, enabled):
    monkeypatch.setenv(ulfm.ENABLED, enabled)
    assert RanksLost.exit_code not in (0, 1, StallError("").exit_code)
    assert ending.exit_code(StallError("late")) == (
        RanksLost.exit_code if enabled == "1" else StallError("").exit_code
    )
    assert ending.exit_code(ZeroDivisionError()) == 1
    assert ending.exit_code(UsageError("wrong")) == UsageError("").exit_code
    assert ending.exit_code(CheckpointError("none")) == CheckpointError("").exit_code
    assert ending.exit_code(RanksLost("two")) == RanksLost.exit_code


@pytest.mark.parametrize("outlived, enabled", [(False, "0"), (True, "0"), (False, "1")])
def test_where_ranks_have_failed_or_may_a_program_ends_after_a_vote(
    ends, monkeypatch, outlived, enabled
):
    requested = []
    world = SimpleNamespace(
        leave=lambda: requested.append("leave"),
        transport=SimpleNamespace(all_agree=lambda fine: requested.append(fine)),
    )
    monkeypatch.setattr(this_job, "world", world)
    monkeypatch.setattr(this_job, "replaced", outlived)
    monkeypatch.setenv(ulfm.ENABLED, enabled)
    if not outlived and enabled == "0":
        assert ending.end(4) == 4
        assert requested == ends == []
        return
    with pytest.raises(Ended):
        ending.end(4)
    assert requested == ["leave", True]
    assert ends == [("exit", 4)]


def test_a_rank_ends_without_a_vote_if_the_others_are_in_a_recovery(ends, monkeypatch):
    def leave():
        raise RankFailed("another")

    monkeypatch.setattr(this_job, "world", SimpleNamespace(leave=leave))
    monkeypatch.setattr(this_job, "replaced", True)
    with pytest.raises(Ended):
        ending.end(4)
    assert ends == [("exit", 4)]


def test_an_adopted_communicator_is_the_world(monkeypatch):
    elastic.adopt("those that live")
    assert job.init() == "those that live"
    assert this_job.replaced is True


def launched(monkeypatch, folder, launch, library, world=1):
    """mpi4py's module of such a library, in a process that was launched so."""
    monkeypatch.setattr(sys, "executable", str(folder / "python"))
    for module in (start, mpi_library):
        monkeypatch.setattr(module, "launch", lambda: launch)
    version = (5 if "5" in library else 4, 0)
    return SimpleNamespace(
        COMM_WORLD=SimpleNamespace(size=world),
        Get_library_version=lambda: library,
        Get_version=lambda: version,
    )


@pytest.mark.parametrize(
    "size, world, name, rank, library, raises",
    [
        (1, 1, "", 0, "MPICH 5", None),
        (4, 4, "srun", 1, "MPICH 5", None),
        (4, 2, "srun", 1, "MPICH 5", None),
        (4, 1, "srun", 0, "MPICH 5", "started 4 processes.*Start with srun --mpi=pmi2, or install"),
        (4, 1, "srun", 0, "Open MPI v5", "Start with srun --mpi=pmix, or install"),
        (
            4,
            1,
            "MPICH's or Intel's mpiexec",
            0,
            "Open MPI v5",
            "Start with the launcher of Open MPI v5, here .*mpirun -n 4 ..., or",
        ),
        (4, 1, "srun", 2, "MPICH 5", SystemExit),
    ],
)
def test_singleton_ranks_are_refused_with_one_message_from_rank_0(
    monkeypatch, tmp_path, size, world, name, rank, library, raises
):
    (tmp_path / "mpirun").write_text("")
    slept = []
    monkeypatch.setattr(mpi_library, "time", SimpleNamespace(sleep=slept.append))
    MPI = launched(monkeypatch, tmp_path, Launch(name, rank, size, size), library, world)
    if raises is None:
        start._refuse_singletons(MPI)
    elif raises is SystemExit:
        with pytest.raises(SystemExit) as ended:
            start._refuse_singletons(MPI)
        assert ended.value.code == 1
        assert slept[0] >= 0.5  # rank 0's words come before the launcher ends it
    else:
        with pytest.raises(LaunchError, match=raises):
            start._refuse_singletons(MPI)


def test_without_an_mpirun_beside_python_none_is_named(monkeypatch, tmp_path):
    MPI = launched(monkeypatch, tmp_path, Launch("mpiexec", 0, 2, 2), "MPICH 5")
    with pytest.raises(LaunchError, match="Start with the launcher of MPICH 5, or install"):
        start._refuse_singletons(MPI)


def test_mpich_without_pmix_is_refused_before_it_aborts(monkeypatch, tmp_path):
    for size, library, aborts in (
        (2, "MPICH 4.0\nconfigure: --with-pm=hydra", True),
        (1, "MPICH 5.0\nconfigure: --with-pm=hydra", True),
        (1, "MPICH 4.0\nconfigure: --with-pm=hydra", False),  # starts as a rank that is alone
        (2, "MPICH 5.0\nconfigure: --with-pmix=/usr", False),
        (2, "Open MPI v5", False),
        (2, "MPI VERSION    : CRAY MPICH version 8.1.25.17 (ANL base 3.4a2)", False),
    ):
        MPI = launched(monkeypatch, tmp_path, Launch("Open MPI's mpirun", 0, size, size), library)
        with (
            pytest.raises(LaunchError, match="does not speak PMIx")
            if aborts
            else contextlib.nullcontext()
        ):
            mpi_library._require_pmix(MPI)


@pytest.mark.parametrize(
    "rank, size, timeout_s, enabled, limit_s, code",
    [
        (0, 3, 300.0, "0", 300.0, 1),
        (2, 3, 300.0, "0", 302.0, 1),
        (70, 100, 300.0, "1", 305.0, RanksLost.exit_code),
        (71, 100, 300.0, "0", 310.0, 1),
        (0, 3, 1.0, "0", 15.0, 1),
    ],
)
def test_the_start_is_limited_as_waits_are_but_not_below_15_s(
    monkeypatch, rank, size, timeout_s, enabled, limit_s, code
):
    created = []
    for module in (start, start.arrival):
        monkeypatch.setattr(module, "launch", lambda: Launch("srun", rank, size, 10, rank % 10))
    monkeypatch.setattr(timeouts, "timeout_s", lambda: timeout_s)
    monkeypatch.setattr(deadlines, "deadline", lambda *arguments: created.append(arguments))
    monkeypatch.setenv(ulfm.ENABLED, enabled)
    start._start_deadline()
    assert created[0][:2] == (limit_s, code)
    assert (
        f"[rank {rank}] StallError: MPI did not start on all {size} ranks within "
        f"{max(15.0, timeout_s):g} s" in created[0][2]
    )


def test_a_world_of_one_waits_for_nobody_at_its_start(monkeypatch):
    monkeypatch.setattr(start, "launch", lambda: Launch("", 0, 1, 1))
    monkeypatch.setattr(deadlines, "deadline", None)
    with start._start_deadline():
        pass


@pytest.mark.parametrize("rank, slept", [(0, 0), (1, 1), (7, 1)])
def test_variables_that_make_no_sense_are_refused_first_by_rank_0(monkeypatch, rank, slept):
    naps = []

    def check():
        raise UsageError("wrong")

    monkeypatch.setattr(start.environment, "check", check)
    monkeypatch.setattr(start, "launch", lambda: Launch("srun", rank, 8, 8))
    monkeypatch.setattr(start, "time", SimpleNamespace(sleep=naps.append))
    with pytest.raises(UsageError):
        start.check_environment()
    assert naps == [slept]


@pytest.fixture
def hooks(monkeypatch):
    """What is registered for the end, and what the hooks did."""
    done = SimpleNamespace(aborted=[], naps=[], left=[], forked=[], order=[], finalized=False)
    comm = SimpleNamespace(
        Abort=lambda code: (done.aborted.append(code), done.order.append("abort"))
    )
    done.world = SimpleNamespace(
        rank=2,
        size=3,
        transport=SimpleNamespace(comm=comm),
        guard=SimpleNamespace(take_over=lambda: None),
        leave=lambda: None,
        limit_waits=lambda seconds: None,
    )
    done.closed = []
    this_job.world = done.world
    monkeypatch.setattr(
        mpi_library,
        "load",
        lambda: SimpleNamespace(
            COMM_WORLD=comm, COMM_SELF=None, Is_finalized=lambda: done.finalized
        ),
    )
    monkeypatch.setattr(ending.guard, "shut_all", done.closed.append)
    monkeypatch.setattr(deadlines, "kill_launcher_later", lambda: done.order.append("last resort"))
    monkeypatch.setattr(ending, "time", SimpleNamespace(sleep=done.naps.append))
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)
    monkeypatch.setattr(threading, "excepthook", threading.excepthook)
    monkeypatch.setattr(mpi_library, "end_before_finalize", done.left.append)
    monkeypatch.setattr(
        os, "register_at_fork", lambda after_in_child: done.forked.append(after_in_child)
    )
    monkeypatch.setenv(ulfm.ENABLED, "0")
    return done


def raised(error):
    """The same with a traceback."""
    try:
        raise error
    except BaseException as caught:
        return type(caught), caught, caught.__traceback__


@pytest.mark.parametrize(
    "error, code, words",
    [
        (KeyboardInterrupt(), 130, ["[rank 2] interrupted"]),
        (
            StallError("late\nby far"),
            StallError("").exit_code,
            ["[rank 2] StallError: late", "[rank 2] by far"],
        ),
        (ZeroDivisionError("here"), 1, None),
    ],
)
def test_an_error_that_nobody_catches_ends_the_job_with_words_that_name_the_rank(
    hooks, capsys, error, code, words
):
    ending.install_hooks(hooks.world)
    sys.excepthook(*raised(error))
    lines = capsys.readouterr().err.splitlines()
    assert hooks.aborted == [code]
    assert hooks.order == ["last resort", "abort"]
    assert hooks.naps[0] == pytest.approx(0.8)
    assert hooks.naps[1] > 0
    if words is None:
        assert lines[0] == "[rank 2] Traceback (most recent call last):"
        assert lines[-1] == "[rank 2] ZeroDivisionError: here"
        assert any("test_job.py" in line for line in lines)
    else:
        assert lines == words


def test_ranks_print_errors_in_turn_within_4_s(hooks):
    ending.install_hooks(hooks.world)
    for rank, nap in ((0, 0.0), (1, 0.4), (9, 3.6), (10, 4.0), (500, 4.0)):
        hooks.world.rank = rank
        hooks.naps.clear()
        sys.excepthook(*raised(KeyboardInterrupt()))
        assert hooks.naps[0] == pytest.approx(nap)


@pytest.mark.parametrize("value", [ZeroDivisionError("there"), None])
def test_an_uncaught_error_on_a_thread_ends_the_job(hooks, capsys, value):
    ending.install_hooks(hooks.world)
    threading.excepthook(
        SimpleNamespace(exc_type=ZeroDivisionError, exc_value=value, exc_traceback=None)
    )
    assert hooks.aborted == [1]
    assert "ZeroDivisionError" in capsys.readouterr().err


def test_a_rank_that_ends_while_others_wait_ends_the_job(hooks, capsys):
    def leave():
        raise UsageError("others wait")

    ending.install_hooks(hooks.world)
    hooks.left[0]()
    assert hooks.aborted == []
    assert hooks.closed == [ending.ENDED]
    hooks.world.leave = leave
    hooks.left[0]()
    assert hooks.aborted == [UsageError("").exit_code]
    hooks.left[0]()  # which MPI_Abort may come to
    assert hooks.naps[-1] == deadlines.LAUNCHER_GRACE_S
    assert hooks.aborted == [UsageError("").exit_code]
    assert capsys.readouterr().err == "[rank 2] UsageError: others wait\n"


def test_a_forked_child_is_no_rank(hooks):
    ending.install_hooks(hooks.world)
    assert sys.excepthook is not sys.__excepthook__
    hooks.forked[0]()
    assert sys.excepthook is sys.__excepthook__
    assert threading.excepthook is threading.__excepthook__


def test_a_world_of_one_ends_as_any_program_but_for_errors_of_hpcai(hooks, capsys, monkeypatch):
    hooks.world.size = 1
    shown = []
    monkeypatch.setattr(sys, "__excepthook__", lambda kind, error, trace: shown.append(kind))
    monkeypatch.setattr(threading, "__excepthook__", lambda args: shown.append(args.exc_type))
    ending.install_hooks(hooks.world)
    assert hooks.left == hooks.forked == []
    with pytest.raises(SystemExit, match="2"):
        sys.excepthook(*raised(UsageError("no such\noption")))
    assert capsys.readouterr().err == "UsageError: no such option\n"
    sys.excepthook(*raised(ZeroDivisionError()))
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    sys.excepthook(*raised(UsageError("where people type")))
    threading.excepthook(
        SimpleNamespace(
            exc_type=UsageError, exc_value=UsageError("on a thread"), exc_traceback=None
        )
    )
    assert shown == [ZeroDivisionError, UsageError, UsageError]


def test_a_new_rank_takes_the_transport_of_all(monkeypatch):
    limited = []

    @contextlib.contextmanager
    def limit(*arguments, **more):
        limited.append((arguments, more))
        yield

    merged = []
    parent = SimpleNamespace(Merge=lambda high: merged.append(high) or "merged")
    MPI = SimpleNamespace(Comm=SimpleNamespace(Get_parent=lambda: parent))
    monkeypatch.setattr(deadlines, "deadline", limit)
    monkeypatch.setattr(deadlines, "collective_deadline", limit)
    monkeypatch.setattr(mpi_library, "load", lambda: MPI)
    monkeypatch.setattr(elastic, "MpiTransport", lambda comm: ("transport", comm))
    assert elastic.merge_with_parents() == ("transport", "merged")
    assert merged == [True]
    assert limited == [
        ((60.0,), {"code": 0}),
        (("joining the others", RanksLost.exit_code, 30.0), {}),
    ]


def test_a_new_rank_whose_others_failed_meanwhile_is_no_failure(ends, monkeypatch):
    def load():
        raise LaunchError("no more")

    monkeypatch.setattr(mpi_library, "load", load)
    with pytest.raises(Ended):
        elastic.merge_with_parents()
    assert ends == [("exit", 0)]


@pytest.mark.parametrize(
    "rank, native, words", [(0, False, True), (1, False, False), (0, True, False)]
)
def test_a_start_gives_the_world_and_rank_0_says_what_is_slow(
    monkeypatch, capsys, rank, native, words
):
    did = []
    transport = SimpleNamespace(rank=rank, size=1, transport=Mock())
    monkeypatch.setattr(start, "check_environment", lambda: did.append("environment"))
    monkeypatch.setattr(start, "_start_deadline", contextlib.nullcontext)
    monkeypatch.setattr(
        mpi_library, "load", lambda: SimpleNamespace(COMM_WORLD=SimpleNamespace(Dup=lambda: "dup"))
    )
    monkeypatch.setattr(start.arrival, "of_job", contextlib.nullcontext)
    monkeypatch.setattr(start, "adopt_world", lambda MPI: did.append("singletons"))
    monkeypatch.setattr(start, "place", lambda MPI, world, is_world: did.append("cores"))
    monkeypatch.setattr(start, "first_transport", lambda comm: {"dup": transport}[comm])
    for module in (start, elastic):
        monkeypatch.setattr(module, "Communicator", lambda transport: transport)
    monkeypatch.setattr(timeouts, "start_watchdog", lambda world: did.append("watch"))
    monkeypatch.setattr(ending, "install_hooks", lambda world: did.append("hooks"))
    monkeypatch.setattr(start.ops, "is_native", lambda: native)
    monkeypatch.setattr(start.environment, "warn_unknown", lambda who: did.append("unknown"))
    assert job.init() is transport
    assert job.init() is transport
    assert did == [
        "environment",
        "singletons",
        "cores",
        "watch",
        "hooks",
        *["unknown"] * (rank == 0),
    ]
    assert ("native kernels are not built" in capsys.readouterr().err) is words
    hooked = []
    monkeypatch.setattr(ending, "install_hooks", hooked.append)
    other = SimpleNamespace(rank=1)
    assert elastic.join(other) is job.init() is other
    assert hooked == [other]


@pytest.mark.parametrize("alone", [False, True])
def test_an_error_of_all_ranks_is_one_line_and_its_code(hooks, capsys, monkeypatch, alone):
    """Of which one rank believes falsely that all have it, it ends the job like any other."""

    def leave():
        if alone:
            raise RankMismatch("others wait")

    hooks.world.leave = leave
    hooks.world.rank = 0
    ending.install_hooks(hooks.world)
    error = UsageError("no such\noption")
    error.everywhere = True
    with contextlib.nullcontext() if alone else pytest.raises(SystemExit, match="2"):
        sys.excepthook(*raised(error))
    stderr = capsys.readouterr().err
    assert hooks.order == (["last resort", "abort"] if alone else [])
    assert stderr == (
        "[rank 0] UsageError: no such\n[rank 0] option\n"
        if alone
        else "UsageError: no such option\n"
    )


@pytest.mark.parametrize("program", ["", 3])
def test_the_name_of_a_program_is_a_text_that_is_not_empty(program):
    with pytest.raises(UsageError, match=f"program is {program!r}; expected a name"):
        job.init(program=program)


def test_the_default_is_the_only_guest_until_there_is_a_world(monkeypatch):
    guests = {1: threads.alone(), 2: threads.alone()}
    monkeypatch.setattr(job.handles, "intracommunicator", int)
    monkeypatch.setattr(guest, "known", guests.get)
    monkeypatch.setattr(job, "first_guest_listeners", [listener := Mock()])
    assert job.init(guests[2]) is guests[2]
    assert job.is_part() is False
    assert job.init(1) is job.default() is guests[1]
    assert (job.is_part(), listener.call_count) == (True, 1)
    assert job.init(2) is guests[2]
    assert (job.is_part(), listener.call_count) == (False, 1)
    with pytest.raises(UsageError, match="with several communicators"):
        job.default()
    monkeypatch.setenv("HPCAI_PROGRAM", "learner")
    monkeypatch.setattr(start, "make_world", str.upper)
    assert job.is_part() is True
    assert job.default() == "LEARNER"
    assert job.is_part() is False
    with pytest.raises(UsageError, match=r"after hpcai.init\(\) for all ranks"):
        job.init(program="solver")


def test_a_communicator_has_all_ranks_if_it_is_as_large_as_the_world():
    comm = threads.alone()
    assert (job.has_all(comm), job.has_all(None)) == (True, False)
    for size in (1, 2):
        elastic.adopt(SimpleNamespace(size=size))
        assert job.has_all(comm) is (size == 1)


@pytest.mark.parametrize(
    "came_later, size, stays", [(False, 2, True), (True, 1, False), (True, 3, True)]
)
def test_newcomers_end_with_0_unless_only_they_are_left(ends, came_later, size, stays):
    group = Mock(size=size)
    world = Mock(size=3, split={int(came_later): group}.get, transport=Mock(all_agree=bool))
    assert elastic.release_newcomers(world, came_later) is (group if stays else None)
    with pytest.raises(Ended):
        ending.end(4)
    assert ends == [("exit", 4 if stays else 0)]


@pytest.mark.parametrize("under_ulfm", [False, True])
def test_a_failed_program_ends_the_other_programs(ends, hooks, monkeypatch, under_ulfm):
    assert ending.end(4, failed=True) == 4
    this_job.has_other_programs = True
    assert ending.end(4) == 4
    monkeypatch.setenv(ulfm.ENABLED, str(int(under_ulfm)))
    with pytest.raises(Ended, match="4"):
        ending.end(4, failed=True)
    assert hooks.order == (["last resort"] if under_ulfm else ["last resort", "abort"])
    assert hooks.naps == ([1.2] if under_ulfm else [1.2, deadlines.LAUNCHER_GRACE_S])


@pytest.mark.parametrize("is_last", [False, True])
def test_survivors_abort_their_own_communicator_and_the_last_exits(
    ends, hooks, monkeypatch, is_last
):
    monkeypatch.setattr(ulfm, "is_last", lambda transport: is_last)
    elastic.adopt(hooks.world)
    hooks.world.transport = transport = Mock()
    ending.install_hooks(hooks.world)
    with contextlib.suppress(Ended):
        sys.excepthook(*raised(preempted(0, 3)))
    assert ends + transport.mock_calls == [("exit", 85) if is_last else call.comm.Abort(85)]


@pytest.mark.parametrize(
    "error, calls",
    [
        (None, [call.leave(), call.transport.all_agree(True)]),
        (RankFailed, [call.leave()]),
    ],
)
def test_how_a_survivor_waits_for_the_others_at_its_exit(hooks, error, calls):
    this_job.world = world = Mock(size=2)
    world.leave.side_effect = error
    ending.install_hooks(world)
    this_job.replaced = True
    hooks.left[0]()
    assert world.mock_calls == [call.guard.take_over(), *calls]
    assert hooks.aborted == []


def preempted(run_rank, run_size):
    error = Preempted("as asked", 85)
    error.run_rank = run_rank
    error.run_size = run_size
    return error


@pytest.fixture
def start_guest(ends, hooks, monkeypatch):
    """A function that starts hpcai on one rank of a host program that has `size` ranks."""
    monkeypatch.setattr(job.handles, "intracommunicator", lambda handle: threads.alone())
    monkeypatch.setattr(guest, "known", lambda comm: None)
    monkeypatch.setattr(guest, "make", lambda comm: comm)
    for name in ("launcher", "placement", "pools", "environment"):
        monkeypatch.setattr(start, name, Mock())

    place = start.place
    monkeypatch.setattr(start, "place", lambda MPI, comm: place(MagicMock(), MagicMock()))
    start.placement.idle_cores.return_value = ""
    start.placement.decide.return_value = MagicMock(threads=1, cores=1)

    def start_among(size):
        vars(mpi_library.load().COMM_WORLD).update(rank=size - 1, size=size)
        job.default(1)

    return start_among


def test_guests_prepare_their_process_once_and_hook_it_only_among_other_ranks(start_guest):
    excepthooks = [sys.excepthook]
    for size in (1, 2, 2):
        start_guest(size)
        excepthooks.append(sys.excepthook)
    assert excepthooks[0] is excepthooks[1] is not excepthooks[2] is excepthooks[3]
    assert start.pools.fit.call_count == 1
    assert start.environment.check.called
    start.launcher.adopt_world.assert_called_with(1, 2)


class EmptyError(Exception):
    """An error that is false, and cannot be made without arguments."""

    def __init__(self, errors):
        self.errors = errors

    def __len__(self):
        return len(self.errors)


def test_a_guest_calls_the_hosts_hooks_and_aborts_while_mpi_runs(start_guest, hooks, capsys):
    sys.excepthook = host_hook = Mock(side_effect=OSError)
    threading.excepthook = thread_hook = Mock()
    start_guest(2)
    threading.excepthook(threading.ExceptHookArgs([*raised(EmptyError([])), None]))
    with pytest.raises(Ended):
        threading.excepthook(threading.ExceptHookArgs([*raised(preempted(0, 1)), None]))
    hooks.finalized = True
    sys.excepthook(*raised(preempted(0, 2)))
    assert (host_hook.call_count, thread_hook.call_count, hooks.aborted) == (2, 1, [85])
    assert capsys.readouterr().err == "[rank 1] Preempted: as asked\n"


@pytest.mark.parametrize("is_guest", [False, True])
def test_a_preempted_run_exits_without_an_abort(start_guest, hooks, capsys, is_guest):
    sys.excepthook = sys.__excepthook__
    start_guest(3) if is_guest else ending.install_hooks(hooks.world)
    for rank, printed in enumerate(["Preempted: as asked\n", ""]):
        with pytest.raises(SystemExit, match="85"):
            sys.excepthook(*raised(preempted(rank, 3)))
        assert capsys.readouterr().err == printed
    with contextlib.suppress(Ended):
        sys.excepthook(*raised(preempted(0, 0)))
    assert hooks.aborted == [85]


@pytest.mark.parametrize("has_turn", [False, True])
def test_a_failed_start_is_one_line_of_the_rank_whose_turn_it_is(
    hooks, monkeypatch, capfd, has_turn
):
    monkeypatch.setattr(mpi_library, "load", Mock(side_effect=LaunchError("no MPI")))
    monkeypatch.setattr(ending.mismatch, "takes_turn", lambda launched: has_turn)
    monkeypatch.setattr(start.host, "age_s", lambda: 2.5)
    sys.excepthook = sys.__excepthook__
    assert job.position().size == 1
    monkeypatch.setattr(job, "launch", lambda: Launch("PALS", 0, 1, 1, knows_size=False))
    with pytest.raises(LaunchError) as caught:
        job.position()
    with pytest.raises(SystemExit, match="1"), contextlib.redirect_stderr(io.StringIO()):
        sys.excepthook(*raised(caught.value))
    assert capfd.readouterr().err == "LaunchError: no MPI\n" * has_turn
    assert job.loading_s() == 2.5


def test_a_stall_on_a_thread_ends_a_world_of_one(ends, hooks):
    ending.install_hooks(threads.alone())
    with pytest.raises(Ended, match="1"):
        threading.excepthook(threading.ExceptHookArgs([*raised(StallError("the GPU")), None]))
