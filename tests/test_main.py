"""`hpcai`, `python -m hpcai` and `python -m hpcai.NAME` are alike; and the warning about another
project of the same name.
"""

import importlib.metadata
import importlib.util
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import hpcai
from hpcai.__main__ import COMMANDS, main
from hpcai.comm.launch import programs
from tests.support.command import MPIRUN, console_script, needs_mpirun, run
from tests.support.project.main import MODEL, PACKAGE, WAYS, add_checkout, start


def python(*arguments, folder=PACKAGE.parent):
    variables = os.environ | {"PYTHONPATH": str(folder)}
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=folder,
        env=variables,
        capture_output=True,
        text=True,
        timeout=120,
    )


def test_every_command_is_listed():
    packages = {
        ".".join(path.parent.relative_to(PACKAGE).parts)
        for path in PACKAGE.glob("*/**/__main__.py")
    }
    tools = {path.parent.name for path in PACKAGE.glob("tools/*/cli.py")}
    assert set(COMMANDS) == packages | tools | {"generate"}


def test_the_list_has_a_line_for_each_command_and_loads_no_library():
    process = python("-X", "importtime", "-m", "hpcai")
    assert process.returncode == 0
    assert [
        line.split()[0] for line in process.stdout.splitlines() if line.startswith("  ")
    ] == list(COMMANDS)
    imported = {line.rpartition("|")[2].strip() for line in process.stderr.splitlines()}
    assert "hpcai.common" in imported
    assert not imported & {"numpy", "mpi4py", "numba"}
    assert "warning" not in process.stderr.replace("warnings", "")


def test_the_version_is_printed(capsys):
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"hpcai {hpcai.__version__}\n"


@pytest.mark.parametrize(
    "word, advice",
    [("hpcai.train", "(is train"), ("trian", "(is train"), ("--lr", "expected a command")],
)
def test_an_unknown_command_is_an_error_with_advice(word, advice, capsys):
    assert main([word, "--epochs", "1"]) == 2
    output = capsys.readouterr()
    assert output.out == ""
    assert advice in output.err


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [["hpcai"], ["hpcai.doctor", "--help"]], ids=lambda command: command[0]
)
def test_another_project_installed_over_this_one_is_named_once(command, tmp_path):
    shutil.copytree(PACKAGE, tmp_path / "hpcai", ignore=shutil.ignore_patterns("__pycache__"))
    (tmp_path / "hpcai/__init__.py").write_text(
        '"""A client of some service."""\n__version__ = "0.2.0"\n'
    )
    process = python("-m", *command, folder=tmp_path)
    assert process.returncode == 0
    (message,) = process.stderr.splitlines()
    assert f"{tmp_path}/hpcai/__init__.py belongs to another project" in message
    assert "run `pip install .` in a checkout" in message


def test_the_installed_script_runs_a_command(tmp_path):
    installed = importlib.metadata.entry_points(group="console_scripts", name="hpcai")
    if not installed:
        # `make` reinstalls after each change of pyproject.toml, and `make dist` runs the script of
        # a wheel
        pytest.skip("this environment is older than the script hpcai; pip install -e . adds it")
    script = Path(sys.executable).with_name("hpcai")
    done = subprocess.run(
        [script, "coupling"], cwd=tmp_path, capture_output=True, text=True, check=True, timeout=120
    )
    assert (Path(done.stdout.strip()) / "hpcai.h").is_file()


