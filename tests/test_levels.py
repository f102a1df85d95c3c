"""Which cases each kind of test has."""

import re
import subprocess
import sys

from tests.support import levels
from tests.support.command import environment

MARKED = """
import pytest

def test_quick(): ...

@pytest.mark.slow
def test_slow():
    pytest.skip("no Slurm")

@pytest.mark.slow
@pytest.mark.promise
def test_promised():
    pytest.skip("no Slurm")

@pytest.mark.each_value
@pytest.mark.parametrize("n", [1, 2, 3])
@pytest.mark.parametrize("letter", "ab")
def test_product(n, letter): ...
"""

WITHOUT_ITS_PACKAGE = """
import pytest
pytest.importorskip("no_such_package")
pytestmark = pytest.mark.promise
"""


def outcomes(folder, selection, **variables):
    """Return what pytest reports of each test in a folder."""
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", "--continue-on-collection-errors"]
    words = [sys.executable, "-m", "pytest", *options, "-rA", "-m", selection, folder]
    how = {"cwd": levels.TESTS.parent, "env": environment(**variables), "text": True}
    printed = subprocess.run(words, capture_output=True, **how).stdout
    found = re.findall(r"^(PASSED|FAILED|ERROR) \S*test_(\S+)", printed, re.MULTILINE)
    return {name: outcome for outcome, name in found}


def test_a_few_cases_of_a_product_are_quick(tmp_path):
    (tmp_path / "test_marked.py").write_text(MARKED)
    quick = {"quick", "product[a-1]", "product[b-2]", "product[a-3]"}
    assert outcomes(tmp_path, "not slow").keys() == quick


def test_the_gate_fails_where_it_would_skip_a_promise(tmp_path):
    (tmp_path / "test_marked.py").write_text(MARKED)
    (tmp_path / "test_file.py").write_text(WITHOUT_ITS_PACKAGE)
    found = outcomes(tmp_path, "promise or slow", PROMISES="required")
    assert {name for name in found if found[name] != "PASSED"} == {"promised", "file.py"}


def test_each_tool_has_a_quick_test():
    for folder in levels.TESTS.iterdir():
        tools_files = [path for path in folder.rglob("test_*.py") if not levels.is_in_depth(path)]
        if tools_files and folder.name not in ("torch", "zoo"):  # `make test` has no PyTorch
            assert any("mark.smoke" in path.read_text() for path in tools_files), folder
