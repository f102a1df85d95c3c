"""A whole run of training, from its options to its results."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from functools import partial
from time import time
from typing import Any

from hpcai.comm import Communicator, Membership, timeouts
from hpcai.comm import job as processes
from hpcai.core.output import ignoring_write_errors
from hpcai.data import sharding
from hpcai.data.dataset import Dataset
from hpcai.data.text import Tokens
from hpcai.errors import (
    HpcaiError,
    NonFiniteError,
    Preempted,
    RankFailed,
    RankMismatch,
    RanksLost,
    SilentCorruption,
    StallError,
)
from hpcai.monitor import Sink
from hpcai.run import recovery, signals
from hpcai.run.job import Job
from hpcai.run.settings import RunSettings
from hpcai.train import guard, step_functions
from hpcai.train.builders import parts
from hpcai.train.checkpoints import resume
from hpcai.train.checkpoints.undo import FolderUndo
from hpcai.train.elastic import newcomers, recover, spares
from hpcai.train.epoch import RunResult, after_step, before_first_step, finish
from hpcai.train.groups import Failures
from hpcai.train.history import Progress
from hpcai.train.options import own_name
from hpcai.train.options.options import Options
from hpcai.train.plan import TrainingPlan
from hpcai.train.planning import files, from_options, resolve
from hpcai.train.private import budget
from hpcai.train.replica import Replica, new_replica
from hpcai.train.reporting import outputs
from hpcai.train.reporting.reporter import Reporter
from hpcai.train.setup import data, memory_check
from hpcai.train.training import Training


def fit(options: Options, comm: Communicator) -> dict[str, Any]:
    """Train with `run_to_end`, and return only the summary. Collective."""
    return run_to_end(options, comm).summary


def run_to_end(
    options: Options, comm: Communicator, sinks: Sequence[Sink] = (), in_script: bool = False
) -> RunResult:
    """Train as the options say, on all ranks of `comm`. Collective.

    Rank 0 writes into `options.run_dir`: checkpoints/, metrics.jsonl, summary.json, and with `plot`
    loss.png.

    Args:
        sinks: receive the run's events on rank 0.
        in_script: whether the caller is a program that continues afterwards.
    Raises: UsageError, DataError, FolderTaken, CheckpointError, NonFiniteError, SilentCorruption,
        RanksLost, Preempted, OSError.
    """
    with signals.recording(options.signals), ignoring_write_errors("stdout", "stderr"):
        options = files.complete_on_root(options, comm)
        membership = _prepare_ranks(options, comm)
        draft, dataset = resolve.draft(options, comm, membership.target_size)
        if draft.failures.elastic == "grow":
            comm.on_root(lambda: newcomers.require_data(options.data, dataset))

        ranks = spares.training_ranks(draft, dataset, membership, comm)
        if ranks is None:  # a spare rank waits until another one fails
            return continue_run(*spares.stand_by(options.signals, dataset, membership), sinks)

        # Opening the job locks its folder.
        with contextlib.closing(membership), _new_job(draft, ranks, sinks).opened() as job:
            plan = resolve.finalize(draft, dataset, ranks)
            replica = _new_replica(plan, dataset, ranks)
            tokenizer_files, tokens = _read_tokenizer(plan, ranks)

            undo = FolderUndo(plan.origins.folder, plan.outputs)
            ranks.on_root(undo.record)
            # a fresh run moves an earlier run's files aside
            progress = _resume_or_start(job, plan, dataset, replica)
            with undo.on_refusal(lambda: progress.step > 0):
                ranks.on_root(
                    lambda: outputs.write_tokenizer(
                        tokenizer_files, plan.origins.folder.local_folders()
                    )
                )
                training = _new_training(job, plan, dataset, replica, progress, membership)
            training.in_script = in_script
            training.tokens = tokens

            with undo.on_refusal(lambda: training.has_begun), training.reporter.closing():
                _begin(training)
                # steps, evaluations, checkpoints, recoveries, and the summary
                return _train_with_recovery(training)


def continue_run(
    membership: Membership,
    comm: Communicator,
    invitation: newcomers.Invitation,
    dataset: Dataset,
    replica: Replica,
    sinks: Sequence[Sink] = (),
    is_replacement: bool = False,
) -> RunResult:
    """Continue like `run_to_end` on a rank that has joined a running run (newcomers.join).

    Collective.

    is_replacement: whether this rank was started after a failure; otherwise it was a spare rank.
    """
    plan = invitation.plan
    _set_timeout(plan.failures, comm)
    joining = _new_job(plan, comm, sinks).joining(invitation.token, invitation.progress.step)
    with contextlib.closing(membership), joining as job:
        training = _new_training(job, plan, dataset, replica, invitation.progress, membership)
        training.summed_votes = invitation.summed_votes
        training.lost = invitation.lost
        training.failed_at = invitation.failed_at
        training.in_script = invitation.in_script
        training.is_replacement = is_replacement
        job.recoveries += invitation.recoveries
        recover.finish_recovery(training, [])
        job.note_recovery(training.lost, membership.target_size, time() - training.failed_at)
        with training.reporter.closing():
            return _train_with_recovery(training)


def _prepare_ranks(options: Options, comm: Communicator) -> Membership:
    """Return the ranks that train and those that wait, prepared for stalls and failures.

    Collective.
    Raises: UsageError.
    """
    failures = from_options.failures(options)
    _set_timeout(failures, comm)
    if failures.elastic == "grow":
        own_name.require_names({"--model": options.model or "", "--optimizer": options.optimizer})
    return recover.prepare(failures, comm)


def _set_timeout(failures: Failures, comm: Communicator) -> None:
    if failures.stall_timeout_s is not None:
        comm.set_timeout(failures.stall_timeout_s)


def _new_job(plan: TrainingPlan, comm: Communicator, sinks: Sequence[Sink]) -> Job:
    """Return the job of the plan's folder, checkpoints and monitoring, not yet opened."""
    settings = RunSettings(
        **plan.origins.folder._asdict(),
        keep_checkpoints=plan.checkpointing.keep,
        signals=plan.checkpointing.signals,
        monitoring=plan.outputs.monitoring._replace(sinks=sinks, quiet=False),
        as_command=True,
    )
    return Job(comm, settings)


