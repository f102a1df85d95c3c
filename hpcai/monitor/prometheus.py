"""The sink that exports metrics to Prometheus: in a textfile for node_exporter, and on a port."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.common import log
from hpcai.errors import UsageError
from hpcai.monitor.event import Event, Wait, is_training
from hpcai.monitor.exposition import Exposition
from hpcai.monitor.metrics import TRAINING

WRITE_S = 5.0
"""How often metrics are written."""

MAX_QUEUED_STEPS = 10_000
"""The largest number of queued steps.

The queue grows this long only while the writer thread hangs on a disk.
"""

MAX_MISSING_RANKS = 16
"""The largest number of missing ranks that are named."""

GAUGES = {
    "loss": "loss",
    "lr": "learning_rate",
    "grad_norm": "gradient_norm",
    "test_loss": "test_loss",
    "test_accuracy": "test_accuracy",
}
"""Fields of a step that have a gauge of their own, in training and in any loop that logs them."""


@dataclasses.dataclass
class _StepSums:
    """Sums over steps. `sampled_s` is the time of those steps that report their samples."""

    steps: int = 0
    step_s: float = 0.0
    samples: float = 0.0
    sampled_s: float = 0.0
    comm_s: float = 0.0


class Prometheus:
    """A sink that keeps the metrics of a run.

    A thread writes them, so that no step waits for a disk.

    A run that succeeds, or stops in order to continue later, removes its file. After an error the
    file stays and names the error. A killed run leaves its file too; the alert rules recognize it
    by its timestamp.

    Args:
        run: the value of the label `run`.
        textfile: the file to write, if any.
        address: the host and port to listen on, if any.
        wait: returns rank 0's current wait.
    """

    def __init__(
        self,
        run: str,
        textfile: Path | None,
        address: tuple[str, int] | None,
        wait: Callable[[], Wait],
    ):
        self.textfile = textfile
        self.address = address
        self.wait = wait
        self.failed = False
        self._exposition = Exposition(TRAINING, {"run": run})
        self._steps = deque[Event]()
        self._sums_lock = threading.Lock()
        self._closed = threading.Event()
        self._thread = threading.Thread(
            target=self._write_periodically, name="hpcai metrics", daemon=True
        )
        self._stop_server: Callable[[], None] = lambda: None
        self._warned = False
        self._step = 0
        self._last = dict[str, Any]()
        self._sums = _StepSums()
        self._published = _StepSums()
        self._is_training = False
        self._totals = dict[tuple[str, ...], float]()

    def open(self, about: dict[str, Any]) -> None:
        """Start the writer thread and the server."""
        self._is_training = is_training(about.get("options", {}))
        self._step = about["step"]
        self._advance(self._step, "steps_total")
        self._metric("ranks").set(about["ranks"])
        self._metric("checkpoint_timestamp_seconds").set(time.time())
        if self.address is not None:
            self._listen(*self.address)
        self._thread.start()

    def event(self, event: Event) -> None:
        """Update the metrics. A step is only queued, for speed; the writer thread counts it."""
        match event.kind:
            case "step":
                self._steps.append(event)
                if len(self._steps) >= MAX_QUEUED_STEPS:
                    self._sum_queued_steps()
            case "ranks":
                self._on_rank_statistics(event.values)
            case "epoch" | "evaluation":
                self._set_gauges(event.values, "test_loss", "test_accuracy")
            case "checkpoint":
                self._metric("checkpoint_timestamp_seconds").set(time.time())
            case "recovery":
                self._metric("recoveries_total").inc()
                self._metric("lost_ranks_total").inc(len(event.values["lost"]))
                self._metric("ranks").set(event.values["ranks"])
            case "failure":
                self.failed = True
                self._metric("failed", event.values["error"]).set(1)

    def close(self) -> None:
        """Stop the server, and write the file for the last time or remove it."""
        if not self._thread.is_alive():
            return
        self._closed.set()
        self._thread.join()
        self._stop_server()
        if self.textfile is not None and not self.failed:
            with contextlib.suppress(OSError):
                self.textfile.unlink(missing_ok=True)

    def _metric(self, name: str, *labels: str) -> Any:
        """Return the metric hpcai_train_NAME with these label values."""
        return self._exposition.of(f"hpcai_train_{name}", *labels)

    def _listen(self, host: str, port: int) -> None:
        """Serve the metrics over HTTP and print their URL. A port in use only gives a warning."""
        try:
            port, self._stop_server = self._exposition.listen(host, port)
            url_host = f"[{host}]" if ":" in host else host  # IPv6
            url = f"http://{url_host}:{port}/metrics"
            print(f"hpcai: metrics are at {url}", file=sys.stderr, flush=True)
        except UsageError as error:  # after a recovery, rank 0 may be on a host that uses the port
            log.warn(str(error))

    def _write_periodically(self) -> None:
        """Write the metrics every WRITE_S seconds, and once more after `close`."""
        while True:
            closed = self._closed.is_set()
            self._refresh()
            self._write()
            if closed:
                return
            self._closed.wait(WRITE_S)

    def _refresh(self) -> None:
        """Update the metrics that change even without events."""
        self._publish()
        current_wait = self.wait()
        self._metric("stalled_seconds").set(current_wait.seconds)
        self._exposition.forget("hpcai_train_missing_rank")
        for rank in current_wait.missing[:MAX_MISSING_RANKS]:
            self._metric("missing_rank", str(rank)).set(1)
        self._metric("updated_timestamp_seconds").set(time.time())

    def _write(self) -> None:
        """Write the metrics to the text file. A failure only gives one warning."""
        if self.textfile is None:
            return
        try:
            self.textfile.parent.mkdir(parents=True, exist_ok=True)
            self._exposition.write(self.textfile)
            self._warned = False
        except OSError as error:
            if not self._warned:
                log.warn(
                    f"{self.textfile} cannot be written: {error.strerror or error}; the run "
                    "continues"
                )
            self._warned = True

    def _sum_queued_steps(self) -> None:
        """Add the queued steps to the sums, and keep the last value of each field."""
        with self._sums_lock:
            sums = self._sums
            while self._steps:
                _, self._step, values = self._steps.popleft()
                self._last.update(values)
                seconds = values["step_ms"] / 1e3
                sums.steps += 1
                sums.step_s += seconds
                # A loop may log anything under these names.
                samples_per_s = values.get("samples_per_s", -1)
                if 0 <= samples_per_s < math.inf:
                    sums.samples += samples_per_s * seconds
                    sums.sampled_s += seconds
                comm_ms = values.get("comm_ms", -1)
                if 0 <= comm_ms < math.inf:
                    sums.comm_s += comm_ms / 1e3

    def _publish(self) -> None:
        """Update the metrics of steps, with rates over the time since the last call."""
        self._sum_queued_steps()
        with self._sums_lock:
            sums = dataclasses.replace(self._sums)
            last = dict(self._last)
        previous = self._published
        self._published = sums
        if sums.steps == previous.steps:
            return
        self._advance(self._step, "steps_total")
        self._advance(sums.step_s, "step_seconds_total")
        if sums.sampled_s > previous.sampled_s:
            samples_per_s = (sums.samples - previous.samples) / (
                sums.sampled_s - previous.sampled_s
            )
            self._metric("samples_per_second").set(samples_per_s)
            self._advance(sums.samples, "samples_total")
        if "comm_ms" in last:
            self._advance(sums.comm_s, "communication_seconds_total")
        self._set_gauges(last, *GAUGES)
        if self._is_training:
            return
        if sums.step_s > previous.step_s:
            steps_per_s = (sums.steps - previous.steps) / (sums.step_s - previous.step_s)
            self._metric("steps_per_second").set(steps_per_s)
        for name, value in last.items():
            if name not in ("step", "step_ms") and value is not None:
                self._metric("logged", name).set(value)

    def _advance(self, total: float, *name: str) -> None:
        """Advance a counter to this total. `name` is the metric's name, then its labels' values."""
        self._metric(*name).inc(max(0.0, total - self._totals.get(name, 0.0)))
        self._totals[name] = total

    def _on_rank_statistics(self, values: dict[str, Any]) -> None:
        """Update the metrics from a "ranks" event, the periodic statistics that compare the ranks.

        `values` has the time that ranks waited for each other, the slowest rank, the norm of the
        compression residual, the free disk space, and the energy used.
        """
        self._set_gauges(values, "waiting_share", "late_rank", "residual", "free_bytes")
        for rank, new_wait_s in enumerate(values.get("waited_s", ())):  # since the previous event
            self._metric("waiting_seconds_total", str(rank)).inc(new_wait_s)
        joules_by_source = values["energy"].get("joules", {})  # running totals, not increments
        for source, total_joules in joules_by_source.items():
            self._advance(total_joules, "joules_total", source)
        if not joules_by_source:
            # Energy is no longer measured, so the last total must not stay exported.
            self._exposition.forget("hpcai_train_joules_total")

    def _set_gauges(self, values: dict[str, Any], *keys: str) -> None:
        """Set the gauges of those of these fields that have a value."""
        for key in keys:
            if values.get(key) is not None:
                self._metric(GAUGES.get(key, key)).set(values[key])
