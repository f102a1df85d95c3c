"""Signal handlers that forked children do not inherit."""

import signal
import subprocess
import sys
import threading

from hpcai.core.handlers import handling

PROGRAM = """
import os, signal, time
from hpcai.core.handlers import handling, ignore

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