def _new_replica(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> Replica:
    """Return this rank's replica, with the resumed checkpoint's cut and buckets. Collective."""
    cut = resume.cut(plan.origins, plan.parallelism, comm)
    replica = new_replica(
        plan, dataset, comm, cut, bucket_bytes=resume.bucket_bytes(plan.origins, comm)
    )
    if comm.rank == 0:
        plan.record.warn_of_rank_limits(replica.mesh.dp.size)
    return replica


def _resume_or_start(job: Job, plan: TrainingPlan, dataset: Dataset, replica: Replica) -> Progress:
    """Load the resumed checkpoint or --weights, if any, and return the progress. Collective."""
    if plan.privacy is None:
        return resume.start(plan.origins, plan.record, replica, job)
    sampling_rate = min(1.0, plan.batching.size / dataset.train_samples)
    return budget.start(
        plan.privacy, sampling_rate, plan.total_steps, plan.origins, plan.record, replica, job
    )


def _read_tokenizer(
    plan: TrainingPlan, comm: Communicator
) -> tuple[dict[str, bytes], Tokens | None]:
    """Read the tokenizer before a fresh run moves aside the files of --weights in its own folder.

    Collective.

    Returns: its files by name, only on rank 0; and the tokenizer, if --sample-bytes needs it.
    """
    contents: dict[str, bytes] = {}  # filled in place, since on_root would broadcast a result

    def read() -> None:
        tokenizer = data.tokenizer(plan.data, plan.origins)
        chat_template = data.chat_template(plan.data, plan.origins)
        contents.update(outputs.tokenizer_files(tokenizer, chat_template))

    comm.on_root(read)
    tokens = (
        comm.on_all(lambda: data.load_tokens(plan.data, plan.origins)) if plan.text_sample else None
    )
    return contents, tokens


def _new_training(
    job: Job,
    plan: TrainingPlan,
    dataset: Dataset,
    replica: Replica,
    progress: Progress,
    membership: Membership,
) -> Training:
    """Return this rank's Training, with its reporter and its schedule of the learning rate."""
    total_steps = plan.total_steps
    steps_per_epoch = sharding.steps_per_epoch(dataset.train_samples, plan.batching.size)
    reporter = Reporter(
        job,
        plan.reports,
        plan.outputs,
        plan.record,
        dataset,
        replica,
        progress,
        total_steps,
        steps_per_epoch,
    )
    return Training(
        job,
        plan,
        dataset,
        membership,
        replica,
        progress,
        reporter,
        parts.build_schedule(plan.lr, total_steps),
        total_steps,
    )


def _begin(training: Training) -> None:
    """Check that checkpoints can be written, open the reports, and evaluate the model of --weights.

    Collective.
    """
    job = training.job
    origins = training.origins
    steps_are_left = job.step < training.total_steps
    if job.comm.on_root(lambda: resume.is_outdated(origins, training.saver.store, job.step)):
        job.saved_step = -1  # so that this step is saved again
    if steps_are_left:
        job.prepare_checkpoints(training.checkpoints_to_fit())
    job.comm.on_root(
        lambda: training.reporter.open(resume.changed(origins, training.plan.record, job.step))
    )
    if training.privacy is not None:
        job.comm.on_root(lambda: budget.announce(training))
    if steps_are_left:
        job.leave_branch()
    before_first_step(training)


def _train_with_recovery(training: Training) -> RunResult:
    """Continue the run to its end. With --elastic it continues after ranks fail, if it can."""
    with _explain_errors(training), training.job.voting():
        if not training.failures.is_elastic:
            return _train_and_finish(training)
        timeouts.survive_timeouts()
        return recovery.survive(
            training.membership, partial(_train_and_finish, training), partial(_recover, training)
        )


def _recover(training: Training) -> None:
    """Continue on the surviving ranks.

    If that is impossible, all of them raise the same error, and a script may continue.
    """
    try:
        recover.recover(training)
    except (RanksLost, NonFiniteError):
        with contextlib.suppress(RankFailed):
            _release_replacements(training, processes.init())
        raise


def _train_and_finish(training: Training) -> RunResult:
    """Train, and write the results.

    After success, or after an error that all ranks have, the replacement ranks are released, and
    the original ranks continue with their program.

    Raises: HpcaiError.
    """
    try:
        _train(training)
        result = finish(training)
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
            "the training is done, but all ranks that ran the script have failed, so the code "
            'after fit was not run; start the script again with resume="auto"'
        )
    return result if comm is None else result._replace(comm=comm)


