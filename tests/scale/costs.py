"""What `hpcai.train.fit` costs one rank of a `StubJob`: counted, never timed.

No checkpoint is written.
"""

from __future__ import annotations

import contextlib
import io
import math
import os
import sys
import tempfile
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

import hpcai
from hpcai.checkpoint import format
from hpcai.common import memory
from hpcai.run.saving import Saver
from hpcai.train import api, loop
from hpcai.train.checkpoints import resume
from hpcai.train.reporting import rank_stats
from hpcai.train.setup import data as data_setup
from tests.support.scale.stub_job import Recording, StubJob, wrapping

PACKAGE = str(Path(hpcai.__file__).parent) + os.sep

STEPS_PER_EPOCH = 4

TRAININGS: dict[str, dict[str, Any]] = {
    "plain": {},
    "ZeRO": {"zero": 1},
    "int8": {"compress": "int8"},
}

COMMON_OPTIONS = {
    "hidden": (1024, 1024),
    "optimizer": "adam",
    "epochs": 1,
    "bucket_bytes": 25 << 20,
    "overlap": "never",
}
"""A million parameters in one bucket, so that only the number of ranks differs between jobs."""


class PhaseCost(NamedTuple):
    """The cost of a part of a run.

    lines: of hpcai's Python that were executed, by the package below hpcai.
    peak_bytes: the most that Python and numpy held beyond what they held at its beginning.
    messages, sent_bytes: to other ranks, not through shared memory.
    """

    lines: Counter[str]
    peak_bytes: int
    messages: int
    sent_bytes: int


class RankCost(NamedTuple):
    """The cost of a run for one rank.

    phases: "start" (with the first step, which builds the schedules), "step", "epoch" (the work
    after its last step), "end".
    kept_bytes: what hpcai's Python and numpy hold between steps, by the package below hpcai.
    descriptors: open between steps, beyond those before the run. Other fields: see `Traffic`.
    """

    phases: dict[str, PhaseCost]
    kept_bytes: Counter[str]
    descriptors: int
    peers: int
    schedule_steps: int
    scratch_bytes: int
    object_gathers: Counter[str]


class _Meter:
    """Counts a run's phases. It follows only the calling thread."""

    def __init__(self, job: StubJob):
        self.phases: dict[str, PhaseCost] = {}
        self.kept_bytes = Counter[str]()
        self.descriptors = 0
        self._job = job
        self._lines = Counter[str]()
        self._tracers: dict[str, Callable[..., Any] | None] = {}
        self._descriptors_before = _open_descriptors()
        self._phase: str | None = None
        self._before = (0, 0, 0)

    @contextlib.contextmanager
    def counting(self) -> Iterator[None]:
        """Count within this context, beginning with the phase "start"."""
        earlier_tracer = sys.gettrace()
        tracemalloc.start()
        sys.settrace(self._on_call)
        try:
            with wrapping(loop, "_step", self._step), wrapping(loop, "finish", self._finish):
                self._switch_to("start")
                yield
                self._switch_to(None)
        finally:
            sys.settrace(earlier_tracer)
            tracemalloc.stop()

    def _step(self, step: Callable[..., None], run: Any) -> None:
        number = run.progress.step + 1
        self._switch_to({1: "start", 3: "step"}.get(number))
        step(run)
        if number == 2:
            self._count_kept()
        if number == STEPS_PER_EPOCH:
            self._switch_to("epoch")

    def _finish(self, finish: Callable[..., Any], run: Any) -> Any:
        self._switch_to("end")
        return finish(run)

    def _switch_to(self, phase: str | None) -> None:
        if phase == self._phase:
            return
        traffic = self._job.traffic
        held, peak = tracemalloc.get_traced_memory()
        if self._phase is not None:
            held_before, messages_before, bytes_before = self._before
            self.phases[self._phase] = PhaseCost(
                lines=self._lines.copy(),
                peak_bytes=peak - held_before,
                messages=traffic.messages - messages_before,
                sent_bytes=traffic.sent_bytes - bytes_before,
            )
        self._phase = phase
        self._before = (held, traffic.messages, traffic.sent_bytes)
        self._lines.clear()
        tracemalloc.reset_peak()

    def _count_kept(self) -> None:
        for statistic in tracemalloc.take_snapshot().statistics("filename"):
            if package := _package_of(statistic.traceback[0].filename):
                self.kept_bytes[package] += statistic.size
        self.descriptors = _open_descriptors() - self._descriptors_before

    def _on_call(self, frame: Any, event: str, argument: Any) -> Callable[..., Any] | None:
        filename = frame.f_code.co_filename
        if filename not in self._tracers:
            package = _package_of(filename)
            self._tracers[filename] = self._tracer_of(package) if package else None
        return self._tracers[filename]

    def _tracer_of(self, package: str) -> Callable[..., Any]:
        lines = self._lines

        def on_event(frame: Any, event: str, argument: Any) -> Callable[..., Any]:
            if event == "line":
                lines[package] += 1
            return on_event

        return on_event


