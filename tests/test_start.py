"""What a rank's start asks of the file system that has the environment, counted by strace."""

import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from hpcai.common.version import PACKAGE_DIR
from hpcai.ops import native
from tests.support.command import MPIRUN, environment, needs_mpirun
from tests.support.file_calls import STRACE, calls_below, require_strace
from tests.support.tied import tied

pytestmark = [
    pytest.mark.slow,
    needs_mpirun,
    pytest.mark.skipif(not native.is_native(), reason="the kernels are not built"),
]

MAX_CALLS_TO_TRAIN = 2700
MAX_CALLS_TO_SUM = 1900
MAX_EXTRA_CALLS_ON_ROOT = 800  # rank 0 alone reads the versions of packages, and imports jsonschema

NOT_IMPORTED = ("numba", "llvmlite", "pyarrow", "yaml", "scipy", "pandas", "torch")
ENVIRONMENT = (sys.prefix, sys.base_prefix, sysconfig.get_path("stdlib"), Path(PACKAGE_DIR).parent)

TRAIN = ("-m", "hpcai.train", "--steps", "2", "--checkpoint-steps", "1")
TEXT = ("--data", "text.txt", "--layers", "1", "--width", "16", "--heads", "2", "--context", "8")
STARTS = {
    "allreduce": ("-c", "import hpcai, numpy; hpcai.init().allreduce(numpy.ones(4))"),
    "int8": (*TRAIN, "--compress", "int8"),
    "cnn": (
        *TRAIN,
        "--model",
        "cnn",
        "--channels",
        "4,4",
        "--activation",
        "gelu",
        "--optimizer",
        "lamb",
    ),
    "gpt with zero": (
        *TRAIN,
        *TEXT,
        "--model",
        "gpt",
        "--zero",
        "3",
        "--dropout",
        "0.1",
        "--optimizer",
        "adamw",
    ),
    "llama": (*TRAIN, *TEXT, "--model", "llama", "--clip-norm", "1"),
}


def traced(folder, arguments):
    """Run a program on 2 ranks, and return each rank's calls on paths of the environment."""
    folder.mkdir()
    (folder / "text.txt").write_text("A text to learn from. " * 40)
    ranks = [["-n", "1", *STRACE, f"rank{rank}", sys.executable, *arguments] for rank in (0, 1)]
    variables = environment(PYTHONDONTWRITEBYTECODE="", PYTHONPATH="")
    how = {"cwd": folder, "env": variables, "timeout": 200}
    done = subprocess.run(
        tied([MPIRUN, *ranks[0], ":", *ranks[1]]), capture_output=True, text=True, **how
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return [calls_below(folder / f"rank{rank}", *ENVIRONMENT) for rank in (0, 1)]


def writes(calls):
    return [call for call in calls if call.writes]


@pytest.mark.parametrize("name", STARTS)
def test_a_start_makes_few_file_calls_and_writes_nothing(name, tmp_path):
    require_strace()
    first, other = traced(tmp_path / "first", STARTS[name])
    assert writes(other) == []
    if writes(first):  # bytecode was missing, as in a new checkout
        assert all("__pycache__" in call.path for call in writes(first))
        first, other = traced(tmp_path / "second", STARTS[name])
    assert writes(first + other) == []

    limit = MAX_CALLS_TO_SUM if name == "allreduce" else MAX_CALLS_TO_TRAIN
    print(f"{name}: {len(first)} file calls on rank 0, {len(other)} on rank 1")
    assert 500 < len(other) <= limit
    assert len(first) <= len(other) + MAX_EXTRA_CALLS_ON_ROOT
    packages = {
        match[1]
        for call in first + other
        if (match := re.search(r"site-packages/(\w+)/__init__", call.path))
    }
    assert "numpy" in packages
    assert packages.isdisjoint(NOT_IMPORTED)
    assert not [call for call in other if ".dist-info" in call.path or "/.git" in call.path]
