"""`hpcai predict`: predict all rows of some data with a checkpoint.

    mpirun -n 4 hpcai predict runs/flights --data new.csv --keep-columns id --output delays.csv

If the data have labels, the command prints the same metrics as training. An interrupted command
continues when you start it again, on any number of ranks; the file appears when it is complete.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter
from typing import Any

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.arguments import Parser, integer_argument, local_path, require_file
from hpcai.data.dataset import unseen_warnings
from hpcai.errors import UsageError
from hpcai.inference.rows import data_files
from hpcai.predict import confusion
from hpcai.predict.predictions import Predictions, predictions

PROGRAM = "hpcai.predict"


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command with these arguments (default: the command line's) on `comm`, as for `fit`;
    return the exit code.
    """
    return run_main(PROGRAM, arguments, _run, lambda _: _parser().print_help(), comm=comm)


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    options = comm.on_root(lambda: _check_options(_parser().parse_args(arguments)))
    began = perf_counter()
    predicted = predictions(
        options.checkpoint,
        options.data,
        comm,
        output=options.output,
        top=options.top,
        rows=options.rows,
        labels=not options.no_labels,
        mesh=options.mesh,
        data_dir=options.data_dir,
        keep_columns=options.keep_columns,
        decimal=options.decimal,
        encoding=options.encoding,
    )
    comm.on_root(lambda: _report(options, predicted, perf_counter() - began))


def _check_options(options: argparse.Namespace) -> argparse.Namespace:
    """Check the options before anything is computed, and return them.

    Raises: UsageError, DataError.
    """
    if options.plot:
        confusion.require_matplotlib()
    flag_of = dict.fromkeys(
        (path.resolve() for path in data_files(options.data, options.data_dir)), "--data"
    )
    for flag in ("--output", "--summary", "--plot"):
        if name := vars(options)[flag[2:]]:
            path = Path(name).resolve()
            if path in flag_of:
                raise UsageError(f"{flag} {name} is the file of {flag_of[path]}; give another name")
            flag_of[path] = flag
            require_file(path)
    if options.keep_columns and not options.output:
        raise UsageError(
            "--keep-columns copies columns into the file of --output; give that file too"
        )
    if options.no_labels and (options.summary or options.plot or not options.output):
        raise UsageError(
            "--no-labels leaves nothing to judge: give --output, and neither --summary nor --plot"
        )
    return options


def _report(options: argparse.Namespace, predicted: Predictions, seconds: float) -> None:
    """Print the metrics, and write the files of --summary and --plot."""
    for line in unseen_warnings(predicted.unseen):
        log.warn(line, PROGRAM)
    print(
        f"  rows           {predicted.rows:,} in {seconds:.1f} s ({predicted.rows / seconds:,.0f} "
        "a second)"
    )
    unused = "" if options.output else "; --output FILE.csv writes them"
    print(
        confusion.format_summary(predicted.summary)
        or f"  no labels      the predictions are not judged{unused}"
    )
    if options.output:
        print(f"  written        {options.output}")
    if options.summary:
        Path(options.summary).parent.mkdir(parents=True, exist_ok=True)
        Path(options.summary).write_text(json.dumps(predicted.summary, indent=2) + "\n")
    if options.plot:
        confusion.plot(predicted.summary, Path(options.plot))
    sys.stdout.flush()


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    parser.add_encrypt()
    parser.add_argument(
        "checkpoint",
        help="a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL",
    )
    parser.add_argument(
        "--data",
        required=True,
        help="the data, as for hpcai.train: the path of a file or folder, a URL, mnist, ...",
    )
    parser.add_argument("--data-dir", help="the folder of data files")
    parser.add_argument(
        "--output",
        type=local_path,
        help=(
            "FILE.csv, .tsv, .jsonl, .parquet, .feather, .xlsx or .npz for predictions; without it "
            "only metrics are printed"
        ),
    )
    parser.add_argument(
        "--keep-columns",
        default="",
        help="columns of a table to write before the predictions, as A,B,...; '*' keeps all",
    )
    parser.add_argument(
        "--decimal",
        choices=(".", ","),
        metavar="MARK",
        help="a table's decimal mark, . or , (guessed)",
    )
    parser.add_argument(
        "--encoding",
        help="a table's character encoding (UTF-8, else that of training or Windows-1252)",
    )
    parser.add_argument(
        "--top",
        type=integer_argument(0, 1000),
        default=0,
        help="list the N likeliest classes with their probabilities (0)",
    )
    parser.add_argument(
        "--rows",
        choices=("all", "test"),
        default="all",
        help="test: the rows held out for testing (all)",
    )
    parser.add_argument(
        "--no-labels", action="store_true", help="do not read labels or compute metrics"
    )
    parser.add_argument(
        "--mesh", default="", help="divide the model between ranks, as in tp=2 or pp=2"
    )
    parser.add_argument("--summary", type=local_path, help="FILE.json for the metrics")
    parser.add_argument(
        "--plot",
        type=local_path,
        help="FILE.png for a picture of the confusion matrix (needs matplotlib)",
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
