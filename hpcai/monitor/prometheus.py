"""The sink that exports a run's metrics to Prometheus: in a file for node_exporter's textfile collector, and on a port."""

from __future__ import annotations

import contextlib
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hpcai.core import log
from hpcai.errors import UsageError
from hpcai.monitor.event import Event, Wait
from hpcai.monitor.exposition import Exposition
from hpcai.monitor.metrics import TRAINING

WRITE_S = 5.0
"""How often metrics are written."""

MAX_QUEUED_STEPS = 10_000
"""The largest number of queued steps. The queue grows this long only while the writer thread hangs on a disk."""

MAX_MISSING_RANKS = 16
"""The largest number of missing ranks that are named."""


class Prometheus:
    """A sink that keeps the metrics of a run. A thread writes them, so that no step waits for a disk.

    A run that succeeds, or stops in order to continue later, removes its file. After an error the file stays and names the error.
    A killed run leaves its file too; the alert rules recognise it by its timestamp.
    """

    def __init__(self, run: str, textfile: Path | None, address: tuple[str, int] | None, wait: Callable[[], Wait]):
        """run: the value of the label `run`. address: the host and port to listen on. wait: returns rank 0's current wait."""
        self.textfile, self.address, self.wait, self.failed = textfile, address, wait, False
        self._exposition = Exposition(TRAINING, {"run": run})
        self._handlers = {
            "ranks": self._compare, "epoch": self._evaluate, "checkpoint": self._save, "recovery": self._recover,
            "failure": self._fail,
        }  # fmt: skip
        self._steps, self._counting = deque[Event](), threading.Lock()
        self._closed, self._thread = (
            threading.Event(),
            threading.Thread(target=self._write_periodically, name="hpcai metrics", daemon=True),
        )
        self._stop_server: Callable[[], None] = lambda: None
        self._warned, self._step, self._last = False, 0, dict[str, Any]()
        self._samples = self._step_s = self._comm_s = 0.0
        self._totals = dict[tuple[str, ...], float]()

    def open(self, about: dict[str, Any]) -> None:
        """Start the writer thread and the server."""
        self._step = about["step"]
        self._advance(self._step, "steps_total")
        self._metric("ranks").set(about["ranks"])
        self._metric("checkpoint_timestamp_seconds").set(time.time())
        if self.address is not None:
            self._listen(*self.address)
        self._thread.start()

    def event(self, event: Event) -> None:
        """Update the metrics. A step is only queued, to keep it fast; the writer thread counts it."""
        if event.kind == "step":
            self._steps.append(event)
            if len(self._steps) >= MAX_QUEUED_STEPS:
                self._count()
        elif (handler := self._handlers.get(event.kind)) is not None:
            handler(event.step, event.values)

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
        return self._exposition.of(f"hpcai_train_{name}", *labels)

    def _listen(self, host: str, port: int) -> None:
        try:
            port, self._stop_server = self._exposition.listen(host, port)
            _print(f"metrics are at http://{f'[{host}]' if ':' in host else host}:{port}/metrics")
        except UsageError as error:  # the port was free on the machine of the first rank 0
            log.warn(str(error))

    def _write_periodically(self) -> None:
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
        waited = self.wait()
        self._metric("stalled_seconds").set(waited.seconds)
        self._exposition.forget("hpcai_train_missing_rank")
        for rank in waited.missing[:MAX_MISSING_RANKS]:
            self._metric("missing_rank", str(rank)).set(1)
        self._metric("updated_timestamp_seconds").set(time.time())

    def _write(self) -> None:
        if self.textfile is None:
            return
        try:
            self.textfile.parent.mkdir(parents=True, exist_ok=True)
            self._exposition.write(self.textfile)
            self._warned = False
        except OSError as error:
            if not self._warned:
                log.warn(f"{self.textfile} cannot be written: {error.strerror or error}; the run continues")
            self._warned = True

    def _count(self) -> None:
        """Add the queued steps to the totals."""
        with self._counting:
            while self._steps:
                _, self._step, self._last = self._steps.popleft()
                seconds = self._last["step_ms"] / 1e3
                self._samples += self._last["samples_per_s"] * seconds
                self._step_s += seconds
                self._comm_s += self._last["comm_ms"] / 1e3

    def _publish(self) -> None:
        self._count()
        samples, seconds, last = self._samples, self._step_s, self._last
        before = [self._totals.get((name,), 0.0) for name in ("samples_total", "step_seconds_total")]
        if seconds <= before[1]:  # no step since then
            return
        self._metric("samples_per_second").set((samples - before[0]) / (seconds - before[1]))
        self._advance(self._step, "steps_total")
        self._advance(samples, "samples_total")
        self._advance(seconds, "step_seconds_total")
        self._advance(self._comm_s, "communication_seconds_total")
        for name, key in (("loss", "loss"), ("learning_rate", "lr"), ("gradient_norm", "grad_norm")):
            if last[key] is not None:
                self._metric(name).set(last[key])

    def _advance(self, total: float, *name: str) -> None:
        """Advance a counter to this total. name: the metric's name, then the values of its labels."""
        self._metric(*name).inc(max(0.0, total - self._totals.get(name, 0.0)))
        self._totals[name] = total

    def _compare(self, step: int, values: dict[str, Any]) -> None:
        for name in ("waiting_share", "late_rank", "residual", "free_bytes"):
            if values.get(name) is not None:
                self._metric(name).set(values[name])
        for rank, seconds in enumerate(values.get("waited_s", ())):
            self._metric("waiting_seconds_total", str(rank)).inc(seconds)
        joules = values["energy"].get("joules", {})
        for source, total in joules.items():
            self._advance(total, "joules_total", source)
        if not joules:
            self._exposition.forget("hpcai_train_joules_total")  # counters that have vanished leave no old number

    def _evaluate(self, step: int, values: dict[str, Any]) -> None:
        for name in ("test_loss", "test_accuracy"):
            if values.get(name) is not None:
                self._metric(name).set(values[name])

    def _save(self, step: int, values: dict[str, Any]) -> None:
        self._metric("checkpoint_timestamp_seconds").set(time.time())

    def _recover(self, step: int, values: dict[str, Any]) -> None:
        self._metric("recoveries_total").inc()
        self._metric("lost_ranks_total").inc(len(values["lost"]))
        self._metric("ranks").set(values["ranks"])

    def _fail(self, step: int, values: dict[str, Any]) -> None:
        self.failed = True
        self._metric("failed", values["error"]).set(1)


def _print(text: str) -> None:
    print(f"hpcai: {text}", file=sys.stderr, flush=True)
