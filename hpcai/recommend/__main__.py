"""Learn which items users click, with embedding tables that are sharded over ranks: mpirun -n N
hpcai recommend
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

import numpy as np

from hpcai.comm.command import run_main
from hpcai.comm.communicator import Communicator
from hpcai.core.arguments import Parser, argument, integer_argument, local_path, number
from hpcai.core.text import counted, duration
from hpcai.data.loading.ranks import CommunicatorRanks
from hpcai.embeddings.tables import Embeddings, TablesState
from hpcai.errors import CheckpointError, Preempted, UsageError
from hpcai.optim.optimizers import adam
from hpcai.recommend import clicks, model
from hpcai.recommend.clicks import ClickSource
from hpcai.run import signals
from hpcai.run.run import Run

PROGRAM = "hpcai.recommend"

USERS, ITEMS, STEPS, EPOCHS, L2 = 2000, 1000, 3000, 30, 0.1
"""Defaults: the first three for generated clicks, the last two for ratings."""

SIGNALS = ("USR1", "TERM")


def main(arguments: Sequence[str] | None = None, comm: Communicator | None = None) -> int:
    """Run the command, and return the exit code."""
    return run_main(
        PROGRAM, arguments, _recommend, lambda arguments: _parser().print_help(), comm=comm
    )


def _parser() -> Parser:
    parser = Parser(PROGRAM, __doc__)
    add = parser.add_argument
    add(
        "--data",
        type=local_path,
        metavar="PATH",
        help="a MovieLens folder, or its file of ratings (generated clicks)",
    )
    add(
        "--users",
        type=integer_argument(1, 2**32),
        metavar="N",
        help=f"the users of the generated clicks ({USERS})",
    )
    add(
        "--items",
        type=integer_argument(1, 2**32),
        metavar="N",
        help=f"the items of the generated clicks ({ITEMS})",
    )
    add(
        "--factors",
        type=integer_argument(1, 256),
        default=8,
        metavar="N",
        help="learned numbers of a user or item, besides a bias (8)",
    )
    add(
        "--batch",
        type=integer_argument(1, 1 << 19),
        default=8192,
        metavar="N",
        help="the samples of a step, on all ranks together (8192)",
    )
    add(
        "--steps",
        type=integer_argument(1, 2**40),
        metavar="N",
        help=f"the last step ({STEPS}; with --data, {EPOCHS} epochs)",
    )
    add(
        "--lr",
        type=argument(number(above=0, max=100)),
        default=0.01,
        help="Adam's first learning rate; it falls linearly to 0 (0.01)",
    )
    add(
        "--l2",
        type=argument(number(0, 100)),
        help=f"the penalty on the factors of each sample (0; with --data, {L2})",
    )
    add(
        "--seed",
        type=integer_argument(0, 2**64 - 1),
        default=0,
        metavar="N",
        help="of the data and the initial values (0)",
    )
    add(
        "--run-dir",
        type=local_path,
        default="runs/recommend",
        metavar="DIR",
        help="for checkpoints and metrics; a URL gets only checkpoints (runs/recommend)",
    )
    add(
        "--checkpoint-steps",
        type=integer_argument(1, 2**40),
        default=500,
        metavar="N",
        help="steps between tests and checkpoints (500)",
    )
    add(
        "--resume",
        choices=("never", "auto"),
        default="never",
        help="auto: continue from the newest checkpoint, if there is one",
    )
    add(
        "--user",
        type=int,
        action="append",
        default=[],
        metavar="ID",
        help="print this user's best items at the end; may be repeated",
    )
    add(
        "--top",
        type=integer_argument(1, 10_000),
        default=5,
        metavar="N",
        help="the number of these items (5)",
    )
    parser.add_encrypt()
    return parser


def _recommend(comm: Communicator, arguments: Sequence[str]) -> None:
    with signals.recording(SIGNALS):  # reading the ratings may take minutes
        options = comm.on_root(lambda: _parser().parse_args(arguments))
        source = _source(comm, options)
        users = [_row_of_user(source, user) for user in options.user]
        if options.steps is None:
            options.steps = (
                STEPS
                if source.train_samples is None
                else -(-EPOCHS * source.train_samples // options.batch)
            )
        if options.l2 is None:
            options.l2 = 0.0 if options.data is None else L2
        with _new_run(comm, options) as run:
            shapes = {table: (rows, options.factors + 1) for table, rows in source.rows.items()}
            tables = Embeddings(
                shapes, adam(eps=1e-12), seed=options.seed, std=0.1, reproducible=True, comm=comm
            )
            run.print(
                f"{source.description}; {options.factors} factors on {counted(comm.size, 'rank')}"
            )
            _resume(run, tables, source, options)
            _train(run, tables, source, options)
    for name, user in zip(options.user, users, strict=True):
        best = model.best_items(tables, user, source.known(user), options.top, comm)
        listed = (
            f"{item if source.names is None else source.names['item'][item]} ({chance:.0%})"
            for item, chance in best
        )
        run.print(
            f"best items of user {name}: {', '.join(listed) or 'none that the user has not rated'}"
        )


def _new_run(comm: Communicator, options: argparse.Namespace) -> Run:
    if not options.run_dir:
        raise UsageError("--run-dir: expected a folder or a URL, got nothing")
    run = Run(
        options.run_dir,
        comm,
        resume=options.resume,
        checkpoint_steps=options.checkpoint_steps,
        checkpoint_minutes=None,
        signals=SIGNALS,
        as_command=True,
    )
    run.options = vars(options)
    return run


def _source(comm: Communicator, options: argparse.Namespace) -> ClickSource:
    if options.data is None:
        return clicks.generated(options.users or USERS, options.items or ITEMS, options.seed)
    if options.users or options.items:
        raise UsageError(
            "--users, --items: expected generated clicks, got --data, which has its own users and "
            "items"
        )
    ratings = CommunicatorRanks(comm).share(
        lambda: clicks.indexed(clicks.read_ratings(Path(options.data)), options.seed)
    )
    return clicks.rated(ratings, options.seed)


def _row_of_user(source: ClickSource, user: int) -> int:
    names = range(source.rows["user"]) if source.names is None else source.names["user"].tolist()
    if user not in names:
        raise UsageError(
            f"--user: expected a user of the data, whose ids lie between {names[0]} and "
            f"{names[-1]}, got {user}"
        )
    return names.index(user)


def _resume(run: Run, tables: Embeddings, source: ClickSource, options: argparse.Namespace) -> None:
    """Make the tables the run's state, and restore them.

    Raises: CheckpointError if the checkpoint has other settings.
    """
    settings = {"data": source.description} | {
        name: getattr(options, name) for name in ("seed", "batch", "lr", "l2")
    }
    state = TablesState(tables, settings)
    run.state = state
    saved = run.resume(state.read)
    if saved is None:
        return
    for name, value in settings.items():
        if saved.get(name) != value:
            raise CheckpointError(
                f"--{name}: expected {saved.get(name)} as in the checkpoint, got {value}; give "
                "the options of its run, or another --run-dir"
            )


def _train(run: Run, tables: Embeddings, source: ClickSource, options: argparse.Namespace) -> None:
    """Make the steps that are left, and test the tables of each checkpoint."""
    own = run.comm.chunk(options.batch)
    began = monotonic()

    def test() -> None:
        run.print(
            f"step {tables.steps:,}, {duration(monotonic() - began)}: {_test(run, tables, source)}"
        )

    if run.step >= options.steps:
        run.print(f"step {run.step:,}: {_test(run, tables, source)}")
    try:
        for step in run.steps(options.steps):
            samples = source.train(step * options.batch + np.arange(own.start, own.stop))
            loss = model.train_step(
                tables, samples, options.batch, options.lr * (1 - step / options.steps), options.l2
            )
            run.log(loss=loss * run.comm.size)  # the run takes the mean over ranks
            if tables.steps % options.checkpoint_steps == 0 or tables.steps == options.steps:
                test()
    except Preempted:
        if tables.steps % options.checkpoint_steps:
            test()
        raise


def _test(run: Run, tables: Embeddings, source: ClickSource) -> str:
    """Log the scores on the test samples, and return them as a text. Collective."""
    scores = model.evaluate(tables, source, run.comm)
    run.log(test_loss=scores["test_loss"], test_auc=scores["test_auc"])
    best = (
        f" (best possible: {scores['best_loss']:.4f}, {scores['best_auc']:.4f})"
        if "best_auc" in scores
        else ""
    )
    return f"test loss {scores['test_loss']:.4f}, AUC {scores['test_auc']:.4f}{best}"


if __name__ == "__main__":
    sys.exit(main())
