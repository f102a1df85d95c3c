"""Collectives in shared memory that fail: late ranks, denied access, signals."""

import ctypes
import mmap
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.transport.shared_memory import node
from hpcai.comm.transport.shared_memory.barriers import BarrierPlan
from hpcai.errors import HpcaiError, RankFailed, RankMismatch, StallError, UsageError
from hpcai.ops import native
from tests.comm.transport.shared_memory.histories import KINDS, is_right, values
from tests.support.clock import Clock
from tests.support.collectives import in_place
from tests.support.command import needs_mpirun, run, wait_for

pytestmark = pytest.mark.skipif(not native.is_native(), reason="native kernels are not built")


@pytest.mark.parametrize("symmetric", [False, True])
@pytest.mark.parametrize("n", [2, 100_000])
@pytest.mark.parametrize("kind", KINDS)
def test_a_rank_that_comes_after_the_time_limit_fails_and_changes_nothing(
    kind, n, symmetric, monkeypatch
):
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0")
    reused = threading.Event()

    def program(comm):
        x = (comm.symmetric_empty if symmetric else np.empty)((2, n), np.float32)
        x[:] = 1
        if comm.rank == 0:
            reused.wait(300)
        else:
            comm.limit_waits(0.01)
        with pytest.raises(
            StallError,
            match="did not come"
            if comm.rank
            else f"rank 0 cannot finish {kind}: rank 1 has stopped",
        ):
            getattr(comm, kind)(x)
        if comm.rank == 1:
            x[:] = 7
            reused.set()
        return x

    assert [np.unique(x).tolist() for x in threads.run(2, program)] == [[1], [7]]


def test_a_late_rank_delivers_nothing_to_a_root_that_has_left(monkeypatch):
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0")
    has_left = threading.Event()

    def program(comm):
        out = np.zeros((2, 100_000))
        if comm.rank == 0:
            comm.limit_waits(0.01)
        else:
            has_left.wait(300)
        with pytest.raises(StallError):
            comm.gather(np.ones(100_000), out=out)
        has_left.set()
        return out

    assert not np.any(threads.run(2, program))


def test_a_rank_with_other_limits_delivers_nothing_to_an_earlier_array(monkeypatch):
    monkeypatch.setattr(node, "ENDING_S", 0)
    earlier = np.zeros((2, 50_000))

    def program(comm):
        with comm.staged_up_to(0):
            comm.gather(np.zeros(50_000), out=earlier)
        comm.limit_waits(0.01)
        with comm.staged_up_to(0 if comm.rank else 1 << 30), suppress(HpcaiError):
            comm.gather(np.ones(50_000))

    threads.run(2, program)
    assert not earlier.any()


FREEZING = """
#include <signal.h>
#include <sys/syscall.h>
#include <unistd.h>
static int armed;
void freeze_before_next_write(void) { armed = 1; }
long process_vm_writev(int pid, void* local, long locals, void* remote, long remotes, long flags) {
    if (armed) armed = 0, raise(SIGSTOP);
    return syscall(SYS_process_vm_writev, pid, local, locals, remote, remotes, flags);
}
"""
"""Freezes a rank between its last check and its system call, which a timer hardly ever hits."""


@pytest.mark.slow
def test_random_histories_of_failures_change_no_memory(tmp_path):
    count = os.environ.get("HPCAI_TORTURE", "15")
    library = tmp_path / "freezing.so"
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library], input=FREEZING, text=True, check=True
    )
    variables = os.environ | {"LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}"}
    done = subprocess.run(
        [sys.executable, "-m", "tests.comm.transport.shared_memory.histories", count],
        capture_output=True,
        text=True,
        env=variables,
    )
    assert f"{count} of {count} histories were right" in done.stdout, done.stderr


