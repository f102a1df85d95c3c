"""A deadline ends a process in which no Python thread can run, with and without the kernels."""

import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, sys, time
from hpcai.comm.transport.mpi import deadlines
from hpcai.ops import native
if sys.argv[1] == "numpy":
    native._native = None
with deadlines.deadline(float(sys.argv[2]), code=7, words="too late\\n"):
    ctypes.PyDLL(None).usleep(int(sys.argv[3]))  # with Python's lock
time.sleep(float(sys.argv[2]))  # until after the deadline, which was called off
print("in time")
"""


def run(how, limit_s, takes_us):
    command = [sys.executable, "-c", PROGRAM, how, str(limit_s), str(takes_us)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("how", ["native", "numpy"])
@pytest.mark.slow
def test_a_body_that_meets_its_deadline_continues(how):
    assert run(how, 2, 1000) == (0, "in time\n", "")


@pytest.mark.parametrize(
    "how, code, words", [("native", 7, "too late\n"), ("numpy", 1, "Timeout (0:00:00.300000)!")]
)
def test_a_missed_deadline_ends_the_process(how, code, words):
    ended, out, err = run(how, 0.3, 100_000_000)
    assert (ended, out) == (code, "")
    assert err.startswith(words)
