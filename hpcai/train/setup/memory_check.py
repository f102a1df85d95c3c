"""Check that a model fits into free memory before any of it is allocated.

Without the check, the operating system would kill a process that runs out of memory, without a
message. A run is refused if the certain minimum of its account (memory_account.py) does not fit,
and gets a warning if the estimate does not.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator, WorkGroup
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.common import log, memory
from hpcai.common.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE
from hpcai.ops.gpu import device
from hpcai.train.builders import device as placement
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_account
from hpcai.train.setup.memory_account import SAMPLES, Account, ModelSizes


class MemoryPool(NamedTuple):
    """Memory that some ranks share.

    name: its name in messages.
    key: identifies the pool across ranks.
    free: the free bytes.
    """

    name: str
    key: str
    free: int
    is_shared: bool = True


class PoolUse(NamedTuple):
    """The use of a pool by several ranks.

    first: the lowest rank that uses it, and its index among that rank's pools.
    ranks, nbytes: how many ranks use it, and what they need together.
    pool: the pool, as seen by the rank that found the least free memory.
    """

    first: tuple[int, int]
    ranks: int
    nbytes: int
    pool: MemoryPool


class MemoryNeed(NamedTuple):
    """This rank's account, and the message if the run does not fit.

    is_refused: whether even the certain minimum does not fit.
    """

    sizes: ModelSizes
    by_use: Account
    problem: str = ""
    is_refused: bool = False


def require(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
    """Raise UsageError, on all ranks, or warn, if ranks need more than is free. Collective."""
    need = predict(settings, dataset, comm)
    if need.is_refused:
        raise UsageError(need.problem)
    if need.problem and comm.rank == 0:
        log.warn(f"the job may run out of memory. By estimate, {need.problem}")


def predict(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> MemoryNeed:
    """Return this rank's account, held against the free memory. Collective."""
    node = memory_account.own_node(comm)

    def uses_of(sizes: ModelSizes, count: Callable[[Account], int]) -> list[PoolUse]:
        own = memory_account.predicted(settings, dataset, sizes, comm.rank, node)
        mapped = memory_account.predicted(settings, dataset, sizes, comm.rank, node, is_mapped=True)
        return _uses(settings, count(own), count(mapped), comm)

    sizes = WorkGroup(comm).on_root(
        lambda: memory_account.model_sizes(settings, dataset), "sizing the model"
    )
    uses = uses_of(sizes, memory_account.minimum)
    short = first_short(uses)
    is_refused = short is not None
    if short is None or can_estimate(settings, sizes, short.pool.free):
        sample = comm.on_root(lambda: memory_account.sample_activations(settings, dataset))
        sizes = sizes._replace(sample=sample)
    if not is_refused:
        uses = uses_of(sizes, memory_account.total)
    account = memory_account.predicted(settings, dataset, sizes, comm.rank, node)
    if first_short(uses) is None:
        return MemoryNeed(sizes, account)
    node_ranks = comm.layout.largest
    message = comm.on_root(lambda: problem(settings, dataset, sizes, uses, node_ranks, is_refused))
    return MemoryNeed(sizes, account, message, is_refused)


def can_estimate(settings: TrainingSettings, sizes: ModelSizes, free: int) -> bool:
    """Return whether `sample_activations`, which may run a layer, fits into so many bytes."""
    _, tp, pp = settings.axes
    layer = max(sizes.frozen, sizes.parts[0].unit * tp * pp)  # at most
    return settings.model in LANGUAGE or 2 * memory_account.F32_BYTES * layer < free


def shortage(settings: TrainingSettings, rank_bytes: int, comm: Communicator) -> PoolUse | None:
    """Return the first pool in which its ranks cannot each have so many bytes. Collective."""
    return first_short(_uses(settings, rank_bytes, rank_bytes, comm))


def first_short(uses: Sequence[PoolUse]) -> PoolUse | None:
    """Return the first pool that is too small for its ranks."""
    return next((use for use in uses if use.nbytes > use.pool.free), None)


def _uses(
    settings: TrainingSettings, own_bytes: int, mapped_bytes: int, comm: Communicator
) -> list[PoolUse]:
    """Return the pools of all ranks. Collective.

    own_bytes, mapped_bytes: this rank's need, with its part of shared memory and with all of it.
    """
    xp = placement.library(settings, comm)
    local_uses = {}
    for i, pool in enumerate(pools() if xp is np else [_device_pool(xp)]):
        nbytes = own_bytes if pool.is_shared else mapped_bytes
        # Other processes' own limits matter only if they are too low. Leaving them out keeps the
        # table as short as the list of nodes.
        if pool.is_shared or nbytes > pool.free or comm.rank == 0:
            local_uses[pool.key] = PoolUse((comm.rank, i), 1, nbytes, pool)
    return sorted(comm.allreduce_object(local_uses, _merge_uses).values())


def _merge_uses(a: dict[str, PoolUse], b: dict[str, PoolUse]) -> dict[str, PoolUse]:
    """Return the pools of two sets of ranks, by their keys."""
    merged = a | b
    for key in a.keys() & b.keys():
        tightest = min(a[key].pool, b[key].pool, key=lambda pool: (pool.free, pool.name))
        merged[key] = PoolUse(
            min(a[key].first, b[key].first),
            a[key].ranks + b[key].ranks,
            a[key].nbytes + b[key].nbytes,
            tightest,
        )
    return merged


