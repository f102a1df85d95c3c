"""`python -m hpcai.shrink`: a smaller model from a checkpoint, with what each method cost and gained.

    mpirun -n 4 python -m hpcai.shrink runs/digits --prune 0.5 --data digits --output runs/smaller

Methods are applied in the order in which they are given. The result is a run's folder with a checkpoint, for `hpcai.predict`,
`hpcai.serve`, `hpcai.export`, and `hpcai.train --weights`, which trains it further.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Any

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core.arguments import Parser, local_path
from hpcai.inference.metrics import format_regression
from hpcai.shrink.methods import METHODS, OPTIONS
from hpcai.shrink.smaller import Stage, smaller
from hpcai.train.options.parser import help_suffix

PROGRAM = "hpcai.shrink"

WIDTH = 15
"""Of the column with the names of methods."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit code."""
    return run_main(PROGRAM, arguments, _run, lambda given: _parser().print_help())


def _run(comm: Communicator, given: Sequence[str]) -> None:
    chosen = comm.on_root(lambda: vars(_parser().parse_args(given)))
    options = {name: chosen[name] for name in OPTIONS if chosen[name] is not None}

    def told(stage: Stage) -> None:
        if comm.rank == 0:
            print(_line(stage), flush=True)

    found = smaller(
        chosen["checkpoint"],
        chosen["output"],
        chosen["methods"],
        data=chosen["data"],
        data_dir=chosen["data_dir"],
        comm=comm,
        told=told,
        **options,
    )
    if comm.rank == 0:
        print(f"  written         {found.path}", flush=True)


def _line(stage: Stage) -> str:
    """Return the lines about a stage: its size, the model's figures, and what the method says."""
    name = stage.name or "checkpoint"
    said = [f"{stage.parameters:,} parameters, {stage.stored:,} bytes", *_figures(stage.figures), *stage.said]
    above = [f"  {name}"] if len(name) > WIDTH else []  # as a teacher's path is
    names = ["" if above else name, *[""] * (len(said) - 1)]
    return "\n".join([*above, *(f"  {one:<{WIDTH}} {line}" for one, line in zip(names, said, strict=True))])


def _figures(figures: dict[str, Any]) -> list[str]:
    if not figures:
        return []
    if "bits_per_byte" in figures:
        return [f"{figures['bits_per_byte']:.4f} bits a byte"]
    if "test_accuracy" in figures:
        return [f"accuracy {figures['test_accuracy']:.4f}, loss {figures['test_loss']:.4f}"]
    return [format_regression(figures, "") or f"loss {figures['test_loss']:.6g}"]


class _Method(argparse.Action):
    """Adds a method and its value to the list of methods, in the order of the command line."""

    def __call__(self, parser: Any, chosen: argparse.Namespace, value: Any, option: str | None = None) -> None:
        chosen.methods = [*chosen.methods, (self.dest, value)]


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_argument("checkpoint", help="a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL")
    parser.add_argument("--output", type=local_path, required=True, help="the run's folder to write, which must not exist")
    parser.add_argument("--data", default="", help="the data, as for hpcai.train: to judge the model, and for methods that learn")
    parser.add_argument("--data-dir", help="the folder of data files")
    parser.set_defaults(methods=[])
    for name, method in METHODS.items():
        flag = f"--{name.replace('_', '-')}"
        parser.add_argument(flag, dest=name, action=_Method, metavar=method.form, help=method.about, default=argparse.SUPPRESS)
    for name, option in OPTIONS.items():
        about = option.about + help_suffix(option.read, option.default)
        parser.add_argument(f"--{name.replace('_', '-')}", metavar="X", help=about)
    return parser


if __name__ == "__main__":
    sys.exit(main())
