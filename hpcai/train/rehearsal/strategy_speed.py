"""Predict the time of a step with each --strategy, from times measured on this machine."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.reduce.advice import Prediction, best, measure_seconds
from hpcai.run import signals
from hpcai.strategies.decentralized.gossip import mix_into, peers
from hpcai.strategies.decentralized.topology import TOPOLOGIES
from hpcai.train.groups import StrategySettings
from hpcai.train.plan import TrainingPlan
from hpcai.train.replica import new_replica
from hpcai.train.setup import auto_compress, memory_check

ROUNDS = {"local:8": 8, "diloco:32": 32}
"""Strategy -> the steps after which its replicas are averaged."""

MIN_SPEEDUP = 1.3
"""Local steps are advised only from this speedup, since they may cost accuracy.

See bench/results/strategies.md.
"""


UNEVEN = 1.1
"""--balance auto is listed if the slowest rank takes this many times as long as a balanced step."""


class StepTimes(NamedTuple):
    """Seconds measured on this machine.

    computing: each rank's compute time in a step.
    reduced: how much longer each codec makes a step; the first is no compression.
    agreed: averaging the parameters of all replicas.
    mixed: a round of gossip.
    votes: the all-reduce of losses and votes that ends a synchronous step.
    """

    computing: Sequence[float]
    reduced: Sequence[Prediction]
    agreed: float
    mixed: float
    votes: float = 0.0


def table(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> str:
    """Return a Markdown table with a step's predicted time for each strategy. Collective.

    `python -m hpcai.doctor --strategy` prints it.

    Raises: UsageError for another dtype than f32, a mesh or ZeRO, and if memory is too small.
    """
    plan = plan._replace(strategy=StrategySettings("sync", {}))
    auto_compress.require_plain(plan.compute.dtype, plan.parallelism)
    memory_check.require(auto_compress.uncompressed(plan), dataset, comm)
    replica = new_replica(auto_compress.uncompressed(plan), dataset, comm)
    by_rank = np.zeros(comm.size)
    by_rank[comm.rank] = auto_compress.local_compute_s(replica, plan.batching.size, dataset, comm)
    computing = comm.allgather(by_rank).tolist()
    reduced = auto_compress.predicted(plan, replica, dataset, comm, auto_compress.CANDIDATES)
    params = replica.params.copy()  # not zeros, which the lossless codec would send in no time
    neighbors = peers(TOPOLOGIES["exp"].round(comm.size, 0, plan.batching.seed), comm.rank)
    agreed = measure_seconds(
        comm, partial(comm.allreduce, params, "mean", algorithm=plan.reduction.algorithm)
    )
    mixed = measure_seconds(comm, partial(mix_into, params, comm, neighbors))
    votes = measure_seconds(comm, partial(comm.allreduce, np.zeros(2 + signals.COUNT)))
    lines = [
        f"{replica.model.name} on {dataset.name}, batch {plan.batching.size} on "
        f"{counted(comm.size, 'rank')}: {params.nbytes:,} bytes of parameters; a rank computes "
        f"for {1e3 * min(computing):.2f} to {1e3 * max(computing):.2f} ms",
        *_rows(StepTimes(computing, reduced, agreed, mixed, votes)),
    ]
    return "\n".join(lines)


def _rows(measured: StepTimes) -> list[str]:
    """Return the table's lines, and the advice."""
    steps = predicted(measured)
    sync = steps["sync"]
    lines = ["", "| | step | speed |", "|---|---|---|"]
    lines += [
        f"| --strategy {name} | {1e3 * step:.2f} ms | {sync / step:.2f}x |"
        for name, step in steps.items()
    ]
    return [*lines, "", f"advice: {_advice(steps)}"]


def predicted(measured: StepTimes) -> dict[str, float]:
    """Return the seconds of a step for each value of --strategy, some with further options."""
    slowest_s = max(measured.computing)
    balanced_s = len(measured.computing) / sum(1 / seconds for seconds in measured.computing)
    uncompressed = measured.reduced[0]
    fastest = best(measured.reduced)
    steps = {"sync": slowest_s + uncompressed.seconds + measured.votes}
    if fastest.name != uncompressed.name:
        steps[f"sync --compress {fastest.name}"] = slowest_s + fastest.seconds + measured.votes
    if slowest_s > UNEVEN * balanced_s:
        steps["sync --balance auto"] = balanced_s + uncompressed.seconds + measured.votes
    for name, local_steps in ROUNDS.items():
        steps[name] = slowest_s + measured.agreed / local_steps
    steps["gossip:exp"] = slowest_s + measured.mixed
    return steps


def _advice(steps: dict[str, float]) -> str:
    """Return the advice: a synchronous strategy, unless local steps are much faster."""
    synchronous = {name: step for name, step in steps.items() if name.startswith("sync")}
    fastest = min(synchronous, key=synchronous.__getitem__)
    best_sync = fastest if steps["sync"] > 1.05 * steps[fastest] else "sync"
    best_local = min(ROUNDS, key=steps.__getitem__)
    speedup = steps[best_sync] / steps[best_local]
    if speedup < MIN_SPEEDUP:
        return (
            f"--strategy {best_sync}; local steps would be {speedup:.2f}x as fast, which is not "
            "worth the risk to accuracy"
        )
    return (
        f"--strategy {best_local}: {speedup:.1f}x as fast as {best_sync}; compare their losses, "
        "since replicas differ between rounds"
    )
