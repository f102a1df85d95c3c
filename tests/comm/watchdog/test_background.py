"""Calls on the background thread: in order, with their errors, and the same results as without it."""

import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest

from hpcai.comm import threads
from hpcai.comm.watchdog import background
from hpcai.comm.watchdog.background import Background, Deferred
from hpcai.errors import UsageError
from tests.support.collectives import in_place


@pytest.mark.parametrize("carrier", [Background, Deferred])
def test_calls_are_made_in_order_before_wait_returns(carrier):
    calls = []
    runner = carrier()
    for turn in range(3):
        for i in range(50):
            runner.start(calls.append, (turn, i))
        runner.wait()
        assert calls == [(t, i) for t in range(turn + 1) for i in range(50)]
    runner.wait()


@pytest.mark.parametrize("carrier", [Background, Deferred])
def test_wait_raises_the_first_error_and_later_calls_are_skipped(carrier):
    def fail():
        raise ValueError("no")

    calls = []
    runner = carrier()
    for call in (lambda: calls.append(1), fail, lambda: calls.append(2)):
        runner.start(call)
    with pytest.raises(ValueError, match="no"):
        runner.wait()
    assert calls == [1]
    runner.start(calls.append, 3)
    runner.wait()
    assert calls == [1, 3]


def test_the_caller_goes_on_and_is_known_to_compute():
    runner = Background()
    gate = threading.Event()
    seen = []
    runner.start(lambda: seen.append(background.computing))
    runner.start(gate.wait, 10)
    while not seen:
        time.sleep(0.001)
    assert seen == [True]
    gate.set()
    runner.wait()
    assert not background.computing


def test_collectives_of_many_ranks_meet():
    def program(comm):
        runner = Background()
        xs = [np.full(1000, comm.rank + float(i)) for i in range(20)]
        for x in xs:
            runner.start(comm.allreduce, x)
        runner.wait()
        return [x[0] for x in xs]

    assert threads.run(3, program) == [[3.0 * i + 3 for i in range(20)]] * 3


def test_after_an_error_on_all_ranks_the_started_calls_still_run():
    def program(comm):
        runner = Background()
        x = np.ones(4)
        runner.start(comm.allreduce, x)
        runner.start(comm.allreduce, x)
        runner.abandon(KeyError("mine"))
        comm.allreduce(x)
        runner.start(comm.allreduce, x)
        runner.wait()
        return x[0]

    assert threads.run(2, program) == [16.0] * 2
    assert not background.outstanding


@pytest.mark.parametrize("within_wait", [False, True])
def test_after_an_error_of_one_rank_nothing_hangs_and_calls_are_refused_with_that_error(
    monkeypatch, within_wait
):
    monkeypatch.setattr(background, "ABANDON_TIMEOUT_S", 0.05)
    gates = [threading.Event(), threading.Event()]
    calls = []

    def interrupted(carrier):
        real = carrier._idle.wait_for
        once = [ValueError("my own")]
        carrier._idle.wait_for = lambda *rest: (
            real(*rest) if not once else (_ for _ in ()).throw(once.pop())
        )
        with pytest.raises(ValueError, match="my own"):
            carrier.wait()

    def program(comm):
        runner = Background()
        runner.start(gates[comm.rank].wait, 60)  # as a collective to which nobody else comes
        runner.start(calls.append, "left out")
        if within_wait:
            interrupted(runner)
        else:
            runner.abandon(ValueError("my own"))
        for call in (lambda: comm.allreduce(np.ones(1)), lambda: runner.start(calls.append, 2)):
            with pytest.raises(
                UsageError, match="after ValueError: my own; a call that a Background runs"
            ) as refused:
                call()
            assert isinstance(refused.value.__cause__, ValueError)
        gates[comm.rank].set()
        while threading.current_thread() in background.outstanding:
            time.sleep(0.001)
        runner.start(calls.append, "later")
        runner.wait()
        return in_place(comm.allreduce, np.ones(1))[0]

    assert threads.run(2, program) == [2.0] * 2
    assert calls == ["later"] * 2


def test_without_a_thread_abandoned_calls_are_not_made_later():
    calls = []
    runner = Deferred()
    runner.start(calls.append, 1)
    runner.abandon(KeyboardInterrupt())
    runner.start(calls.append, 2)
    runner.wait()
    assert calls == [2]


def test_a_forked_child_gets_its_own_background_for_requests(monkeypatch):
    monkeypatch.setattr(background, "_workers", set())
    of_parent = background.of_this_thread()
    assert background.of_this_thread() is of_parent
    background._reset_after_fork()
    assert background.of_this_thread() is not of_parent


def test_a_forked_child_has_no_thread_for_calls():
    runner = Background()
    runner._pid = -1  # another process made it
    with pytest.raises(UsageError, match=r"start\(\) in a forked child"):
        runner.start(list)
    with pytest.raises(UsageError, match=r"wait\(\) in a forked child"):
        runner.wait()
    assert not background.outstanding
    assert not background.computing


def test_calls_that_could_come_in_another_order_are_refused():
    runner = Background()
    other = Background()
    refused = []

    def try_it(call, *arguments):
        try:
            call(*arguments)
        except UsageError as error:
            refused.append(str(error))

    def elsewhere(call, *arguments):
        thread = threading.Thread(target=try_it, args=(call, *arguments), name="another")
        thread.start()
        thread.join()

    with pytest.raises(UsageError, match="expected a callable and its arguments, got 3"):
        runner.start(3)
    runner.start(try_it, other.start, list)
    runner.start(try_it, runner.wait)
    runner.start(runner.start, list)  # a call that gives more of them
    try_it(other.start, list)
    elsewhere(runner.start, list)
    runner.wait()
    assert not background.outstanding
    elsewhere(runner.start, list)
    elsewhere(runner.wait)
    other.start(list)
    other.wait()
    assert sorted(message[:32] for message in refused) == sorted(
        [
            "start() within a call that another Background runs"[:32],
            "wait() within a call that a Background runs"[:32],
            "start() while another Background runs calls"[:32],
            "start() on thread 'another' while calls of"[:32],
        ]
    )


