"""`hpcai shrink`: make a model smaller, and report its size and quality after each method.

    mpirun -n 4 hpcai shrink runs/digits --prune 0.5 --data digits --output runs/smaller

Methods are applied in the order in which they are given. The result is a run's folder with a
checkpoint, for `hpcai.predict`, `hpcai.serve`, `hpcai.export`, and `hpcai.train --weights`, which
trains it further.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from hpcai.comm import Communicator, run_main
from hpcai.common.arguments import Parser, local_path
from hpcai.common.options import REQUIRED, option, positional
from hpcai.nn.metrics import format_regression
from hpcai.tools.shrink.methods import METHODS, OPTIONS
from hpcai.tools.shrink.shrinking import Stage, smaller
from hpcai.train.options.help import help_suffix

PROGRAM = "hpcai.shrink"

WIDTH = 15
"""The width of the column of method names."""


@dataclass(frozen=True, kw_only=True)
class ShrinkOptions:
    """The options of hpcai.shrink, besides those in the tables METHODS and OPTIONS."""

    checkpoint: str = positional(
        "a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL"
    )
    output: str = option(REQUIRED, "the run's folder to write, which must not exist", local_path)
    data: str = option(
        "", "the data, as for hpcai.train: to evaluate the model, and for methods that learn"
    )
    data_dir: str | None = option(None, "the folder of data files")
    encoding: str | None = option(
        None, "a table's character encoding (default: that of training)", metavar="NAME"
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return the exit code."""
    return run_main(PROGRAM, arguments, _run, lambda argv: _parser().print_help())


def _run(comm: Communicator, argv: Sequence[str]) -> None:
    """Parse the options, apply the methods, and print each stage on rank 0. Collective."""
    options, methods, method_options = comm.on_root(lambda: _parse(argv))

    def print_stage(stage: Stage) -> None:
        if comm.rank == 0:
            print(_format_stage(stage), flush=True)

    shrunk = smaller(
        options.checkpoint,
        options.output,
        methods,
        data=options.data,
        data_dir=options.data_dir,
        encoding=options.encoding,
        comm=comm,
        on_stage=print_stage,
        **method_options,
    )
    if comm.rank == 0:
        print(f"  written         {shrunk.path}", flush=True)


def _format_stage(stage: Stage) -> str:
    """Return the lines about a stage: its size, the model's metrics, and the method's notes."""
    name = stage.name or "checkpoint"
    lines = [
        f"{stage.parameters:,} parameters, {stage.stored:,} bytes",
        *_format_metrics(stage.figures),
        *stage.said,
    ]
    next_line = "\n" + " " * (WIDTH + 3)
    if len(name) > WIDTH:  # such as a teacher's path, which gets a line of its own
        return next_line.join([f"  {name}", *lines])
    return f"  {name:<{WIDTH}} {next_line.join(lines)}"


def _format_metrics(figures: dict[str, Any]) -> list[str]:
    """Return a line with a stage's main test metric; no line if it was not evaluated."""
    if not figures:
        return []
    if "bits_per_byte" in figures:
        return [f"{figures['bits_per_byte']:.4f} bits a byte"]
    if "test_accuracy" in figures:
        return [f"accuracy {figures['test_accuracy']:.4f}, loss {figures['test_loss']:.4f}"]
    return [format_regression(figures, "") or f"loss {figures['test_loss']:.6g}"]


class _AppendMethod(argparse.Action):
    """Adds a method and its value to the list of methods, in the order of the command line."""

    def __call__(
        self, parser: Any, args: argparse.Namespace, value: Any, option: str | None = None
    ) -> None:
        args.methods = [*args.methods, (self.dest, value)]


def _parse(argv: Sequence[str]) -> tuple[ShrinkOptions, list[tuple[str, str]], dict[str, Any]]:
    """Return the command's own options, the methods in order, and the methods' options."""
    parser = _parser()
    parsed = parser.parse_args(argv)
    method_options = {name: getattr(parsed, name) for name in OPTIONS if name in parsed}
    return parser.to_options(parsed), parsed.methods, method_options


def _parser() -> Parser[ShrinkOptions]:
    """Return the parser, with a flag for each row of METHODS and of OPTIONS.

    The methods' flags collect (name, value) in `methods`, in the order of the command line.
    """
    parser = Parser(PROGRAM, __doc__, ShrinkOptions)
    parser.add_encrypt()
    parser.set_defaults(methods=[])
    for name, method in METHODS.items():
        parser.add_option(
            name, option(None, method.about, action=_AppendMethod, metavar=method.form)
        )
    for name, row in OPTIONS.items():
        text = row.about + help_suffix(row.read, row.default)
        parser.add_option(name, option(None, text, metavar="X"))
    return parser
