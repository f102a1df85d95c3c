"""The call guard's internal state, which the misuse matrix (misuse.py) cannot see."""

import _thread
import contextlib
import gc
import threading
import time
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.watchdog import background, guard
from hpcai.comm.watchdog.background import Background
from hpcai.errors import RankMismatch, StallError, UsageError
from tests.support.clock import Clock
from tests.support.collectives import in_place


def test_the_next_thread_takes_the_place_of_one_that_has_ended():
    def program(comm):
        return comm

    comms = threads.run(2, program)  # whose threads have ended
    assert [comm.rank for comm in comms] == [0, 1]
    results = [None, None]

    def use(rank):
        comms[rank].guard.check("allreduce")  # which a reused thread identifier would skip
        results[rank] = in_place(comms[rank].allreduce, np.ones(3))[0]

    started = [threading.Thread(target=use, args=(rank,)) for rank in range(2)]
    for thread in started:
        thread.start()
    for thread in started:
        thread.join()
    assert results == [2, 2]
    assert [comm.guard.owner for comm in comms] == started


def test_within_a_call_no_other_begins_and_the_fast_path_is_shut():
    def program(comm):
        comm.guard.enter("barrier")
        for call in (
            lambda: comm.allreduce(np.ones(3)),
            lambda: comm.allgather_object(1),
            lambda: comm.isend(np.ones(3), 1 - comm.rank),
        ):
            with pytest.raises(UsageError, match="while barrier is under way"):
                call()
        comm.guard.leave()
        return in_place(comm.allreduce, np.ones(3))[0]

    assert threads.run(2, program) == [2, 2]


class Late(Exception):
    """What a signal handler raises."""


def test_after_a_call_that_ended_half_way_there_are_no_more(monkeypatch):
    def program(comm):
        def late(*arguments):
            raise Late("by 3 s")

        comm.dispatch.run = late
        with pytest.raises(Late):
            comm.allgather_object(1)
        for call in (
            lambda: comm.allreduce(np.ones(3)),
            comm.barrier,
            lambda: comm.isend(np.ones(3), 1 - comm.rank),
        ):
            with pytest.raises(
                UsageError, match="after Late: by 3 s; that ended allgather_object half-way"
            ):
                call()

    threads.run(2, program)


def test_an_interruption_of_a_gather_closes_the_guard(monkeypatch):
    monkeypatch.setenv("HPCAI_NODE", "0")

    def program(comm):
        def late(*arguments):
            raise Late

        comm.transport.send = late
        with pytest.raises(Late):
            comm.allgather(np.ones(50))
        with pytest.raises(UsageError, match="barrier after Late; that ended allgather half-way"):
            comm.barrier()

    threads.run(2, program)


def test_after_an_error_on_which_ranks_agree_calls_go_on():
    def program(comm):
        for wrong in (None, np.ones(3 + comm.rank)):
            with pytest.raises((TypeError, RankMismatch)):
                comm.allreduce(wrong)
            with pytest.raises(ValueError, match="color"):
                comm.split(-1)
        return in_place(comm.allreduce, np.ones(1))[0]

    assert threads.run(2, program) == [2, 2]


def test_a_message_is_kept_until_it_is_over_and_no_longer():
    def program(comm):
        x = np.ones(10_000)  # too long to be copied into its header's message
        kept = weakref.ref(x)
        if comm.rank == 0:
            comm.isend(x, 1)
        else:
            comm.irecv(x, 0).wait()
        del x
        comm.barrier()
        if comm.rank == 0:
            assert kept() is not None
            comm.isend(np.ones(1), 1).wait()  # looks through those before
            comm.isend(np.ones(1), 1).wait()
        else:
            comm.irecv(np.ones(1), 0).wait()
            comm.irecv(np.ones(1), 0).wait()
        gc.collect()
        return kept() is None and not comm.transport.expected

    assert threads.run(2, program) == [True, True]


def test_calls_of_several_ranks_threads_are_carried_at_the_same_time():
    def program(comm):
        carrier = Background()
        x = np.ones(50)
        carrier.start(time.sleep, 0.01 * comm.rank)
        carrier.start(comm.allreduce, x)
        with pytest.raises(UsageError, match="while a Background runs calls of this thread"):
            comm.allreduce(x)
        carrier.wait()
        return x[0], in_place(comm.allreduce, np.ones(1))[0]

    assert threads.run(3, program) == [(3, 3)] * 3
    assert not background.outstanding


def test_a_communicator_made_in_the_background_belongs_to_the_calling_thread():
    def program(comm):
        created = []
        x = np.ones(4)
        for _ in range(2):  # two threads of Backgrounds, one giver
            carrier = Background()
            if not created:
                carrier.start(lambda: created.append(comm.split(0)))
            carrier.start(lambda: created[0].allreduce(x))
            carrier.wait()
        created[0].allreduce(x)
        return x.tolist()

    assert threads.run(2, program) == [[8.0] * 4] * 2


