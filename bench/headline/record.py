"""The results of one run. A speed-up is a rival's time divided by hpcai's."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass

from bench.harness.processes import ROOT
from hpcai.core import strict_json

PATH = ROOT / "bench/results/headline.json"

NODE = "node"
FABRIC = "fabric"
"""Each rank counts as a node, and MPI's shared memory stands in for a fast fabric."""
FAST_TCP = "10gbit"
SLOW_TCP = "1gbit"
"""The limits of links between network namespaces. A link may carry less."""

BUCKET_MIB = "27"
"""The gradient of the headline: about one bucket of DDP."""

Curve = dict[str, float]
"""The speed-up at each message size."""


@dataclass
class Record:
    """All figures, and what they were measured with.

    Attributes:
        allreduce: by link, the curve against each MPI.
        symmetric: the curve of symmetric arrays on one node, against the best setting of any MPI.
        gradients: by link and MiB, MPI's rate, and each codec's rate and speed-up; see `on_ranks`.
        deepspeed: the curve of each of hpcai's calls and dtypes.
        steps: by model, hpcai's seconds and the speed-up against each rival.
    """

    version: str
    processor: str
    libraries: list[str]
    minutes: int
    allreduce: dict[str, dict[str, Curve]]
    symmetric: Curve
    gradients: dict[str, dict[str, dict]]
    deepspeed: dict[str, Curve]
    steps: dict[str, dict]

    @classmethod
    def load(cls) -> Record:
        """Read the stored record. Raises: ValueError if it is missing or damaged."""
        try:
            return cls(**json.loads(PATH.read_text()))
        except (OSError, TypeError, ValueError) as error:
            raise ValueError(f"{PATH}: expected a record ({error}); run make figures") from None

    def save(self) -> None:
        """Store the record."""
        PATH.write_text(strict_json.dumps(dataclasses.asdict(self), indent=1) + "\n")

    def origin(self) -> str:
        """Name the version and the processor."""
        return f"hpcai {self.version} on {self.processor}"

    def link_name(self, link: str) -> str:
        """Name a link by the rate that the fastest MPI's all-reduce reached on it."""
        if link == NODE:
            return "one node"
        medium = "a stand-in fabric" if link == FABRIC else "TCP"
        return f"{medium} at {gbit(self.gradients[link][BUCKET_MIB]['mpi_gbit'])}"

    def against_fastest(self, link: str) -> Curve:
        """Return the all-reduce's lowest speed-up at each size, against any MPI and setting."""
        curves = list(self.allreduce[link].values())
        return {size: min(curve[size] for curve in curves) for size in curves[0]}


def gbit(rate: float) -> str:
    """Describe a rate with two digits.

    >>> gbit(0.957), gbit(7.84), gbit(119.2)
    ('0.96 Gbit/s', '7.8 Gbit/s', '120 Gbit/s')
    """
    return f"{float(f'{rate:.2g}'):g} Gbit/s"
