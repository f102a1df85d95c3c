"""Scripts that work on past HPCAI_TIMEOUT_S. The arguments are a function's name and a folder."""

import importlib
import sys
import time
from pathlib import Path

import hpcai
from tests.support.programs.cell import Cell

TIMEOUT_S = 5
WORK_S = 2 * TIMEOUT_S


def call(cell, command, *arguments):
    main = importlib.import_module(f"hpcai.{command}.__main__").main
    cell.note("exit codes", main([*map(str, arguments)]))


def sweep(cell):
    """Make collectives between two trials. No rank waits for long in any of them."""
    trial = "--hidden", 4, "--steps", 2
    call(cell, "train", *trial, "--run-dir", cell.folder / "first")
    began = time.monotonic()
    while hpcai.init().allreduce(time.monotonic() - began, "max") < WORK_S:
        time.sleep(0.1)
    call(cell, "train", *trial, "--run-dir", cell.folder / "second")


def other_commands(cell):
    """Work without collectives, after a prediction and a command that fails."""
    hpcai.fit("mlp", "digits", hidden=(4,), steps=2, run_dir=cell.checkpoints)
    call(cell, "predict", cell.checkpoints, "--data", "digits", "--output", cell.folder / "y.csv")
    call(cell, "train", "--data", cell.folder / "missing.csv", "--run-dir", cell.folder / "refused")
    time.sleep(WORK_S)


if __name__ == "__main__":
    globals()[sys.argv[1]](Cell(Path(sys.argv[2]), hpcai.init().rank))
