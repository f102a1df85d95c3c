"""A private run whose ranks are killed: the survivors and their replacements keep one ledger.

Needs Open MPI.
"""

import json
import subprocess

import pytest

from hpcai.checkpoint import privacy
from hpcai.comm.transport.mpi.ulfm import RECOVERABLE
from tests.support.command import end, start, ulfm

PROGRAM = """
import os, sys
from hpcai.train.__main__ import main
from hpcai.train.optional.private import step

mean, calls = step.noisy_mean_into, []

def dying(*arguments):
    calls.append(1)
    if len(calls) == 7 and os.environ["OMPI_COMM_WORLD_RANK"] == "0":
        os.kill(os.getpid(), 9)
    return mean(*arguments)

step.noisy_mean_into = dying
sys.exit(main())
"""


@pytest.mark.slow
@ulfm
@pytest.mark.parametrize("flags", ["--elastic shrink --spare-ranks 1 --zero 1", "--elastic grow"])
def test_the_step_in_which_rank_0_dies_counts(tmp_path, flags):
    pytest.importorskip("dp_accounting")
    (tmp_path / "dying.py").write_text(PROGRAM)
    flags = [
        "--private",
        "epsilon=1,delta=1e-5",
        "--model",
        "softmax",
        "--steps",
        "20",
        "--run-dir",
        tmp_path,
        *flags.split(),
    ]
    launcher = ["--with-ft", "ulfm", *(["--prtemca", RECOVERABLE, "1"] if "grow" in flags else [])]
    process = start(3, *flags, program=(tmp_path / "dying.py",), launcher=launcher)
    try:
        _, err = process.communicate(timeout=200)
    except subprocess.TimeoutExpired:
        end(process)
        raise
    assert process.returncode == 0, err
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["steps"], summary["privacy"]["steps"], len(summary["recoveries"])) == (
        19,
        20,
        1,
    )
    assert summary["privacy"]["epsilon"] <= 1
    assert [entry["steps"] for entry in privacy.read(tmp_path / privacy.FILE)] == [20]
