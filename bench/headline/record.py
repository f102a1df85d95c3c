"""The results of one run. A speed-up is a rival's time divided by hpcai's."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from pathlib import Path

from bench.harness.processes import ROOT
from bench.harness.stats import Interval
from hpcai.common import strict_json

PATH = ROOT / "bench/results/headline.json"

NODE = "node"
FABRIC = "fabric"
"""Each rank counts as a node, and MPI's shared memory stands in for a fast fabric."""
FAST_TCP = "10gbit"
SLOW_TCP = "1gbit"
"""The limits of links between network namespaces. A link may carry less."""

BUCKET_MIB = "27"
"""The gradient of the headline: about one bucket of DDP."""

TUNED = "the best setting"
SYMMETRIC = "the same, in symmetric memory"

Curve = dict[str, Interval]
"""The speed-up at each message size."""


@dataclass
class Record:
    """All figures, and what they were measured with.

    Attributes:
        versions: of hpcai, for each finished part of the run.
        seconds: how long each finished part of the run took.
        allreduce: by link, the curve against each MPI at its defaults.
        tuned: for NODE and FABRIC, the curve TUNED against the best setting of any MPI. NODE also
            has SYMMETRIC.
        gradients: by link and MiB, MPI's rate, and each codec's rate and speed-up; see `on_ranks`.
        tuned_gradients: the same for SLOW_TCP and BUCKET_MIB, under the fastest setting of any MPI.
        layout: hosts of several ranks, and by call and MPI a `layouts.Comparison` for each setting.
        deepspeed: the curve of each of hpcai's calls and dtypes.
        steps: by name, a PyTorch program's workload and each side's figures; see `steps`.
        own_step: the seconds of hpcai's own GPT-2, and the speed-up against each rival.
    """

    processor: str
    libraries: dict[str, str] = field(default_factory=dict)
    versions: dict[str, str] = field(default_factory=dict)
    seconds: dict[str, int] = field(default_factory=dict)
    allreduce: dict[str, dict[str, Curve]] = field(default_factory=dict)
    tuned: dict[str, dict[str, Curve]] = field(default_factory=dict)
    gradients: dict[str, dict[str, dict]] = field(default_factory=dict)
    tuned_gradients: dict = field(default_factory=dict)
    layout: dict = field(default_factory=dict)
    deepspeed: dict[str, Curve] = field(default_factory=dict)
    steps: dict[str, dict] = field(default_factory=dict)
    own_step: dict = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path = PATH) -> Record:
        """Read a stored record. Raises: ValueError if it is missing or damaged."""
        try:
            return cls(**json.loads(path.read_text()))
        except (OSError, TypeError, ValueError) as error:
            raise ValueError(f"{path}: expected a record ({error}); run make figures") from None

    def save(self, path: Path) -> None:
        """Store the record."""
        path.write_text(strict_json.dumps(dataclasses.asdict(self), indent=1) + "\n")

    def origin(self, *parts: str) -> str:
        """Name the processor, and the versions of these parts or of all."""
        versions = {self.versions[part] for part in parts or self.versions}
        return f"hpcai {' and '.join(sorted(versions))} on {self.processor}"

    def link_name(self, link: str) -> str:
        """Name a link by the rate that the fastest MPI's all-reduce reached on it."""
        if link == NODE:
            return "one node"
        medium = "a stand-in fabric" if link == FABRIC else "TCP"
        return f"{medium} at {gbit(self.gradients[link][BUCKET_MIB]['mpi_gbit'])}"

    def against_fastest(self, link: str, tuned: bool = False) -> Curve:
        """Return the all-reduce's lowest speed-up at each size."""
        curves = list(self.allreduce[link].values())
        if tuned and link in self.tuned:
            curves.append(self.tuned[link][TUNED])
        return {size: min(curve[size] for curve in curves) for size in curves[0]}


def gbit(rate: float) -> str:
    """Describe a rate with two digits.

    >>> gbit(0.957), gbit(7.84), gbit(119.2)
    ('0.96 Gbit/s', '7.8 Gbit/s', '120 Gbit/s')
    """
    return f"{float(f'{rate:.2g}'):g} Gbit/s"
