"""The start of a run: its job, its checkpoint or fresh folder, and what is undone on errors."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

from hpcai.comm import Communicator, WorkGroup, computing, timeouts
from hpcai.common import environment, job_record
from hpcai.common.batch_job import batch_job
from hpcai.common.output import ignoring_write_errors
from hpcai.errors import (
    NonFiniteError,
    RankFailed,
    SilentCorruption,
)
from hpcai.monitor import Sink
from hpcai.ops import blas
from hpcai.run.folder import RunFolder
from hpcai.run.job import Job
from hpcai.run.queue import signals
from hpcai.run.queue.folder_start import FolderStart, folder_start
from hpcai.run.settings import DEFAULT_MINUTES, RunSettings
from hpcai.train import preemptible_work
from hpcai.train.checkpoints import changed_inputs, resume
from hpcai.train.checkpoints.undo import FolderUndo
from hpcai.train.epoch import before_first_step
from hpcai.train.history import Progress
from hpcai.train.optional import callbacks
from hpcai.train.options import rank_limits
from hpcai.train.options.options import Options
from hpcai.train.planning import files
from hpcai.train.replica import Replica
from hpcai.train.reporting import outputs
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data, memory_check
from hpcai.train.training import Training


@contextlib.contextmanager
def checked_settings(
    options: Options, comm: Communicator, in_script: bool
) -> Iterator[TrainingSettings]:
    """Yield the settings, with their signals, timeout and threads in force. Collective."""
    with (
        signals.recording(signals.with_sites(options.signals)),
        ignoring_write_errors("stdout", "stderr"),
    ):
        settings = _decided(options, comm, in_script)
        if settings.checkpoint_minutes is None and settings.checkpoint_steps:
            in_batch_job = comm.broadcast_object(bool(batch_job().scheduler))
            minutes = DEFAULT_MINUTES if in_batch_job else None
            settings = settings.replace(checkpoint_minutes=minutes)
        if settings.stall_timeout is not None:
            comm.set_timeout(settings.stall_timeout)
        timeouts.survive_timeouts(False)  # undo the setting of an earlier run in this process
        with blas.restoring_threads():
            yield settings


def _decided(options: Options, comm: Communicator, in_script: bool) -> TrainingSettings:
    """Decide what the start continues, on which the pending options depend. Collective."""
    stage = options.by_name() | {"resume": None}
    if options.run_dir is None:
        options = files.complete_on_root(options, comm)
    named = RunFolder(str(options.run_dir), options.checkpoint_dir, options.resume)

    def decide() -> FolderStart:
        # Nobody reads the log of `hpcai submit` in time to see that a long run was begun anew.
        job_file = environment.value_of("JOB_FILE")
        is_submitted = job_file and not in_script and job_record.read(job_file).is_supervised
        return folder_start(named, stage, may_displace=not is_submitted)

    start = comm.on_root(decide)
    options = options.replace(run_dir=start.folder.run_dir, resume=start.folder.resume)
    settings = TrainingSettings.of(files.complete_on_root(options, comm), comm.size)
    return settings.replace(start=start)


def new_job(settings: TrainingSettings, comm: Communicator, sinks: Sequence[Sink]) -> Job:
    """Return the job of the run's folder, checkpoints and monitoring, not yet opened."""
    assert settings.start is not None
    of_job = RunSettings(
        **settings.start.named._asdict(),
        keep_checkpoints=settings.keep_checkpoints,
        signals=settings.signals,
        monitoring=settings.monitoring._replace(sinks=sinks, quiet=False),
        as_command=True,
    )
    return Job(comm, of_job, str(settings.origins.weights or ""), settings.start)


@contextlib.contextmanager
def resumed_or_fresh(
    job: Job, replica: Replica, new_training: Callable[..., Training] = Training
) -> Iterator[Training]:
    """Yield the training, from the resumed checkpoint, from --weights, or from scratch.

    A fresh run moves an earlier run's files aside, and back if it is refused before its first step.
    Collective.
    """
    comm = job.comm
    settings = replica.settings
    if comm.rank == 0:
        rank_limits.warn(settings, replica.mesh.dp.size)
    undo = FolderUndo(settings)
    comm.on_root(undo.record)
    tokenizer_files: dict[str, bytes] = {}  # filled in place, since on_root broadcasts a result
    comm.on_root(lambda: tokenizer_files.update(data.tokenizer_files(settings)))

    def compare_inputs() -> None:
        changed_inputs.require_weights(settings, progress.parents)
        changed_inputs.require_tokenizer(settings, tokenizer_files)

    with signals.stopping_slow_work(comm):
        resumed = resume.restored(replica, job)
        progress = resumed or Progress()
        if resumed is not None:
            WorkGroup(comm).on_root(compare_inputs, "comparing the inputs")
        training = new_training(job, settings, replica, progress, callbacks.asked_for(settings))
        for callback in training.callbacks:
            callback.start(resumes=resumed is not None)
        if resumed is None:
            progress.parents = resume.start_afresh(replica)
        elif comm.on_root(settings.origins.folder.is_branch):
            resume.set_aside_earlier_run(settings, comm)

    with (
        contextlib.closing(training),
        undo.on_refusal(lambda: training.has_begun),
        training.reporter.closing(),
    ):
        folders = settings.origins.folder.local_folders()
        if replica.dataset.context:
            foreign = comm.on_root(lambda: outputs.foreign_files(tokenizer_files, folders))
            comm.on_root(lambda: settings.origins.folder.set_aside_leftovers(foreign))
        comm.on_root(lambda: outputs.write_tokenizer(tokenizer_files, folders))
        _begin(training)
        with explaining_errors(training), job.voting():
            with computing.extending_waits(comm):
                before_first_step(training)
            yield training


def _begin(training: Training) -> None:
    """Check that checkpoints fit, and open the reports. Collective."""
    job = training.job
    settings = training.settings
    training.allocate()
    steps_are_left = job.step < training.total_steps
    store = training.saver.store
    if not steps_are_left and job.comm.on_root(settings.origins.folder.is_branch):
        job.saved_step = -1  # no step will give this folder a model
    elif job.comm.on_root(lambda: resume.is_outdated(settings, store, job.step)):
        job.saved_step = -1  # so that this step is saved again
    if steps_are_left:
        job.prepare_checkpoints(training.checkpoints_to_fit())
    job.comm.on_root(lambda: training.reporter.open(resume.changed(settings, job.step)))
    if steps_are_left:
        job.leave_branch()
    else:
        training.saver.unmark(job.step)  # the resumed checkpoint has become the final one


@contextlib.contextmanager
def stepping(training: Training) -> Iterator[None]:
    """Let the present ranks share the samples, within the callbacks' contexts. Collective."""
    try:
        with contextlib.ExitStack() as contexts:
            if training.settings.is_sync:  # else others may compute while a rank hangs for good
                contexts.enter_context(computing.extending_waits(training.comm))
            for callback in training.callbacks:
                contexts.enter_context(callback.stepping())
            with preemptible_work.while_loading(training), training.replica.together():
                training.dataset.source().bind(training.comm, training.replica.role.asynchronous)
            yield
    except MemoryError as error:
        raise memory_check.out_of_memory(training.settings, training.progress.step, error) from None


@contextlib.contextmanager
def explaining_errors(training: Training) -> Iterator[None]:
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
