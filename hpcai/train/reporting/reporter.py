"""The outputs of a run for users and programs: progress, final table, metrics, summary, plot."""

from __future__ import annotations

import contextlib
import json
import statistics
from collections import deque
from collections.abc import Iterator
from functools import partial
from math import isfinite, log
from pathlib import Path
from time import perf_counter
from typing import Any

from hpcai.comm import Communicator, stragglers
from hpcai.common import strict_json
from hpcai.common.integers import ceil_div
from hpcai.common.log import advisory, notice
from hpcai.common.text import counted
from hpcai.data.dataset import constant_score
from hpcai.data.encoding.spec import DataSpec
from hpcai.monitor import energy
from hpcai.monitor.event import Kind
from hpcai.monitor.steps import KEPT_STEPS
from hpcai.nn import metrics
from hpcai.run.job import Job
from hpcai.run.progress_line import ProgressLine
from hpcai.run.step_log import common_fields, read_summary, write_summary
from hpcai.strategies.strategy import StepReport, find_state
from hpcai.train.builders import decay
from hpcai.train.builders.parts import count_parameters
from hpcai.train.history import Progress
from hpcai.train.options import remarks
from hpcai.train.planning import field_defaults
from hpcai.train.replica import Replica
from hpcai.train.reporting import curve, outputs, trace
from hpcai.train.reporting import summary as summaries
from hpcai.train.reporting.overfitting import describe_overfitting
from hpcai.train.reporting.rank_stats import RankStats
from hpcai.train.reporting.step_stats import StepStats
from hpcai.train.settings import TrainingSettings

RECENT_STEPS = 10
"""A run from --weights watches the mean loss of this many steps."""

NOISE = 1.2
"""It warns if that mean exceeds the loss at which the run began by this factor."""

PRINTED_EPOCH_INTERVAL = 20
"""A run that does not print each epoch prints the first, and those that are multiples of this."""


