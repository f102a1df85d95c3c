"""`python -m hpcai`, and the warning about another project of the same name."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import hpcai
from hpcai.__main__ import COMMANDS, main

PACKAGE = Path(hpcai.__file__).parent


def python(*arguments, folder=PACKAGE.parent):
    environment = os.environ | {"PYTHONPATH": str(folder)}
    return subprocess.run([sys.executable, *arguments], cwd=folder, env=environment, capture_output=True, text=True, timeout=120)


def test_every_command_is_listed():
    packages = {".".join(path.parent.relative_to(PACKAGE).parts) for path in PACKAGE.glob("*/**/__main__.py")}
    assert set(COMMANDS) == packages | {"generate"}


def test_the_list_has_a_line_for_each_command_and_loads_no_library():
    process = python("-X", "importtime", "-m", "hpcai")
    assert process.returncode == 0
    assert [line.split()[2] for line in process.stdout.splitlines() if line.startswith("  ")] == [f"hpcai.{c}" for c in COMMANDS]
    imported = {line.rpartition("|")[2].strip() for line in process.stderr.splitlines()}
    assert "hpcai.core" in imported
    assert not imported & {"numpy", "mpi4py", "numba"}
    assert "warning" not in process.stderr.replace("warnings", "")


def test_the_version_is_printed(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"hpcai {hpcai.__version__}\n"


@pytest.mark.parametrize("word, advice", [("train", "run python -m hpcai.train, with a dot"), ("trian", "(is train")])
def test_a_command_after_a_space_is_an_error_with_advice(word, advice, capsys):
    assert main([word, "--epochs", "1"]) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert advice in output.err


@pytest.mark.parametrize("command", [["hpcai"], ["hpcai.report", "--help"]], ids=lambda command: command[0])
def test_another_project_installed_over_this_one_is_named_once(command, tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "hpcai", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "hpcai/__init__.py").write_text('"""A client of some service."""\n__version__ = "0.2.0"\n')
    process = python("-m", *command, folder=tmp_path)
    assert process.returncode == 0
    (message,) = process.stderr.splitlines()
    assert f"{tmp_path}/hpcai/__init__.py belongs to another project" in message
    assert "run `pip install .` in a checkout" in message
