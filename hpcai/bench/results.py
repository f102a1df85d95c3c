"""The results of a benchmark, and their form in JSON."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.bench.kinds import CollectiveKind
from hpcai.bench.machine import JobMachine
from hpcai.bench.options import BenchOptions
from hpcai.bench.sweep import LeftOut, Measured
from hpcai.comm.executors.links import NodeLink
from hpcai.common import strict_json
from hpcai.common.files import atomic_write
from hpcai.errors import HpcaiError

JSON_VERSION = 1
"""It grows when a key goes or changes its meaning."""

METHOD = (
    "The rivals take turns in shuffled order. A sample is the slowest rank's mean time of the "
    "calls in a turn; time_s is the median of the samples, and spread their interquartile range "
    "over it. MPI is called through mpi4py with prepared buffers, in place or out of place, "
    "whichever is faster. Every call gets an array that was rewritten with random values, untimed; "
    "up to 32 short calls, each on its own array, are timed together. "
    "Values are checked after the timed calls. Bandwidths follow nccl-tests. "
    "speedup is MPI's time over hpcai's."
)


class SideTime(NamedTuple):
    """One side's seconds per call, round by round, and its wrong values on all ranks."""

    samples_s: list[float]
    wrong: int = 0

    @property
    def time_s(self) -> float:
        """The median."""
        return statistics.median(self.samples_s)

    @property
    def spread(self) -> float:
        """The interquartile range, as a fraction of the median."""
        low, high = np.percentile(self.samples_s, [25, 75])
        return float(high - low) / self.time_s

    def as_json(self) -> dict[str, Any]:
        """Return the samples with their summary."""
        return {
            "time_s": self.time_s,
            "spread": self.spread,
            "wrong": self.wrong,
            "samples_s": self.samples_s,
        }


def side_time(measured: Measured, name: str) -> SideTime:
    """Return one side of a measurement."""
    return SideTime(measured.samples[name], measured.wrong.get(name, 0))


@dataclass(frozen=True)
class Duel:
    """hpcai and MPI at the same work, on an array of `nbytes`."""

    nbytes: int
    hpcai: SideTime
    mpi: SideTime

    @property
    def speedup(self) -> float:
        """MPI's time over hpcai's."""
        return self.mpi.time_s / self.hpcai.time_s

    def algbw(self, side: SideTime) -> float:
        """Return the algorithm bandwidth in GB/s: the array's size over the time."""
        return self.nbytes / side.time_s / 1e9

    def as_json(self) -> dict[str, Any]:
        """Return all fields, and the figures that follow from them."""
        fields = {name: value for name, value in vars(self).items() if name != "nbytes"}
        sides = {name: self._side_json(x) for name, x in fields.items() if isinstance(x, SideTime)}
        return {"size": self.nbytes, "speedup": self.speedup} | fields | sides

    def _side_json(self, side: SideTime) -> dict[str, Any]:
        return side.as_json()


@dataclass(frozen=True)
class CollectiveDuel(Duel):
    """A collective at one size.

    Attributes:
        count: the elements; of one rank's chunk if the array has chunks, as in nccl-tests.
        calls: the timed calls in a turn.
        mpi_in_place: whether MPI's time is that of its in-place call.
    """

    collective: str
    count: int
    type: str
    bus_factor: float
    calls: int
    mpi_in_place: bool
    nccl: SideTime | None = None

    def busbw(self, side: SideTime) -> float:
        """Return the bus bandwidth in GB/s."""
        return self.algbw(side) * self.bus_factor

    def _side_json(self, side: SideTime) -> dict[str, Any]:
        return {"algbw_GBs": self.algbw(side), "busbw_GBs": self.busbw(side)} | side.as_json()


@dataclass(frozen=True)
class CodecDuel(Duel):
    """The mean of a gradient with one --compress, against MPI's uncompressed all-reduce.

    node_bytes: what leaves the busiest node.
    error: the norm of one mean's error, over the norm of the exact mean.
    """

    compress: str
    node_bytes: float
    error: float

    def _side_json(self, side: SideTime) -> dict[str, Any]:
        return {"effective_GBs": self.algbw(side)} | side.as_json()


@dataclass(frozen=True)
class StepDuel(Duel):
    """A training step. nbytes: of the gradient. batch: the samples of a rank."""

    model: str
    batch: int


@dataclass
class BenchResults:
    """Everything that a run has measured.

    Attributes:
        left_out: the sizes that were skipped, by the name of a part or a collective.
        warnings: reasons why the times may be unreliable.
        seconds: the time of all measurements.
    """

    machine: JobMachine
    options: BenchOptions
    link: NodeLink | None = None
    collectives: list[CollectiveDuel] = field(default_factory=list)
    compression: list[CodecDuel] = field(default_factory=list)
    step: StepDuel | None = None
    left_out: dict[str, LeftOut] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    seconds: float = 0.0

    def rows_of(self, kind: CollectiveKind) -> list[CollectiveDuel]:
        """Return one collective's rows, by size."""
        return [row for row in self.collectives if row.collective == kind.name]

    def duels(self) -> list[Duel]:
        """Return all comparisons."""
        duels: list[Duel] = [*self.collectives, *self.compression]
        if self.step:
            duels.append(self.step)
        return duels

    def wrong(self) -> dict[str, int]:
        """Return the wrong values of "hpcai", "mpi" and, if it has run, "nccl"."""
        hpcai_wrong = sum(duel.hpcai.wrong for duel in self.duels())
        # All codecs' rows share one measurement of MPI, so only the first counts.
        mpi_wrong = sum(duel.mpi.wrong for duel in [*self.collectives, *self.compression[:1]])
        wrong = {"hpcai": hpcai_wrong, "mpi": mpi_wrong}
        if of_nccl := [duel.nccl.wrong for duel in self.collectives if duel.nccl]:
            wrong["nccl"] = sum(of_nccl)
        return wrong

    def as_json(self, verdict: dict[str, Any]) -> dict[str, Any]:
        """Return what --json writes."""
        machine = asdict(self.machine)
        mpi = machine.pop("mpi")
        layout = machine.pop("layout")
        options = {
            name: value
            for name, value in vars(self.options).items()
            if name not in ("json", "plot")
        }
        link = None
        if self.link is not None:
            link = {"latency_s": self.link.latency_s, "bytes_per_s": self.link.bytes_per_s}
        return {
            "version": JSON_VERSION,
            "verdict": verdict,
            "warnings": self.warnings,
            "wrong": self.wrong(),
            "seconds": self.seconds,
            "machine": machine,
            "mpi": mpi,
            "layout": layout,
            "method": METHOD,
            "options": options,
            "link": link,
            "collectives": [row.as_json() for row in self.collectives],
            "compression": [row.as_json() for row in self.compression],
            "step": None if self.step is None else self.step.as_json(),
            "left_out": {
                name: {"from_size": nbytes, "reason": reason}
                for name, (nbytes, reason) in self.left_out.items()
            },
        }


def write_json(path: Path, content: object) -> None:
    """Write the file of --json."""
    text = strict_json.dumps(content, indent=1)
    write_file(path, lambda temporary: temporary.write_text(f"{text}\n", encoding="utf-8"))


def write_file(path: Path, write: Callable[[Path], object]) -> None:
    """Write a file atomically."""
    if path.is_char_device():  # /dev/null must not be replaced
        return
    target = path.resolve()
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(target) as temporary:
            write(temporary)
    except OSError as error:
        raise HpcaiError(f"{path} could not be written: {error.strerror}") from None
