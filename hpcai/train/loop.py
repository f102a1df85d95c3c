"""The loop around the step: data, epochs, evaluation, checkpoints, reports."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from time import perf_counter, time
from typing import Any

from hpcai.comm import job
from hpcai.comm.communicator import Communicator
from hpcai.comm.rank_failure import Membership, training_ranks
from hpcai.comm.watchdog import timeouts
from hpcai.core.output import unfailing
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.errors import (
    DataError,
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
from hpcai.train import early_stopping, guard, signals
from hpcai.train.builders import class_weights, device, parts
from hpcai.train.checkpoints import resume, source_model
from hpcai.train.checkpoints.lock import Locks
from hpcai.train.checkpoints.saving import Saver, on_root_in_thread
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
from hpcai.train.run import RunTrainer, TrainingRun, batch_of
from hpcai.train.setup import auto_compress, data, kept_zeros, memory_check
from hpcai.train.step import train_step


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
        return _prepare(options, comm, sinks, in_script)


def _prepare(options: Options, comm: Communicator, sinks: Sequence[Sink], in_script: bool) -> RunResult:
    """Prepare the run, and train."""
    if options.stall_timeout is not None:
        comm.set_timeout(options.stall_timeout)
    recover.check(options, comm)
    timeouts.survive_timeouts(False)  # undo the setting of an earlier run in this process
    membership = Membership(
        comm.transport, training_ranks(comm.size, options.spare_ranks), options.spare_ranks, options.spare_ranks
    )
    if options.elastic == "shrink":
        membership.prepare()
    options = device.resolve(options, comm)  # raises, before any file is written
    guard.require_equal_arithmetic(options, comm)
    options, dataset = data.load_checked(options, comm, membership.target_size)
    if options.private:
        comm.on_root(lambda: budget.require(options, dataset))
    dataset = class_weights.resolve(options, dataset, comm)
    if options.elastic == "grow" and dataset.samples is not None:
        own_name.require_names({"--data": options.data})
    if options.spare_ranks:
        spares.warm_up(options, dataset)
    training = comm.split(0 if comm.rank < membership.target_size else None) if options.spare_ranks else comm
    if training is None:
        return continue_run(*spares.stand_by(options, dataset, membership), sinks)
    if options.spare_ranks:
        job.adopt(training)
    locks = Locks(resume.folders(options))
    with contextlib.closing(membership), contextlib.closing(locks):
        return _begin(options, dataset, training, membership, locks, sinks, in_script)


def _begin(
    options: Options,
    dataset: Dataset,
    comm: Communicator,
    membership: Membership,
    locks: Locks,
    sinks: Sequence[Sink],
    in_script: bool,
) -> RunResult:
    folder = Path(options.run_dir or "runs")
    _lock_folders(locks, comm)
    comm.on_root(lambda: outputs.require_writable(options))
    store = resume.prepare(options, comm)
    options = kept_zeros.resolve(options, comm)
    memory_check.require(options, dataset, comm)
    source_model.download(options.weights, comm)
    options = auto_compress.resolve(options, dataset, comm)
    comm.on_root(lambda: provenance.for_options(options))  # takes time at the first call, which should not be in a step
    replica = new_replica(options, dataset, comm, resume.cut(options, comm), bucket_bytes=resume.bucket_bytes(options, comm))
    if comm.rank == 0:
        rank_limits.warn(options, replica.mesh.dp.size)
    tokenizer = dict[str, bytes]()  # on rank 0; read now, since a fresh run moves aside the files of --weights in its own folder
    comm.on_root(lambda: tokenizer.update(outputs.tokenizer_files(data.tokenizer(options), data.chat_template(options))))
    tokens = comm.on_all(lambda: data.tokens_of(options)) if options.sample_bytes else None
    undo = FolderUndo(options)
    comm.on_root(undo.record)
    if options.private:
        progress = budget.start(options, dataset, replica, comm, folder)
    else:
        progress = resume.start(options, replica, comm, folder)
    with undo.on_refusal(lambda: progress.step > 0):
        comm.on_root(lambda: outputs.write_tokenizer(tokenizer, resume.folders(options)))
        saver = Saver(replica, comm, store, options.keep_checkpoints)
        run = _new_run(options, dataset, progress, saver, membership, locks, sinks)
    run.in_script = in_script
    run.tokens = tokens
    with undo.on_refusal(lambda: run.has_begun):
        return _open_and_run(run)


def _open_and_run(run: TrainingRun) -> RunResult:
    """Open the run's reports, and train."""
    options, comm = run.options, run.comm
    store, step = run.saver.store, run.progress.step
    if comm.on_root(lambda: resume.is_outdated(options, store, step)):
        run.saved_step = -1
    if step < run.total:
        resume.require_savable(options, run.replica, run.progress, run.saver, run.checkpoints_left())
    with run.reporter.closing():
        comm.on_root(run.reporter.open)
        if options.private:
            comm.on_root(lambda: budget.announce(run))
        if step < run.total:
            on_root_in_thread(comm, lambda: resume.leave_branch(store, step))
        before_first_step(run)
        return _run_with_recovery(run)


