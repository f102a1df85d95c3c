"""`hpcai torch` and `hpcai torch.horovod` give a program what Python itself would."""

import subprocess
import sys

import pytest

from tests.support.command import environment
from tests.support.project.main import PACKAGE, WAYS, add_checkout, start

pytest.importorskip("torch")
pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, pickle, sys

class Mine:
    pass

atexit.register(lambda: print(sys.argv, sys.path, type(pickle.loads(pickle.dumps(Mine()))), flush=True))
sys.exit(7)
"""


@pytest.mark.parametrize(
    "way, command, has_checkout",
    [
        (WAYS[0], "torch", True),
        (WAYS[1], "torch.horovod", False),
    ],
)
def test_a_program_finds_what_it_finds_under_python(way, command, has_checkout, tmp_path):
    (tmp_path / "work").mkdir()
    (tmp_path / "work/mine.py").write_text(PROGRAM)
    if has_checkout:
        add_checkout(tmp_path)
    words = ["work/mine.py", "--help"]
    variables = environment(PYTHONPATH=str(PACKAGE.parent))
    plain = subprocess.run(
        [sys.executable, *words],
        cwd=tmp_path,
        env=variables,
        capture_output=True,
        text=True,
        timeout=120,
    )
    done = start(way, command, *words, folder=tmp_path)
    assert done.returncode == plain.returncode == 7, done.stderr
    assert done.stdout == plain.stdout


def test_horovod_has_help(tmp_path):
    done = start("hpcai help {}", "torch.horovod", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("usage: hpcai torch.horovod (PROGRAM.py")
