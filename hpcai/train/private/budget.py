"""The privacy budget in the training loop: the checks before a private run, the opening of its
ledger, and each step's charge.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from hpcai.checkpoint import finding, privacy
from hpcai.core.text import counted
from hpcai.core.xp import DTYPES
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import per_sample
from hpcai.nn.models import Model
from hpcai.run.run import Run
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
        raise UsageError(
            f"--private: expected a delta below 1 / {counted(samples, 'training sample')}, got "
            f"{delta:g}, with which a run could publish whole samples; take "
            f"delta={10.0 ** -(len(str(samples)) + 1):g}"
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
    run: Run,
) -> Progress:
    """Return the progress as `resume.start` does, with a ledger of all earlier steps and the noise
    of this start.

    Collective.

    rate: the fraction of the samples in a batch. total: the steps of the whole run.
    Raises: UsageError if the budget is spent; CheckpointError if the spent budget is unknown. Both
        before any file is moved.
    """
    folder = Path(origins.folder.run_dir)
    resumed = resume.restored(origins, record, replica, run.resume)

    def opened() -> ledger.Ledger:
        earlier = (
            _fresh_starts(origins, folder) if resumed is None else _resumed_starts(resumed, folder)
        )
        step = 0 if resumed is None else resumed.step
        return ledger.opened(earlier, dict(settings), rate, step, total)

    book = run.comm.on_root(opened)
    progress = resumed or resume.start_afresh(origins, replica, is_private=True)
    progress.privacy = book
    return progress


def _fresh_starts(origins: Origins, folder: Path) -> list[ledger.Start]:
    """Return the starts that made --weights, which may have seen the same samples, and with
    --resume those of this run that ended before its first checkpoint.
    """
    of_weights = privacy.spent(finding.newest(origins.weights)) if origins.weights else []
    in_folder = [] if origins.folder.resume == "never" else ledger.read(folder / ledger.FILE)
    return ledger.merged(of_weights, in_folder)


def _resumed_starts(progress: Progress, folder: Path) -> list[ledger.Start]:
    """Return the starts of the resumed checkpoint, of the file in that checkpoint's run, and of the
    file in this run's folder.
    """
    path = progress.parents[-1]["path"]
    saved = ledger.starts_of(progress.privacy, path)
    listed = ledger.merged(
        ledger.read(finding.find_file(path, ledger.FILE)), ledger.read(folder / ledger.FILE)
    )
    if not any(
        entry["id"] == saved[-1]["id"] and entry["steps"] >= saved[-1]["steps"] for entry in listed
    ):
        raise CheckpointError(
            f"checkpoint {path} lacks its run's latest {ledger.FILE}, which counts the steps "
            f"after the checkpoint; copy that file into {folder}"
        )
    return ledger.merged(saved, listed)


def announce(training: Training, has_weights: bool) -> None:
    """Print the guarantee that the run will have at its end, and what the guarantee leaves out.

    On rank 0.
    """
    book = training.progress.privacy
    step = training.progress.step
    dataset = training.dataset
    assert book is not None
    last = ledger.last_step(book, step, training.total)
    current = book["starts"][-1]
    steps = accounting.with_more(
        ledger.counts(book["starts"]),
        current["sample_rate"],
        current["noise_multiplier"],
        max(0, last - step),
    )
    epsilon = accounting.rounded_up(accounting.epsilon(steps, book["delta"]))
    unit = (
        f"windows of {counted(dataset.context, dataset.unit[:-1])}"
        if dataset.context
        else "training samples"
    )
    public = (
        "the last tenth of the text, which is for testing"
        if dataset.context
        else "the test samples"
    )
    training.reporter.say(
        f"hpcai: private: noise multiplier {current['noise_multiplier']:g} gives each of "
        f"{dataset.train_samples:,} {unit} epsilon {epsilon:g} at delta {book['delta']:g}. Not "
        "protected: "
        f"{public}{', and the data from which --weights learned' if has_weights else ''}"
    )
    if last < training.total:
        training.reporter.advise(
            "private: steps that were lost count too, so the budget ends the run after step "
            f"{last:,}"
        )


def settle(training: Training) -> None:
    """List exactly the steps that were made, and shorten the run to the steps that its budget still
    allows.

    Collective.

    The loop calls this before its first step, after a recovery, and when it ends.
    Raises: OSError; UsageError if failures have left no step at all.
    """
    if (book := training.progress.privacy) is not None:
        _write(training, book["starts"][-1]["steps"])
        training.total = ledger.last_step(book, training.progress.step, training.total)
        if not training.total:
            raise UsageError("--private: steps in which ranks failed have spent the whole budget")


def make_step(training: Training) -> None:
    """Reserve the next step in the ledger's file if it is not reserved yet, and make it.

    Collective.
    Raises: OSError.
    """
    book = training.progress.privacy
    replica = training.replica
    step = training.progress.step
    assert book is not None
    current = book["starts"][-1]
    if current["steps"] >= training.reserved_steps:
        _write(training, ledger.reservation(book, training.total))
    assert training.privacy is not None
    clip = training.privacy.get("clip", DEFAULT_CLIP)
    batch = min(training.batching.size, training.dataset.train_samples)
    mechanism = Mechanism(current["sample_rate"], current["noise_multiplier"], clip, batch)
    if training.failures.is_elastic:
        replica.undo.save(step, replica.persistent())
    with training.reporter.waiting.timing_step():
        report = private_step(replica, training.dataset, mechanism, step, training.schedule(step))
    training.completed(report)


def _write(training: Training, steps: int) -> None:
    book = training.progress.privacy
    assert book is not None
    training.comm.on_root(lambda: ledger.write(training.folder / ledger.FILE, book, steps))
    training.reserved_steps = steps
