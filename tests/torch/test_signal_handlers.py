"""A signal handler runs after a call of the backend, and Ctrl-C within it."""

import asyncio
import os
import signal
import socket
import sys
import threading
from pathlib import Path
from signal import SIGALRM, SIGINT, SIGUSR1, SIGUSR2, raise_signal

import pytest

from tests.support import command

torch = pytest.importorskip("torch")
pytestmark = [command.needs_mpirun, pytest.mark.slow]

from hpcai.comm import signal_log  # noqa: E402
from hpcai.torch.backend import signal_handlers  # noqa: E402


@pytest.mark.parametrize("ranks_per_node", ["2", "1"])
def test_a_handler_makes_collectives_and_ctrl_c_ends_a_wait(ranks_per_node):
    program = ("-m", "hpcai.torch", Path(__file__).with_name("programs") / "handlers.py")
    code, out, err = command.run(2, program=program, HPCAI_RANKS_PER_NODE=ranks_per_node)
    assert out.count("[2.0, 2.0, 2.0, 2.0] None") == 2, err
    assert code
    assert "[rank 0] interrupted" in err


HOROVOD = """
import os, signal, threading, time, torch, hpcai
import hpcai.torch.horovod as hvd
from hpcai.comm import watch
from hpcai.comm.watchdog.answers import detail

def signal_in_wait():
    while not hpcai.init().waiting_since:
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGUSR1)

def signals_of_rank_0():
    return detail(watch.watch.ask([0])[0], "signals") or []

def signaled(call):
    # Rank 0 gets the signal within the call, and rank 1 after it.
    hvd.barrier()
    if hvd.rank() == 0:
        threading.Thread(target=signal_in_wait).start()
    while hvd.rank() == 1 and len(signals_of_rank_0()) <= len(sums):
        time.sleep(0.01)
    call()
    if hvd.rank() == 1:
        signal.raise_signal(signal.SIGUSR1)

@hvd.elastic.run
def train(state):
    signaled(lambda: hvd.allreduce(torch.ones(5)))
    state.model(torch.ones(2)).sum().backward()
    signaled(state.optimizer.step)
    print(sums)

def save(*_):
    sums.append(hvd.allreduce(torch.ones(1), op=hvd.Sum).item())

sums = []
signal.signal(signal.SIGUSR1, save)
hvd.init()
model = torch.nn.Linear(2, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
train(hvd.elastic.TorchState(model, optimizer))
"""


def test_horovod_runs_a_handler_after_its_call_and_logs_the_signal():
    code, out, err = command.run(2, program=("-c", HOROVOD))
    assert (code, out) == (0, "[2.0, 2.0]\n" * 2), err
    assert "SIGUSR1 arrived on rank 0: the program's handler save() answers it. hpcai" in err


BACKEND = {"__name__": "hpcai.torch.backend.calls"}


def call(*steps):
    """Take these steps within a function of the backend."""
    return eval("lambda steps: [step() for step in steps]", BACKEND)(steps)


def sender(number):
    return lambda: raise_signal(number)


@pytest.fixture
def handled(monkeypatch):
    """The signals whose handlers have run. Their lines are not logged."""
    numbers = []
    monkeypatch.setattr(signal_log, "announce", lambda number, answer: None)
    signal_handlers.install()
    before = {number: signal.getsignal(number) for number in (SIGUSR1, SIGUSR2, SIGALRM, SIGINT)}
    for number in (SIGUSR1, SIGUSR2, SIGALRM):
        signal.signal(number, lambda number, frame: numbers.append(number))
    signal.signal(SIGINT, signal.default_int_handler)
    yield numbers
    for number, handler in before.items():
        signal.signal(number, handler)


def test_signals_run_in_their_order_and_a_timers_once(handled):
    numbers = [SIGUSR2, SIGALRM, SIGUSR1, SIGALRM, SIGUSR2]
    *_, within = call(*map(sender, numbers), handled.copy)
    assert (within, handled) == ([], [SIGUSR2, SIGALRM, SIGUSR1, SIGUSR2])