def full_model_fits(settings: TrainingSettings, dataset: Dataset) -> bool:
    """Return whether each rank of this node could hold the full model in the free memory."""
    alone = settings.replace(ranks=1, mesh="")
    sizes = memory_account.model_sizes(alone, dataset)
    account = memory_account.of_state(alone.replace(device="cpu"), sizes)
    node_bytes = launch().local_size * memory_account.minimum(account)
    return all(node_bytes <= pool.free for pool in pools())


def out_of_memory(settings: TrainingSettings, steps: int, error: MemoryError) -> UsageError:
    """Return the error for a run whose memory ran out after this many steps."""
    advice = ", ".join([*_fewer_activations(settings), "more ranks"])
    return UsageError(
        f"out of memory after {counted(steps, 'step')} ({error}). What helps: {advice}"
    )


def _fewer_activations(settings: TrainingSettings) -> list[str]:
    remedies = ["a smaller --batch", "more --micro-batches"]
    if settings.model in LANGUAGE and not settings.recompute:
        remedies.append("--recompute")
    return remedies


def pools() -> list[MemoryPool]:
    """Return the pools that limit this process: its machine, its cgroups, and its ulimit -v."""
    node = os.uname().nodename
    boot = host.boot_id()
    limits = []
    free = memory.machine()
    if free is not None:
        limits.append(MemoryPool(f"node {node}", boot, free))
    for group, free in memory.control_groups():
        name = f"the control group {group} on node {node}"
        limits.append(MemoryPool(name, f"{boot} {_group_key(group)}", free))
    free = memory.limit()
    if free is not None:
        name = f"the limit of process {os.getpid()} on node {node} (ulimit -v)"
        limits.append(MemoryPool(name, f"{boot} {os.getpid()}", free, is_shared=False))
    return limits


def _device_pool(xp: Any) -> MemoryPool:
    """Return the memory of this rank's device, which several ranks may share."""
    gpu = xp.cuda.Device()
    node = os.uname().nodename
    return MemoryPool(
        f"device {gpu.id} of node {node}",
        f"{host.boot_id()} {gpu.pci_bus_id}",
        device.free_bytes(xp),
    )


def _group_key(group: Path) -> str:
    """Return a key that identifies a control group on its machine.

    Its path would not: containers may see different groups under one path.
    """
    status = group.stat()
    return f"{status.st_dev} {status.st_ino}"


def problem(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    uses: Sequence[PoolUse],
    node_ranks: int,
    is_certain: bool,
) -> str:
    """Return the message for pools of which one is too small, on nodes of `node_ranks` ranks."""
    from hpcai.train.setup import memory_advice

    short = first_short(uses)
    assert short is not None
    ranks = counted(short.ranks, "rank needs", "ranks need")
    if is_certain:
        claim = f"do not fit into memory: {ranks} at least {_size(short.nbytes)}"
    else:
        claim = f"and their activations do not fit into memory: {ranks} about {_size(short.nbytes)}"

    limits = [
        memory_advice.MemoryLimit(use.ranks, use.pool.is_shared, use.pool.free) for use in uses
    ]
    job = memory_advice.fitting_job(settings, dataset, sizes, limits, node_ranks)
    account = memory_account.predicted(settings, dataset, sizes)
    # More ranks are a costly remedy if most of the memory is a cache.
    is_cache = 2 * account[SAMPLES] > memory_account.minimum(account)
    if job is None or (is_cache and job.ranks != settings.ranks):
        advice = _what_helps(settings, sizes, account, short.ranks, is_certain)
    else:
        flags = memory_advice.flags(settings, job)
        advice = f"They would fit with {flags}" if flags else "They would fit"
        if job.ranks != settings.ranks:
            rank_free = min(limit.free / limit.ranks for limit in limits)
            nodes = f", {node_ranks} on each node" if node_ranks > 1 else ""
            advice += f" on {counted(job.ranks, 'rank')}{nodes}"
            advice += f", if each rank has {_size(rank_free)}"
    return (
        f"{sizes.trained + sizes.frozen:,} parameters {claim}, and {_size(short.pool.free)} "
        f"are free in {short.pool.name}. {advice}"
    )


def _what_helps(
    settings: TrainingSettings, sizes: ModelSizes, account: Account, ranks: int, is_certain: bool
) -> str:
    """Return the advice if no options are enough. `ranks` share the pool."""
    remedies = [] if is_certain else _fewer_activations(settings)
    remedies.append("a smaller model")
    if account[SAMPLES]:
        remedies.append(
            f"a smaller --data-memory (the cache of a rank takes {_size(account[SAMPLES])})"
        )
    if settings.weights and not settings.lora_rank:
        remedies.append("--lora-rank 8")
    if sizes.states:
        remedies.append("--optimizer sgd")
    if settings.model in LANGUAGE:
        remedies.append("a --mesh with more tp or pp on more nodes")
    remedies.append("more memory" if ranks == 1 else "fewer ranks on a node")
    return f"What helps: {', '.join(remedies)}"


def _size(nbytes: float) -> str:
    return f"{nbytes / 1e9:,.1f} GB" if nbytes >= 1e9 else f"{nbytes / 1e6:,.1f} MB"
