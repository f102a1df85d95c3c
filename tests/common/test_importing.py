"""hpcai's modules are found as Python finds them, and only the first rank writes bytecode."""

import importlib.machinery
import subprocess
import sys

import pytest

from hpcai.common import importing
from tests.support.command import environment


def summary(spec):
    return spec and (
        spec.name,
        spec.origin,
        spec.cached,
        isinstance(spec.loader, importlib.machinery.SourceFileLoader) or type(spec.loader),
        spec.submodule_search_locations,
    )


def test_the_finder_agrees_with_pythons_own(tmp_path):
    extension = f"built{importlib.machinery.EXTENSION_SUFFIXES[0]}"
    for name in (
        "plain.py",
        "package/__init__.py",
        "both.py",
        "both/__init__.py",
        "moved.py",
        "moved/left.txt",
        extension,
        "data",
    ):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    ours = importing.ListedFolder(str(tmp_path))
    (tmp_path / "later.py").touch()
    for name in ("plain", "package", "both", "moved", "built", "data", "absent", "later"):
        expected = importlib.machinery.PathFinder.find_spec(f"top.{name}", [str(tmp_path)])
        assert summary(ours.find_spec(f"top.{name}")) == summary(expected)
    (tmp_path / "plain.py").unlink()
    ours.invalidate_caches()
    assert ours.find_spec("top.plain") is None


def test_the_import_leaves_the_finders_and_process_start_alone():
    check = """
import multiprocessing, sys
before = len(sys.meta_path), [*sys.path_hooks], multiprocessing.Process.start
import hpcai
assert (len(sys.meta_path), sys.path_hooks, multiprocessing.Process.start) == before
import hpcai.comm.base.layout
listed = {path for path, finder in sys.path_importer_cache.items() if "Listed" in str(type(finder))}
assert listed == {hpcai.__path__[0] + name for name in ("", "/common", "/comm", "/comm/base")}, listed
"""
    kept = {
        name: value for name, value in environment().items() if name not in importing.RANK_VARIABLES
    }
    subprocess.run([sys.executable, "-c", check], env=kept, check=True, timeout=60)


@pytest.mark.parametrize(
    "variables, writes",
    [
        ({}, True),
        ({"PMI_RANK": "0", "SLURM_PROCID": "2"}, True),
        ({"PALS_RANKID": "5"}, False),
        ({"SLURM_PROCID": "1"}, False),
    ],
)
def test_only_the_first_rank_writes_the_bytecode_of_hpcai(tmp_path, variables, writes):
    (tmp_path / "own.py").touch()
    kept = {
        name: value for name, value in environment().items() if name not in importing.RANK_VARIABLES
    }
    kept |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(tmp_path)}
    subprocess.run(
        [sys.executable, "-c", "import hpcai.common.text, own"],
        cwd=tmp_path,
        env=kept | variables,
        check=True,
        timeout=60,
    )
    assert any(tmp_path.rglob("text.*.pyc")) == writes
    assert any(tmp_path.rglob("own.*.pyc"))