@pytest.mark.parametrize("kind", KINDS)
def test_access_that_is_denied_to_one_rank_is_an_error_on_all(kind, monkeypatch):
    monkeypatch.setenv("HPCAI_STAGED_BYTES", "0")
    monkeypatch.setattr("hpcai.comm.transport.shared_memory.node.ENDING_S", 0)
    if not threads.run(2, lambda comm: comm.has_cross_memory_attach)[0]:
        pytest.skip("there is no cross-memory attach")

    def program(comm):
        x = np.frombuffer(mmap.mmap(-1, 12 * mmap.PAGESIZE), np.float32).reshape(3, -1)
        if comm.rank == 1:  # only system calls touch this page
            assert (
                ctypes.CDLL(None).mprotect(
                    ctypes.c_void_p(x.ctypes.data), ctypes.c_size_t(mmap.PAGESIZE), 0
                )
                == 0
            )
        with pytest.raises(HpcaiError, match="denied access .* undefined on all ranks"):
            getattr(comm, kind)(x)
        return [in_place(comm.allreduce, np.ones(10_000)).sum() for _ in range(2)]

    assert threads.run(3, program) == [[30_000] * 2] * 3


@pytest.mark.parametrize("size", [5, pytest.param(33, marks=pytest.mark.slow)])
def test_many_ranks_get_results_and_mismatches_through_a_tree(size):
    def program(comm):
        comm.dispatch.memory.follow(BarrierPlan("one", 0))
        for kind, n in [
            *((kind, 20 * size) for kind in KINDS),
            *(("allreduce", n) for n in (1, 8, 9, 17, 2048, 40_001)),
        ]:
            x = values(comm.rank, n)
            getattr(comm, kind)(x.reshape(size, -1) if kind == "alltoall" else x)
            assert is_right(kind, x, comm.rank, size, 0)
        with pytest.raises(RankMismatch):
            comm.allreduce(np.ones(1 + (comm.rank == 3)))

    threads.run(size, program)


@pytest.fixture
def group(comm):
    """A communicator that a test may break."""
    group = comm.split(0)
    if not group.shares_memory:
        pytest.skip("the ranks share no memory")
    return group


def signal_in_wait(group, number, handler):
    """Have this handler run when the rank next waits in `group`."""

    def send():
        wait_for(lambda: group.waiting_since)
        os.kill(os.getpid(), number)

    signal.signal(number, lambda number, frame: handler())
    threading.Thread(target=send, daemon=True).start()


CALLS = {
    "short": lambda comm: comm.allreduce(np.ones(2)),
    "checked": lambda comm: comm.allreduce(np.ones(50_000), algorithm="node"),
    "broadcast": lambda comm: comm.broadcast(np.ones(1 << 20)),
    "on_root": lambda comm: comm.on_root(
        lambda: comm.waiting_since and pytest.fail("work ran within another call")
    ),
    "barrier": lambda comm: comm.barrier(),
    "object": lambda comm: comm.allgather_object(1),
}


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(
    "name, error", [("SIGINT", KeyboardInterrupt), ("SIGTERM", SystemExit), ("SIGUSR1", HpcaiError)]
)
@pytest.mark.parametrize("call", CALLS)
def test_a_handler_that_raises_ends_the_wait_and_closes_the_communicator(
    comm, group, call, name, error
):
    def handler():
        raise error("by the handler")

    if comm.rank == 0:
        signal_in_wait(group, signal.Signals[name], handler)
        with pytest.raises(error, match="by the handler"):
            CALLS[call](group)
    comm.barrier()
    stopped = f"rank {comm.size - 1} has stopped waiting, since a signal"
    with pytest.raises(
        StallError if comm.rank else UsageError,
        match=stopped if comm.rank else "half-way",
    ):
        CALLS[call](group)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("nested", CALLS)
def test_the_wait_goes_on_after_a_handler_that_returns_whose_own_call_is_refused(
    comm, group, nested
):
    def handler():
        with pytest.raises(UsageError, match="under way on the same communicator"):
            CALLS[nested](group)
        comm.barrier()

    if comm.rank == 0:
        signal_in_wait(group, signal.SIGUSR1, handler)
    else:
        comm.barrier()
    assert [in_place(group.allreduce, np.ones(1))[0] for _ in range(2)] == [comm.size] * 2
    assert group.calls == 2


