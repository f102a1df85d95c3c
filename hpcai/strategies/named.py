"""Strategies by the names that --strategy accepts; STRATEGIES is their table.

A strategy's modules are imported only when it is chosen, since each import costs every rank file
system calls at start-up.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from hpcai import reduce
from hpcai.common.arena import Layout
from hpcai.common.choices import (
    NO_MODEL_PARALLELISM,
    OFF,
    Allowed,
    Choice,
    allowed,
    because,
    other_than,
)
from hpcai.common.text import counted, did_you_mean
from hpcai.common.xp import DTYPES
from hpcai.errors import UsageError
from hpcai.nn.table import SPARSE
from hpcai.optim import optimizers
from hpcai.optim.optimizers import ELEMENTWISE, OPTIMIZERS
from hpcai.strategies.decentralized.topology import TOPOLOGIES, spectral_gap
from hpcai.strategies.strategy import Strategy
from hpcai.strategies.wrappers import redundant

if TYPE_CHECKING:
    from hpcai.reduce import BucketReducer

Reducers = Callable[[Layout, Sequence[slice]], "list[BucketReducer]"]
"""Returns a reducer for each slice of a layout; none if nothing is compressed."""


class MessageCompression(NamedTuple):
    """How messages between two ranks are compressed.

    compress, seed, smallest: the options --compress, --seed and --compress-smallest.
    feedback: whether residuals are kept for error feedback.
    """

    compress: str
    seed: int
    smallest: int
    feedback: bool


class StrategyInputs(NamedTuple):
    """The inputs of every row of STRATEGIES.

    inner: the strategy within one replica.
    layout: the model's flat layout.
    warmup: the synchronous steps before replicas diverge.
    mirrored: whether ranks mirror each other's shards.
    elastic: whether the run continues without ranks that fail.
    """

    inner: Strategy
    layout: Layout
    reducers: Reducers
    compression: MessageCompression
    warmup: int = 0
    mirrored: bool = False
    elastic: bool = False

    def replicas(self, background: bool = False) -> Strategy:
        """Return `inner` in replicas that diverge.

        background: whether a thread exchanges data while a replica computes.
        """
        from hpcai.strategies.decentralized.replicas import diverging

        return diverging(self.inner, self.warmup, background, self.elastic)


def _with_outer_steps(
    inputs: StrategyInputs,
    argument: str,
    outer_lr: float,
    outer_momentum: float,
    fragments: int,
    delay: int,
    alpha: float,
) -> Strategy:
    """Return local SGD whose outer optimizer has this learning rate and momentum.

    argument: H, the steps of a round.
    fragments: the number of slices of the parameters that are exchanged in turn.
    delay, alpha: see `ExchangePlan`.
    """
    from hpcai.strategies.decentralized.local_sgd import ExchangePlan, fragment_layout, outer

    layout, slices = fragment_layout(inputs.layout, fragments)
    plan = ExchangePlan(int(argument), slices, delay, alpha if delay else 0.0)
    replicas = inputs.replicas(background=delay > 0)
    optimizer = optimizers.nesterov(mu=outer_momentum) if outer_momentum else optimizers.sgd()
    return outer(replicas, plan, optimizer, outer_lr, inputs.reducers(layout, slices))


def _gossip(
    inputs: StrategyInputs, argument: str, global_every: int, gossip_rate: float | None
) -> Strategy:
    """Return gossip on the topology named `argument`; with --compress, its CHOCO-SGD form."""
    from hpcai.strategies.decentralized import gossip

    compress = inputs.compression.compress
    seed = inputs.compression.seed
    codec = reduce.codec_by_name(compress, seed=seed)
    if codec is None:
        return gossip.gossip(inputs.replicas(), TOPOLOGIES[argument], seed, global_every)
    rate = stable_rate(compress) if gossip_rate is None else gossip_rate
    return gossip.choco(inputs.replicas(), TOPOLOGIES[argument], codec, rate, global_every)


def _push_sum(inputs: StrategyInputs, argument: str) -> Strategy:
    from hpcai.strategies.decentralized.push_sum import push_sum

    return push_sum(inputs.replicas(background=True))


def _hogwild(inputs: StrategyInputs, argument: str) -> Strategy:
    from hpcai.strategies.hogwild import hogwild

    return hogwild()


def _servers(inputs: StrategyInputs, argument: str, servers: int, pulls: str) -> Strategy:
    """Build the parameter server strategy: synchronous, asynchronous or with bounded staleness."""
    from hpcai.strategies.parameter_server.asynchronous import asynchronous_servers
    from hpcai.strategies.parameter_server.pushes import PushCompression
    from hpcai.strategies.parameter_server.synchronous import synchronous_servers

    compress, seed, smallest, feedback = inputs.compression
    codec = reduce.codec_by_name(compress, seed=seed)
    compression = None if codec is None else PushCompression(codec, smallest, feedback)
    strategy = synchronous_servers(
        servers, compression, None if pulls == "exact" else DTYPES[pulls]
    )
    mode, _, bound = argument.partition(":")
    if mode in ("", "sync"):
        return (
            redundant.redundant(strategy, has_full_gradients=True) if inputs.mirrored else strategy
        )
    max_staleness = int(bound) if bound else math.inf
    return asynchronous_servers(strategy, max_staleness, inputs.mirrored, inputs.elastic)


def stable_rate(compress: str) -> float:
    """Return a rate at which compressed gossip converges to the mean.

    The fewer elements are sent, the smaller the rate.

    >>> stable_rate("int8"), stable_rate("topk:0.1"), stable_rate("randomk:0.1")
    (1.0, 0.2, 0.05)
    """
    base, _, ratio = compress.partition(":")
    if base == "topk":
        return min(1.0, 2.0 * float(ratio))
    if base == "randomk":
        return min(1.0, 0.5 * float(ratio))
    return 1.0


_ROUND_OPTIONS = {"strategy_warmup_steps": 0, "fragments": 1, "delay": 0, "alpha": 0.5}

_DIVERGING = {
    "zero": 0,
    "compress": other_than("auto", "reproducible"),
    "dtype": because(("f32", "f64", "bf16"), "replicas cannot share one loss scale"),
    "device": because("cpu", "replicas are averaged in host memory"),
    "overlap": other_than("always"),
    "find_lr": OFF,
}
"""The requirements of strategies whose replicas diverge.

