"""The privacy budget in the training loop: the checks before a private run, the opening of its ledger, and each step's charge."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from hpcai.checkpoint import finding, privacy
from hpcai.core.text import counted
from hpcai.core.xp import DTYPES
from hpcai.data.dataset import Dataset, take
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import per_sample
from hpcai.run.run import Run
from hpcai.train.builders import parts
from hpcai.train.checkpoints import resume
from hpcai.train.history import Progress
from hpcai.train.options.options import Options
from hpcai.train.private import accounting, ledger
from hpcai.train.private.step import Mechanism, private_step
from hpcai.train.replica import Replica
from hpcai.train.training import Training

DEFAULT_CLIP = 1.0


def require(options: Options, dataset: Dataset) -> None:
    """Raise UsageError if this model or this delta cannot be private with these data. Runs before any file is written."""
    accounting.require_library()
    delta, samples = dict(options.private or ())["delta"], dataset.train_samples
    if delta * samples >= 1:
        raise UsageError(
            f"--private: expected a delta below 1 / {counted(samples, 'training sample')}, got {delta:g}, with which a run could "
            f"publish whole samples; take delta={10.0 ** -(len(str(samples)) + 1):g}"
        )
    rows = np.empty((0 if dataset.context else 1, dataset.x_test.shape[-1]), DTYPES[options.dtype])
    per_sample.require(parts.build_model(options, dataset), *take(dataset, np.zeros(1, np.int64), rows, train=False), rows.dtype)


def start(options: Options, dataset: Dataset, replica: Replica, run: Run) -> Progress:
    """Return the progress as `resume.start` does, with a ledger of all earlier steps and the noise of this start. Collective.

    Raises: UsageError if the budget is spent; CheckpointError if the spent budget is unknown. Both before any file is moved.
    """
    folder = Path(options.run_dir or "runs")
    resumed = resume.restored(options, replica, run.resume)

    def opened() -> ledger.Ledger:
        earlier = _fresh_starts(options, folder) if resumed is None else _resumed_starts(resumed, folder)
        rate = min(1.0, options.batch / dataset.train_samples)
        step = 0 if resumed is None else resumed.step
        return ledger.opened(earlier, dict(options.private or ()), rate, step, parts.total_steps(options, dataset))

    book = run.comm.on_root(opened)
    progress = resumed or resume.start_afresh(options, replica)
    progress.privacy = book
    return progress


def _fresh_starts(options: Options, folder: Path) -> list[ledger.Start]:
    """Return the starts that made --weights, which may have seen the same samples, and with --resume those of this run that
    ended before its first checkpoint.
    """
    of_weights = privacy.spent(finding.newest(options.weights)) if options.weights else []
    in_folder = [] if options.resume == "never" else ledger.read(folder / ledger.FILE)
    return ledger.merged(of_weights, in_folder)


def _resumed_starts(progress: Progress, folder: Path) -> list[ledger.Start]:
    """Return the starts of the resumed checkpoint, of the file in that checkpoint's run, and of the file in this run's folder."""
    path = progress.parents[-1]["path"]
    saved = ledger.starts_of(progress.privacy, path)
    listed = ledger.merged(ledger.read(finding.find_file(path, ledger.FILE)), ledger.read(folder / ledger.FILE))
    if not any(entry["id"] == saved[-1]["id"] and entry["steps"] >= saved[-1]["steps"] for entry in listed):
        raise CheckpointError(
            f"checkpoint {path} lacks its run's latest {ledger.FILE}, which counts the steps after the checkpoint; copy that "
            f"file into {folder}"
        )
    return ledger.merged(saved, listed)


def announce(training: Training) -> None:
    """Print the guarantee that the run will have at its end, and what the guarantee leaves out. On rank 0."""
    book, step, dataset = training.progress.privacy, training.progress.step, training.dataset
    assert book is not None
    last, current = ledger.last_step(book, step, training.total), book["starts"][-1]
    steps = accounting.with_more(
        ledger.counts(book["starts"]), current["sample_rate"], current["noise_multiplier"], max(0, last - step)
    )
    epsilon = accounting.rounded_up(accounting.epsilon(steps, book["delta"]))
    unit = f"windows of {counted(dataset.context, dataset.unit[:-1])}" if dataset.context else "training samples"
    public = "the last tenth of the text, which is for testing" if dataset.context else "the test samples"
    training.reporter.say(
        f"hpcai: private: noise multiplier {current['noise_multiplier']:g} gives each of {dataset.train_samples:,} {unit} "
        f"epsilon {epsilon:g} at delta {book['delta']:g}. Not protected: {public}"
        f"{', and the data from which --weights learnt' if training.options.weights else ''}"
    )
    if last < training.total:
        training.reporter.advise(f"private: steps that were lost count too, so the budget ends the run after step {last:,}")


def settle(training: Training) -> None:
    """List exactly the steps that were made, and shorten the run to the steps that its budget still allows. Collective.

    The loop calls this before its first step, after a recovery, and when it ends. Raises: OSError; UsageError if failures
    have left no step at all.
    """
    if (book := training.progress.privacy) is not None:
        _write(training, book["starts"][-1]["steps"])
        training.total = ledger.last_step(book, training.progress.step, training.total)
        if not training.total:
            raise UsageError("--private: steps in which ranks failed have spent the whole budget")


def make_step(training: Training) -> None:
    """Reserve the next step in the ledger's file if it is not reserved yet, and make it. Collective. Raises: OSError."""
    book, replica, step = training.progress.privacy, training.replica, training.progress.step
    assert book is not None
    current = book["starts"][-1]
    if current["steps"] >= training.reserved_steps:
        _write(training, ledger.reservation(book, training.total))
    clip, batch = (
        dict(training.options.private or ()).get("clip", DEFAULT_CLIP),
        min(training.options.batch, training.dataset.train_samples),
    )
    mechanism = Mechanism(current["sample_rate"], current["noise_multiplier"], clip, batch)
    if training.options.elastic != "never":
        replica.undo.save(step, replica.persistent())
    with training.reporter.waiting.timing_step():
        report = private_step(replica, training.dataset, mechanism, step, training.schedule(step))
    training.completed(report)


def _write(training: Training, steps: int) -> None:
    book = training.progress.privacy
    assert book is not None
    training.comm.on_root(lambda: ledger.write(training.folder / ledger.FILE, book, steps))
    training.reserved_steps = steps
