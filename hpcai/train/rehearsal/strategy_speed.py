"""How long a step takes with each --strategy on this machine, predicted from measured times of computing and exchanging."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.reduce.advice import Prediction, best, measure_seconds
from hpcai.strategies.decentralised.gossip import mix_into, peers
from hpcai.strategies.decentralised.topology import TOPOLOGIES
from hpcai.train import signals
from hpcai.train.options.options import Options
from hpcai.train.replica import new_replica
from hpcai.train.setup import auto_compress, memory_check

ROUNDS = {"local:8": 8, "diloco:32": 32}
"""Strategies whose replicas agree after so many steps."""

WORTH = 1.3
"""Local steps must be this many times as fast to be advised, since they may cost accuracy (bench/results/strategies.md)."""


UNEVEN = 1.1
"""Shares of a batch by speed are shown from this ratio on, of the slowest rank's time to the time that all would take then."""


class Measured(NamedTuple):
    """Seconds on this machine. computing: of a step's part on each rank; reduced: how much longer each --compress makes a step;
    agreed: of the mean of all replicas' parameters; mixed: of a round of gossip; told: of the sum of losses and votes that ends a
    step of all ranks.
    """

    computing: Sequence[float]
    reduced: Sequence[Prediction]
    agreed: float
    mixed: float
    told: float = 0.0


def table(options: Options, dataset: Dataset, comm: Communicator) -> str:
    """Return a Markdown table with a step's predicted time for each strategy, for `python -m hpcai.doctor --strategy`.
    Collective. Raises: UsageError for another dtype than f32, a mesh or ZeRO, and if memory is too small.
    """
    options = dataclasses.replace(options, strategy="sync", compress="none")
    auto_compress.require_plain(options)
    memory_check.require(options, dataset, comm)
    replica = new_replica(options, dataset, comm)
    computing = comm.allgather_object(auto_compress.own_computing_s(replica, options, dataset, comm))
    reduced = auto_compress.predicted(options, replica, dataset, comm, auto_compress.CANDIDATES)
    params = np.zeros_like(replica.params)
    around = peers(TOPOLOGIES["exp"].round(comm.size, 0, options.seed), comm.rank)
    agreed = measure_seconds(comm, partial(comm.allreduce, params, "mean", algorithm=options.allreduce_algorithm))
    mixed = measure_seconds(comm, partial(mix_into, params, comm, around))
    told = measure_seconds(comm, partial(comm.allreduce, np.zeros(2 + signals.COUNT)))
    lines = [
        f"{replica.model.name} on {dataset.name}, batch {options.batch} on {counted(comm.size, 'rank')}: "
        f"{params.nbytes:,} bytes of parameters; a rank computes for {1e3 * min(computing):.2f} to {1e3 * max(computing):.2f} ms",
        *_rows(Measured(computing, reduced, agreed, mixed, told)),
    ]
    return "\n".join(lines)


def _rows(measured: Measured) -> list[str]:
    """Return the table's lines, and the advice."""
    steps = predicted(measured)
    sync = steps["sync"]
    lines = ["", "| | step | speed |", "|---|---|---|"]
    lines += [f"| --strategy {name} | {1e3 * step:.2f} ms | {sync / step:.2f}x |" for name, step in steps.items()]
    return [*lines, "", f"advice: {_advice(steps)}"]


def predicted(measured: Measured) -> dict[str, float]:
    """Return the seconds of a step for each choice. All begin with --strategy sync, but for those whose replicas differ."""
    computing, reduced, agreed, mixed, told = measured
    slowest, even = max(computing), len(computing) / sum(1 / one for one in computing)
    compressed = best(reduced)
    steps = {"sync": slowest + reduced[0].seconds + told}
    if compressed.name != reduced[0].name:
        steps[f"sync --compress {compressed.name}"] = slowest + compressed.seconds + told
    if slowest > UNEVEN * even:
        steps["sync --balance auto"] = even + reduced[0].seconds + told
    steps |= {name: slowest + agreed / every for name, every in ROUNDS.items()}
    return steps | {"gossip:exp": slowest + mixed}


def _advice(steps: dict[str, float]) -> str:
    """Return the choice in words: one whose ranks agree after each step, unless local steps are much faster."""
    equal = {name: step for name, step in steps.items() if name.startswith("sync")}
    first = min(equal, key=equal.__getitem__)
    first = first if steps["sync"] > 1.05 * steps[first] else "sync"
    apart = min(ROUNDS, key=steps.__getitem__)
    gain = steps[first] / steps[apart]
    if gain < WORTH:
        return f"--strategy {first}; steps without the others would be {gain:.2f}x as fast, which is not worth their accuracy"
    return f"--strategy {apart}: {gain:.1f}x as fast as {first}; compare their losses, since replicas differ between rounds"