Each replica is unsharded, is averaged in host memory, and reduces no gradients in a step.
"""

_POINT_TO_POINT = {
    "compress": Allowed(
        lambda name: name == "none" or reduce.codec_by_name(name) is not None,
        "none, int8, int4, topk:0.01 or another codec for messages between two ranks",
    ),
    "compress_layers": OFF,
}
_NOT_ELASTIC = {"elastic": because("never", "after a failure, continue with --resume auto")}
_ON_HOST = {
    "dtype": ("f32", "f64"),
    "device": because("cpu", "ranks share the parameters in host memory"),
    "zero": 0,
    "find_lr": OFF,
    **NO_MODEL_PARALLELISM,
}

STRATEGIES = {
    "sync": Choice(
        "all ranks sum their gradients in each step", lambda inputs, argument: inputs.inner
    ),
    "local:H": Choice(
        "each replica makes H local steps, then all take their mean",
        partial(_with_outer_steps, outer_lr=1.0, outer_momentum=0.0),
        _ROUND_OPTIONS,
        requires=_DIVERGING,
        source="arXiv:1805.09767",
    ),
    "diloco:H": Choice(
        "as local:H, but an outer optimizer with momentum applies the mean change",
        _with_outer_steps,
        {"outer_lr": 0.7, "outer_momentum": 0.9, **_ROUND_OPTIONS},
        requires=_DIVERGING,
        source="arXiv:2311.08105",
    ),
    "gossip:async": Choice(
        "no replica waits for another: each makes as many steps as it can, and averages with a "
        "peer by push-sum",
        _push_sum,
        {"strategy_warmup_steps": 0},
        requires={**_DIVERGING, **_NOT_ELASTIC, **NO_MODEL_PARALLELISM, "compress": "none"},
        source="arXiv:1811.10792",
    ),
    "gossip:TOPOLOGY": Choice(
        "after each step a replica mixes its parameters with those of a few others: "
        f"{', '.join(TOPOLOGIES)}",
        _gossip,
        {"strategy_warmup_steps": 0, "global_every": 0, "gossip_rate": None},
        requires={**_DIVERGING, **_NOT_ELASTIC, **_POINT_TO_POINT},
        source="arXiv:1705.09056",
    ),
    "ps:MODE": Choice(
        "the last ranks are servers, which keep the parameters; workers wait for each other "
        "(sync), do not wait (async), or wait if they are more than S steps ahead (ssp:S)",
        _servers,
        {"servers": 1, "pulls": "exact"},
        requires={
            "optimizer": Allowed(
                lambda name: name in ELEMENTWISE or name not in OPTIMIZERS,
                allowed(ELEMENTWISE).words,
                "servers split arrays",
            ),
            **_ON_HOST,
            **_POINT_TO_POINT,
            "compress_warmup_steps": 0,
        },
        source="Li et al., OSDI 2014",
    ),
    "hogwild": Choice(
        "the ranks of a node change the same parameters at once, without locks; for --model "
        "logistic and fm",
        _hogwild,
        requires={
            "model": because(
                SPARSE, "ranks overwrite each other's updates unless a step touches few parameters"
            ),
            # Hogwild makes a plain SGD step for each sample, which also rules out what follows.
            "optimizer": "sgd",
            **_ON_HOST,
            **dict.fromkeys(
                ("momentum", "weight_decay", "clip_norm", "class_weights", "trace_file"), OFF
            ),
            "compress": "none",
            "elastic": "never",
        },
        source="arXiv:1106.5730",
    ),
}
"""Name, with its argument in capitals -> row.