def _lock_folders(locks: Locks, comm: Communicator) -> None:
    """Let rank 0 lock the run's folders. Collective. Raises: FolderTaken, UsageError, OSError, on all ranks."""

    def taken() -> Exception | None:
        """Return the error of locking, or None."""
        try:
            locks.take()
        except (HpcaiError, OSError) as error:
            return error
        return None

    error, locks.token = on_root_in_thread(comm, lambda: (taken(), locks.token), "the run's folders are still not locked")
    if error is not None:
        raise error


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
    if invitation.options.stall_timeout is not None:
        comm.set_timeout(invitation.options.stall_timeout)
    saver = Saver(replica, comm, resume.open_store(invitation.options), invitation.options.keep_checkpoints)
    locks = Locks(resume.folders(invitation.options), invitation.token)
    run = _new_run(invitation.options, dataset, invitation.progress, saver, membership, locks, sinks)
    run.summed_votes, run.lost, run.failed_at, run.is_replacement = (
        invitation.summed_votes,
        invitation.lost,
        invitation.failed_at,
        is_replacement,
    )
    run.in_script = invitation.in_script
    run.reporter.recoveries += invitation.recoveries
    recover.finish_recovery(run, [])
    run.reporter.note_recovery(run.lost, membership.target_size, time() - run.failed_at)
    with contextlib.closing(membership), contextlib.closing(locks):
        return _run_with_recovery(run)


def _new_run(
    options: Options,
    dataset: Dataset,
    progress: Progress,
    saver: Saver,
    membership: Membership,
    locks: Locks,
    sinks: Sequence[Sink],
) -> TrainingRun:
    replica, comm = saver.replica, saver.comm
    per_epoch = sharding.steps_per_epoch(dataset.train_samples, options.batch)
    total = parts.total_steps(options, dataset)
    reporter = Reporter(options, comm, dataset, replica, progress, total, per_epoch, locks, sinks)
    return TrainingRun(
        options,
        dataset,
        membership,
        comm,
        replica,
        progress,
        reporter,
        parts.build_schedule(options, total),
        total,
        saver,
        progress.step,
    )


def _run_with_recovery(run: TrainingRun) -> RunResult:
    """Continue the run to its end. With --elastic it continues after ranks fail, if it can."""
    if run.options.elastic != "never":
        timeouts.survive_timeouts()
    watched = signals.voting(run.replica.votes, run.options.signals, run.comm.rank == 0)
    with run.reporter.closing(), _naming_last_checkpoint(run), watched:
        while True:
            try:
                return _train_and_finish(run)
            except RankFailed as error:
                if run.options.elastic == "never":
                    raise
                run.membership.given_up.append(error)
                _recover(run)


def _recover(run: TrainingRun) -> None:
    """Continue on the surviving ranks. If that is impossible, all of them raise the same error, and a script may continue."""
    try:
        recover.recover(run)
    except (RanksLost, NonFiniteError):
        with contextlib.suppress(RankFailed):
            _release_replacements(run, job.init())
        raise


