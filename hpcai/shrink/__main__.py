"""`hpcai shrink`: makes a checkpoint's model smaller, and reports its size and quality after each
method.

    mpirun -n 4 hpcai shrink runs/digits --prune 0.5 --data digits --output runs/smaller

Methods are applied in the order in which they are given. The result is a run's folder with a
checkpoint, for `hpcai.predict`, `hpcai.serve`, `hpcai.export`, and `hpcai.train --weights`, which
trains it further.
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
from hpcai.train.options.help import help_suffix

PROGRAM = "hpcai.shrink"

WIDTH = 15
"""The width of the column of method names."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit
    code.
    """
    return run_main(PROGRAM, arguments, _run, lambda argv: _parser().print_help())


def _run(comm: Communicator, argv: Sequence[str]) -> None:
    args = comm.on_root(lambda: vars(_parser().parse_args(argv)))
    options = {name: args[name] for name in OPTIONS if args[name] is not None}

    def print_stage(stage: Stage) -> None:
        if comm.rank == 0:
            print(_line(stage), flush=True)

    shrunk = smaller(
        args["checkpoint"],
        args["output"],
        args["methods"],
        data=args["data"],
        data_dir=args["data_dir"],
        comm=comm,
        told=print_stage,
        **options,
    )
    if comm.rank == 0:
        print(f"  written         {shrunk.path}", flush=True)


def _line(stage: Stage) -> str:
    """Return the lines about a stage: its size, the model's metrics, and the method's notes."""
    name = stage.name or "checkpoint"
    lines = [
        f"{stage.parameters:,} parameters, {stage.stored:,} bytes",
        *_figures(stage.figures),
        *stage.said,
    ]
    heading = [f"  {name}"] if len(name) > WIDTH else []  # such as a teacher's path
    names = ["" if heading else name, *[""] * (len(lines) - 1)]
    return "\n".join(
        [
            *heading,
            *(f"  {label:<{WIDTH}} {line}" for label, line in zip(names, lines, strict=True)),
        ]
    )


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

    def __call__(
        self, parser: Any, args: argparse.Namespace, value: Any, option: str | None = None
    ) -> None:
        args.methods = [*args.methods, (self.dest, value)]


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_encrypt()
    parser.add_argument(
        "checkpoint",
        help="a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL",
    )
    parser.add_argument(
        "--output",
        type=local_path,
        required=True,
        help="the run's folder to write, which must not exist",
    )
    parser.add_argument(
        "--data",
        default="",
        help="the data, as for hpcai.train: to evaluate the model, and for methods that learn",
    )
    parser.add_argument("--data-dir", help="the folder of data files")
    parser.set_defaults(methods=[])
    for name, method in METHODS.items():
        flag = f"--{name.replace('_', '-')}"
        parser.add_argument(
            flag,
            dest=name,
            action=_Method,
            metavar=method.form,
            help=method.about,
            default=argparse.SUPPRESS,
        )
    for name, option in OPTIONS.items():
        about = option.about + help_suffix(option.read, option.default)
        parser.add_argument(f"--{name.replace('_', '-')}", metavar="X", help=about)
    return parser


if __name__ == "__main__":
    sys.exit(main())