`make(inputs, argument, **values)` returns a Strategy; see `StrategyInputs`.
"""

CHOICES = tuple(STRATEGIES)
_BY_BASE = {name.partition(":")[0]: name for name in STRATEGIES}


def row(name: str) -> Choice:
    """Return the row that a value of --strategy names. Raises: UsageError."""
    if name in STRATEGIES and name.islower():
        return STRATEGIES[name]
    base, colon, argument = name.partition(":")
    key = _BY_BASE.get(base, "")
    if not key or (colon and ":" not in key):
        raise UsageError(
            f"--strategy: expected one of {', '.join(CHOICES)}; got "
            f"{name[:60]!r}{did_you_mean(base, list(_BY_BASE))}"
        )
    if key.endswith(":H") and not re.fullmatch("[1-9][0-9]{0,8}", argument):
        raise UsageError(
            f"--strategy {base}: expected a number of steps from 1, as in {base}:32; got "
            f"{name[:60]!r}"
        )
    if key.endswith(":TOPOLOGY") and argument not in TOPOLOGIES:
        choices = [*TOPOLOGIES, "async"]
        raise UsageError(
            f"--strategy {base}: expected one of {', '.join(choices)}; got "
            f"{name[:60]!r}{did_you_mean(argument, choices)}"
        )
    if base == "ps" and not re.fullmatch("ps(:sync|:async|:ssp:[1-9][0-9]{0,8})?", name):
        raise UsageError(
            "--strategy ps: expected ps:sync, ps:async, or ps:ssp:S with a number of steps from "
            f"1, as in ps:ssp:4; got {name[:60]!r}"
        )
    return STRATEGIES[key]


def has_servers(name: str) -> bool:
    """Return whether gradients go to parameter servers under this value of --strategy."""
    return row(name) is STRATEGIES["ps:MODE"]


def shards(name: str, zero: int) -> bool:
    """Return whether the optimizer's state is sharded, under this strategy and ZeRO stage."""
    return zero > 0 or has_servers(name)


def workers(name: str, servers: int, ranks: int) -> int:
    """Return how many of the data-parallel ranks compute gradients."""
    return max(1, ranks - servers) if has_servers(name) else ranks


def affected_by(option: str) -> list[str]:
    """Return the names of the strategies that an option affects."""
    return [name for name, choice in STRATEGIES.items() if option in choice.options]


def synchronous_equivalent(name: str) -> str:
    """Return the closest value of --strategy whose single steps a dry run can time."""
    if has_servers(name):
        return "ps"
    return "sync" if name == "hogwild" else name


def build(name: str, values: Mapping[str, Any], inputs: StrategyInputs) -> Strategy:
    """Return the strategy of that name. `values` has the options of its row in STRATEGIES."""
    settings = dict(values)
    settings.pop("strategy_warmup_steps", None)
    strategy: Strategy = row(name).make(inputs, name.partition(":")[2], **settings)
    return strategy


MAX_GAP_RANKS = 256
"""The spectral gap is not computed for more ranks, since its cost is cubic in their number."""


def remark(name: str, replicas: int, servers: int, elastic: bool, seed: int) -> str:
    """Return a run's note about its strategy; empty for sync, and for a single replica."""
    if name in ("sync", "hogwild") or replicas == 1:
        return ""
    if has_servers(name):
        worker_count = replicas - servers
        note = (
            f"--strategy {name}: {counted(worker_count, 'worker')}, then "
            f"{counted(servers, 'server')}"
        )
        is_asynchronous = name not in ("ps", "ps:sync")
        if servers == 1 and elastic and is_asynchronous:
            note += ", whose loss would end the run; with --servers 2 each mirrors the other"
        return note
    note = (
        f"--strategy {name}: evaluations and checkpoints are of the mean of "
        f"{counted(replicas, 'replica')}"
    )
    topology = TOPOLOGIES.get(name.partition(":")[2])
    if topology is None or replicas > MAX_GAP_RANKS:
        return note
    gap = spectral_gap(topology, replicas, seed)
    return f"{note}; each step moves the replicas {gap:.1%} closer to that mean (the spectral gap)"


def extra_arrays(name: str, values: Mapping[str, Any], compress: str, dtype: str) -> int:
    """Return how many more parameter-sized arrays than sync a strategy needs on each rank.

    One of them holds the replica's own parameters while all ranks evaluate the replicas' mean.
    """
    kind = name.partition(":")[0]
    if kind in ("sync", "ps", "hogwild"):
        return 0
    if name == "gossip:async":
        return 2  # one outgoing array and one incoming
    if kind == "gossip":
        # CHOCO-SGD also keeps public copies of its own and of its peers' parameters.
        return 1 if compress == "none" else 4
    arrays = 2  # the replica's own parameters, and the outer parameters
    if kind == "diloco" and values["outer_momentum"] != 0:
        arrays += 1
    if values["delay"] > 0 or dtype == "bf16":  # the changes cannot reuse the gradients' buffer
        arrays += 1
    return arrays
