"""The Spack recipe asks for what pyproject.toml asks for.

Spack itself is not run: its directives are recorded.
"""

import contextlib
import runpy
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[1]
RECIPE = ROOT / "spack/spack_repo/hpcai/packages/py_hpcai/package.py"
pytestmark = pytest.mark.skipif(not RECIPE.exists(), reason="installed without the recipe")


@pytest.fixture
def recipe(monkeypatch):
    """The recipe's class, its variants, its conflicts, and its dependencies as {(name, type, when):
    least version}.
    """
    found = SimpleNamespace(dependencies={}, variants=[], conflicts=[])
    types = []

    @contextlib.contextmanager
    def default_args(type):
        types[:] = [type] if isinstance(type, str) else type
        yield

    def depends_on(spec, when=""):
        name, _, least = spec.removesuffix(":").partition("@")
        found.dependencies |= {(name, type, when): Version(least or "0") for type in types}

    directives = SimpleNamespace(
        default_args=default_args,
        depends_on=depends_on,
        variant=lambda name, default, description: found.variants.append(name),
        conflicts=lambda spec, msg="": found.conflicts.append(spec),
        license=lambda name: None,
        version=lambda name, branch: None,
    )
    monkeypatch.setitem(sys.modules, "spack.package", directives)
    monkeypatch.setitem(
        sys.modules,
        "spack_repo.builtin.build_systems.python",
        SimpleNamespace(PythonPackage=object),
    )
    found.package = runpy.run_path(str(RECIPE))["PyHpcai"]
    return found


def test_the_recipe_has_each_requirement_with_its_least_version(recipe):
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = settings["project"]
    wanted = [(text, "build", "") for text in settings["build-system"]["requires"]]
    wanted += [(text, "run", "") for text in project["dependencies"]]
    wanted += [
        (text, "run", f"+{extra}")
        for extra in recipe.variants
        for text in project["optional-dependencies"][extra]
    ]
    names = set()
    for text, type, when in wanted:
        requirement = Requirement(text)
        name = f"py-{canonicalize_name(requirement.name)}"
        names.add(name)
        for bound in requirement.specifier:
            if bound.operator == "!=":
                assert f"^{name}@{bound.version}" in recipe.conflicts
            else:
                assert bound.operator == ">="
                assert recipe.dependencies[name, type, when] >= Version(bound.version), text
    assert {name for name, _, _ in recipe.dependencies if name.startswith("py-")} == names
    assert f">={recipe.dependencies['python', 'run', '']}" == project["requires-python"]


def test_the_recipe_builds_this_clone_with_kernels(recipe):
    assert recipe.package.git == ROOT.resolve().as_uri()
    variables = {}
    recipe.package().setup_build_environment(SimpleNamespace(set=variables.__setitem__))
    assert variables == {"HPCAI_KERNELS": "required"}
