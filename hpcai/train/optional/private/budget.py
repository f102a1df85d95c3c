"""The privacy budget in the training loop: checks before a run, its ledger, each step's charge."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding, privacy
from hpcai.checkpoint.privacy import merge_starts
from hpcai.comm import Communicator, WorkGroup
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, Preempted, RankFailed, UsageError
from hpcai.nn import per_sample
from hpcai.train.builders.parts import build_model
from hpcai.train.history import Progress
from hpcai.train.optional.private import accounting, ledger
from hpcai.train.optional.private.step import Mechanism, private_step
from hpcai.train.settings import TrainingSettings
from hpcai.train.training import Callback, Training

DEFAULT_CLIP = 1.0


class PrivateSteps(Callback):
    """Makes the steps of DP-SGD. Its state is the ledger in the `Progress`."""

    _announces = False
    _reserved_steps = 0
    """The steps of this start that the ledger's file lists."""

    @staticmethod
    def check(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
        """See Callback."""
        comm.on_root(lambda: require(settings, dataset))

    @property
    def _ledger(self) -> ledger.Ledger:
        assert self.training.progress.privacy is not None
        return self.training.progress.privacy

    def start(self, resumes: bool) -> None:
        """Open the ledger, with all earlier steps and the noise of this start.

        Raises: UsageError if the budget is spent; CheckpointError if the spent budget is unknown.
        """
        settings = self.settings
        progress = self.training.progress

        def open_ledger() -> ledger.Ledger:
            starts = (
                _resumed_starts(progress, settings.folder) if resumes else _fresh_starts(settings)
            )
            rate = settings.full_batch / settings.train_samples
            return ledger.opened(
                starts, _values(settings), rate, progress.step, settings.total_steps
            )

        progress.privacy = WorkGroup(self.training.comm).on_root(open_ledger, "choosing the noise")
        self._announces = True

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Settle the ledger before the steps and after them."""
        if self._announces and self.training.comm.rank == 0:
            announce(self.training)
        self._announces = False
        self._settle()
        try:
            yield
        except Preempted:
            with contextlib.suppress(OSError, RankFailed):  # the reserved steps then count as made
                self._settle()
            raise
        self._settle()

    def make_step(self) -> bool:
        """Reserve the next step in the ledger's file if it is not reserved yet, and make it."""
        training = self.training
        step = training.progress.step
        current_start = self._ledger["starts"][-1]
        if current_start["steps"] >= self._reserved_steps:
            self._reserve(ledger.reservation(self._ledger, training.total_steps))
        mechanism = Mechanism(
            current_start["sample_rate"],
            current_start["noise_multiplier"],
            _values(self.settings).get("clip", DEFAULT_CLIP),
            self.settings.full_batch,
        )
        for callback in training.callbacks:
            callback.before_gradients()
        with training.reporter.waiting.timing_step():
            lr = training.schedule(step)
            report = private_step(self.replica, training.dataset, mechanism, step, lr)
        training.complete_step(report)
        return True

    def after_epoch(self, record: dict[str, Any], is_complete: bool) -> None:
        """Put the spent epsilon in place of the training loss, which is not private."""
        record["loss"] = None
        record["epsilon"] = self.summary()["privacy"]["epsilon"]

    def summary(self) -> dict[str, Any]:
        """See Callback."""
        return {"privacy": self.training.comm.on_root(lambda: ledger.statement(self._ledger))}

    def _settle(self) -> None:
        """Write the exact steps made to the ledger, and shorten the run to its budget.

        Raises: OSError; UsageError if failures have left no step at all.
        """
        training = self.training
        self._reserve(self._ledger["starts"][-1]["steps"])
        training.total_steps = ledger.last_step(
            self._ledger, training.progress.step, training.total_steps
        )
        if not training.total_steps:
            raise UsageError("--private: steps in which ranks failed have spent the whole budget")

    def _reserve(self, steps: int) -> None:
        path = self.settings.folder / privacy.FILE
        self.training.comm.on_root(lambda: ledger.write(path, self._ledger, steps))
        self._reserved_steps = steps


def _values(settings: TrainingSettings) -> dict[str, float]:
    return dict(settings.private or ())


def require(settings: TrainingSettings, dataset: Dataset) -> None:
    """Raise UsageError if this model or this delta cannot be private with these data.

    Runs before any file is written.
    """
    accounting.require_library()
    delta = _values(settings)["delta"]
    samples = dataset.train_samples
    if delta * samples >= 1:
        suggestion = 10.0 ** -(len(str(samples)) + 1)  # a power of ten below 0.1 / samples
        raise UsageError(
            f"--private: expected a delta below 1 / {counted(samples, 'training sample')}, got "
            f"{delta:g}, with which a run could publish whole samples; take delta={suggestion:g}"
        )
    x, target = dataset.source(train=False).gather(np.zeros(1, np.int64), settings.storage_dtype)
    per_sample.require(build_model(settings, dataset), x, target, settings.storage_dtype)


def _fresh_starts(settings: TrainingSettings) -> list[ledger.Start]:
    """Return the ledger's entries (one for each start of a job) that a fresh run must count.

    These made --weights, and may have seen the same samples. With --resume they also include this
    run's starts that ended before its first checkpoint.
    """
    of_weights = privacy.spent(finding.newest(settings.weights)) if settings.weights else []
    in_folder = [] if settings.resume == "never" else privacy.read(settings.folder / privacy.FILE)
    return merge_starts(of_weights, in_folder)


def _resumed_starts(progress: Progress, folder: Path) -> list[ledger.Start]:
    """Return the starts in the resumed checkpoint, in its run's ledger file, and in this run's."""
    path = progress.parents[-1]["path"]
    saved = privacy.starts_of(progress.privacy, path)
    beside_checkpoint = privacy.read(finding.find_file(path, privacy.FILE))
    listed = merge_starts(beside_checkpoint, privacy.read(folder / privacy.FILE))
    is_up_to_date = any(
        entry["id"] == saved[-1]["id"] and entry["steps"] >= saved[-1]["steps"] for entry in listed
    )
    if not is_up_to_date:
        raise CheckpointError(
            f"checkpoint {path} lacks its run's latest {privacy.FILE}, which counts the steps "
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
        unprotected = "the end of the text, which is for testing"
    else:
        unit = "training samples"
        unprotected = "the test samples"
    if training.settings.weights is not None:
        unprotected += ", and the data from which --weights learned"
    training.reporter.say(
        f"hpcai: private: differential privacy protects each of {dataset.train_samples:,} {unit}, "
        f"with epsilon {epsilon:g} at delta {run_ledger['delta']:g} (noise multiplier "
        f"{current_start['noise_multiplier']:g}). It does not protect {unprotected}. Keep "
        "sensitive data out of those."
    )
    if last_step < training.total_steps:
        training.reporter.advise(
            "private: steps that were lost in a failure or restart have spent privacy too, so the "
            f"budget ends the run after step {last_step:,} of {training.total_steps:,}. To lose "
            "fewer steps, save more often with --checkpoint-steps N."
        )
