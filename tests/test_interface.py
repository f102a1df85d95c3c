"""A public name lies in its package, and the reference lists it there."""

import importlib
import importlib.util
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

import hpcai
from hpcai import errors
from hpcai.common.commands import COMMANDS
from tests.support import pages, reference

pytestmark = pytest.mark.skipif(not pages.DOCS.exists(), reason="installed without docs")

GROUPS = {"data.transforms", "optim.clip", "optim.schedules", "reduce.robust", "reduce.verify"}
"""Public names of packages that group functions, whose short names would mean little alone."""

SOURCE = Path(hpcai.__file__).parent
PACKAGES = [
    f"hpcai.{prefix}{name}"
    for name in hpcai.__all__
    for prefix in ("", "tools.")
    if (SOURCE / prefix.rstrip(".") / name).is_dir()
]


def run_python(*arguments):
    done = subprocess.run([sys.executable, "-Werror", *arguments], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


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


@pytest.mark.parametrize("path", ["hpcai", *PACKAGES])
def test_every_public_name_is_in_the_reference(path):
    documented = {id(reference.reached(name)) for name in reference.names()}
    package = importlib.import_module(path)
    for name in package.__all__:
        value = getattr(package, name)
        assert id(value) in documented or not callable(value), name
        if callable(value):
            # The import of a module of this name would replace the function.
            assert importlib.util.find_spec(f"{path}.{name}") is None, name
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
def test_the_tools_have_short_paths():
    program = """
import hpcai.inference, hpcai.registry, hpcai.rl, hpcai.shrink
from hpcai.registry import Registry
from hpcai.rl import *
from hpcai.shrink import smaller
assert Registry is hpcai.registry.Registry is hpcai.tools.registry.folder.Registry
assert callable(smaller) and callable(ppo) and callable(hpcai.inference.restore)
"""
    run_python("-c", program)
    assert "python -m hpcai.report" in run_python("-m", "hpcai.report", "--help")


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_has_a_module_to_run(command):
    path = SOURCE / command.replace(".", "/")
    file = path / "__main__.py" if path.is_dir() else path.with_suffix(".py")
    assert 'if __name__ == "__main__":' in file.read_text()


def test_a_package_imports_its_modules_on_demand():
    run_python("-c", "import hpcai; hpcai.checkpoint, hpcai.nn.fields.fcn, hpcai.compress.cast")