def _train_and_finish(run: TrainingRun) -> RunResult:
    """Train, and write the results. Then the replacement ranks leave the original ranks, which continue with their program. That
    happens after success and after an error that all ranks have. Raises: HpcaiError.
    """
    try:
        _train(run)
        ended = finish(run)
    except (RankFailed, RankMismatch, StallError):
        raise
    except HpcaiError as error:
        try:
            _release_replacements(run, run.comm)
        except RankMismatch:  # not all ranks have this error
            raise error from None
        raise
    comm = _release_replacements(run, run.comm)
    if run.in_script and run.is_replacement and comm is not None:
        raise RanksLost(
            "the training is done, but all ranks that ran the script have failed, so the code after fit was not run; "
            'start the script again with resume="auto"'
        )
    return ended if comm is None else ended._replace(comm=comm)


def _release_replacements(run: TrainingRun, comm: Communicator) -> Communicator | None:
    """Return a communicator of the ranks that continue with their program; None on a rank that does not."""
    return comm if run.options.elastic != "grow" else job.release_newcomers(comm, run.is_replacement)


def _train(run: TrainingRun) -> None:
    """Make all remaining steps, with the work between them."""
    budget.settle(run)
    try:
        after_step(run)
        while run.progress.step < run.total and not early_stopping.patience_exhausted(run.progress, run.options):
            _step(run)
            run.membership.given_up.clear()
            after_step(run)
    except MemoryError as error:
        raise memory_check.out_of_memory(run.options, run.progress.step, error) from None
    except Leave:
        with contextlib.suppress(OSError, RankFailed):  # the reserved steps then count as made
            budget.settle(run)
        raise
    budget.settle(run)


def _step(run: TrainingRun) -> None:
    """Make one step on this rank's samples of the next global batch, or let the strategy make its steps up to a sync point."""
    options, replica, step = run.options, run.replica, run.progress.step
    if options.private:
        budget.make_step(run)
        return
    if run.queued is not None:
        _queue_step(run)
        return
    if replica.strategy.run(replica.state, RunTrainer(run, replica)):
        return
    before = perf_counter()
    x, target, samples = batch_of(run.placed, options, replica, step, run.sample_buffer)
    run.taken_s = perf_counter() - before
    if options.elastic != "never":
        replica.undo.save(step, replica.persistent())
    with run.reporter.waiting.timing_step():
        report = train_step(replica, x, target, samples, step, run.schedule(step), guard.guarded(run))
    run.completed(report)


def _queue_step(run: TrainingRun) -> None:
    """Queue a step on the GPU, and report the step before."""
    step = run.progress.step
    queued = run.queued
    batches = run.batches
    assert queued is not None
    assert batches is not None

    def prefetch() -> None:
        # Loaders and users' objects may call a communicator, which the other thread is using now.
        if run.dataset.samples is None and not run.is_due(step + 1):
            batches.prefetch(step + 1)

    try:
        run.summed_votes = queued.queue(batches.get(step), run.schedule(step), prefetch)
    except (DataError, MemoryError):
        queued.settle_alone()
        raise


@contextlib.contextmanager
def _naming_last_checkpoint(run: TrainingRun) -> Iterator[None]:
    """Add the last good checkpoint and advice to a NonFiniteError or SilentCorruption, which all ranks raise alike."""
    try:
        yield
    except (NonFiniteError, SilentCorruption) as error:
        with contextlib.suppress(RankFailed):
            run.saver.finish()
        store = run.saver.store
        last = store.names()
        checkpoint = f"the last good checkpoint is {store.path(last[-1])}" if last else "no checkpoint was written yet"
        if isinstance(error, SilentCorruption):
            error.args = (
                f"{error}; {checkpoint}. Start again with --resume auto; in Slurm add --exclude={','.join(error.hosts)}",
            )
            raise
        uses_fp16 = "fp16" in (run.options.compress, *(choice for _, choice in run.options.compress_layers))
        advice = "--compress bf16, since fp16 ends at 65504, or " if uses_fp16 else ""
        raise NonFiniteError(f"{error}; {checkpoint}. Try {advice}a smaller --lr or --clip-norm 1") from None
