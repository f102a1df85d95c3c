"""A job's log has one line for a signal, whichever ranks get it."""

import signal
import threading

import pytest

from hpcai.comm.watchdog import signal_log
from tests.support import command

RUN = """
import signal, sys
import hpcai

comm = hpcai.init()
with hpcai.Run(sys.argv[1]) as run:
    for step in run.steps(100):
        comm.barrier()
        if step == 3 and str(comm.rank) in sys.argv[2]:
            signal.raise_signal(signal.SIGUSR1)
"""


@command.needs_mpirun
@pytest.mark.slow
@pytest.mark.parametrize("signaled", ["012", "12", "2"])
def test_the_lowest_rank_that_got_the_signal_logs_it(signaled, tmp_path):
    code, _, err = command.run(3, tmp_path, signaled, program=("-c", RUN), HPCAI_RANKS_PER_NODE="2")
    assert code == 85, err
    assert [line.rpartition(" (")[0] for line in err.splitlines() if "arrived" in line] == [
        f"hpcai: SIGUSR1 arrived on rank {signaled[0]}: hpcai saves a checkpoint, and exits with 85"
    ]


def test_a_signal_within_a_write_is_logged_after_it(monkeypatch):
    lines = []
    writing = threading.Lock()

    def write(line):
        with writing:
            lines.append(line)

    monkeypatch.setattr(signal_log.output, "write_stderr", write)
    with writing:
        signal_log.announce(signal.SIGTERM, "nobody")
    signal_log.wait_for_lines(60)
    assert [line.rpartition(" (")[0] for line in lines] == [
        "hpcai: SIGTERM arrived on rank 0: nobody"
    ]
