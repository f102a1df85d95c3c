"""The privacy budget in the training loop: checks before a run, its ledger, each step's charge."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from hpcai.checkpoint import finding, privacy
from hpcai.checkpoint.privacy import merge_starts
from hpcai.core.text import counted
from hpcai.core.xp import DTYPES
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import per_sample
from hpcai.nn.models import Model
from hpcai.run.job import Job
from hpcai.train.checkpoints import resume
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.history import Progress
from hpcai.train.options.record import OptionsRecord
from hpcai.train.private import accounting, ledger
from hpcai.train.private.step import Mechanism, private_step
from hpcai.train.replica import Replica
from hpcai.train.training import Training

DEFAULT_CLIP = 1.0


def require(settings: Mapping[str, float], dataset: Dataset, model: Model, dtype: str) -> None:
    """Raise UsageError if this model or this delta cannot be private with these data.

    Runs before any file is written.
    """
    accounting.require_library()
    delta = settings["delta"]
    samples = dataset.train_samples
    if delta * samples >= 1:
        suggestion = 10.0 ** -(len(str(samples)) + 1)  # a power of ten below 0.1 / samples
        raise UsageError(
            f"--private: expected a delta below 1 / {counted(samples, 'training sample')}, got "
            f"{delta:g}, with which a run could publish whole samples; take delta={suggestion:g}"
        )
    x, target = dataset.source(train=False).gather(np.zeros(1, np.int64), DTYPES[dtype])
    per_sample.require(model, x, target, np.dtype(DTYPES[dtype]))


def start(
    settings: Mapping[str, float],
    rate: float,
    total: int,
    origins: Origins,
    record: OptionsRecord,
    replica: Replica,
    job: Job,
) -> Progress:
    """Return the progress as `resume.start` does, with the privacy ledger. Collective.

    The ledger has all earlier steps, and the noise of this start.

    Args:
        rate: the fraction of the samples in a batch.
        total: the steps of the whole run.
    Raises: UsageError if the budget is spent; CheckpointError if the spent budget is unknown. Both
        before any file is moved.
    """
    folder = Path(origins.folder.run_dir)
    resumed = resume.restored(origins, record, replica, job.resume)

    def open_ledger() -> ledger.Ledger:
        if resumed is None:
            starts = _fresh_starts(origins, folder)
            step = 0
        else:
            starts = _resumed_starts(resumed, folder)
            step = resumed.step
        return ledger.opened(starts, dict(settings), rate, step, total)

    run_ledger = job.comm.on_root(open_ledger)
    progress = resumed or resume.start_afresh(origins, replica, is_private=True)
    progress.privacy = run_ledger
    return progress


def _fresh_starts(origins: Origins, folder: Path) -> list[ledger.Start]:
    """Return the ledger's entries (one for each start of a job) that a fresh run must count.

    These made --weights, and may have seen the same samples. With --resume they also include this
    run's starts that ended before its first checkpoint.
    """
    of_weights = privacy.spent(finding.newest(origins.weights)) if origins.weights else []
    in_folder = [] if origins.folder.resume == "never" else ledger.read(folder / ledger.FILE)
    return merge_starts(of_weights, in_folder)


def _resumed_starts(progress: Progress, folder: Path) -> list[ledger.Start]:
    """Return the starts in the resumed checkpoint, in its run's ledger file, and in this run's."""
    path = progress.parents[-1]["path"]
    saved = ledger.starts_of(progress.privacy, path)
    beside_checkpoint = ledger.read(finding.find_file(path, ledger.FILE))
    listed = merge_starts(beside_checkpoint, ledger.read(folder / ledger.FILE))
    is_up_to_date = any(
        entry["id"] == saved[-1]["id"] and entry["steps"] >= saved[-1]["steps"] for entry in listed
    )
    if not is_up_to_date:
        raise CheckpointError(
            f"checkpoint {path} lacks its run's latest {ledger.FILE}, which counts the steps "
            f"after the checkpoint; copy that file into {folder}"
        )
    return merge_starts(saved, listed)


def announce(training: Training) -> None:
    """Print the guarantee that the run will have at its end, and what the guarantee leaves out.

    On rank 0.
    """
    run_ledger = training.progress.privacy
    step = training.progress.step
    dataset = training.dataset
    assert run_ledger is not None
    last_step = ledger.last_step(run_ledger, step, training.total_steps)
    current_start = run_ledger["starts"][-1]
    steps = accounting.add_steps(
        ledger.counts(run_ledger["starts"]),
        current_start["sample_rate"],
        current_start["noise_multiplier"],
        max(0, last_step - step),
    )
    epsilon = accounting.rounded_up(accounting.epsilon(steps, run_ledger["delta"]))
    if dataset.context:
        singular = dataset.unit[:-1]  # drops the plural's s
        unit = f"windows of {counted(dataset.context, singular)}"
        unprotected = "the last tenth of the text, which is for testing"
    else:
        unit = "training samples"
        unprotected = "the test samples"
    if training.origins.weights is not None:
        unprotected += ", and the data from which --weights learned"
    training.reporter.say(
        f"hpcai: private: noise multiplier {current_start['noise_multiplier']:g} gives each of "
        f"{dataset.train_samples:,} {unit} epsilon {epsilon:g} at delta {run_ledger['delta']:g}. "
        f"Not protected: {unprotected}"
    )
    if last_step < training.total_steps:
        training.reporter.advise(
            "private: steps that were lost count too, so the budget ends the run after step "
            f"{last_step:,}"
        )


def settle(training: Training) -> None:
    """Write the exact steps made to the ledger, and shorten the run to its budget. Collective.

    The loop calls this before its first step, after a recovery, and when it ends.

    Raises: OSError; UsageError if failures have left no step at all.
    """
    run_ledger = training.progress.privacy
    if run_ledger is None:
        return
    _write_ledger(training, run_ledger["starts"][-1]["steps"])
    training.total_steps = ledger.last_step(
        run_ledger, training.progress.step, training.total_steps
    )
    if not training.total_steps:
        raise UsageError("--private: steps in which ranks failed have spent the whole budget")


def make_step(training: Training) -> None:
    """Reserve the next step in the ledger's file if it is not reserved yet, and make it.

    Collective.
    Raises: OSError.
    """
    run_ledger = training.progress.privacy
    replica = training.replica
    step = training.progress.step
    assert run_ledger is not None
    current_start = run_ledger["starts"][-1]
    if current_start["steps"] >= training.reserved_steps:
        _write_ledger(training, ledger.reservation(run_ledger, training.total_steps))
    assert training.privacy is not None
    clip = training.privacy.get("clip", DEFAULT_CLIP)
    batch = min(training.batching.size, training.dataset.train_samples)
    mechanism = Mechanism(
        current_start["sample_rate"], current_start["noise_multiplier"], clip, batch
    )
    if training.failures.is_elastic:
        replica.undo.save(step, replica.persistent())
    with training.reporter.waiting.timing_step():
        report = private_step(replica, training.dataset, mechanism, step, training.schedule(step))
    training.complete_step(report)


def _write_ledger(training: Training, steps: int) -> None:
    run_ledger = training.progress.privacy
    assert run_ledger is not None
    training.comm.on_root(lambda: ledger.write(training.folder / ledger.FILE, run_ledger, steps))
    training.reserved_steps = steps
