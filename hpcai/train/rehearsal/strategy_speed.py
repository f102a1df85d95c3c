"""Predict the time of a step with each --strategy, from times measured on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.reduce import Prediction, best, measure_seconds
from hpcai.run.queue import signals
from hpcai.strategies.decentralized.gossip import mix_into, peers
from hpcai.strategies.decentralized.topology import TOPOLOGIES
from hpcai.train.replica import new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import auto_compress, memory_check

ROUNDS = {"local:8": 8, "diloco:32": 32}
"""For each strategy with local steps: the steps of a round, after which replicas are averaged."""

MIN_SPEEDUP = 1.3
"""Local steps are advised only from this speedup, since they may cost accuracy.

See bench/results/strategies.md.
"""


UNEVEN = 1.1
"""--balance auto is listed if the slowest rank takes this many times as long as a balanced step."""

MIN_SYNC_SPEEDUP = 1.05
"""--compress or --balance is advised in place of plain "sync" only above this speedup."""


class StepTimes(NamedTuple):
    """Seconds measured on this machine.

    compute_s: each rank's compute time in a step.
    codec_costs: how much longer the exchange of gradients makes a step, with each codec; the first
        is without compression.
    averaging_s: an all-reduce that averages the parameters of all replicas.
    gossip_s: a round of gossip.
    scalar_allreduce_s: the all-reduce of the loss and the votes that ends a synchronous step.
    """

    compute_s: Sequence[float]
    codec_costs: Sequence[Prediction]
    averaging_s: float
    gossip_s: float
    scalar_allreduce_s: float = 0.0


def table(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> str:
    """Return a Markdown table with a step's predicted time for each strategy. Collective.

    `python -m hpcai.doctor --strategy` prints it.

    Raises: UsageError for another dtype than f32, a mesh or ZeRO, and if memory is too small.
    """
    settings = settings.replace(strategy="sync")
    auto_compress.require_plain(settings)
    memory_check.require(settings.with_codec("none"), dataset, comm)
    replica = new_replica(settings.with_codec("none"), dataset, comm)
    compute_s = comm.allgather(auto_compress.local_compute_s(replica))
    codec_costs = auto_compress.predicted(settings, replica, auto_compress.candidates(settings))
    params = replica.params.copy()  # not zeros, which the lossless codec would send in no time
    first_round = TOPOLOGIES["exp"].round(comm.size, 0, settings.seed)
    neighbors = peers(first_round, comm.rank)
    averaging_s = measure_seconds(
        comm, partial(comm.allreduce, params, "mean", algorithm=settings.allreduce_algorithm)
    )
    gossip_s = measure_seconds(comm, partial(mix_into, params, comm, neighbors))
    scalars = np.zeros(2 + signals.COUNT)  # the loss, the targets' weight, and the votes
    scalar_allreduce_s = measure_seconds(comm, partial(comm.allreduce, scalars))
    step_s = predicted(StepTimes(compute_s, codec_costs, averaging_s, gossip_s, scalar_allreduce_s))
    lines = [
        f"{replica.model.name} on {dataset.name}, batch {settings.batch} on "
        f"{counted(comm.size, 'rank')}: {params.nbytes:,} bytes of parameters; a rank computes "
        f"for {1e3 * min(compute_s):.2f} to {1e3 * max(compute_s):.2f} ms",
        "",
        "| | step | speed |",
        "|---|---|---|",
    ]
    lines += [
        f"| --strategy {name} | {1e3 * seconds:.2f} ms | {step_s['sync'] / seconds:.2f}x |"
        for name, seconds in step_s.items()
    ]
    return "\n".join([*lines, "", f"advice: {_advice(step_s)}"])


def predicted(measured: StepTimes) -> dict[str, float]:
    """Return the seconds of a step for each value of --strategy, some with further options."""
    slowest_s = max(measured.compute_s)
    # With shares in proportion to the ranks' speeds, each rank takes the harmonic mean.
    balanced_s = len(measured.compute_s) / sum(1 / seconds for seconds in measured.compute_s)
    uncompressed = measured.codec_costs[0]
    fastest_codec = best(measured.codec_costs)
    scalars_s = measured.scalar_allreduce_s
    step_s = {"sync": slowest_s + uncompressed.seconds + scalars_s}
    if fastest_codec.name != uncompressed.name:
        compressed_s = slowest_s + fastest_codec.seconds + scalars_s
        step_s[f"sync --compress {fastest_codec.name}"] = compressed_s
    if slowest_s > UNEVEN * balanced_s:
        step_s["sync --balance auto"] = balanced_s + uncompressed.seconds + scalars_s
    # Strategies with local steps average their parameters only once in a round.
    for strategy, steps_per_round in ROUNDS.items():
        step_s[strategy] = slowest_s + measured.averaging_s / steps_per_round
    step_s["gossip:exp"] = slowest_s + measured.gossip_s
    return step_s


def _advice(step_s: dict[str, float]) -> str:
    """Return the advice: a synchronous strategy, unless local steps are much faster.

    step_s: the predicted seconds of a step, by strategy.
    """
    sync_strategies = [name for name in step_s if name.startswith("sync")]
    fastest_sync = min(sync_strategies, key=step_s.__getitem__)
    best_sync = fastest_sync if step_s["sync"] > MIN_SYNC_SPEEDUP * step_s[fastest_sync] else "sync"
    best_local = min(ROUNDS, key=step_s.__getitem__)
    speedup = step_s[best_sync] / step_s[best_local]
    if speedup < MIN_SPEEDUP:
        return (
            f"--strategy {best_sync}; local steps would be {speedup:.2f}x as fast, which is not "
            "worth the risk to accuracy"
        )
    return (
        f"--strategy {best_local}: {speedup:.1f}x as fast as {best_sync}; compare their losses, "
        "since replicas differ between rounds"
    )