def test_a_handler_that_raises_loses_no_later_signal(handled):
    signal.signal(SIGUSR1, lambda *_: sys.exit())
    with pytest.raises(SystemExit):
        call(sender(SIGUSR1), sender(SIGUSR2))
    assert handled == [SIGUSR2]


def test_a_call_that_raises_loses_no_signal(handled):
    with pytest.raises(ZeroDivisionError):
        call(sender(SIGUSR1), lambda: 1 / 0)
    assert handled == [SIGUSR1]


def test_the_caller_may_be_a_generator_or_a_handler(handled):
    generator = eval("lambda step: (step() for _ in range(2))", BACKEND)(sender(SIGUSR1))
    next(item for item in generator)
    assert handled == [SIGUSR1]
    signal.signal(SIGUSR2, lambda *_: (call(sender(SIGUSR1)), handled.append("end")))
    call(sender(SIGUSR2))
    assert handled == [SIGUSR1, SIGUSR1, "end"]


@pytest.mark.parametrize("tracer", [None, lambda *_: None])
def test_a_debugger_loses_no_signal_and_keeps_its_trace_function(handled, tracer):
    before = sys.gettrace()
    try:
        call(sender(SIGUSR1), lambda: sys.settrace(tracer))
        command.wait_for(lambda: handled)
        assert (handled, sys.gettrace()) == ([SIGUSR1], tracer)
    finally:
        sys.settrace(before)


def interrupted_future(monkeypatch, presses):
    """Return a future that only a listener completes, and press Ctrl-C during the wait for it."""
    future = torch.futures.Future()
    pressed = []
    main = threading.main_thread().ident

    def press():
        waiting = torch.futures.Future.wait.__code__
        command.wait_for(lambda: sys._current_frames()[main].f_code is waiting)
        for _ in range(presses):
            command.wait_for(lambda: signal_handlers._signals.interrupts == len(pressed))
            pressed.append(SIGINT)
            os.kill(os.getpid(), SIGINT)

    listeners = [lambda rounds: rounds or future.set_result(len(pressed))]
    monkeypatch.setattr(signal_handlers, "interrupt_listeners", listeners)
    threading.Thread(target=press, daemon=True).start()
    return future


def test_the_first_ctrl_c_ends_a_wait_in_cpp_also_after_asyncio(handled, monkeypatch):
    async def take_signals():
        asyncio.get_running_loop().add_signal_handler(SIGUSR1, int)

    asyncio.run(take_signals())
    signal_handlers.listen()
    future = interrupted_future(monkeypatch, 1)
    with pytest.raises(KeyboardInterrupt):
        future.wait()
    assert future.value() == 1


def test_with_the_programs_handler_the_second_ctrl_c_ends_it(handled, monkeypatch):
    signal.signal(SIGINT, lambda number, frame: handled.append(number))
    assert interrupted_future(monkeypatch, 2).wait() == 2
    assert handled == [SIGINT]


def test_the_programs_wakeup_descriptor_stays(handled):
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        signal.set_wakeup_fd(writer.fileno())
        signal_handlers.install()
        signal.signal(SIGUSR1, lambda *_: None)
        assert signal.set_wakeup_fd(-1) == writer.fileno()


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_forked_child_does_not_tell_its_parent_of_signals(handled):
    if (child := os.fork()) == 0:
        os._exit(signal.set_wakeup_fd(-1) != -1)
    assert os.waitpid(child, 0)[1] == 0


UNANSWERED = """
import signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.raise_signal(signal.SIGALRM)
signal.raise_signal(signal.SIGUSR1)
"""


def test_the_log_says_that_nobody_answers_and_nothing_of_timers(tmp_path):
    (tmp_path / "train.py").write_text(UNANSWERED)
    code, _, err = command.run(1, tmp_path / "train.py", program=("-m", "hpcai.torch"))
    (line,) = (line for line in err.splitlines() if "arrived" in line)
    assert code == 0
    assert line.startswith("hpcai: SIGUSR1 arrived on rank 0: the program has no handler")
