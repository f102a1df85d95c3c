"""Numba is imported at a loop's first call.

One process of a node compiles, and loops work whatever the cache's state.
"""

import os
import subprocess
import sys

import pytest

pytest.importorskip("numba", exc_type=ImportError)

from numba.core import caching

from hpcai.common import node_disk
from hpcai.ops import jit
from tests.support.command import environment

PROGRAM = """
import sys
from hpcai.ops import jit

@jit.inlined
def twice(x):
    return 2 * x

@jit.compiled
def inner(x):
    return twice(x) + 1

@jit.compiled
def outer(x):
    return inner(x) * 10

assert "numba" not in sys.modules
dispatcher = outer.dispatcher()
print(flush=True)
sys.stdin.read()
print(outer(3), len(dispatcher.stats.cache_misses))
"""


def plus(x, y):
    return x + y


@pytest.fixture
def scratch(monkeypatch, tmp_path):
    monkeypatch.setattr("numba.config.CACHE_DIR", "")
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    return node_disk.scratch_folder()


def compilations():
    """Call `plus` as a new process would, and return how often it was compiled."""
    loop = jit.compiled(plus)
    assert loop(1, 2) == 3
    return len(loop.dispatcher().stats.cache_misses)


@pytest.mark.slow
def test_one_of_three_processes_compiles_and_nothing_is_written_beside_the_source(tmp_path):
    (tmp_path / "source").mkdir()
    program = tmp_path / "source/program.py"
    program.write_text(PROGRAM)
    variables = environment(TMPDIR=str(tmp_path), NUMBA_CACHE_DIR="")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    processes = [
        subprocess.Popen([sys.executable, program], env=variables, **pipes) for _ in range(3)
    ]
    for process in processes:
        process.stdout.readline()
    for process in processes:  # all begin at once
        process.stdin.close()
        process.stdin = None
    assert sorted(process.communicate(timeout=200)[0] for process in processes) == [
        "70 0\n",
        "70 0\n",
        "70 1\n",
    ]
    assert os.listdir(program.parent) == ["program.py"]


def test_the_cache_is_on_the_nodes_disk_unless_numba_is_told_another_folder(
    scratch, monkeypatch, tmp_path
):
    assert [compilations(), compilations()] == [1, 0]
    assert list(scratch.glob("numba/*/*plus*.nbi"))
    assert caching.config.CACHE_DIR == ""
    monkeypatch.setattr("numba.config.CACHE_DIR", str(tmp_path / "chosen"))
    assert compilations() == 1
    assert list(tmp_path.glob("chosen/*/*plus*.nbi"))


@pytest.mark.parametrize("pattern", ["*.nbi", "*.nbc"])
def test_a_damaged_cache_is_replaced(scratch, pattern):
    compilations()
    (file,) = scratch.rglob(pattern)
    file.write_bytes(file.read_bytes()[:40])
    assert [compilations(), compilations()] == [1, 0]


def test_a_full_disk_or_no_folder_only_costs_a_compilation(scratch, monkeypatch):
    def full(*arguments):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(caching.IndexDataCacheFile, "save", full)
    assert [compilations(), compilations()] == [1, 1]
    monkeypatch.setattr(node_disk, "scratch_folder", lambda: None)
    assert jit.compiled(plus).dispatcher().stats.cache_path is None
    assert compilations() == 1


def test_a_frozen_compiler_is_not_waited_for_and_a_failed_one_gives_up_its_turn(
    scratch, monkeypatch
):
    monkeypatch.setattr(node_disk, "COMPILE_WAIT_S", 0.1)
    with pytest.raises(Exception, match="nopython"):
        jit.compiled(plus)(1, "text")
    with node_disk.compile_lock(f"{__name__}.plus") as has_turn:
        assert has_turn
        assert compilations() == 1
