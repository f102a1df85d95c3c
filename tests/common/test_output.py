"""Programs whose output nobody takes any more."""

import subprocess
import sys
import threading
import time

import pytest

from hpcai.common.output import ignoring_write_errors
from tests.support.command import environment

PROGRAM = """
import sys
from hpcai.common import output
from hpcai.common.output import flush, ignoring_write_errors
output.WRITE_TIMEOUT_S = 0.1
with ignoring_write_errors("stdout", "stderr"):
    for _ in range(10):
        print("out" * 5000, flush=True)
        print("err" * 5000, file=sys.stderr, flush=True)
    flush()
    sys.exit(85)
"""

TRAINING = [
    "-m",
    "hpcai.train",
    "--model",
    "softmax",
    "--steps",
    "2",
    "--checkpoint-steps",
    "0",
    "--run-dir",
]


@pytest.mark.slow
@pytest.mark.parametrize("streams", [">/dev/full 2>/dev/full", ">&- 2>&-", "2>&1 | true"])
def test_unwritable_output_does_not_end_a_program(tmp_path, streams):
    buffered = environment(PYTHONUNBUFFERED="")
    for words, code in ((["-c", PROGRAM], 85), ([*TRAINING, str(tmp_path / "run")], 0)):
        shell = f'set -o pipefail; "$@" {streams}'
        done = subprocess.run(
            ["bash", "-c", shell, "bash", sys.executable, *words], env=buffered, timeout=100
        )
        assert done.returncode == code
    assert (tmp_path / "run" / "summary.json").exists()


def test_a_sleeping_reader_does_not_block_a_program():
    """As a pager, or a terminal after Ctrl-S; what came before is there when it wakes."""
    words = [sys.executable, "-c", PROGRAM]
    with subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(), text=True
    ) as process:
        assert process.wait(100) == 85
        assert process.stdout.read().startswith("out" * 5000 + "\nout")
        assert process.stderr.read().startswith("err" * 5000 + "\nerr")


def test_ranks_as_threads_leave_the_output_as_it_was():
    begun = threading.Barrier(2)
    ended = threading.Event()

    def one(rank):
        if rank:
            begun.wait(10)
        with ignoring_write_errors("stdout"):
            if rank:
                ended.wait(10)
            else:
                begun.wait(10)
                time.sleep(0.05)
        ended.set()

    before = sys.stdout
    threads = [threading.Thread(target=one, args=(rank,)) for rank in (0, 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sys.stdout is before
