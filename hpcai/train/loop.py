"""A whole run of training, from its options to its results."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from time import time
from typing import Any, NamedTuple

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import Membership
from hpcai.comm.watchdog import timeouts
from hpcai.core.output import unfailing
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.data.text import Tokens
from hpcai.errors import (
    HpcaiError,
    Leave,
    NonFiniteError,
    RankFailed,
    RankMismatch,
    RanksLost,
    SilentCorruption,
    StallError,
)
from hpcai.monitor import Sink
from hpcai.run import recovery, signals
from hpcai.run.run import Run
from hpcai.train import guard, step_functions
from hpcai.train.builders import class_weights, device, parts
from hpcai.train.checkpoints import resume, source_model
from hpcai.train.checkpoints.undo import FolderUndo
from hpcai.train.elastic import newcomers, recover, spares
from hpcai.train.epoch import RunResult, after_step, before_first_step, finish
from hpcai.train.history import Progress
from hpcai.train.options import own_name, rank_limits
from hpcai.train.options.options import Options
from hpcai.train.private import budget
from hpcai.train.replica import Replica, new_replica
from hpcai.train.reporting import outputs, provenance
from hpcai.train.reporting.reporter import Reporter
from hpcai.train.setup import auto_compress, data, kept_zeros, memory_check
from hpcai.train.training import Training


def fit(options: Options, comm: Communicator) -> dict[str, Any]:
    """Train with `run_to_end`, and return only the summary. Collective."""
    return run_to_end(options, comm).summary


def run_to_end(options: Options, comm: Communicator, sinks: Sequence[Sink] = (), in_script: bool = False) -> RunResult:
    """Train as the options say, on all ranks of `comm`. Collective. in_script: the caller is a program that continues afterwards.

    Rank 0 writes into `options.run_dir`: checkpoints/, metrics.jsonl, summary.json, and with `plot` loss.png. Sinks receive
    the run's events on rank 0.
    Raises: UsageError, DataError, FolderTaken, CheckpointError, NonFiniteError, SilentCorruption, RanksLost, Leave, OSError.
    """
    with signals.recording(options.signals), unfailing("stdout", "stderr"):
        if options.stall_timeout is not None:
            comm.set_timeout(options.stall_timeout)
        membership = recover.prepare(options, comm)
        options, dataset = _resolve_with_data(options, comm, membership.target_size)
        ranks = spares.training_ranks(options, dataset, membership, comm)
        if ranks is None:
            return continue_run(*spares.stand_by(options, dataset, membership), sinks)

        with contextlib.closing(membership), _new_run(options, ranks, sinks) as run:
            options = _resolve_with_checkpoint(options, dataset, ranks)
            replica = _new_replica(options, dataset, ranks)
            tokenizer = _read_tokenizer(options, ranks)  # a fresh run moves aside the files of --weights in its own folder

            undo = FolderUndo(options)
            ranks.on_root(undo.record)
            progress = budget.start(options, dataset, replica, run) if options.private else resume.start(options, replica, run)
            with undo.on_refusal(lambda: progress.step > 0):
                ranks.on_root(lambda: outputs.write_tokenizer(tokenizer.files, resume.folders(options)))
                training = _new_training(run, options, dataset, replica, progress, membership)
            training.in_script = in_script
            training.tokens = tokenizer.tokens

            with undo.on_refusal(lambda: training.has_begun), training.reporter.closing():
                _begin(training)
                return _train_surviving(training)


def continue_run(
    membership: Membership,
    comm: Communicator,
    invitation: newcomers.Invitation,
    dataset: Dataset,
    replica: Replica,
    sinks: Sequence[Sink] = (),
    is_replacement: bool = False,
) -> RunResult:
    """Continue like `run_to_end` on a rank that has joined a running run (newcomers.join). Collective.

    is_replacement: whether this rank was started after a failure; otherwise it was a spare rank.
    """
    options = invitation.options
    if options.stall_timeout is not None:
        comm.set_timeout(options.stall_timeout)
    joining = _new_run(options, comm, sinks).joining(invitation.token, invitation.progress.step)
    with contextlib.closing(membership), joining as run:
        training = _new_training(run, options, dataset, replica, invitation.progress, membership)
        training.summed_votes = invitation.summed_votes
        training.lost = invitation.lost
        training.failed_at = invitation.failed_at
        training.in_script = invitation.in_script
        training.is_replacement = is_replacement
        run.recoveries += invitation.recoveries
        recover.finish_recovery(training, [])
        run.note_recovery(training.lost, membership.target_size, time() - training.failed_at)
        with training.reporter.closing():
            return _train_surviving(training)


def _resolve_with_data(options: Options, comm: Communicator, ranks: int) -> tuple[Options, Dataset]:
    """Load the data, and settle the options that depend on them. Writes nothing. Collective. ranks: how many train."""
    options = device.resolve(options, comm)
    guard.require_equal_arithmetic(options, comm)
    options, dataset = data.load_checked(options, comm, ranks)
    if options.private:
        comm.on_root(lambda: budget.require(options, dataset))
    dataset = class_weights.resolve(options, dataset, comm)
    if options.elastic == "grow" and dataset.samples is not None:
        own_name.require_names({"--data": options.data})
    return options, dataset


def _resolve_with_checkpoint(options: Options, dataset: Dataset, comm: Communicator) -> Options:
    """Settle the options that depend on the resumed checkpoint or on --weights, once the folder is locked. Collective."""
    comm.on_root(lambda: outputs.require_writable(options))
    options = kept_zeros.resolve(options, comm)
    memory_check.require(options, dataset, comm)
    source_model.download(options.weights, comm)
    options = auto_compress.resolve(options, dataset, comm)
    comm.on_root(lambda: provenance.for_options(options))  # takes time at the first call, which should not be in a step
    return options


def _new_run(options: Options, comm: Communicator, sinks: Sequence[Sink]) -> Run:
    return Run(
        Path(options.run_dir or "runs"),
        comm,
        resume=options.resume,
        checkpoint_minutes=None,
        checkpoint_dir=options.checkpoint_dir,
        keep_checkpoints=options.keep_checkpoints,
        signals=options.signals,
        metrics_file=options.metrics_file,
        metrics_textfile=options.metrics_textfile,
        metrics_port=options.metrics_port,
        tensorboard=options.tensorboard,
        sinks=sinks,
        as_command=True,
    )


def _new_replica(options: Options, dataset: Dataset, comm: Communicator) -> Replica:
    replica = new_replica(options, dataset, comm, resume.cut(options, comm), bucket_bytes=resume.bucket_bytes(options, comm))
    if comm.rank == 0:
        rank_limits.warn(options, replica.mesh.dp.size)
    return replica


class _RunTokenizer(NamedTuple):
    """files: the contents of the tokenizer's files by name, on rank 0. tokens: for --sample-bytes."""

    files: dict[str, bytes]
    tokens: Tokens | None


