"""Runs that go on when a rank dies: by a shell that starts them again, or with the ranks that are
left.
"""

import os
import signal
import subprocess
import sys

import pytest

from tests.support import command, pages
from tests.support.command import ulfm
from tests.support.tied import tied

pytest.importorskip("torch")
PROGRAM = pages.ROOT / "examples" / "torch_elastic.py"
pytestmark = command.needs_mpirun


@ulfm
def test_horovods_elastic_training_loses_two_ranks():
    """The second one is rank 0.

    What was done since the last commit, and the step that committed, is done again.
    """
    program = pages.ROOT / "tests" / "torch" / "programs" / "losing.py"
    code, out, err = command.run(3, program=(program,), launcher=("--with-ft", "ulfm"))
    assert "sizes [3, 2, 1], resets [2, 1], 42 steps, alike True" in out, err
    assert err.count("the others go on") == 2
    assert code == 0


@pytest.mark.skipif(not PROGRAM.exists(), reason="installed without examples")
def test_it_goes_on_after_a_kill(tmp_path):
    loop = f"until {command.MPIRUN} -n 2 {sys.executable} {PROGRAM}; do sleep 0.1; done"
    how = {
        "stdout": subprocess.PIPE,
        "stderr": subprocess.PIPE,
        "text": True,
        "env": command.environment(),
        "cwd": tmp_path,
    }
    shell = subprocess.Popen(tied(["bash", "-c", loop]), **how)
    try:
        command.wait_for((tmp_path / "checkpoint.pt").exists)
        os.kill(command.children(shell, b"torch_elastic.py")[-1], signal.SIGKILL)
        out, err = shell.communicate(timeout=150)
    finally:
        command.end(shell)
    ends = {line.split("epochs ")[1] for line in out.splitlines() if "epochs" in line}
    assert len(ends) == 1, err
    begin, end = map(int, ends.pop().split(" to "))
    assert 0 < begin < end == 1000