def measure(
    ranks: int, per_node: int, options: Mapping[str, Any], others: Sequence[int] = ()
) -> dict[int, RankCost]:
    """Train for one epoch with one sample for each rank in a step, as rank 0 and then as each of
    `others`.

    Call it once before its results count: a process's first run imports modules and loads kernels.
    """
    generator = np.random.default_rng(0)
    x = generator.standard_normal(((STEPS_PER_EPOCH + 1) * ranks, 2), np.float32)
    y = (x[:, 0] > 0).astype(np.int64)
    data = x[ranks:], y[ranks:], x[:ranks], y[:ranks]
    recording: Recording = {}
    with tempfile.TemporaryDirectory() as folder, _without_surroundings():
        all_options = {**COMMON_OPTIONS, "batch": ranks, "run_dir": folder, **options}
        return {
            rank: _cost_of(StubJob(ranks, per_node, rank, recording), data, all_options)
            for rank in (0, *others)
        }


def _cost_of(job: StubJob, data: Any, options: dict[str, Any]) -> RankCost:
    meter = _Meter(job)
    with job.running() as make_world, meter.counting():
        trained = api.fit("mlp", data, make_world(), **options)
    assert (trained.summary["ranks"], trained.summary["steps"]) == (job.ranks, STEPS_PER_EPOCH)
    assert len(trained.comm.layout.nodes) == job.ranks // job.per_node
    traffic = job.traffic
    return RankCost(
        phases=meter.phases,
        kept_bytes=meter.kept_bytes,
        descriptors=meter.descriptors,
        peers=len(traffic.peers),
        schedule_steps=traffic.schedule_steps,
        scratch_bytes=traffic.scratch_bytes,
        object_gathers=traffic.object_gathers,
    )


@contextlib.contextmanager
def _without_surroundings() -> Iterator[None]:
    """Leave out checkpoints, output, what depends on time, and the limits of a machine on which all
    ranks seem to run.
    """
    with (
        mock.patch.object(Saver, "save"),
        mock.patch.object(Saver, "require_possible"),
        mock.patch.object(format, "digest", return_value=""),
        mock.patch.object(rank_stats, "INTERVAL_S", math.inf),
        mock.patch.object(memory, "machine", return_value=1 << 60),
        mock.patch.object(memory, "control_groups", return_value=[]),
        contextlib.redirect_stdout(io.StringIO()),
        contextlib.redirect_stderr(io.StringIO()),
    ):
        yield


def _package_of(filename: str) -> str:
    """Return the package below hpcai to which a file belongs; empty for other files."""
    if filename == data_setup.__file__:  # it holds the samples, of which larger jobs have more
        return "data"
    if filename.startswith(os.path.dirname(resume.__file__)):
        return "checkpoint"
    return (
        filename.removeprefix(PACKAGE).partition(os.sep)[0] if filename.startswith(PACKAGE) else ""
    )


def _open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))
