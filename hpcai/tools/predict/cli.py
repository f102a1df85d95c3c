"""`hpcai predict`: predict all rows of some data with a checkpoint.

    mpirun -n 4 hpcai predict runs/flights --data new.csv --keep-columns id --output delays.csv

If the data have labels, the command prints the same metrics as training. An interrupted command
continues when you start it again, on any number of ranks; the file appears when it is complete.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from time import perf_counter
from typing import Any, Literal

from hpcai.comm import Communicator, run_main
from hpcai.common import log, plots
from hpcai.common.arguments import Parser, integer, local_path
from hpcai.common.options import REQUIRED, option, positional
from hpcai.data.dataset import unseen_warnings
from hpcai.errors import UsageError
from hpcai.tools.predict import confusion
from hpcai.tools.predict.predictions import Predictions, predictions

PROGRAM = "hpcai.predict"


@dataclass(frozen=True, kw_only=True)
class PredictOptions:
    """The options of hpcai.predict."""

    checkpoint: str = positional(
        "a run's folder, a folder of checkpoints, or one checkpoint (step-N); or a URL"
    )
    data: str = option(
        REQUIRED, "the data, as for hpcai.train: the path of a file or folder, a URL, mnist, ..."
    )
    data_dir: str | None = option(None, "the folder of data files")
    output: str | None = option(
        None,
        "FILE.csv, .tsv, .jsonl, .parquet, .feather, .xlsx, .npz or .nc for predictions; without "
        "it only metrics are printed",
        local_path,
    )
    keep_columns: str = option(
        "", "columns of a table to write before the predictions, as A,B,...; '*' keeps all"
    )
    ignore_columns: str = option(
        "", "coordinates that may differ from training's, as lat,lon; their cells go by position"
    )
    decimal: str | None = option(
        None,
        "a table's decimal mark, . or , (default: guessed)",
        choices=(".", ","),
        metavar="MARK",
    )
    encoding: str | None = option(
        None,
        "a table's character encoding, such as cp1252 or utf-16 (default: UTF-8; with --rows "
        "test, that of training)",
    )
    top: int = option(0, "list the N likeliest classes with their probabilities", integer(0, 1000))
    rows: Literal["all", "test"] = option(
        "all", "test: the rows held out for testing", choices=("all", "test")
    )
    no_labels: bool = option(False, "do not read labels or compute metrics")
    mesh: str = option("", "divide the model between ranks, as in tp=2 or pp=2")
    summary: str | None = option(None, "FILE.json for the metrics", local_path)
    plot: str | None = option(
        None,
        "FILE.png for a picture of the confusion matrix, or of a field (needs matplotlib)",
        local_path,
    )


def main(arguments: Sequence[str] | None = None, comm: Any = None) -> int:
    """Run the command on `comm`, which is as for `fit`, and return the exit code."""
    return run_main(PROGRAM, arguments, _run, lambda _: _parser().print_help(), comm=comm)


def _run(comm: Communicator, arguments: Sequence[str]) -> None:
    """Parse the options, predict, and report on rank 0. Collective."""
    options = comm.on_root(lambda: _check_options(_parser().parse(arguments)))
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
        ignore_columns=options.ignore_columns,
        decimal=options.decimal,
        encoding=options.encoding,
        plot=options.plot,
        summary=options.summary,
    )
    comm.on_root(lambda: _report(options, predicted, perf_counter() - began))


def _check_options(options: PredictOptions) -> PredictOptions:
    """Check the options before anything is computed, and return them.

    Raises: UsageError.
    """
    if options.plot:
        plots.require_matplotlib()
    if options.keep_columns and not options.output:
        raise UsageError(
            "--keep-columns copies columns into the file of --output; give that file too"
        )
    if options.no_labels and (options.summary or options.plot or not options.output):
        raise UsageError(
            "--no-labels leaves nothing to judge: give --output, and neither --summary nor --plot"
        )
    return options


def _report(options: PredictOptions, predicted: Predictions, seconds: float) -> None:
    """Print the metrics."""
    for line in unseen_warnings(predicted.unseen):
        log.warn(line, PROGRAM)
    rate = predicted.rows / seconds
    print(f"  rows           {predicted.rows:,} in {seconds:.1f} s ({rate:,.0f} a second)")
    if metrics := confusion.format_summary(predicted.summary):
        print(metrics)
    else:
        hint = "" if options.output else "; --output FILE.csv writes them"
        print(f"  no labels      the predictions are not judged{hint}")
    if options.output:
        print(f"  written        {options.output}")
    sys.stdout.flush()


def _parser() -> Parser[PredictOptions]:
    parser = Parser(PROGRAM, __doc__, PredictOptions)
    parser.add_encrypt()
    return parser
