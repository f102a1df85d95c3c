"""Children do not inherit hpcai's signal handlers, and get their program's own signals."""

import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from hpcai import ops
from hpcai.common.handlers import handling
from tests.support.tied import tied

PROGRAM = """
import os, signal, time
from hpcai.common.handlers import handling, ignore

def ended_by(number):
    child = os.fork()
    if not child:
        time.sleep(60)
        os._exit(0)
    os.kill(child, number)  # at once: the child has not reset its handlers yet
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

came = []
ignore([signal.SIGUSR1])
with handling({signal.SIGTERM: lambda number, frame: came.append(1)}), handling({signal.SIGTERM: lambda *_: came.append(2)}):
    assert {ended_by(number) for number in [signal.SIGTERM] * 50} == {-signal.SIGTERM}
    assert ended_by(signal.SIGUSR1) == -signal.SIGUSR1
    os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGUSR1)
    assert came == [2]
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the program's own choice, which children inherit
    if not (child := os.fork()):
        os._exit(signal.getsignal(signal.SIGTERM) is signal.SIG_IGN)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
"""


def test_signals_end_forked_children():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


def test_other_threads_set_no_handlers():
    before = signal.getsignal(signal.SIGUSR2)
    seen = []

    def work() -> None:
        with handling({signal.SIGUSR2: lambda *_: None}):
            seen.append(signal.getsignal(signal.SIGUSR2))

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert seen == [before]


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments, expected",
    [
        ("spawn import SIGTERM alone", "-15"),
        ("spawn import SIGINT alone", "-2"),
        ("spawn site SIGHUP alone", "-1"),
        ("forkserver import SIGTERM alone", "-15"),
        ("spawn import SIGTERM run", "alive, -15"),
        ("forkserver import SIGUSR1 run", "alive, -10"),
    ],
)
def test_a_program_can_end_its_starting_worker(arguments, expected, tmp_path):
    if "run" in arguments and not ops.is_native():
        pytest.skip("needs the kernels")
    program = Path(__file__).with_name("signaled_program.py")
    command = tied([sys.executable, program, *arguments.split()])
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.stdout == f"{expected}\n", done.stderr


MASKS = """
import multiprocessing, signal, hpcai
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2, signal.SIGHUP])
for method in ("fork", "spawn", "forkserver"):
    with multiprocessing.get_context(method).Pool(1) as pool:
        mask = pool.apply(signal.pthread_sigmask, (signal.SIG_BLOCK, []))
    assert mask == {signal.SIGUSR2, signal.SIGHUP}, (method, mask)
"""


@pytest.mark.slow
def test_workers_block_the_signals_that_their_program_blocks():
    subprocess.run([sys.executable, "-c", MASKS], check=True, timeout=100)


GRANDCHILD = """
import os, signal, time
from hpcai.common.handlers import handling, sparing_children

with handling({signal.SIGTERM: print}), sparing_children():
    ours, theirs = os.pipe()
    if not (child := os.fork()):
        if not os.fork():
            os.write(theirs, b"%d" % os.getpid())
            time.sleep(30)
            os._exit(0)
        os._exit(os.wait()[1])
    os.kill(int(os.read(ours, 99)), signal.SIGTERM)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == signal.SIGTERM
"""


def test_during_a_run_a_rank_can_end_the_child_of_a_worker():
    subprocess.run([sys.executable, "-c", GRANDCHILD], check=True, timeout=60)


CHAINS = """
import faulthandler, multiprocessing, signal, time, hpcai
faulthandler.register(signal.SIGTERM, chain=True)

def work(ready):
    ready.set()
    time.sleep(30)

if __name__ == "__main__":
    context = multiprocessing.get_context("spawn")
    worker = context.Process(target=work, args=[ready := context.Event()])
    worker.start()
    ready.wait()
    worker.terminate()
    worker.join()
    assert worker.exitcode == -signal.SIGTERM, worker.exitcode
"""


@pytest.mark.slow
def test_a_handler_in_c_passes_the_signal_on(tmp_path):
    (tmp_path / "program.py").write_text(CHAINS)
    subprocess.run([sys.executable, tmp_path / "program.py"], check=True, timeout=100)


RELOADED = """
import importlib, multiprocessing, signal, sys
import hpcai

def forget():
    for name in [name for name in sys.modules if name.partition(".")[0] == "hpcai"]:
        if name != "hpcai._native":
            del sys.modules[name]

def blocked():
    return signal.pthread_sigmask(signal.SIG_BLOCK, [])

{reload}
for method in ("fork", "spawn"):
    with multiprocessing.get_context(method).Pool(1) as pool:
        print(len(blocked()), len(pool.apply(signal.pthread_sigmask, (signal.SIG_BLOCK, []))))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "reload",
    [
        "importlib.reload(hpcai)",
        "importlib.reload(hpcai.common.handlers); importlib.reload(hpcai)",
        "forget(); import hpcai",
    ],
)
def test_after_a_reload_no_signal_stays_blocked(reload):
    program = tied([sys.executable, "-c", RELOADED.format(reload=reload)])
    assert subprocess.check_output(program, text=True, timeout=100) == "0 0\n" * 2