def _release_replacements(training: Training, comm: Communicator) -> Communicator | None:
    """Return the communicator of the ranks that continue with their program; None on the others."""
    if training.failures.elastic != "grow":
        return comm
    return processes.release_newcomers(comm, training.is_replacement)


def _train(training: Training) -> None:
    """Make all remaining steps, with the work between them."""
    budget.settle(training)
    try:
        training.bind_source()
        after_step(training)
        while training.job.step < training.total_steps and not training.job.is_concluded:
            _step(training)
            # The errors of abandoned attempts were kept only to keep their arrays alive.
            training.membership.given_up.clear()
            after_step(training)
    except MemoryError as error:
        raise memory_check.out_of_memory(training.model, training.progress.step, error) from None
    except Preempted:
        with contextlib.suppress(OSError, RankFailed):  # the reserved steps then count as made
            budget.settle(training)
        raise
    budget.settle(training)


def _step(training: Training) -> None:
    """Make one step, or a strategy's steps up to a sync point."""
    if training.privacy is not None:
        budget.make_step(training)
    elif training.guard is not None:
        step_functions.plain_step(training, partial(guard.decide, training))
    elif training.queued is not None:
        step_functions.queued_step(training)
    else:
        step_functions.plain_step(training)


@contextlib.contextmanager
def _explain_errors(training: Training) -> Iterator[None]:
    """Add the last good checkpoint and advice to a NonFiniteError or SilentCorruption."""
    try:
        yield
    except (NonFiniteError, SilentCorruption) as error:
        with contextlib.suppress(RankFailed):
            training.saver.finish()
        store = training.saver.store
        names = store.names()
        if names:
            checkpoint = f"the last good checkpoint is {store.path(names[-1])}"
        else:
            checkpoint = "no checkpoint was written yet"
        if isinstance(error, SilentCorruption):
            error.args = (
                f"{error}; {checkpoint}. Start again with --resume auto; in Slurm add "
                f"--exclude={','.join(error.hosts)}",
            )
            raise
        raise NonFiniteError(
            f"{error}; {checkpoint}. Try a smaller --lr or --clip-norm 1"
        ) from None
