"""A public name lies in its package, and the reference lists it there."""

import importlib
import importlib.util
import inspect
import pickle
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import hpcai
from hpcai import errors, released
from tests.support import pages, reference
from tests.support.released.paths import python

pytestmark = pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs")

GROUPS = {"data.transforms", "optim.clip", "optim.schedules", "reduce.robust", "reduce.verify"}
"""Public names of packages that group functions, whose short names would mean little alone."""

SOURCE = Path(hpcai.__file__).parent
PACKAGES = [
    name for name in hpcai.__all__ if (SOURCE / name).is_dir() or (SOURCE / "tools" / name).is_dir()
]


def test_the_reference_names_each_object_in_its_package():
    for name in reference.names():
        path, _, last = name.rpartition(".")
        if path.removeprefix("hpcai.") in GROUPS:
            assert callable(reference.reached(name)), name
            path, _, last = path.rpartition(".")
        else:
            assert not inspect.ismodule(reference.reached(name)), name
        package = reference.reached(path)
        assert path.count(".") <= 1, name
        assert last in package.__all__, name
        assert last in dir(package), name


@pytest.mark.parametrize("path", ["hpcai", *(f"hpcai.{name}" for name in PACKAGES)])
def test_every_public_name_is_in_the_reference(path):
    documented = {id(reference.reached(name)) for name in reference.names()}
    package = importlib.import_module(path)
    for name in package.__all__:
        value = getattr(package, name)
        assert id(value) in documented or not callable(value), name
        if callable(value) and importlib.util.find_spec(f"{path}.{name}"):
            assert f"{path}.{name}" in released.FUNCTIONS  # else the module's import replaces it
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = package.nothing


def test_every_error_is_a_name_of_hpcai():
    for name, value in vars(errors).items():
        if isinstance(value, type) and issubclass(value, BaseException):
            assert getattr(hpcai, name) is value


def test_pages_and_examples_import_only_public_names():
    manual = [path for path in pages.pages() if "notes" not in path.parts]
    for path in (*manual, *(pages.ROOT / "examples").rglob("*.py")):
        for module, names in re.findall(r"from (hpcai[\w.]*) import (.*)", path.read_text()):
            if not module.startswith("hpcai.torch."):  # these stand in for other libraries' modules
                used = {name.split()[0] for name in names.split(", ")}
                assert used <= {*reference.reached(module).__all__}, f"{path.name}: {module}"


@pytest.mark.promise
def test_the_short_paths_of_the_tools_give_no_warning():
    program = """
import hpcai.inference, hpcai.registry, hpcai.rl, hpcai.shrink
from hpcai.registry import Registry
from hpcai.rl import *
from hpcai.shrink import smaller
from hpcai.report.__main__ import main
assert Registry is hpcai.registry.Registry is hpcai.tools.registry.folder.Registry
assert callable(smaller) and callable(ppo) and hpcai.registry.__doc__
from hpcai.generate import *
assert GenerateOptions
import pydoc
assert "ppo" in pydoc.render_doc(hpcai.rl)
from unittest.mock import patch
attest = hpcai.registry.attest
with patch("hpcai.registry.attest", 1), patch("hpcai.registry.new", 2, create=True):
    with patch("hpcai.registry.attest", 3):
        assert hpcai.tools.registry.attest == 3
    assert hpcai.registry.attest == 1
assert hpcai.registry.attest is attest and not hasattr(hpcai.registry, "new")
"""
    done = python(program, "-Werror::DeprecationWarning")
    assert (done.returncode, done.stderr) == (0, "")
    command = [sys.executable, "-Werror::DeprecationWarning", "-m", "hpcai.report", "--help"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert "python -m hpcai.report" in done.stdout


def test_a_package_imports_its_modules_on_demand():
    done = python(
        "import hpcai; hpcai.nn.fields.fcn, hpcai.compress.cast.bf16, hpcai.tools.rl.loop,"
        "hpcai.data.sources.load, hpcai.run.run.Run, hpcai.train.options.options.Options;"
        "assert not hasattr(hpcai.train, '__main__')"
    )
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("path", sorted(released.FUNCTIONS))
def test_a_function_at_the_path_of_a_released_module_has_its_names(path):
    module = importlib.import_module(path)  # which binds the module to its name in the package
    function = reference.reached(path)
    assert inspect.isfunction(function)
    package = reference.reached(path.rpartition(".")[0])
    assert pickle.loads(pickle.dumps([function, package])) == [function, package]
    with mock.patch.object(function, "patched", 1, create=True):
        assert module.patched == 1
    for name in (*dir(module), *released.renamed(path)):
        if not name.startswith("_"):
            assert getattr(function, name) is getattr(module, name), name