@pytest.mark.mpi(min_size=2)
def test_a_symmetric_array_is_cut_off_from_ranks_that_stand_still_within_the_call(comm, group):
    whole = group.adopt(np.full(30_000, 5.0))
    x = whole[1001:20_000]
    group._memory.native.grace_s = 0.01

    def stand_still_then_write():
        comm.barrier()
        comm.barrier()
        group.parts(x)[0][:] = -1

    if comm.rank == 0:
        comm.barrier()
        signal_in_wait(group, signal.SIGUSR1, sys.exit)
    else:
        signal_in_wait(group, signal.SIGUSR1, stand_still_then_write)
    with pytest.raises(StallError if comm.rank else SystemExit):
        group.allreduce(x, "max")
    if comm.rank == 0:
        comm.barrier()
    comm.barrier()
    assert (whole == 5).all()


@pytest.mark.mpi(min_size=2)
def test_one_rank_can_forbid_cross_memory_attach_for_all(comm, monkeypatch):
    monkeypatch.setenv("HPCAI_REACH", "0" if comm.rank == 1 else "1")
    monkeypatch.setattr(node, "grant_attach_rights", None)
    assert not comm.split(0).has_cross_memory_attach


EXITING = """
import signal, sys, hpcai
from tests.comm.transport.shared_memory.test_node_failures import signal_in_wait, wait_for
comm = hpcai.init()
if comm.rank == 0:
    wait_for(lambda: comm.dispatch.memory.native.first_to_leave()[0] > 0)
    print("a checkpoint")
    sys.exit(85)
signal_in_wait(comm, signal.SIGTERM, lambda: sys.exit(85))
comm.barrier()
"""


@pytest.mark.slow
@needs_mpirun
def test_the_job_has_the_exit_code_of_a_handler_and_the_other_ranks_finish():
    code, out, errors = run(2, program=("-c", EXITING))
    assert (code, "a checkpoint" in out, "Error" in errors) == (85, True, False)


def test_ranks_allow_their_nearest_common_ancestor_to_attach_and_never_narrow_it(monkeypatch):
    assert node.host.ancestors(os.getpid())[:2] == [os.getpid(), os.getppid()]
    named = []
    monkeypatch.setattr(node, "_allowed_ancestors", set())
    monkeypatch.setattr(node.host, "ancestors", lambda pid: [40, 30, 20, 10, 1])
    monkeypatch.setattr(
        native,
        "kernels",
        lambda: SimpleNamespace(allow_attach=lambda pid: named.append(pid) or True),
    )

    def grant(*other):
        return node.grant_attach_rights(
            SimpleNamespace(
                allreduce_object=lambda own, both: both(
                    own, set(other) if isinstance(own, set) else own
                )
            )
        )

    assert [grant(41, 31, 20, 10, 1), grant(42, 10, 1), grant(43, 30, 20, 10, 1), grant(44)] == [
        True,
        True,
        True,
        False,
    ]
    assert named == [20, 10, 10]


@pytest.mark.parametrize(
    "status, ends_s, error, words",
    [
        (node.STALLED, 0, RankFailed, "rank 0 ended while rank 2 waited in barrier$"),
        (node.ABANDONED, 0, RankFailed, "rank 1 ended"),
        (node.UNREACHED, 0.9, RankFailed, "rank 1 ended"),
        (node.UNREACHED, 1.1, HpcaiError, "denied access"),
    ],
)
def test_a_failed_call_names_a_rank_that_ends_within_a_second(
    monkeypatch, status, ends_s, error, words
):
    """By its number in the world, as the launcher knows it."""
    memory = threads.run(3, lambda comm: comm.split(0, -comm.rank)._memory)[2]
    clock = Clock(monkeypatch, node)
    memory.native = Mock(revoked=False, missing=lambda: [2])
    memory.native.ended = lambda: [1, 2] if clock.now >= 100 + ends_s else []
    with pytest.raises(error, match=words):
        memory.raise_failure(status, "barrier")
    memory.revoke()
    memory.native.revoked = True
    with pytest.raises(RankFailed, match="another rank failed .* went on without"):
        memory.raise_if_lost("barrier", [])
