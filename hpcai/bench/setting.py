"""What every part of a benchmark works with."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.bench.options import BenchOptions
from hpcai.bench.site_mpi import SiteMpi
from hpcai.bench.sweep import Contest, Sweep
from hpcai.bench.timing import Budget
from hpcai.comm.communicator import Communicator


class BenchSetting(NamedTuple):
    """The ranks, the rival and the options. rank_bytes: the memory that a rank may take."""

    comm: Communicator
    mpi: SiteMpi
    options: BenchOptions
    rank_bytes: int

    def sweep(
        self,
        make: Callable[[int], Contest],
        wanted: Sequence[int],
        budget: Budget,
        arrays: int,
    ) -> Sweep:
        """Return the sweep of a contest in which a rank holds so many arrays of each size."""
        return Sweep(make, wanted, budget, self.options.rounds, self.rank_bytes // arrays)
