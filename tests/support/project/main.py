"""What test_main.py shares with other tests."""

import subprocess
import sys
from pathlib import Path

import hpcai
from tests.support.command import console_script, environment

PACKAGE = Path(hpcai.__file__).parent

WAYS = ("hpcai {}", "python -m hpcai {}", "python -m hpcai.{}")

MODEL = """
import json, sys
import hpcai

def make(data):
    main = sys.modules["__main__"].__spec__.name
    with open("joined.json" if main.endswith(".join") else "seen.json", "w") as file:
        json.dump({"argv": sys.argv, "path": sys.path, "main": main, "package": hpcai.__file__}, file)
    return hpcai.nn.mlp((64,), 10, hpcai.nn.softmax_cross_entropy(), [4])
"""


def start(way, command, *arguments, folder, launcher=(), **variables):
    """Run a command in one of the WAYS in this folder, with hpcai from outside the folder."""
    first, *words = way.format(command).split()
    program = console_script() if first == "hpcai" else sys.executable
    variables = environment(PYTHONPATH=str(PACKAGE.parent), **variables)
    line = [*launcher, program, *words, *arguments]
    return subprocess.run(
        line, cwd=folder, env=variables, capture_output=True, text=True, timeout=150
    )


def add_checkout(folder):
    """Put a package hpcai into the folder that must not be imported."""
    (folder / "hpcai").mkdir()
    (folder / "hpcai/__init__.py").write_text("raise SystemExit('the checkout was imported')")
