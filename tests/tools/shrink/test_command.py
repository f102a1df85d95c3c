"""`python -m hpcai.shrink` as a person starts it."""

import re
import signal
import subprocess
import sys

from tests.support import command
from tests.support.serve.trained import points, trained

pytestmark = command.needs_mpirun
PROGRAM = ("-m", "hpcai.shrink")


def reported(err):
    """The lines on stderr, without those of Open MPI's launcher about a job that failed."""
    return err.partition("\n-----")[0].splitlines()


def test_each_method_reports_size_and_quality(tmp_path):
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(32, 16), steps=20)
    flags = (
        "--structured",
        "0.5",
        "--prune",
        "0.25",
        "--data",
        "digits",
        "--output",
        tmp_path / "small",
    )
    code, out, err = command.run(2, path, *flags, program=PROGRAM)
    assert (code, err) == (0, "")
    names = re.findall(r"^  (\S.*?)  +[\d,]+ parameters", out, re.MULTILINE)
    assert names == ["checkpoint", "structured 0.5", "prune 0.25"]
    assert len(re.findall(r"accuracy 0\.\d+, loss", out)) == 3
    assert "--hidden 16,8" in out
    code, _, err = command.run(
        2, tmp_path / "small", "--prune", "0.5", "--output", tmp_path / "small", program=PROGRAM
    )
    assert code == 2
    (line,) = reported(err)
    assert "small exists; give a new name" in line


def test_a_fault_ends_all_ranks_with_one_line_and_leaves_nothing(tmp_path):
    path, _ = trained(tmp_path, "mlp", points(), hidden=(8,))
    for flags, expected in (
        (("--prune", "1.5"), 2),
        (("--prune", "0.5", "--data", "csv:none"), 1),
        (("--structured", "0.5", "--importance", "taylor"), 2),
    ):
        code, _, err = command.run(2, path, *flags, "--output", tmp_path / "small", program=PROGRAM)
        assert code == expected
        (line,) = reported(err)
        assert line.startswith("hpcai.shrink: error: ")
    assert {entry.name for entry in tmp_path.iterdir()} == {"run"}


def test_a_signal_leaves_nothing(tmp_path):
    path, _ = trained(tmp_path, "mlp", "digits", hidden=(8,))
    flags = [path, *["--prune", "0.5"] * 200, "--data", "digits", "--output", tmp_path / "small"]
    process = subprocess.Popen(
        [sys.executable, *PROGRAM, *map(str, flags)],
        env=command.environment(),
        stdout=subprocess.DEVNULL,
    )
    try:
        command.wait_for(lambda: [*tmp_path.glob(".small-*")])
        process.terminate()
        assert process.wait(60) == -signal.SIGTERM
    finally:
        process.kill()
    assert {entry.name for entry in tmp_path.iterdir()} == {"run"}
