"""Every module path and public name of a released version gives today's object, with a
DeprecationWarning.
"""

import importlib
import importlib.util
import pickle
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from hpcai import __version__, released
from tests.support.released.paths import OPTIONAL, python

LISTING = Path(__file__).with_name("modules.txt").read_text()
LINES = [line.split() for line in LISTING.splitlines() if not line.startswith("#")]
MODULES = {f"hpcai.{module.rstrip(':')}": names for module, *names in LINES}


def compare_all():
    """Print each old name that does not give the object at its new place, then the number of names
    compared.
    """
    count = 0
    for path, names in MODULES.items():
        for name in ["__name__", *names]:
            home, new = released.locate(path, name)
            try:
                module = importlib.import_module(path)
                if name != "__name__" and new != released.REMOVED:
                    count += 1
                    if getattr(module, name) is not getattr(importlib.import_module(home), new):
                        print(f"{path}.{name} is not {home}.{new}")
            except ModuleNotFoundError as error:
                if error.name not in OPTIONAL:
                    raise
    print(count)


@pytest.mark.promise
@pytest.mark.slow
def test_every_old_name_gives_todays_object():
    """In a process of its own: hpcai.torch registers a backend, and old paths stay in sys.modules."""
    done = python("from tests.released.test_paths import compare_all; compare_all()", "-Wignore")
    assert done.returncode == 0, done.stderr
    *wrong, count = done.stdout.splitlines()
    assert not wrong
    assert int(count) > 2000


def test_the_modules_of_every_earlier_version_are_listed():
    changelog = (Path(__file__).parents[2] / "CHANGELOG.md").read_text()
    versions = {*re.findall(r"^## (\d\S+)", changelog, re.MULTILINE)} - {__version__}
    assert versions
    assert versions <= {*re.findall(r"^# Version (\S+)", LISTING, re.MULTILINE)}


def test_the_table_has_only_released_names():
    assert released.MOVED.keys() <= MODULES.keys()
    for path, names in MODULES.items():
        assert released.renamed(path).keys() <= {*names}, path


@pytest.mark.promise
@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "warning"),
    [
        ("import hpcai.comm.ring", "hpcai.comm.ring is now hpcai.comm.algorithms.ring"),
        ("from hpcai.comm import ring", "hpcai.comm.ring is now hpcai.comm.algorithms.ring"),
        (
            "from hpcai.comm import job; job.part",
            "hpcai.comm.job.part is now hpcai.comm.jobs.elastic.release_newcomers",
        ),
        ("import hpcai; hpcai.xp.namespace", "hpcai.xp is now hpcai.common.xp"),
        ("from hpcai.xp import *; namespace", "hpcai.xp is now hpcai.common.xp"),
        (
            "from hpcai.errors import one_line",
            "hpcai.errors.one_line is now hpcai.common.text.one_line",
        ),
    ],
)
def test_the_warning_names_the_new_path_and_the_programs_line(statement, warning):
    done = python(statement)
    assert done.returncode == 0, done.stderr
    assert done.stderr.startswith(f"<string>:1: DeprecationWarning: {warning}\n")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_an_old_path_sets_attributes_and_unpickles(monkeypatch):
    from hpcai.common import arena

    assert pickle.loads(b"chpcai.arena\nlayout\n.") is arena.layout
    old = importlib.import_module("hpcai.arena")
    layout = arena.layout
    with monkeypatch.context() as patch:
        patch.setattr(old, "layout", print)
        assert arena.layout is print
    with mock.patch("hpcai.arena.layout", len):
        assert arena.layout is old.layout is len
    assert arena.layout is old.layout is layout


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_names_that_never_existed_are_errors():
    with pytest.raises(ImportError, match="nonsense"):
        importlib.import_module("hpcai.comm.nonsense")
    for path in ("hpcai", "hpcai.errors", "hpcai.train.config"):
        with pytest.raises(AttributeError, match=f"module '{path}' has no attribute 'nonsense'"):
            importlib.import_module(path).nonsense  # noqa: B018


@pytest.mark.promise
@pytest.mark.slow
def test_a_command_runs_by_its_old_path():
    old, new = (
        subprocess.run(
            [sys.executable, "-m", path, "--help"], capture_output=True, text=True, timeout=300
        )
        for path in ("hpcai.export.torch_layers", "hpcai.export")
    )
    assert (old.returncode, new.returncode) == (0, 0), old.stderr + new.stderr
    assert old.stdout == new.stdout
    assert "--output" in old.stdout
