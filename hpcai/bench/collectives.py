"""hpcai's collectives against MPI's, by size."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from hpcai.bench import sizes
from hpcai.bench.kinds import CollectiveKind
from hpcai.bench.patterns import POISON, KnownValues
from hpcai.bench.results import CollectiveDuel, SideTime, side_time
from hpcai.bench.setting import BenchSetting
from hpcai.bench.site_mpi import SiteMpi, with_synchronize
from hpcai.bench.sweep import Contest, LeftOut, Measured, probes_for
from hpcai.bench.timing import Budget, Work
from hpcai.comm.communicator import Communicator
from hpcai.common.xp import DTYPES, Array, to_library

HPCAI = "hpcai"
NCCL = "NCCL"
IN_PLACE = "MPI, in place"
OUT_OF_PLACE = "MPI, out of place"

BATCH_BYTES = 32 << 10
MAX_BATCH = 32
"""Short calls are timed in batches, each call on its own array, within both limits.

A single call of 1 us would mostly show the clock, and how unevenly ranks leave a barrier.
"""

RANDOM_VALUES = 65_521
"""So many random values are repeated to fill an array. Zeros would flatter the lossless codec."""

ARRAYS = 7
"""The arrays of a contest (at most 4), and the scratch memory of both libraries."""


def measure(
    setting: BenchSetting,
    kind: CollectiveKind,
    budget: Budget,
    report: Callable[[CollectiveDuel], None],
) -> LeftOut | None:
    """Pass each size's row to `report`, and return which sizes did not fit. Collective."""
    options = setting.options
    ranks = setting.comm.size
    dtype = DTYPES[options.dtype]

    def valid(series: list[int]) -> list[int]:
        """Round sizes in bytes down to those that the collective allows, without 0 or repeats."""
        lengths = {kind.length(nbytes, dtype.itemsize, ranks) for nbytes in series}
        return [n * dtype.itemsize for n in sorted(lengths - {0})]

    def make(nbytes: int) -> Contest:
        n = nbytes // dtype.itemsize
        return contest(setting.comm, setting.mpi, kind, n, dtype, options.symmetric)

    wanted = valid(sizes.geometric_sizes(options.begin, options.end, options.factor))
    sweep = setting.sweep(make, wanted, budget, ARRAYS)
    for measured in sweep.each(valid(probes_for(wanted))):
        mpi, is_in_place = best_of_mpi(measured)
        row = CollectiveDuel(
            nbytes=measured.nbytes,
            hpcai=side_time(measured, HPCAI),
            mpi=mpi,
            collective=kind.name,
            count=measured.nbytes // dtype.itemsize // (ranks if kind.is_chunked else 1),
            type=options.dtype,
            bus_factor=kind.bus_factor(ranks),
            calls=measured.calls,
            mpi_in_place=is_in_place,
            nccl=side_time(measured, NCCL) if NCCL in measured.samples else None,
        )
        report(row)
    return sweep.left_out


def contest(
    comm: Communicator,
    mpi: SiteMpi,
    kind: CollectiveKind,
    n: int,
    dtype: np.dtype,
    symmetric: bool,
) -> Contest:
    """Return hpcai's call and MPI's calls on arrays of n elements. Collective.

    Every call gets a rewritten array, as a step rewrites its gradient. Otherwise the other cores
    would still have it in their caches.

    symmetric: whether hpcai's call gets a symmetric array instead of an ordinary one.
    """
    batch = min(MAX_BATCH, max(1, BATCH_BYTES // (n * dtype.itemsize))) if mpi.xp is np else 1
    values = np.random.default_rng(comm.rank).standard_normal(min(n, RANDOM_VALUES), dtype)
    fresh = to_library(np.resize(values, (batch, n)), mpi.xp)
    rows = fresh.copy()
    hpcai_rows = comm.adopt(rows) if symmetric else rows
    entries = {HPCAI: Entry(hpcai_rows, partial(hpcai_call, comm, kind))}
    entries |= mpi_entries(mpi, kind, rows)
    if kind.name == "allreduce" and not isinstance(mpi.nccl, str):
        entries[NCCL] = Entry(rows, lambda x: (mpi.prepare_nccl(x), x))
    return contest_of(mpi, kind, entries, fresh)


def contest_of(
    mpi: SiteMpi, kind: CollectiveKind, entries: dict[str, Entry], fresh: Array
) -> Contest:
    """Return the contest of entries whose rows are rewritten with those of `fresh`."""
    batch, n = fresh.shape

    def check() -> dict[str, int]:
        known = KnownValues(kind, n, fresh.dtype, mpi.world.rank, mpi.world.size)
        return {name: int(mpi.total(entry.count_wrong(known))) for name, entry in entries.items()}

    sides = {name: entry.call for name, entry in entries.items()}
    prepare = {name: rewriting(entry.rows, fresh) for name, entry in entries.items()}
    return Contest(sides, prepare, check, batch)


class Entry:
    """One side of a contest: `call` runs its collective on each of the `rows`."""

    def __init__(self, rows: Array, prepare: Callable[[Array], tuple[Work, Array]]):
        """Prepare the calls. prepare: returns a row's call, and the array with its result."""
        self.rows = rows
        calls, self.results = zip(*map(prepare, rows), strict=True)

        def call_all() -> None:
            for call in calls:
                call()

        self.call = with_synchronize(call_all, rows)

    def count_wrong(self, known: KnownValues) -> int:
        """Call with known values in the last row, and count this rank's wrong ones. Collective."""
        result = self.results[-1]
        result[...] = POISON
        fill_and_wait = with_synchronize(partial(known.fill, self.rows[-1]), self.rows)
        fill_and_wait()
        self.call()
        return known.count_wrong(result)


def hpcai_call(comm: Communicator, kind: CollectiveKind, x: Array) -> tuple[Work, Array]:
    """Return hpcai's call of the collective on a flat array, and the part that holds its result."""
    shaped = x.reshape(comm.size, -1) if kind.name == "alltoall" else x
    return partial(getattr(comm, kind.name), shaped), x[kind.writes(x.size, comm.rank, comm.size)]


def mpi_entries(mpi: SiteMpi, kind: CollectiveKind, rows: Array) -> dict[str, Entry]:
    """Return the ways in which MPI can run the collective on each row."""

    def out_of_place(x: Array) -> tuple[Work, Array]:
        written = kind.writes(x.size, mpi.world.rank, mpi.world.size)
        return mpi.prepare(kind, x, x[written].copy())

    entries = {IN_PLACE: Entry(rows, partial(mpi.prepare, kind))}
    if kind.has_second_array:
        entries[OUT_OF_PLACE] = Entry(rows, out_of_place)
    return entries


def best_of_mpi(measured: Measured) -> tuple[SideTime, bool]:
    """Return the time of MPI's faster variant, and whether that is the in-place one.

    The result's count of wrong values is the sum over both variants.
    """
    variants = {
        name: side_time(measured, name)
        for name in (IN_PLACE, OUT_OF_PLACE)
        if name in measured.samples
    }
    fastest = min(variants, key=lambda name: variants[name].time_s)
    wrong = sum(variant.wrong for variant in variants.values())
    return variants[fastest]._replace(wrong=wrong), fastest == IN_PLACE


def rewriting(x: Array, fresh: Array) -> Work:
    """Return a call that copies `fresh` into `x`."""

    def rewrite() -> None:
        x[...] = fresh

    return with_synchronize(rewrite, x)
