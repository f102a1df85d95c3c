"""The outputs of a run for users and programs: progress, the final table, metrics, summary and plot."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import platform
import statistics
from collections import deque
from collections.abc import Iterator, Sequence
from math import isfinite, log
from pathlib import Path
from time import perf_counter, time
from typing import Any

import numpy as np

from hpcai.comm.checks import name_ranks
from hpcai.comm.communicator import Communicator
from hpcai.comm.tuning_cache import machine
from hpcai.core import strict_json
from hpcai.core.text import counted
from hpcai.core.version import __version__
from hpcai.data.dataset import Dataset, constant_score
from hpcai.inference import metrics
from hpcai.monitor import Sink, energy, journal
from hpcai.monitor.event import Kind
from hpcai.monitor.steps import KEPT_STEPS, MetricsFile
from hpcai.strategies.sharded import memory_bytes
from hpcai.strategies.strategy import StepReport, find_state
from hpcai.strategies.wrappers.compressed import CompressionState
from hpcai.train.checkpoints import resume
from hpcai.train.checkpoints.lock import Locks
from hpcai.train.history import Progress
from hpcai.train.options import remarks
from hpcai.train.options.options import Options
from hpcai.train.private import accounting, ledger
from hpcai.train.replica import Replica
from hpcai.train.reporting import curve, outputs, trace
from hpcai.train.reporting import summary as summaries
from hpcai.train.reporting.progress_line import ProgressLine
from hpcai.train.reporting.rank_stats import RankStats
from hpcai.train.reporting.sinks import Sinks
from hpcai.train.reporting.stragglers import WaitTimer
from hpcai.train.state.arrays import whole_layout

RECENT_STEPS, NOISE = 10, 1.2
"""A run from --weights warns if the mean loss of this many steps is this many times the loss at which the run began."""


class Reporter:
    """All reports of one run. Every rank makes the same calls; only rank 0 prints and writes."""

    def __init__(
        self,
        options: Options,
        comm: Communicator,
        dataset: Dataset,
        replica: Replica,
        progress: Progress,
        total: int,
        per_epoch: int,
        locks: Locks | None = None,
        sinks: Sequence[Sink] = (),
    ):
        self.options, self.comm, self.dataset, self.replica, self.progress = options, comm, dataset, replica, progress
        self.total, self.per_epoch, self.silent = total, per_epoch, comm.rank != 0
        self.folder, self.locks, self.sinks = Path(options.run_dir or "runs"), locks, Sinks(options, sinks, lambda: self.comm)
        self.metrics_path = outputs.metrics_path(options)
        self.first = progress.step
        self.started = self.epoch_started = perf_counter()
        self.reports: list[StepReport] = []
        self.last: deque[tuple[int, float, StepReport]] = deque(maxlen=KEPT_STEPS)
        self.metrics: MetricsFile | None = None
        self.recoveries: list[dict[str, Any]] = []
        self.corruptions: list[dict[str, Any]] = []
        self.checked_steps = 0
        self.waiting, self.rank_stats = WaitTimer(comm, replica.role.servers), RankStats(replica, self.folder)
        self.saved = progress.step
        self.has_warned = False

    def open(self) -> None:
        """Open the metrics file; print where the run begins and remarks on its options. Raises: OSError."""
        self._begin(resume.changed(self.options, self.progress.step)).open()
        axes, arrays = self.replica.mesh.sizes, [slot.name for slot in self.replica.whole.layout.slots]
        for remark in remarks.at_start(
            self.options, axes, self.dataset.train_samples, self.per_epoch, self.total, self.dataset.validates, arrays
        ):
            self.line.print(f"hpcai: {remark}")

    def _begin(self, changed: str = "") -> MetricsFile:
        backlog = [self._record(*entry) for entry in self.last]
        self.metrics = MetricsFile(self.metrics_path, after_step=self.progress.step, backlog=backlog)
        self.line = ProgressLine(self.total, self.per_epoch, self.progress.step, self.dataset.unit)
        if self.progress.step:
            self.line.print(f"continuing after step {self.progress.step:,} of {self.total:,}{changed}")
        about = {"step": self.progress.step, "ranks": self.comm.size, "machine": machine(), "mpi": self.comm.transport.describe()}
        self.sinks.open(about | {"options": dataclasses.asdict(self.options)})
        return self.metrics

    def _emit(self, kind: Kind, values: dict[str, Any]) -> None:
        self.sinks.emit(kind, self.progress.step, values)

    def settle(self) -> None:
        """Report the ranks' statistics for the last time, and find the straggler of the whole run. Collective."""
        self.waiting.settle()
        self.compare()

    def compare(self) -> None:
        """Report the ranks' statistics. Collective."""
        self._emit("ranks", self.rank_stats.compare(self.replica, self.comm, self.waiting))

    def checkpointed(self, saved: int) -> None:
        """Report the step of the last complete checkpoint, if that checkpoint is new."""
        if saved > self.saved:
            self.saved = saved
            self._emit("checkpoint", {"saved": saved})

    @property
    def token(self) -> str:
        """The token of the run's locks, for ranks that join it."""
        return "" if self.locks is None else self.locks.token

    def switch_ranks(self, comm: Communicator, replica: Replica, progress: Progress) -> None:
        """Continue on another set of ranks. A new rank 0 takes over locks, files and messages, and writes the missing metrics.
        Afterwards the file has all steps so far, so that ranks that join need no earlier steps.
        """
        self.comm, self.replica, self.progress, self.waiting = comm, replica, progress, WaitTimer(comm, replica.role.servers)
        self.rank_stats.restart()
        if self.silent and comm.rank == 0:
            self.silent = False
            if self.locks is not None:
                self.locks.take_over()
            self.reports += [report for _, _, report in self.last]
            self._begin()
        self.flush()  # opens the file, or warns

    def flush(self) -> None:
        """Flush the metrics before a checkpoint, so that the file has all steps of the checkpoint."""
        if self.metrics is not None:
            self.metrics.flush()

    def note_recovery(self, lost: list[int], before: int, seconds: float) -> None:
        """Record a recovery for the summary, also on ranks that joined in it: any rank may later write the summary."""
        recovery = {"step": self.progress.step, "lost": lost, "of": before, "ranks": self.comm.size}
        self.recoveries.append(recovery | {"seconds": seconds, "at": time()})
        self._emit("recovery", self.recoveries[-1])

    def recovered(self, lost: list[int], before: int, seconds: float, spares: int) -> None:
        """Report a recovery. before: the number of ranks before it. seconds: until the survivors continued. spares: how many
        spare ranks are left.
        """
        now, step = self.comm.size, self.progress.step
        self.note_recovery(lost, before, seconds)
        left = f"; {spares} spare left" if self.options.spare_ranks else ""
        failed = f"{name_ranks(lost)} of {before} failed" if lost else "some ranks stalled, but none failed"
        self.say(f"{failed}; {now} {'goes' if now == 1 else 'go'} on after step {step:,}, {1e3 * seconds:.0f} ms later{left}")

    def corrupted(self, record: dict[str, Any], consequence: str) -> None:
        """Report silent corruption after which the run goes on."""
        self.corruptions.append(record)
        self._emit("corruption", record)
        self.say(f"hpcai: warning: {record['message']}; {consequence}")

    def say(self, text: str) -> None:
        """Print a permanent line on stderr, on rank 0."""
        if not self.silent:
            self.line.print(text)

    def step(self, number: int, lr: float, report: StepReport) -> None:
        """Report step `number`, counted from 1."""
        if self.silent:
            self.last.append((number, lr, report))
            return
        self.reports.append(report)
        assert self.metrics is not None
        record = self._record(number, lr, report)
        self.metrics.write(record)
        self._emit("step", record)
        self.line.show(number, record["loss"], lambda: self._samples_per_s(last=50))
        if self.progress.initial_loss is not None and len(self.reports) >= RECENT_STEPS:
            losses = [report.loss_sum / report.targets for report in (*self.reports[:1], *self.reports[-RECENT_STEPS:])]
            if (recent := statistics.fmean(losses[1:])) > NOISE * max(self.progress.initial_loss, losses[0]):
                self._warn_of_rise(f"the loss of the last {RECENT_STEPS} steps", recent)

    def initial(self, loss: float, accuracy: float | None) -> None:
        """Report the evaluation before the first step."""
        score = "" if accuracy is None else f"   test accuracy {accuracy:.4f}"
        self.say(f"before the first step   test loss {loss:.4f}{score}   {perf_counter() - self.epoch_started:.1f} s")
        self.epoch_started = perf_counter()

    def _warn_of_rise(self, name: str, loss: float) -> None:
        """Warn, once, that training has made the model of --weights worse."""
        if not self.has_warned:
            self.has_warned = True
            earlier = any(record["test_loss"] < (self.progress.initial_loss or 0) for record in self.progress.history)
            advice = "take fewer --epochs, or --keep-best test_loss" if earlier else f"try --lr {(self.options.lr or 0) / 10:g}"
            self.line.print(
                f"hpcai: warning: {name} is {loss:.4f}, above the test loss {self.progress.initial_loss:.4f} before the first "
                f"step: training makes the model worse; {advice}"
            )

    def _record(self, number: int, lr: float, report: StepReport) -> dict[str, Any]:
        """Return a step as a line of the metrics."""
        return {
            "step": number,
            "epoch": (number - 1) // self.per_epoch + 1,
            "loss": None if self.options.private else report.loss_sum / report.targets,
            "lr": lr,
            "grad_norm": report.grad_norm if isfinite(report.grad_norm) else None,  # a step that f16 skipped
            "samples_per_s": report.targets / report.step_s,
            "step_ms": 1e3 * report.step_s,
            "comm_ms": 1e3 * report.comm_s,
        }

    def epoch(self, record: dict[str, Any]) -> None:
        """Report an epoch by its record (see Progress)."""
        if self.silent:
            return
        accuracy, number = record["test_accuracy"], self.progress.epochs
        score = f"test loss {record['test_loss']:.4f}" + ("" if accuracy is None else f"   test accuracy {accuracy:.4f}")
        if "validation_loss" in record:
            score += f"   validation loss {record['validation_loss']:.4f}"
            validation_accuracy = record["validation_accuracy"]
            score += "" if validation_accuracy is None else f" accuracy {validation_accuracy:.4f}"
        score += f"   {extra}" if (extra := metrics.format_regression(record, self.dataset.target_name)) else ""
        seconds = perf_counter() - self.epoch_started
        first = (
            f"epsilon {accounting.rounded_up(record['epsilon']):.3f}" if self.options.private else f"loss {record['loss']:.4f}"
        )
        if number == 1 or number % 20 == 0 or "epochs" not in (self.options.auto_options or ()):  # a small table takes hundreds
            self.line.print(f"epoch {number:>3}/{self.line.epochs}   {first}   {score}   {seconds:.1f} s")
        self.epoch_started = perf_counter()
        self._emit("epoch", record | {"epoch": number})
        if self.progress.initial_loss is not None and record["test_loss"] > self.progress.initial_loss:
            self._warn_of_rise("the test loss", record["test_loss"])

    def finish(self, timelines: trace.Timelines, text: str, extras: dict[str, Any]) -> dict[str, Any]:
        """Write the summary, plot and trace, print the tables and the sampled text, and return the summary. Call it on rank 0.

        timelines: of the last step, by rank. extras: the summary's entries about classes, outputs and the best epoch.
        """
        self._close_metrics()
        path = self.folder / "summary.json"
        earlier = summaries.read(path) if not self.reports and self.progress.step == self.first else {}
        if earlier.get("steps", -1) >= self.progress.step:
            more = "a greater --patience, or none," if "stopped_early" in extras else "more --epochs or --steps"
            self.line.print(f"nothing was left to do; give {more} to continue")
            say(text)
            return earlier
        if skipped := sum(not isfinite(report.grad_norm) for report in self.reports):  # a step that f16 skipped
            self.line.print(
                f"hpcai: {skipped:,} of {counted(len(self.reports), 'step')} changed no parameter: with --dtype f16 a gradient "
                "overflowed, so the scale of the loss was halved; train longer, or take --dtype bf16"
            )
        summary = json.loads(strict_json.dumps(self._summary(timelines) | extras))
        summaries.write(path, summary)
        self._emit("end", summary)
        written = [path, self.metrics_path, self.folder / "checkpoints"]
        if self.options.plot:
            title = f"{self.dataset.name}, {self.replica.model.name}, {counted(self.comm.size, 'rank')}"
            unit, target = curve.loss_unit(self.replica.whole.loss.name, self.dataset), self.dataset.target_name
            curve.plot(self.metrics_path, self.progress.history, self.folder / "loss.png", title, unit, target)
            written.append(self.folder / "loss.png")
        if self.options.trace_file:
            written += trace.write_outputs(Path(self.options.trace_file), timelines, self.replica, self.options)
            if not any(timelines.values()):
                self.line.print("no step was made, so there is no trace")
        print(summaries.table(summary, written, self.dataset.target_name), flush=True)
        if by_class := metrics.format_class_table(summary, self.dataset.classes):
            print(f"\n{by_class}", flush=True)
        say(text)
        return summary

    @contextlib.contextmanager
    def closing(self) -> Iterator[None]:
        """Close the reporter when the body ends. If the body raises an error, the sinks receive it first."""
        with contextlib.closing(self), self.sinks.reporting_failure(lambda: self.progress.step):
            yield

    def close(self) -> None:
        """Flush and close the metrics file, and close all sinks, also if the run fails."""
        self._close_metrics()
        if self.metrics is not None:
            self.line.close()
        self.rank_stats.meter.close()
        self.sinks.close()

    def _close_metrics(self) -> None:
        if self.metrics is not None:
            self.metrics.close()

    def _summary(self, timelines: trace.Timelines) -> dict[str, Any]:
        last = self.progress.history[-1]
        summary = {
            "ranks": self.comm.size,
            "seed": self.options.seed,
            "versions": {"hpcai": __version__, "python": platform.python_version(), "numpy": np.__version__},
            "mpi": self.comm.transport.describe(),
            "mesh": self.replica.mesh.sizes._asdict(),
            "memory": memory_bytes(self.replica.buffers),
            "steps": self.progress.step,
            "parameters": sum(slot.stop - slot.start for slot in whole_layout(self.replica.whole).slots),
            "epoch_losses": [record["loss"] for record in self.progress.history],
            "epoch_test_accuracies": [record["test_accuracy"] for record in self.progress.history],
            "test_loss": last["test_loss"],
            "test_accuracy": last["test_accuracy"],
            "constant_score": None if self.options.private else constant_score(self.dataset),
            "unit": self.dataset.unit,
            "samples_per_s": self._samples_per_s(),
            "step_ms": 1e3 * self._median("step_s"),
            "comm_ms": 1e3 * self._median("comm_s"),
            "wall_s": perf_counter() - self.started,
            "options": summaries.options_by_name(self.options),
            "format": journal.FORMAT,
        }
        samples = sum(report.targets for report in self.reports)
        summary["energy"] = energy.with_rates(self.rank_stats.energy, len(self.reports), samples, self.options.carbon_intensity)
        if self.progress.privacy is not None:
            summary["privacy"] = ledger.statement(self.progress.privacy)
        if self.replica.base is not None:
            summary["frozen_parameters"] = self.replica.base.elements
        if self.progress.initial_loss is not None:
            summary["initial_test_loss"] = self.progress.initial_loss
        if self.replica.balance is not None:
            summary["shares"] = list(self.replica.shares)
        if self.dataset.encoding is not None:
            summary["encoding"] = self.dataset.encoding
        if self.waiting.summary is not None:
            summary["waiting"] = self.waiting.summary
        if self.dataset.context:
            summary["bits_per_byte"] = last["test_loss"] / log(2) / self.dataset.bytes_a_token
        if self.replica.mesh.pp.size > 1 and timelines[0]:
            summary["bubble"], summary["bubble_in_theory"] = trace.bubbles(self.options, self.replica, timelines)
        if self.options.guard:
            summary["guard"] = {"checked_steps": self.checked_steps, "corruptions": self.corruptions}
        if self.recoveries:
            summary["recoveries"] = self.recoveries
        if find_state(self.replica.state, CompressionState) is not None:
            summary["compression"] = summaries.compression(self.replica)
        return summary | {key: last[key] for key in ("weight_norm", "test_mae", "test_rmse", "test_r2") if key in last}

    def _samples_per_s(self, last: int | None = None) -> float:
        """Return the speed over the last steps, without the very first step, which compiles or loads kernels."""
        reports = (self.reports[1:] or self.reports)[-(last or 0) :]
        return sum(r.targets for r in reports) / sum(r.step_s for r in reports) if reports else 0.0

    def _median(self, name: str) -> float:
        return statistics.median([getattr(r, name) for r in self.reports]) if self.reports else 0.0


def say(text: str) -> None:
    """Print a sample of text, below the table."""
    if text:
        print(f"\n{text}", flush=True)