@pytest.mark.slow
@needs_mpirun
def test_all_ways_train_a_model_from_the_working_folder_alike(tmp_path):
    (tmp_path / "mine.py").write_text(MODEL)
    results = []
    for way in WAYS:
        done = start(
            way,
            "train",
            "--model",
            "mine:make",
            "--steps",
            "2",
            folder=tmp_path,
            launcher=[MPIRUN, "-n", "2"],
        )
        assert done.returncode == 0, done.stderr
        summary = json.loads((tmp_path / "runs/digits-make/summary.json").read_text())
        results.append(
            (
                json.loads((tmp_path / "seen.json").read_text()),
                summary["ranks"],
                summary["test_loss"],
            )
        )
    assert results[0] == results[1] == results[2]
    assert results[0][1] == 2


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_advice_repeats_the_command_as_it_was_typed(way, tmp_path):
    done = start(way, "train", "--bucket-byte", "1", folder=tmp_path)
    assert done.returncode == 2
    assert done.stderr.startswith("hpcai.train: error: ")
    assert done.stderr.endswith(
        f"(is --bucket-bytes meant?) ({way.format('train')} --help-all lists the options)\n"
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train", "data inspect", "registry", "coupling"])
def test_help_before_a_command_shows_its_help(name, tmp_path):
    done = start("hpcai help {}", name, folder=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert f" hpcai {name} " in done.stdout.splitlines()[0]


@pytest.mark.slow
@needs_mpirun
@pytest.mark.parametrize(
    "words, code, text",
    [
        ("", 0, "usage:"),
        ("trian", 2, "expected a command"),
        ("train --help-all", 0, "usage:"),
        ("help generate", 0, "usage:"),
        ("doctor --compress --help-all", 0, "--robust RULE"),
    ],
)
def test_text_is_printed_once_under_a_launcher(words, code, text):
    result = run(2, *words.split(), program=(console_script(),))
    assert result[0] == code
    assert (result[1] + result[2]).count(text) == 1


@pytest.mark.slow
def test_a_checkout_in_the_working_folder_shadows_nothing(tmp_path):
    add_checkout(tmp_path)
    children = """
import multiprocessing
from hpcai.ops import blas

def child():
    assert "hpcai" in sys.modules

if multiprocessing.current_process().name == "MainProcess":
    assert blas.describe_unpinned()
    train = make

    def make(data):
        process = multiprocessing.get_context("spawn").Process(target=child)
        process.start()
        process.join()
        assert process.exitcode == 0
        return train(data)
"""
    (tmp_path / "mine.py").write_text(MODEL + children)
    done = start(WAYS[0], "train", "--model", "mine:make", "--steps", "1", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert json.loads((tmp_path / "seen.json").read_text())["package"] == hpcai.__file__


@pytest.mark.slow
def test_submit_warns_that_its_job_would_import_a_checkout(tmp_path):
    add_checkout(tmp_path)
    done = start(WAYS[0], "submit", "--dry-run", "--", "hpcai", "doctor", folder=tmp_path)
    assert done.returncode == 0, done.stderr
    assert f"the job's Python will import {tmp_path}/hpcai" in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(importlib.util.find_spec("torch") is not None, reason="PyTorch is installed")
@pytest.mark.parametrize("way", [*WAYS[:2], "hpcai help {}"])
def test_a_missing_pytorch_is_one_line(way, tmp_path):
    done = start(way, "torch.horovod", "mine.py", folder=tmp_path)
    assert done.returncode != 0
    (line,) = done.stderr.splitlines()
    assert line.startswith("hpcai.torch.horovod: error: expected PyTorch")


@pytest.mark.parametrize("way", [*WAYS, "/env/bin/hpcai {}", "python3 -u /env/bin/hpcai {}"])
def test_a_program_of_a_job_has_one_name(way):
    line = f"-n 2 {way.format('train')} --lr 1 : -n 3 ./solver"
    assert programs.parse(line.split(), Path()) == [(2, "hpcai.train"), (3, "solver")]


@pytest.mark.slow
def test_a_plain_folder_named_hpcai_does_not_hide_the_package(tmp_path):
    (tmp_path / "hpcai").mkdir()
    process = python("-c", "import hpcai.common; print(hpcai.Run.__name__)", folder=tmp_path)
    assert (process.stdout, process.stderr) == ("Run\n", "")
