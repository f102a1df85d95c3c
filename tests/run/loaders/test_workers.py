"""A rank's children survive the signals that stop its run, and end when it ends them."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from hpcai import ops
from hpcai.run.queue.signals import INTERRUPTED
from tests.support.command import environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not ops.is_native(), reason="needs the kernels")]

AFTER_A_RUN = """
import multiprocessing, signal, subprocess
from hpcai.common.handlers import handling, sparing_children

with handling({signal.SIGTERM: print}), sparing_children():
    child = multiprocessing.get_context("fork").Process(target=signal.pause)
    child.start()
subprocess.run(f"kill {child.pid}", shell=True)
child.join()
print(child.exitcode, signal.getsignal(signal.SIGALRM).name)

signal.signal(signal.SIGALRM, repr)
with handling({signal.SIGTERM: print}):
    assert signal.getsignal(signal.SIGALRM) is repr
"""


def under_flux(folder, *arguments):
    """Return the exit code and the output, which ends only when all children have ended."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    where = {"cwd": folder, "env": environment(FLUX_JOB_ID="f1"), "start_new_session": True}
    with subprocess.Popen([sys.executable, *arguments], **pipes, **where) as process:
        try:
            out, err = process.communicate(timeout=120)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    return process.returncode, out, err


@pytest.mark.parametrize("kind", ["process", "loader"])
@pytest.mark.parametrize(
    "method", ["fork", pytest.param("spawn", marks=pytest.mark.promise), "forkserver"]
)
def test_children_serve_the_step_in_which_the_job_is_signaled(tmp_path, method, kind):
    if kind == "loader":
        pytest.importorskip("torch")
    program = Path(__file__).parents[1] / "workers_program.py"
    code, out, err = under_flux(tmp_path, program, method, kind)
    assert (code, out) == (INTERRUPTED, "[2, 4, 6, 8, 10]\n"), err
    assert "a checkpoint at step 1." in err.splitlines()[-1]
    assert "Traceback" not in err


def test_after_a_run_signals_act_as_before(tmp_path):
    assert under_flux(tmp_path, "-c", AFTER_A_RUN) == (0, "-15 SIG_DFL\n", "")