def test_a_communicator_is_not_handed_over_within_a_call_of_another_thread():
    def program(comm):
        def take_over():
            with ThreadPoolExecutor(1) as other:
                return other.submit(comm.guard.hand_over).exception(60)

        comm.guard.enter("barrier")
        try:
            return take_over()
        finally:
            comm.guard.leave()

    for error in threads.run(2, program):
        assert isinstance(error, UsageError)
        assert "hand_over" in str(error)


def on_a_native_thread(call):
    """Return the future of a call on a thread that `threading` has not started."""
    future = Future()

    def run():
        try:
            future.set_result(call())
        except Exception as error:
            future.set_exception(error)
        finally:
            threading._active.pop(threading.get_ident(), None)  # else it is listed for ever

    _thread.start_new_thread(run, ())
    return future


def test_a_native_thread_is_compared_as_the_owner_but_must_not_overlap():
    def program(comm):
        other = comm.split(0)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(other.barrier).result()
        for group in (comm, other):
            if comm.rank:
                on_a_native_thread(group.barrier).result(60)
            else:
                group.barrier()
        with pytest.raises(UsageError, match="makes calls"):
            comm.on_root(lambda: on_a_native_thread(other.barrier).result(60))

    threads.run(2, program)


@pytest.fixture
def owned():
    """A guard of this thread, whose `native.caller` may take the fast path."""
    owned = guard.CallGuard(SimpleNamespace())
    owned.hand_over()  # another thread may have made the last call of an earlier test
    return owned


def test_the_fast_path_is_open_only_between_calls(owned):
    for context in (owned.lent(), owned.closed_for("on_root")):
        assert owned.native.caller == threading.get_ident()
        with context:
            assert owned.native.caller == 0
            for begin in (owned.enter, owned.admit):
                with pytest.raises(UsageError, match="is under way"):
                    begin("barrier")
    owned.enter("reduce")
    with owned.nested():
        owned.enter("allreduce")
        owned.leave()
    assert (owned.inside, owned.native.caller) == ("reduce", 0)


@pytest.mark.parametrize(
    "error, interrupted", [(StallError("first"), False), (UsageError("first"), True)]
)
def test_the_first_stall_or_interruption_shuts_the_guard(owned, error, interrupted):
    owned.native.interrupted = interrupted
    owned.failed(error)
    owned.failed(Late("second"))
    assert owned.native.caller == 0
    with pytest.raises(UsageError, match="first; that ended a call half-way"):
        owned.admit("barrier")


def test_all_guards_of_an_owner_check_its_calls_after_another_thread_has_called(owned):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(owned.admit, "barrier").result()
        later = guard.CallGuard(SimpleNamespace())
        assert owned.native.caller == later.native.caller == 0 < owned.thread
        later.admit("barrier")
        assert owned.native.caller == later.native.caller == threading.get_ident()
        assert owned.thread == later.thread == 0
        with later.closed_for("on_root"):
            pool.submit(later.take_over).result()
        pool.submit(owned.take_over).result()
        assert later.owner is threading.current_thread()
        assert (owned.native.caller, owned.thread) == (pool.submit(threading.get_ident).result(), 0)


@pytest.mark.parametrize(
    "state, waited_s", [("is_calling", 0), ("is_blocked", 0), ("computes", 0.25)]
)
def test_another_thread_watches_an_owner_that_computes(monkeypatch, owned, state, waited_s):
    clock = Clock(monkeypatch, guard)
    for name in ("is_calling", "is_blocked"):
        monkeypatch.setattr(guard.stacks, name, lambda thread, name=name: name == state)
    with ThreadPoolExecutor(1) as pool:
        errors = [pool.submit(owned.admit, "barrier").exception() for _ in range(2)]
    assert [bool(error) for error in errors] == [state == "is_calling"] * 2
    assert sum(clock.naps) == pytest.approx(waited_s)
    owned.admit("barrier")


def test_threads_are_told_apart_by_their_names_without_digits_and_by_living_namesakes(owned):
    def number(pool):
        return pool.submit(lambda: owned.admit("barrier") or owned.thread).result()

    def numbers(*names):
        with contextlib.ExitStack() as pools:
            return [number(pools.enter_context(ThreadPoolExecutor(1, name))) for name in names]

    first, second, other = numbers("load1", "load2", "save")
    assert len({0, first, second, other}) == 4
    assert numbers("save7", "load8", "load3") == [other, first, second]
    owned.admit("barrier")