def _read_tokenizer(options: Options, comm: Communicator) -> _RunTokenizer:
    files: dict[str, bytes] = {}
    comm.on_root(lambda: files.update(outputs.tokenizer_files(data.tokenizer(options), data.chat_template(options))))
    tokens = comm.on_all(lambda: data.tokens_of(options)) if options.sample_bytes else None
    return _RunTokenizer(files, tokens)


def _new_training(
    run: Run, options: Options, dataset: Dataset, replica: Replica, progress: Progress, membership: Membership
) -> Training:
    per_epoch = sharding.steps_per_epoch(dataset.train_samples, options.batch)
    total = parts.total_steps(options, dataset)
    reporter = Reporter(run, options, dataset, replica, progress, total, per_epoch)
    return Training(run, options, dataset, membership, replica, progress, reporter, parts.build_schedule(options, total), total)


def _begin(training: Training) -> None:
    """Check that checkpoints can be written, open the reports, and evaluate the model of --weights. Collective."""
    run = training.run
    steps_are_left = run.step < training.total
    if run.comm.on_root(lambda: resume.is_outdated(training.options, training.saver.store, run.step)):
        run.saved_step = -1
    if steps_are_left:
        run.prepare_checkpoints(training.checkpoints_to_fit())
    run.comm.on_root(training.reporter.open)
    if training.options.private:
        run.comm.on_root(lambda: budget.announce(training))
    if steps_are_left:
        run.leave_branch()
    before_first_step(training)


