"""Which cases each level of the tests runs."""

import re
import subprocess
import sys

import pytest

from tests.support import levels
from tests.support.command import environment

MARKED = """
import pytest

def test_quick(): ...

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.long
def test_long(): ...

@pytest.mark.long_except("2")
@pytest.mark.parametrize("n", [1, 2])
def test_list(n): ...

@pytest.mark.each_value
@pytest.mark.parametrize("n", [1, 2, 3])
@pytest.mark.parametrize("letter", "ab")
def test_product(n, letter): ...

@pytest.mark.slow
@pytest.mark.every_third
@pytest.mark.parametrize("n", range(4))
def test_alike(n): ...
"""
QUICK = {"quick", "list[2]", "product[a-1]", "product[b-2]", "product[a-3]"}
LONG = {"long", "list[1]", "product[b-1]", "product[a-2]", "product[b-3]", "alike[1]", "alike[2]"}


COLLECTS = """
import pytest, sys
for options in (["-m", "not slow", "marked"], ["marked"], ["-m", "long", "marked"], ["unknown"]):
    path = f"{sys.argv[1]}/test_{options.pop()}.py"
    code = pytest.main(["-c", "pyproject.toml", "-p", "tests.conftest", "--co", "-q", *options, path])
    print(f"== {code:d}")
"""


@pytest.mark.slow
def test_a_level_has_its_cases_and_an_unknown_case_is_refused(tmp_path):
    (tmp_path / "test_marked.py").write_text(MARKED)
    (tmp_path / "test_unknown.py").write_text(MARKED.replace('except("2")', 'except("3")'))
    how = {"cwd": levels.TESTS.parent, "env": environment(), "text": True}
    printed = subprocess.check_output([sys.executable, "-c", COLLECTS, tmp_path], **how)
    *cases, refusal = printed.split("== 0\n")
    assert [set(re.findall(r"::test_(\S+)", text)) for text in cases] == [
        QUICK,
        QUICK | {"slow", "alike[0]", "alike[3]"},
        LONG,
    ]
    assert "long_except expected some of ['1', '2'], got ['3']" in refusal


def test_each_tool_has_a_quick_test():
    for folder in levels.TESTS.iterdir():
        tools_files = [path for path in folder.rglob("test_*.py") if not levels.is_in_depth(path)]
        if tools_files and folder.name != "torch":  # `make test` does not install PyTorch
            assert any("mark.smoke" in path.read_text() for path in tools_files), folder
