"""`hpcai recommend`: learn which items users click, with embedding tables sharded over ranks."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from time import monotonic

import numpy as np

from hpcai.comm import Communicator, WorkGroup, run_main
from hpcai.common.arguments import Parser, integer, local_path, number, with_description
from hpcai.common.integers import ceil_div
from hpcai.common.options import option
from hpcai.common.text import counted, duration
from hpcai.embeddings.tables import Embeddings, TablesState
from hpcai.errors import CheckpointError, Preempted, UsageError
from hpcai.optim.optimizers import adam
from hpcai.run.job import Job
from hpcai.run.queue import signals
from hpcai.run.settings import RunSettings
from hpcai.run.steps import Steps
from hpcai.tools.recommend import clicks, model
from hpcai.tools.recommend.clicks import ClickSource

PROGRAM = "hpcai.recommend"

# The defaults for generated clicks.
USERS = 2000
ITEMS = 1000
STEPS = 3000

# The defaults for ratings from --data.
EPOCHS = 30
L2 = 0.1

SIGNALS = ("USR1", "TERM")


_user_id = with_description("an integer", lambda text: int(text))


@dataclasses.dataclass(frozen=True, kw_only=True)
class RecommendOptions:
    """The options of hpcai.recommend. `_with_defaults` fills in `steps` and `l2`."""

    data: str | None = option(
        None,
        "a MovieLens folder, or its file of ratings (default: generated clicks)",
        local_path,
        metavar="PATH",
    )
    users: int | None = option(
        None, f"users of the generated clicks (default: {USERS})", integer(1, 2**32), metavar="N"
    )
    items: int | None = option(
        None, f"items of the generated clicks (default: {ITEMS})", integer(1, 2**32), metavar="N"
    )
    factors: int = option(
        8, "latent factors of a user or item, besides a bias", integer(1, 256), metavar="N"
    )
    batch: int = option(
        8192, "samples per step, on all ranks together", integer(1, 1 << 19), metavar="N"
    )
    steps: int = option(
        None,
        f"the last step (default: {STEPS}; with --data, {EPOCHS} epochs)",
        integer(1, 2**40),
        metavar="N",
    )
    lr: float = option(
        0.01, "Adam's initial learning rate; it decays linearly to 0", number(above=0, max=100)
    )
    l2: float = option(
        None,
        f"the penalty on the factors of each sample (default: 0; with --data, {L2})",
        number(min=0, max=100),
    )
    seed: int = option(
        0, "seed of the data and the initial values", integer(0, 2**64 - 1), metavar="N"
    )
    run_dir: str = option(
        "runs/recommend",
        "folder for checkpoints and metrics; a URL gets only checkpoints",
        local_path,
        metavar="DIR",
    )
    checkpoint_steps: int = option(
        500, "steps between tests and checkpoints", integer(1, 2**40), metavar="N"
    )
    resume: str = option(
        "requeue",
        "continue from the newest checkpoint: in a requeue of its job, never, or always (auto)",
        choices=("requeue", "never", "auto"),
    )
    user: Sequence[int] = option(
        (),
        "print this user's best items at the end; may be repeated",
        _user_id,
        action="append",
        metavar="ID",
    )
    top: int = option(5, "the number of these items", integer(1, 10_000), metavar="N")


def main(arguments: Sequence[str] | None = None, comm: Communicator | None = None) -> int:
    """Run the command, and return the exit code."""
    return run_main(PROGRAM, arguments, _recommend, lambda _: _parser().print_help(), comm=comm)


def _parser() -> Parser[RecommendOptions]:
    parser = Parser(PROGRAM, __doc__, RecommendOptions)
    parser.add_encrypt()
    return parser


def _with_defaults(options: RecommendOptions, source: ClickSource) -> RecommendOptions:
    """Return the options with the defaults that depend on the data."""
    steps = options.steps
    if steps is None and source.train_samples is None:
        steps = STEPS
    elif steps is None:
        steps = ceil_div(EPOCHS * source.train_samples, options.batch)
    l2 = options.l2
    if l2 is None:
        l2 = 0.0 if options.data is None else L2
    return dataclasses.replace(options, steps=steps, l2=l2)


def _recommend(comm: Communicator, arguments: Sequence[str]) -> None:
    """Train the tables, and print the best items of the requested users. Collective."""
    with signals.recording(SIGNALS):  # reading the ratings may take minutes
        options = comm.on_root(lambda: _parser().parse(arguments))
        source = _source(comm, options)
        users = [_row_of_user(source, user) for user in options.user]
        options = _with_defaults(options, source)
        with _new_job(comm, options).opened() as job, Steps(job).ending() as steps:
            # A row has the factors, and then a bias.
            shapes = {table: (rows, options.factors + 1) for table, rows in source.rows.items()}
            tables = Embeddings(
                shapes, adam(eps=1e-12), seed=options.seed, std=0.1, reproducible=True, comm=comm
            )
            job.events.print(
                f"{source.description}; {options.factors} factors on {counted(comm.size, 'rank')}"
            )
            _resume(job, tables, source, options)
            _train(steps, tables, source, options)
    for name, user in zip(options.user, users, strict=True):
        best = model.best_items(tables, user, source.known(user), options.top, comm)
        entries = []
        for row, probability in best:
            item = row if source.names is None else source.names["item"][row]
            entries.append(f"{item} ({probability:.0%})")
        listed = ", ".join(entries) or "none that the user has not rated"
        job.events.print(f"best items of user {name}: {listed}")


def _new_job(comm: Communicator, options: RecommendOptions) -> Job:
    """Return the job that owns the folder, signals and checkpoints of these options."""
    if not options.run_dir:
        raise UsageError("--run-dir: expected a folder or a URL, got nothing")
    settings = RunSettings(
        options.run_dir,
        resume=options.resume,
        checkpoint_steps=options.checkpoint_steps,
        signals=SIGNALS,
        as_command=True,
    )
    job = Job(comm, settings)
    job.options = dataclasses.asdict(options)
    return job


def _source(comm: Communicator, options: RecommendOptions) -> ClickSource:
    """Return the clicks: generated ones, or those from the ratings of --data."""
    if options.data is None:
        return clicks.generated(options.users or USERS, options.items or ITEMS, options.seed)
    if options.users or options.items:
        raise UsageError(
            "--users, --items: expected generated clicks, got --data, which has its own users and "
            "items"
        )
    path = Path(options.data)
    ratings = WorkGroup(comm).share(lambda: clicks.indexed(clicks.read_ratings(path), options.seed))
    return clicks.rated(ratings, options.seed)


def _row_of_user(source: ClickSource, user: int) -> int:
    """Return the table's row for a user's id in the data. Raises: UsageError if there is none."""
    names = range(source.rows["user"]) if source.names is None else source.names["user"].tolist()
    if user not in names:
        raise UsageError(
            f"--user: expected a user of the data, whose ids lie between {names[0]} and "
            f"{names[-1]}, got {user}"
        )
    return names.index(user)


def _resume(job: Job, tables: Embeddings, source: ClickSource, options: RecommendOptions) -> None:
    """Make the tables the run's state, and restore them.

    Raises: CheckpointError if the checkpoint has other settings.
    """
    settings = {
        "data": source.description,
        "seed": options.seed,
        "batch": options.batch,
        "lr": options.lr,
        "l2": options.l2,
    }
    state = TablesState(tables, settings)
    job.state = state
    saved = job.resume(state.read)
    if saved is None:
        return
    for name, value in settings.items():
        if saved.get(name) != value:
            raise CheckpointError(
                f"--{name}: expected {saved.get(name)} as in the checkpoint, got {value}; give "
                "the options of its run, or another --run-dir"
            )


def _train(
    steps: Steps, tables: Embeddings, source: ClickSource, options: RecommendOptions
) -> None:
    """Make the steps that are left, and test the tables of each checkpoint."""
    job = steps.job
    local_samples = job.comm.chunk(options.batch)
    start_time = monotonic()

    def test() -> None:
        elapsed = duration(monotonic() - start_time)
        job.events.print(f"step {tables.steps:,}, {elapsed}: {_test(steps, tables, source)}")

    if job.step >= options.steps:
        job.events.print(f"step {job.step:,}: {_test(steps, tables, source)}")
    try:
        for step in steps.until(options.steps, options.steps):
            samples = source.train(
                step * options.batch + np.arange(local_samples.start, local_samples.stop)
            )
            lr = options.lr * (1 - step / options.steps)
            loss = model.train_step(tables, samples, options.batch, lr, options.l2)
            steps.exchange.log({"loss": loss * job.comm.size})  # which takes the mean over ranks
            if tables.steps % options.checkpoint_steps == 0 or tables.steps == options.steps:
                test()
    except Preempted:
        if tables.steps % options.checkpoint_steps:
            test()
        raise


def _test(steps: Steps, tables: Embeddings, source: ClickSource) -> str:
    """Log the metrics on the test samples, and return them as text. Collective."""
    metrics = model.evaluate(tables, source, steps.job.comm)
    steps.exchange.log({name: metrics[name] for name in ("test_loss", "test_auc")})
    text = f"test loss {metrics['test_loss']:.4f}, AUC {metrics['test_auc']:.4f}"
    if "best_auc" in metrics:
        text += f" (best possible: {metrics['best_loss']:.4f}, {metrics['best_auc']:.4f})"
    return text
