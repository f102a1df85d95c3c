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
from hpcai.core.xp import DTYPES, Array, to_library

HPCAI = "hpcai"
NCCL = "NCCL"
IN_PLACE = "MPI, in place"
OUT_OF_PLACE = "MPI, out of place"

REWRITTEN_BYTES = 4 << 10
"""From this size on, an array is rewritten before each call, as a step rewrites its gradient.

Otherwise the other cores would still have it in their caches. Shorter calls follow back to back.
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

    symmetric: whether hpcai's call gets a symmetric array instead of an ordinary one.
    """
    xp = mpi.xp
    x = xp.zeros(n, dtype)
    hpcai_x = comm.adopt(x) if symmetric else x
    entries = {HPCAI: Entry(hpcai_x, *hpcai_call(comm, kind, hpcai_x)), **mpi_entries(mpi, kind, x)}
    if kind.name == "allreduce" and not isinstance(mpi.nccl, str):
        entries[NCCL] = Entry(x, partial(mpi.nccl.allreduce, x, "sum"), x)

    prepare = {}
    if x.nbytes >= REWRITTEN_BYTES:
        values = np.random.default_rng(comm.rank).standard_normal(min(n, RANDOM_VALUES), dtype)
        random_input = to_library(np.resize(values, n), xp)
        prepare = {name: rewriting(entry.x, random_input) for name, entry in entries.items()}

    def check() -> dict[str, int]:
        known = KnownValues(kind, n, dtype, comm.rank, comm.size)
        return {name: int(mpi.total(entry.count_wrong(known))) for name, entry in entries.items()}

    return Contest({name: entry.call for name, entry in entries.items()}, prepare, check)


class Entry:
    """One side of a collective: `call` works on `x`, and leaves its result in `result`."""

    def __init__(self, x: Array, call: Work, result: Array):
        self.x = x
        self.call = with_synchronize(call, x)
        self.result = result

    def count_wrong(self, known: KnownValues) -> int:
        """Make one call on known values, and return this rank's wrong elements. Collective."""
        self.result[...] = POISON
        fill_and_wait = with_synchronize(partial(known.fill, self.x), self.x)
        fill_and_wait()
        self.call()
        return known.count_wrong(self.result)


def hpcai_call(comm: Communicator, kind: CollectiveKind, x: Array) -> tuple[Work, Array]:
    """Return hpcai's call of the collective on a flat array, and the part that holds its result."""
    shaped = x.reshape(comm.size, -1) if kind.name == "alltoall" else x
    return partial(getattr(comm, kind.name), shaped), x[kind.writes(x.size, comm.rank, comm.size)]


def mpi_entries(mpi: SiteMpi, kind: CollectiveKind, x: Array) -> dict[str, Entry]:
    """Return the ways in which MPI can run the collective on `x`."""
    entries = {IN_PLACE: Entry(x, *mpi.prepare(kind, x))}
    if kind.has_second_array:
        written = kind.writes(x.size, mpi.world.rank, mpi.world.size)
        out = mpi.xp.zeros(written.stop - written.start, x.dtype)
        entries[OUT_OF_PLACE] = Entry(x, *mpi.prepare(kind, x, out))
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
