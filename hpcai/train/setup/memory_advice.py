"""Search for options, a mesh and a number of ranks with which a model fits into memory.

Each candidate is a complete job, which must pass the checks and the account of a real one.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from hpcai.common.integers import ceil_div, round_up
from hpcai.common.log import advisory
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.parallel import mesh
from hpcai.train.options import compatibility
from hpcai.train.planning import checks
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_account
from hpcai.train.setup.memory_account import F32_BYTES, Account, ModelSizes

MAX_RANKS = 1 << 17

RANK_FACTORS = sorted(odd << shift for odd in (1, 3) for shift in range(MAX_RANKS.bit_length()))
"""By which the ranks may grow: 1, 2, 3, 4, 6, 8, 12 and so on."""

AXIS_FACTORS = (1, 2, 4, 8, 16)
"""By which a language model's tp and pp may grow."""

STATE_MARGIN = 1.05
ESTIMATE_MARGIN = 1.25
"""An advised job fits even if the certain and the estimated uses are larger by these factors."""

RESERVED_ADDRESSES = 320 << 20
"""The bytes that MPI, threads and malloc map without using them, which ulimit -v counts too."""


class MemoryLimit(NamedTuple):
    """The bytes that are free for so many ranks of a node; not shared: one's address space."""

    ranks: int
    is_shared: bool
    free: int


@advisory()
def fitting_job(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    limits: Sequence[MemoryLimit],
    node_ranks: int,
) -> TrainingSettings | None:
    """Return a job that fits on the fewest nodes with these limits; None if none is found."""
    tightest = {(one.ranks, one.is_shared): one for one in sorted(limits, reverse=True)}.values()
    rank_free = min(limit.free / limit.ranks for limit in tightest)
    min_bytes = F32_BYTES * (sizes.trained * (2 + sizes.states) + sizes.frozen)

    @functools.cache
    def sizes_on(tp: int, pp: int) -> ModelSizes:
        if (tp, pp) == (settings.axes.tp, settings.axes.pp):
            return sizes
        split = settings.replace(mesh=f"tp={tp},pp={pp}", ranks=tp * pp)
        parts = memory_account.model_sizes(split, dataset).parts
        return sizes._replace(parts=parts, sample=memory_account.sample_activations(split, dataset))

    def fits(job: TrainingSettings) -> bool:
        job_sizes = sizes_on(job.axes.tp, job.axes.pp)
        for limit in tightest:
            is_mapped = not limit.is_shared
            room = limit.free / limit.ranks - is_mapped * RESERVED_ADDRESSES
            for node in memory_account.of_nodes(job, dataset, job_sizes, node_ranks, is_mapped):
                largest = sorted(map(_with_margin, node))[-limit.ranks :]
                # A pool may span several simulated nodes.
                if sum(largest) / len(largest) > room:
                    return False
        return all(part.trained for part in job_sizes.parts)

    for placed in _placements(settings, dataset, node_ranks, min_bytes / max(1, rank_free)):
        counts = _micro_batch_counts(placed)
        stages = range(settings.zero, 4)
        # Most placements fail even with the fewest activations, which is quick to see.
        least = placed.replace(recompute=True, micro_batches=counts[-1])
        if not any(fits(least.replace(zero=stage)) for stage in stages):
            continue
        # Those options first that cost least time.
        recomputes = sorted({settings.recompute, True})
        for recompute, count, stage in itertools.product(recomputes, counts, stages):
            job = placed.replace(recompute=recompute, micro_batches=count, zero=stage)
            if fits(job) and _is_allowed(job):
                return job
    return None


def flags(settings: TrainingSettings, job: TrainingSettings) -> str:
    """Return what to add to the command of `settings` to get `job`."""
    names = ("mesh", "zero", "batch", "micro_batches", "recompute")
    named = {name for name in names if getattr(job, name) != getattr(settings, name)}
    if compatibility.fine_tunes(settings) and job.axes != settings.axes:
        named |= {"batch", "micro_batches"}  # their defaults depend on the mesh
    options = (compatibility.format_option(one, getattr(job, one)) for one in names if one in named)
    return " ".join(options)


def _with_margin(account: Account) -> float:
    certain = memory_account.minimum(account)
    return STATE_MARGIN * certain + ESTIMATE_MARGIN * (memory_account.total(account) - certain)


def _placements(
    settings: TrainingSettings, dataset: Dataset, node_ranks: int, min_ranks: float
) -> Iterator[TrainingSettings]:
    """Yield the job on ever more ranks and on each mesh, with its fewest micro-batches.

    Those that need a larger batch come last, since it changes what is learned.
    """
    yield settings
    given = settings.axes
    splits = _splits(settings, dataset, node_ranks)
    with_larger_batch = []
    for factor, (tp, pp) in itertools.product(RANK_FACTORS, splits):
        ranks = factor * settings.ranks
        dp, rest = divmod(ranks, tp * pp)
        if rest or not min_ranks <= ranks <= MAX_RANKS or (dp, tp, pp) == given:
            continue
        text = settings.mesh
        if (tp, pp) != (given.tp, given.pp) or "dp" in mesh.given_axes(text):
            axes = [f"{axis}={count}" for axis, count in (("tp", tp), ("pp", pp)) if count > 1]
            text = ",".join(axes) or f"dp={dp}"
        # A pipeline idles less with several times as many micro-batches as stages.
        count = pp * math.gcd(ceil_div(settings.batch, dp * pp), 4) if pp > 1 else 1
        job = settings.replace(ranks=ranks, mesh=text, micro_batches=count)
        if settings.batch % (dp * pp) == 0 or (pp == 1 and settings.batch > dp):
            yield job
        else:
            with_larger_batch.append(job.replace(batch=round_up(settings.batch, dp * pp)))
    if settings.origins.readable_resumed_meta():  # it keeps its batch, and may leave ranks idle
        with_larger_batch = [job.replace(batch=settings.batch) for job in with_larger_batch]
    yield from with_larger_batch


def _splits(settings: TrainingSettings, dataset: Dataset, node_ranks: int) -> list[tuple[int, int]]:
    """Return the (tp, pp) to try, the given ones first. Only a language model's parts are known."""
    _, tp, pp = settings.axes
    if settings.model not in LANGUAGE:
        return [(tp, pp)]
    shape = ModelSpec.from_options(settings).transformer(dataset.classes)
    possible = {n for n in shape.tp_sizes() if node_ranks % n == 0 and shape.context % n == 0}
    max_pp = max(pp, shape.layers // settings.pipeline_chunks)
    tps = [tp * factor for factor in AXIS_FACTORS if factor == 1 or tp * factor in possible]
    pps = [pp * factor for factor in AXIS_FACTORS if pp * factor <= max_pp]
    return [(tp, pp) for pp in pps for tp in tps]


def _micro_batch_counts(job: TrainingSettings) -> list[int]:
    """Return the job's number of micro-batches, and the larger ones that divide a rank's batch."""
    samples = ceil_div(job.batch, job.axes.dp)
    step = job.axes.pp if job.pipeline_schedule == "interleaved" else 1
    larger = range(job.micro_batches + step, min(samples, job.full_batch) + 1, step)
    return [job.micro_batches, *(count for count in larger if samples % count == 0)]


def _is_allowed(job: TrainingSettings) -> bool:
    try:
        compatibility.check(job)
        checks.require_ranks(job)
    except UsageError:
        return False
    return True
