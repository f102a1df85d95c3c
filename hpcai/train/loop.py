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
from hpcai.errors import HpcaiError, NonFiniteError, RankFailed, RankMismatch, RanksLost, StallError
from hpcai.monitor import Sink
from hpcai.train import early_stopping, signals
from hpcai.train.builders import class_weights, device, parts
from hpcai.train.checkpoints import resume
from hpcai.train.checkpoints.lock import Locks
from hpcai.train.checkpoints.saving import Saver, on_root_in_thread
from hpcai.train.elastic import newcomers, recover, spares
from hpcai.train.epoch import RunResult, between, finish
from hpcai.train.history import Progress
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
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
    Raises: UsageError, DataError, FolderTaken, CheckpointError, NonFiniteError, RanksLost, Leave, OSError.
    """
    with signals.recording(options.signals), unfailing("stdout", "stderr"):
        return _prepare(options, comm, sinks, in_script)


def _prepare(options: Options, comm: Communicator, sinks: Sequence[Sink], in_script: bool) -> RunResult:
    """Prepare the run, and train."""
    if options.stall_timeout is not None:
        comm.set_timeout(options.stall_timeout)
    recover.check(options, comm)
    timeouts.survive_timeouts(False)  # undo the setting of an earlier run in this process
    reserve = Membership(comm.transport, training_ranks(comm.size, options.spare_ranks), options.spare_ranks, options.spare_ranks)
    if options.elastic == "shrink":
        reserve.prepare()
    device.library(options, comm)  # raises, before any file is written
    dataset = data.broadcast_dataset(comm, lambda: data.prepare(options, reserve.target_size), lambda: data.load_local(options))
    dataset = class_weights.resolve(options, dataset, comm)
    if options.elastic == "grow" and dataset.samples is not None:
        own_name.require_names({"--data": options.data})
    if options.spare_ranks:
        spares.warm_up(options, dataset)
    training = comm.split(0 if comm.rank < reserve.target_size else None) if options.spare_ranks else comm
    if training is None:
        return continue_run(*spares.stand_by(options, dataset, reserve), sinks)
    if options.spare_ranks:
        job.adopt(training)
    locks = Locks(resume.folders(options))
    with contextlib.closing(reserve), contextlib.closing(locks):
        return _begin(options, dataset, training, reserve, locks, sinks, in_script)


def _begin(
    options: Options,
    dataset: Dataset,
    comm: Communicator,
    reserve: Membership,
    locks: Locks,
    sinks: Sequence[Sink],
    in_script: bool,
) -> RunResult:
    folder = Path(options.run_dir or "runs")
    _lock_folders(locks, comm)
    comm.on_root(lambda: outputs.require_writable(options))
    place = resume.prepare(options, comm)
    options = kept_zeros.resolve(options, comm)
    memory_check.require(options, dataset, comm)
    options = auto_compress.resolve(options, dataset, comm)
    comm.on_root(lambda: provenance.for_options(options))  # takes time at the first call, which should not be in a step
    replica = new_replica(options, dataset, comm, resume.cut(options, comm))
    progress = resume.start(options, replica, comm, folder)
    comm.on_root(lambda: outputs.copy_tokenizer(data.tokenizer(options), resume.folders(options)))

    run = _new_run(options, dataset, progress, Saver(replica, comm, place, options.keep_checkpoints), reserve, locks, sinks)
    run.in_script = in_script
    if comm.on_root(lambda: resume.is_outdated(options, place, progress.step)):
        run.written = -1
    with run.reporter.ending():
        comm.on_root(run.reporter.open)
        if progress.step < run.total:
            on_root_in_thread(comm, lambda: resume.leave_branch(place, progress.step))
        return _run_with_recovery(run)


def _lock_folders(locks: Locks, comm: Communicator) -> None:
    """Let rank 0 lock the run's folders. Collective. Raises: FolderTaken, UsageError, OSError, on all ranks."""

    def taken() -> Exception | None:
        try:
            locks.take()
        except (HpcaiError, OSError) as error:
            return error
        return None

    error, locks.token = on_root_in_thread(comm, lambda: (taken(), locks.token), "the run's folders are still not locked")
    if error is not None:
        raise error


