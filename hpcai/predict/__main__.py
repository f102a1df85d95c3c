"""`python -m hpcai.predict`: predict all rows of some data with a checkpoint.

    mpirun -n 4 python -m hpcai.predict runs/flights --data new.csv --output delays.csv

If the data have labels, the predictions are judged as training judges them. A command that was ended, by whatever, goes on when
it is given again, on any number of ranks; the file appears when it is complete.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core.arguments import Parser, local_path, require_file, whole_number
from hpcai.data.table.apply import unseen_warnings
from hpcai.errors import UsageError
from hpcai.inference.rows import data_files
from hpcai.predict import confusion
from hpcai.predict.predictions import Predictions, predictions

PROGRAM = "hpcai.predict"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command with these arguments (default: those of the command line); return the exit code."""
    return run_main(PROGRAM, arguments, _run, lambda given: _parser().print_help())


def _run(comm: Communicator, given: Sequence[str]) -> None:
    chosen = comm.on_root(lambda: _check_options(_parser().parse_args(given)))
    began = perf_counter()
    found = predictions(
        chosen.checkpoint,
        chosen.data,
        comm,
        output=chosen.output,
        top=chosen.top,
        rows=chosen.rows,
        labels=not chosen.no_labels,
        mesh=chosen.mesh,
        data_dir=chosen.data_dir,
    )
    comm.on_root(lambda: _report(chosen, found, perf_counter() - began))


def _check_options(chosen: argparse.Namespace) -> argparse.Namespace:
    """Return the options if all that they ask for is possible. Raises: UsageError, DataError."""
    if chosen.plot:
        confusion.require_matplotlib()
    named = dict.fromkeys((path.resolve() for path in data_files(chosen.data, chosen.data_dir)), "--data")
    for flag in ("--output", "--summary", "--plot"):
        if given := vars(chosen)[flag[2:]]:
            path = Path(given).resolve()
            if path in named:
                raise UsageError(f"{flag} {given} is the file of {named[path]}; give another name")
            named[path] = flag
            require_file(path)
    if chosen.no_labels and (chosen.summary or chosen.plot or not chosen.output):
        raise UsageError("--no-labels leaves nothing to judge: give --output, and neither --summary nor --plot")
    return chosen


def _report(chosen: argparse.Namespace, found: Predictions, seconds: float) -> None:
    """Print the figures, and write the files that were asked for beside the predictions."""
    for line in unseen_warnings(found.unseen):
        print(f"{PROGRAM}: warning: {line}", file=sys.stderr)
    print(f"  rows           {found.rows:,} in {seconds:.1f} s ({found.rows / seconds:,.0f} a second)")
    unused = "" if chosen.output else "; --output FILE.csv writes them"
    print(confusion.format_summary(found.summary) or f"  no labels      the predictions are not judged{unused}")
    if chosen.output:
        print(f"  written        {chosen.output}")
    if chosen.summary:
        Path(chosen.summary).parent.mkdir(parents=True, exist_ok=True)
        Path(chosen.summary).write_text(json.dumps(found.summary, indent=2) + "\n")
    if chosen.plot:
        confusion.plot(found.summary, Path(chosen.plot))
    sys.stdout.flush()


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_argument("checkpoint", help="a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL")
    parser.add_argument("--data", required=True, help="the data, as for hpcai.train: csv:PATH, npz:PATH, text:PATH, mnist, ...")
    parser.add_argument("--data-dir", help="the folder of data files")
    parser.add_argument(
        "--output", type=local_path, help="FILE.csv, FILE.jsonl or FILE.npz for predictions; without it only figures are printed"
    )
    parser.add_argument("--top", type=whole_number(0, 1000), default=0, help="name so many classes with their probabilities (0)")
    parser.add_argument("--rows", choices=("all", "test"), default="all", help="test: those that training kept for testing (all)")
    parser.add_argument("--no-labels", action="store_true", help="do not read labels, nor judge the predictions")
    parser.add_argument("--mesh", default="", help="divide the model between ranks, as in tp=2 or pp=2")
    parser.add_argument("--summary", type=local_path, help="FILE.json for the figures")
    parser.add_argument("--plot", type=local_path, help="FILE.png for a picture of the confusion matrix (needs matplotlib)")
    return parser


if __name__ == "__main__":
    sys.exit(main())