class Reporter:
    """The reports of training, through the run's events.

    Every rank makes the same calls; only rank 0 prints and writes.
    """

    def __init__(self, job: Job, settings: TrainingSettings, replica: Replica, progress: Progress):
        self.job = job
        self.settings = settings
        self.dataset = replica.dataset
        self.replica = replica
        self.progress = progress
        self.metrics_path = outputs.metrics_path(settings)
        self.first_step = progress.step
        self.started = perf_counter()
        self.epoch_started = self.started
        self.stats = StepStats()
        # The last reports of a rank that prints nothing, in case it becomes rank 0.
        self.standby_reports: deque[StepReport] = deque(maxlen=KEPT_STEPS)
        self.waiting = stragglers.WaitTimer(job.comm, replica.role.servers)
        self.rank_stats = RankStats(replica, self.settings.folder)
        self.has_warned = False
        self.has_warned_of_evaluation = False
        job.options = settings.by_name()
        job.new_line = partial(
            ProgressLine, settings.total_steps, settings.per_epoch, unit=self.dataset.unit
        )

    @property
    def comm(self) -> Communicator:
        """The ranks that train."""
        return self.job.comm

    def open(self, changes: str = "") -> None:
        """Open the run's events; print where the run begins and remarks on its options. On rank 0.

        Args:
            changes: describes the options that differ from the resumed checkpoint's.
        Raises: OSError.
        """
        self.job.open_events(changes)
        for remark in remarks_on(self.replica):
            self.advise(remark)

    def _emit(self, kind: Kind, values: dict[str, Any]) -> None:
        self.job.events.emit(kind, self.progress.step, values)

    def settle(self) -> None:
        """Report the ranks' statistics for the last time, and find the straggler of the whole run.

        Collective.
        """
        self.waiting.settle()
        self.compare()

    def compare(self) -> None:
        """Report the ranks' statistics. Collective."""
        self._emit("ranks", self.rank_stats.compare(self.replica, self.comm, self.waiting))

    def switch_ranks(self, replica: Replica, progress: Progress) -> None:
        """Continue on the run's new ranks.

        A new rank 0 has only the reports of its last steps for the summary.
        """
        self.replica = replica
        self.progress = progress
        self.waiting = stragglers.WaitTimer(self.comm, replica.role.servers)
        self.rank_stats.restart()
        if self.comm.rank == 0:
            while self.standby_reports:
                self.stats.add(self.standby_reports.popleft())

    def say(self, text: str) -> None:
        """Print a permanent line on stderr, on rank 0."""
        self.job.events.say(text)

    def advise(self, text: str) -> None:
        """Log advice, on rank 0."""
        line = self.job.events.line
        if line is not None:
            line.close()
            notice(text)

    def step(self, number: int, lr: float, report: StepReport) -> None:
        """Report step `number`, counted from 1."""
        events = self.job.events
        record = self._record(number, lr, report)
        events.step(record)
        if events.line is None:  # this rank shows no progress line
            self.standby_reports.append(report)
            return
        self.stats.add(report)
        shown = {} if record["loss"] is None else {"loss": record["loss"]}
        events.line.show(number, shown, self.stats.recent_samples_per_s)
        self._warn_of_recent_rise()

    @advisory()
    def _warn_of_recent_rise(self) -> None:
        initial_loss = self.progress.initial_loss
        first = self.stats.first
        if initial_loss is not None and first is not None and self.stats.steps >= RECENT_STEPS:
            first_loss = first.loss_sum / first.targets
            recent = [first, *self.stats.recent][-RECENT_STEPS:]
            recent_loss = statistics.fmean([one.loss_sum / one.targets for one in recent])
            if recent_loss > NOISE * max(initial_loss, first_loss):
                self._warn_of_rise(f"the loss of the last {RECENT_STEPS} steps", recent_loss)

    def initial(self, loss: float, accuracy: float | None) -> None:
        """Report the evaluation before the first step."""
        score = "" if accuracy is None else f"   test accuracy {accuracy:.4f}"
        self.say(
            f"before the first step   test loss {loss:.4f}{score}   "
            f"{perf_counter() - self.epoch_started:.1f} s"
        )
        self.epoch_started = perf_counter()

    @advisory()
    def _warn_of_rise(self, name: str, loss: float) -> None:
        """Warn, once, that training has made the model of --weights worse.

        name: what `loss` is, in the words of the message.
        """
        if self.has_warned:
            return
        self.has_warned = True
        initial_loss = self.progress.initial_loss
        had_improved = any(
            record["test_loss"] < (initial_loss or 0) for record in self.progress.history
        )
        if had_improved:
            advice = "take fewer --epochs, or --keep-best test_loss"
        else:
            advice = f"try --lr {self.settings.lr / 10:g}"
        self.job.events.warn(
            f"{name} is {loss:.4f}, above the test loss {initial_loss:.4f} "
            f"before the first step: training makes the model worse; {advice}"
        )

    def _record(self, number: int, lr: float, report: StepReport) -> dict[str, Any]:
        """Return a step as a line of the metrics."""
        return {
            "step": number,
            "epoch": (number - 1) // self.settings.per_epoch + 1,
            "loss": None if self.progress.privacy else report.loss_sum / report.targets,
            "lr": lr,
            # The norm is not finite in a step that f16's loss scaling skipped.
            "grad_norm": report.grad_norm if isfinite(report.grad_norm) else None,
            "samples_per_s": report.targets / report.step_s,
            "step_ms": 1e3 * report.step_s,
            "comm_ms": 1e3 * report.comm_s,
        }

    def epoch(self, record: dict[str, Any]) -> None:
        """Report an epoch by its record (see Progress)."""
        if self.comm.rank != 0:
            return
        number = self.progress.epochs
        has_many = "epochs" in (self.settings.auto_options or ())  # as for a small table
        if number == 1 or number % PRINTED_EPOCH_INTERVAL == 0 or not has_many:
            epochs = ceil_div(self.settings.total_steps, self.settings.per_epoch)
            self.say(self._results_line(f"epoch {number:>3}/{epochs}", record))
        self.epoch_started = perf_counter()
        self._emit("epoch", record | {"epoch": number})
        initial_loss = self.progress.initial_loss
        if initial_loss is not None and record["test_loss"] > initial_loss:
            self._warn_of_rise("the test loss", record["test_loss"])

    def evaluation(self, record: dict[str, Any]) -> None:
        """Report an evaluation within an epoch."""
        if self.comm.rank == 0:
            self.say(self._results_line(f"after step {record['step']:,}", record))
            self._emit("evaluation", record)

    def _results_line(self, when: str, record: dict[str, Any]) -> str:
        """Return the line that is printed after an evaluation."""
        fields = [when]
        if self.progress.privacy:
            from hpcai.train.optional.private import accounting

            fields.append(f"epsilon {accounting.rounded_up(record['epsilon']):.3f}")
        else:
            fields.append(f"loss {record['loss']:.4f}")
        fields.append(f"test loss {record['test_loss']:.4f}")
        if record["test_accuracy"] is not None:
            fields.append(f"test accuracy {record['test_accuracy']:.4f}")
        if "validation_loss" in record:
            validation = f"validation loss {record['validation_loss']:.4f}"
            if record["validation_accuracy"] is not None:
                validation += f" accuracy {record['validation_accuracy']:.4f}"
            fields.append(validation)
        regression = metrics.format_regression(record, self.dataset.target_name)
        label = DataSpec.of(self.dataset).label
        has_several_units = label.get("kind") == "array" and "values" in label
        if regression and not has_several_units:
            fields.append(regression)
        fields.append(f"{perf_counter() - self.epoch_started:.1f} s")
        return "   ".join(fields)

    def finish(
        self, timelines: trace.Timelines, text: str, extras: dict[str, Any]
    ) -> dict[str, Any]:
        """Write and print the run's results, and return the summary. Call it on rank 0.

        Args:
            timelines: each rank's timeline of the last step.
            text: the text that a language model has generated, if any.
            extras: the summary's entries about classes and outputs, and those of callbacks.
        """
        self.job.events.close_metrics()
        path = self.settings.folder / "summary.json"
        made_steps = bool(self.stats.steps) or self.progress.step != self.first_step
        existing = {} if made_steps else read_summary(path)
        if existing.get("steps", -1) >= self.progress.step:
            if "stopped_early" in extras:
                remedy = "a greater --patience, or none,"
            else:
                remedy = "more --epochs or --steps"
            self.say(
                "nothing was left to do: the run in this directory has already finished. Pass "
                f"{remedy} to continue."
            )
            _print_sample(text)
            return existing
        if skipped := self.stats.skipped:
            self.advise(
                f"{skipped:,} of {counted(self.stats.steps, 'step')} changed no parameter: with "
                "--dtype f16 a gradient overflowed, so the update was skipped and the loss scale "
                "was halved. A few skipped steps are normal and need no action. If more than "
                "about a tenth of the steps were skipped, use --dtype bf16."
            )
        summary = json.loads(strict_json.dumps(self._summary(timelines) | extras))
        write_summary(path, summary)
        if warning := field_defaults.poor_fit(self.settings, summary):
            self.job.events.warn(warning)
        self._emit("end", summary)
        written = [path, self.metrics_path, self.settings.folder / "checkpoints"]
        if self.settings.plot:
            written += [self._plot_losses(), *self.settings.folder.glob("field.png")]
        if self.settings.trace_file:
            written += trace.write_outputs(
                Path(self.settings.trace_file), timelines, self.replica, self.settings.plot
            )
            if not any(timelines.values()):
                self.say(
                    "no step was made, so there is no trace. To record one, pass more --epochs or "
                    "--steps."
                )
        print(summaries.table(summary, written, self.dataset.target_name), flush=True)
        class_table = metrics.format_class_table(summary, self.dataset.classes)
        if class_table:
            print(f"\n{class_table}", flush=True)
        _print_sample(text)
        return summary

    def _plot_losses(self) -> Path:
        """Write loss.png, and return its path."""
        path = self.settings.folder / "loss.png"
        title = f"{self.dataset.name}, {self.replica.model.name}, {counted(self.comm.size, 'rank')}"
        unit = curve.loss_unit(self.replica.full_model.loss.name, self.dataset)
        target = self.dataset.target_name
        curve.plot(self.metrics_path, self.progress.history, path, title, unit, target)
        return path

    @contextlib.contextmanager
    def closing(self) -> Iterator[None]:
        """Close the run's events and the energy meter when the body ends.

        The sinks first receive an error of the body.
        """
        with (
            contextlib.closing(self.rank_stats.meter),
            self.job.events.closing(lambda: self.progress.step),
        ):
            yield

    def _summary(self, timelines: trace.Timelines) -> dict[str, Any]:
        """Return the contents of summary.json, except for the `extras` of `finish`."""
        last_epoch = self.progress.history[-1]
        step_s, comm_s = self.stats.medians()
        summary = {
            **common_fields(self.comm, self.progress.step),
            "seed": self.settings.seed,
            "mesh": self.replica.mesh.sizes._asdict(),
            "parameters": count_parameters(self.replica.full_model),
            "epoch_losses": [record["loss"] for record in self.progress.history],
            "epoch_test_accuracies": [record["test_accuracy"] for record in self.progress.history],
            "test_loss": last_epoch["test_loss"],
            "test_accuracy": last_epoch["test_accuracy"],
            "constant_score": None if self.progress.privacy else constant_score(self.dataset),
            "unit": self.dataset.unit,
            "samples_per_s": self.stats.samples_per_s(),
            "step_ms": 1e3 * step_s,
            "comm_ms": 1e3 * comm_s,
            "wall_s": perf_counter() - self.started,
            "options": self.settings.by_name(),
        }
        summary["energy"] = energy.with_rates(
            self.rank_stats.energy,
            self.stats.steps,
            self.stats.samples,
            self.settings.carbon_intensity,
        )
        if self.replica.base is not None:
            summary["frozen_parameters"] = self.replica.base.elements
        if self.progress.initial_loss is not None:
            summary["initial_test_loss"] = self.progress.initial_loss
        if self.dataset.encoding is not None:
            summary["encoding"] = self.dataset.encoding
        if self.waiting.summary is not None:
            summary["waiting"] = self.waiting.summary
        if self.dataset.context:
            summary["bits_per_byte"] = last_epoch["test_loss"] / log(2) / self.dataset.bytes_a_token
        if self.replica.mesh.pp.size > 1 and timelines[0]:
            summary["bubble"], summary["bubble_in_theory"] = trace.bubbles(self.replica, timelines)
        if self.job.recoveries:
            summary["recoveries"] = self.job.recoveries
        if self.stats.steps and (allreduce := summaries.allreduce(self.replica)):
            summary["allreduce"] = allreduce
        if self.settings.compress != "none":
            from hpcai.strategies.wrappers import compressed

            state = find_state(self.replica.state, compressed.CompressionState)
            if state is not None:
                summary["compression"] = summaries.compression(self.replica)
        overfitting = describe_overfitting(self.progress.history, self.progress.omitted_epochs + 1)
        if overfitting and not self.settings.keep_best:
            summary["overfitting"] = overfitting
        for key in ("weight_norm", "test_mae", "test_rmse", "test_r2"):
            if key in last_epoch:
                summary[key] = last_epoch[key]
        return summary


@advisory(list)
def remarks_on(replica: Replica) -> list[str]:
    """Return a line for each option that has no effect in this run, or a surprising one."""
    settings = replica.settings
    lines = remarks.at_start(
        settings,
        settings.axes,
        settings.train_samples,
        settings.per_epoch,
        settings.total_steps,
        replica.dataset.validates,
        [slot.name for slot in replica.full_model.layout.slots],
    )
    return [*lines, *filter(None, [decay.describe(settings, replica.full_model)])]


def _print_sample(text: str) -> None:
    """Print a sample of text, below the table."""
    if text:
        print(f"\n{text}", flush=True)