def continue_run(
    reserve: Membership,
    comm: Communicator,
    told: newcomers.Invitation,
    dataset: Dataset,
    replica: Replica,
    sinks: Sequence[Sink] = (),
    came_later: bool = False,
) -> RunResult:
    """Continue like `run_to_end` on a rank that has joined a run under way (newcomers.join). Collective.

    came_later: whether this rank was started as a replacement; else it was a spare rank.
    """
    if told.options.stall_timeout is not None:
        comm.set_timeout(told.options.stall_timeout)
    saver = Saver(replica, comm, resume.open_store(told.options), told.options.keep_checkpoints)
    locks = Locks(resume.folders(told.options), told.token)
    run = _new_run(told.options, dataset, told.progress, saver, reserve, locks, sinks)
    run.summed_votes, run.lost, run.failed_at, run.is_replacement = told.summed_votes, told.lost, told.failed_at, came_later
    run.in_script = told.in_script
    run.reporter.recoveries += told.recoveries
    recover.finish_recovery(run, [])
    run.reporter.note_recovery(run.lost, reserve.target_size, time() - run.failed_at)
    with contextlib.closing(reserve), contextlib.closing(locks):
        return _run_with_recovery(run)


def _new_run(
    options: Options,
    dataset: Dataset,
    progress: Progress,
    saver: Saver,
    reserve: Membership,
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
        reserve,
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
    with run.reporter.ending(), _naming_last_checkpoint(run), watched:
        while True:
            try:
                return _train_and_finish(run)
            except RankFailed as error:
                if run.options.elastic == "never":
                    raise
                run.membership.given_up.append(error)
                _recover(run)


def _recover(run: TrainingRun) -> None:
    """Continue on the ranks that are left. If that is impossible, all of them raise the same error, and a script may continue."""
    try:
        recover.recover(run)
    except (RanksLost, NonFiniteError):
        with contextlib.suppress(RankFailed):
            _release_replacements(run, job.init())
        raise


def _train_and_finish(run: TrainingRun) -> RunResult:
    """Train, and write the results. Here ranks that were started later part from the others, which continue with their program.
    They part after success and after an error that all ranks have. Raises: HpcaiError.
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
    try:
        between(run)
        while run.progress.step < run.total and not early_stopping.patience_exhausted(run.progress, run.options):
            _step(run)
            run.membership.given_up.clear()
            between(run)
    except MemoryError as error:
        raise memory_check.out_of_memory(run.options, run.progress.step, error) from None


def _step(run: TrainingRun) -> None:
    """Make one step on this rank's samples of the next global batch, or several steps if ranks do not wait for each other."""
    options, replica, at = run.options, run.replica, run.progress.step
    if replica.strategy.run(replica.state, RunTrainer(run, replica)):
        return
    before = perf_counter()
    x, target, samples = batch_of(run.placed, options, replica, at, run.rows)
    run.taken_s = perf_counter() - before
    if options.elastic != "never":
        replica.undo.save(at, replica.persistent())
    with run.reporter.waiting.counted():
        outcome = train_step(replica, x, target, samples, at, run.schedule(at))
    run.completed(outcome)


@contextlib.contextmanager
def _naming_last_checkpoint(run: TrainingRun) -> Iterator[None]:
    """Add the last good checkpoint and advice to a NonFiniteError, which all ranks raise alike."""
    try:
        yield
    except NonFiniteError as error:
        with contextlib.suppress(RankFailed):
            run.saver.finish()
        place = run.saver.place
        last = place.names()
        good = f"the last good checkpoint is {place.path(last[-1])}" if last else "no checkpoint was written yet"
        short = "fp16" in (run.options.compress, *(choice for _, choice in run.options.compress_layers))
        range_ = "--compress bf16, since fp16 ends at 65504, or " if short else ""
        raise NonFiniteError(f"{error}; {good}. Try {range_}a smaller --lr or --clip-norm 1") from None
