"""Runs under Open MPI whose ranks are struck, for the tests of --elastic."""

import re
import subprocess
from pathlib import Path

from hpcai.checkpoint import format
from hpcai.comm.transport.mpi.ulfm import RECOVERABLE
from tests.support.checkpoint.listing import newest_checkpoint
from tests.support.command import end, start

FLAGS = [
    "--steps",
    "40",
    "--hidden",
    "24",
    "--batch",
    "64",
    "--dtype",
    "f64",
    "--checkpoint-steps",
    "20",
]
PROGRAM = Path(__file__).parents[1] / "striking.py"


def struck(tmp_path, strikes, *flags, ranks=4, elastic="shrink", run="run", **variables):
    """Run under mpirun --with-ft ulfm; returns (exit code, stderr).

    Every strike must have been made.
    """
    flags = [*FLAGS, "--elastic", elastic, *flags, "--run-dir", tmp_path / run]
    launcher = [
        "--with-ft",
        "ulfm",
        *(["--prtemca", RECOVERABLE, "1"] if elastic == "grow" else []),
    ]
    strike_log = tmp_path / "strikes"
    strike_log.write_text("")
    variables["STRIKES"] = str(strike_log)
    process = start(
        ranks, *strikes.split(), "--", *flags, program=(PROGRAM,), launcher=launcher, **variables
    )
    try:
        _, err = process.communicate(timeout=200)
    except subprocess.TimeoutExpired:
        end(process)
        raise
    assert sorted(strike_log.read_text().splitlines()) == sorted(
        re.findall(r"\d\S? \w+ \d+", strikes)
    ), err
    return process.returncode, err


def parameters(folder):
    return format.read(newest_checkpoint(folder))[1].arrays["params"]