@pytest.mark.parametrize("node", ["0", "1"])
def test_reductions_go_on_beside_computation(monkeypatch, node):
    monkeypatch.setenv("HPCAI_NODE", node)

    def program(comm):
        other = comm.split(0)
        xs = [np.full(1000, float(comm.rank + i)) for i in range(4)]
        requests = [
            (other if i == 2 else comm).iallreduce(x, "max" if i == 3 else "sum")
            for i, x in enumerate(xs)
        ]
        with pytest.raises(UsageError, match="Background"):
            comm.barrier()
        assert requests[1].wait() is xs[1]
        assert all(request.done() for request in requests)
        assert [request.wait()[0] for request in requests] == [3.0, 6.0, 9.0, 5.0]
        comm.barrier()
        return comm.iallreduce(np.ones(3)).wait().tolist()

    assert threads.run(3, program) == [[3.0] * 3] * 3


def test_a_request_raises_its_own_error_and_later_requests_are_skipped():
    def program(comm):
        first = comm.iallreduce(np.ones(3))
        wrong = comm.iallreduce(np.ones(3), "median")
        behind = comm.iallreduce(np.ones(3))
        assert first.wait().tolist() == [2.0] * 3
        with pytest.raises(ValueError, match="median"):
            wrong.wait()
        with pytest.raises(UsageError, match="was left out"):
            behind.wait()
        return comm.iallreduce(np.ones(1)).wait()[0]

    assert threads.run(2, program) == [2.0, 2.0]


def test_where_no_thread_may_call_mpi_wait_makes_the_call(monkeypatch):
    def program(comm):
        monkeypatch.setattr(type(comm.transport), "serves_threads", lambda self: False)
        x = np.ones(3)
        request = comm.iallreduce(x)
        assert x.tolist() == [1.0] * 3
        if comm.rank:
            assert request.done()  # else who asks until it is would ask for ever
        return request.wait().tolist()

    assert threads.run(2, program) == [[2.0] * 3] * 2


def test_a_skipped_call_is_done():
    def program(comm):
        failed = comm.iallreduce([1.0])
        left_out = comm.iallreduce(np.ones(3))
        while not (failed.done() and left_out.done()):
            time.sleep(0.001)
        with pytest.raises(TypeError):
            failed.wait()
        with pytest.raises(UsageError, match="left out"):
            left_out.wait()

    threads.run(2, program)


def test_a_thread_ends_with_its_background():
    carrier = Background()
    calls = []
    carrier.start(calls.append, 1)
    carrier.wait()
    thread = carrier._thread
    del carrier
    thread.join(60)
    assert calls == [1]
    assert not thread.is_alive()


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, TimeoutError])
def test_an_interruption_of_a_wait_is_raised_although_the_call_has_ended(interruption):
    class Interrupted(Deferred):
        def wait(self):
            super().wait()
            raise interruption

    with pytest.raises(interruption):
        background.Request(Interrupted(), int).wait()


def test_polling_a_deferred_request_runs_it_and_leaves_its_error_to_wait():
    request = background.Request(Deferred(), divmod, 1, 0)
    assert request.done()
    with pytest.raises(ZeroDivisionError):
        request.wait()


@pytest.mark.mpi(min_size=2)
def test_the_background_thread_takes_the_fast_path_instead_of_its_caller(comm):
    x = np.ones(8)
    counts = []

    def count_python_calls():
        before = comm.dispatch.checked_calls
        comm.allreduce(x)
        counts.append(comm.dispatch.checked_calls - before)

    comm.allreduce(x)  # makes the plan
    count_python_calls()
    runner = Background()
    runner.start(count_python_calls)
    with pytest.raises(UsageError, match="while a Background runs"):
        comm.allreduce(x)
    runner.wait()
    count_python_calls()
    assert (x == comm.size**4).all()
    if counts[0]:
        pytest.skip("this communicator has no fast path")
    assert counts == [0, 0, 0]


@pytest.mark.parametrize(
    "call", [lambda c: c.barrier(), lambda c: c.iallreduce(1).wait(), lambda c: c.on_root(int)]
)
def test_the_next_call_waits_for_the_queues_of_another_library_and_raises_their_error(call):
    def fail(thread):
        background.set_queued(thread, None)
        raise KeyError

    def program(comm):
        background.set_queued(threading.current_thread(), fail)
        with pytest.raises(KeyError):
            call(comm)
        call(comm)

    threads.run(2, program)
    assert not background.computing


def test_the_kernels_know_who_calls_and_computes_until_a_wait_or_a_fork(monkeypatch):
    known = {}
    kernels = SimpleNamespace(
        set_acts_as=lambda idents: known.update(acts_as=dict(idents)),
        set_computing=lambda computing: known.update(computing=computing),
        mark_as_background=lambda: None,
    )
    monkeypatch.setattr(background.native, "kernels", lambda: kernels)
    for name in ("acts_as", "outstanding", "deputies"):
        monkeypatch.setattr(background, name, {})
    monkeypatch.setattr(background, "_workers", set())
    runner = Background()
    caller = threading.get_ident()
    for end in (runner.wait, background._reset_after_fork):
        runner.start(int)
        assert known == {"acts_as": {caller: 0, runner._thread.ident: caller}, "computing": True}
        end()
        assert known == {"acts_as": {}, "computing": False}
        assert not background.outstanding
    runner.wait()