def _train_surviving(training: Training) -> RunResult:
    """Continue the run to its end. With --elastic it continues after ranks fail, if it can."""
    with _naming_last_checkpoint(training), training.run.voting():
        if training.options.elastic == "never":
            return _train_and_finish(training)
        timeouts.survive_timeouts()
        return recovery.survive(training.membership, partial(_train_and_finish, training), partial(_recover, training))


def _recover(training: Training) -> None:
    """Continue on the surviving ranks. If that is impossible, all of them raise the same error, and a script may continue."""
    try:
        recover.recover(training)
    except (RanksLost, NonFiniteError):
        with contextlib.suppress(RankFailed):
            _release_replacements(training, job.init())
        raise


def _train_and_finish(training: Training) -> RunResult:
    """Train, and write the results. Then the replacement ranks leave the original ranks, which continue with their program. That
    happens after success and after an error that all ranks have. Raises: HpcaiError.
    """
    try:
        _train(training)
        ended = finish(training)
    except (RankFailed, RankMismatch, StallError):
        raise
    except HpcaiError as error:
        try:
            _release_replacements(training, training.comm)
        except RankMismatch:  # not all ranks have this error
            raise error from None
        raise
    comm = _release_replacements(training, training.comm)
    if training.in_script and training.is_replacement and comm is not None:
        raise RanksLost(
            "the training is done, but all ranks that ran the script have failed, so the code after fit was not run; "
            'start the script again with resume="auto"'
        )
    return ended if comm is None else ended._replace(comm=comm)


def _release_replacements(training: Training, comm: Communicator) -> Communicator | None:
    """Return a communicator of the ranks that continue with their program; None on a rank that does not."""
    return comm if training.options.elastic != "grow" else job.release_newcomers(comm, training.is_replacement)


def _train(training: Training) -> None:
    """Make all remaining steps, with the work between them."""
    budget.settle(training)
    try:
        after_step(training)
        for _ in training.run.remaining_steps(training.total):
            _step(training)
            training.membership.given_up.clear()
            after_step(training)
    except MemoryError as error:
        raise memory_check.out_of_memory(training.options, training.progress.step, error) from None
    except Leave:
        with contextlib.suppress(OSError, RankFailed):  # the reserved steps then count as made
            budget.settle(training)
        raise
    budget.settle(training)


def _step(training: Training) -> None:
    """Make one step, or a strategy's steps up to a sync point."""
    step_functions.choose(training)(training)


@contextlib.contextmanager
def _naming_last_checkpoint(training: Training) -> Iterator[None]:
    """Add the last good checkpoint and advice to a NonFiniteError or SilentCorruption, which all ranks raise alike."""
    try:
        yield
    except (NonFiniteError, SilentCorruption) as error:
        with contextlib.suppress(RankFailed):
            training.saver.finish()
        store = training.saver.store
        last = store.names()
        checkpoint = f"the last good checkpoint is {store.path(last[-1])}" if last else "no checkpoint was written yet"
        if isinstance(error, SilentCorruption):
            error.args = (
                f"{error}; {checkpoint}. Start again with --resume auto; in Slurm add --exclude={','.join(error.hosts)}",
            )
            raise
        uses_fp16 = "fp16" in (training.options.compress, *(choice for _, choice in training.options.compress_layers))
        advice = "--compress bf16, since fp16 ends at 65504, or " if uses_fp16 else ""
        raise NonFiniteError(f"{error}; {checkpoint}. Try {advice}a smaller --lr or --clip-norm 1") from None
