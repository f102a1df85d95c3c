"""hpcai's modules are found as Python finds them, and only the first rank writes bytecode."""

import importlib.machinery
import os
import subprocess
import sys

import pytest

from hpcai.core import importing
from hpcai.core.version import PACKAGE_DIR
from tests.support.command import environment


def summary(spec):
    return spec and (
        spec.name,
        spec.origin,
        spec.cached,
        type(spec.loader),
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


def test_the_finder_is_only_for_the_folders_of_hpcai():
    assert isinstance(importing._finder_for(f"{PACKAGE_DIR}/core"), importing.ListedFolder)
    for path in (
        os.path.dirname(PACKAGE_DIR),
        f"{PACKAGE_DIR}2",
        f"{PACKAGE_DIR}/absent",
        f"{PACKAGE_DIR}/errors.py",
    ):
        with pytest.raises(ImportError):
            importing._finder_for(path)


@pytest.mark.parametrize(
    "variables, writes",
    [
        ({}, True),
        ({"PMI_RANK": "0", "SLURM_PROCID": "2"}, True),
        ({"PALS_RANKID": "5"}, False),
        ({"SLURM_PROCID": "1"}, False),
    ],
)
def test_only_the_first_rank_writes_bytecode(tmp_path, variables, writes):
    (tmp_path / "own.py").touch()
    kept = {
        name: value for name, value in environment().items() if name not in importing.RANK_VARIABLES
    }
    kept |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": ""}
    subprocess.run(
        [sys.executable, "-c", "import hpcai, own"],
        cwd=tmp_path,
        env=kept | variables,
        check=True,
        timeout=60,
    )
    assert (tmp_path / "__pycache__").exists() == writes
