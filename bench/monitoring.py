"""The overhead of Prometheus metrics and energy readings: `mpirun -n 2 python -m bench.monitoring`.

Blocks of steps of one run with and without the sink alternate; each is compared with the one after
it, since machines have slower and faster times. The time within the sink, in the thread that
writes, and in a comparison of the ranks is measured as well.
"""

from __future__ import annotations

import statistics
import tempfile
from pathlib import Path
from time import perf_counter
from typing import Any
from unittest import mock

import hpcai
from bench.harness.cli import new_parser
from bench.harness.machine import machine
from bench.harness.stats import median_with_interval
from bench.harness.timing import seconds_per_call
from hpcai.monitor import energy
from hpcai.monitor.event import Wait
from hpcai.monitor.prometheus import WRITE_S, Prometheus
from hpcai.train.reporting.rank_stats import INTERVAL_S, RankStats

BLOCK = 20
"""Steps with, and then without the sink."""


class Alternating:
    """Receives step events in place of the sink, and forwards those of every other block."""

    def __init__(self) -> None:
        self.blocks: list[list[float]] = []
        self.within: list[float] = []
        self.event = Prometheus.event
        self.last = perf_counter()
        self.count = 0

    def __call__(self, sink: Prometheus, event: Any) -> None:
        """Measure the step before this event, and the sink."""
        if event.kind != "step":
            return self.event(sink, event)
        on = self.count // BLOCK % 2 == 0
        began = perf_counter()
        if on:
            self.event(sink, event)
        now = perf_counter()
        if self.count % BLOCK == 0:
            self.blocks.append([])
        else:
            self.blocks[-1].append(now - self.last)
            if on:
                self.within.append(now - began)
        self.last = now
        self.count += 1
        return None


def counters(folder: Path, packages: int = 2) -> Path:
    """Write a tree like /sys/class/powercap of a machine with two packages."""
    for i in range(packages):
        for name, zone in ((f"package-{i}", f"intel-rapl:{i}"), ("dram", f"intel-rapl:{i}:0")):
            (folder / zone).mkdir(parents=True)
            for file, text in (
                ("name", name),
                ("energy_uj", "1000"),
                ("max_energy_range_uj", "262143328850"),
            ):
                (folder / zone / file).write_text(f"{text}\n")
    return folder


def main() -> None:
    """Print shares of a step's time."""
    parser = new_parser("monitoring", __doc__)
    parser.add_argument("--steps", type=int, default=6000, help="of the run (6000)")
    parsed = parser.parse_args()
    comm = hpcai.init()
    alternating = Alternating()
    compared = list[float]()
    inner = RankStats.compare

    def compare(*arguments: Any) -> Any:
        began = perf_counter()
        comparison = inner(*arguments)
        compared.append(perf_counter() - began)
        return comparison

    with tempfile.TemporaryDirectory(prefix="bench-") as temporary:
        folder = Path(temporary)
        options: dict[str, Any] = {
            "steps": parsed.steps,
            "run_dir": comm.on_root(lambda: str(folder / "run")),
        }
        patched = mock.patch.object(
            Prometheus, "event", lambda sink, event: alternating(sink, event)
        )
        with patched, mock.patch.object(RankStats, "compare", compare):
            hpcai.fit(
                comm=comm,
                metrics_textfile=comm.on_root(lambda: str(folder / "run.prom")),
                **options,
            )
        if comm.rank:
            return
        sink = Prometheus("run", folder / "again.prom", None, lambda: Wait(0.0, ()))

        def write() -> None:
            sink._refresh()
            sink._write()

        writing = seconds_per_call(write, 200)
        meter = energy.Meter(lambda: energy.rapl(counters(folder / "powercap")))
        reading = seconds_per_call(meter.read, 1000)
    times = [statistics.median(block) for block in alternating.blocks if len(block) == BLOCK - 1]
    off = statistics.median(times[1::2])
    within = statistics.median(alternating.within)
    ratio, low, high = median_with_interval(
        [on / off for on, off in zip(times[::2], times[1::2], strict=False)]
    )
    print(machine(comm))
    print(
        f"a step of {1e3 * off:.3f} ms: {ratio - 1:+.2%} with the sink (95 %: {low - 1:+.2%} to "
        f"{high - 1:+.2%})"
    )
    print(f"within the sink: {1e6 * within:.1f} us a step, {within / off:.3%}")
    print(
        f"the thread that writes: {1e3 * writing:.2f} ms every {WRITE_S:g} s, "
        f"{writing / WRITE_S:.4%} of a core"
    )
    comparing = statistics.median(compared)
    print(
        f"comparing ranks: {1e3 * comparing:.2f} ms every {INTERVAL_S:g} s, "
        f"{comparing / INTERVAL_S:.4%}"
    )
    print(
        f"reading energy: {1e6 * reading:.0f} us every {INTERVAL_S:g} s, {reading / INTERVAL_S:.4%}"
    )


if __name__ == "__main__":
    main()
