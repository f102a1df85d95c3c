"""Check that a model fits into free memory before any of it is allocated.

Without the check, the operating system would kill a process that runs out of memory, without a
message. A run is refused if the certain minimum of its account (memory_account.py) does not fit,
and gets a warning if the estimate does not.
"""

from __future__ import annotations

import bisect
import itertools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.core import log, memory
from hpcai.core.integers import ceil_div, round_up
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE
from hpcai.ops.gpu import device
from hpcai.parallel.mesh import Sizes
from hpcai.train.builders import device as placement
from hpcai.train.options import compatibility
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import memory_account
from hpcai.train.setup.memory_account import SAMPLES, Account, ModelSizes

MAX_ADVISED_RANKS = 1 << 17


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


class _PoolUse(NamedTuple):
    """The use of a pool by several ranks.

    first: the lowest rank that uses it, and its index among that rank's pools.
    ranks, nbytes: how many ranks use it, and what they need together.
    pool: the pool, as seen by the rank that found the least free memory.
    """

    first: tuple[int, int]
    ranks: int
    nbytes: int
    pool: MemoryPool


class Shortage(NamedTuple):
    """A pool that is too small for the ranks that use it."""

    pool: MemoryPool
    ranks: int


class MemoryNeed(NamedTuple):
    """A run's account, and the message if it does not fit.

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
        log.warn(need.problem)


def predict(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> MemoryNeed:
    """Return a rank's account, held against the free memory. Collective."""
    sizes = comm.on_root(lambda: memory_account.model_sizes(settings, dataset))
    account = memory_account.predicted(settings, dataset, sizes)
    short = shortage(settings, memory_account.minimum(account), comm)
    is_refused = short is not None
    if not is_refused or settings.model in LANGUAGE:  # else even one layer may not fit
        sample = comm.on_root(lambda: memory_account.sample_activations(settings, dataset))
        sizes = sizes._replace(sample=sample)
        account = memory_account.predicted(settings, dataset, sizes)
    short = short or shortage(settings, sum(account.values()), comm)
    if short is None:
        return MemoryNeed(sizes, account)
    problem = comm.on_root(lambda: _problem(settings, dataset, sizes, short, is_refused))
    return MemoryNeed(sizes, account, problem, is_refused)


def shortage(settings: TrainingSettings, rank_bytes: int, comm: Communicator) -> Shortage | None:
    """Return the first pool in which its ranks cannot each have so many bytes. Collective."""
    xp = placement.library(settings, comm)
    local_pools = pools() if xp is np else [_device_pool(xp)]
    # A process's own limit matters only if it is too low. Leaving it out keeps the table as short
    # as the list of nodes.
    local_pools = [pool for pool in local_pools if pool.is_shared or rank_bytes > pool.free]
    local_uses = {
        pool.key: _PoolUse((comm.rank, i), 1, rank_bytes, pool)
        for i, pool in enumerate(local_pools)
    }
    uses = comm.allreduce_object(local_uses, _merge_uses)
    for _, ranks, nbytes, pool in sorted(uses.values()):
        if nbytes > pool.free:
            return Shortage(pool, ranks)
    return None


def _merge_uses(a: dict[str, _PoolUse], b: dict[str, _PoolUse]) -> dict[str, _PoolUse]:
    """Return the pools of two sets of ranks, by their keys."""
    merged = a | b
    for key in a.keys() & b.keys():
        tightest = min(a[key].pool, b[key].pool, key=lambda pool: (pool.free, pool.name))
        merged[key] = _PoolUse(
            min(a[key].first, b[key].first),
            a[key].ranks + b[key].ranks,
            a[key].nbytes + b[key].nbytes,
            tightest,
        )
    return merged


def full_model_fits(settings: TrainingSettings, dataset: Dataset) -> bool:
    """Return whether each rank of this node could hold the full model in the free memory."""
    sizes = memory_account.model_sizes(settings, dataset)
    account = memory_account.of_state(settings.replace(device="cpu"), Sizes(), sizes)
    node_bytes = launch().local_size * memory_account.minimum(account)
    return all(node_bytes <= pool.free for pool in pools())


def out_of_memory(settings: TrainingSettings, steps: int, error: MemoryError) -> UsageError:
    """Return the error for a run whose memory ran out after this many steps."""
    advice = ", ".join([*_fewer_activations(settings), "more ranks"])
    return UsageError(
        f"memory ran out after {counted(steps, 'step')} ({error}). What helps: {advice}"
    )


def _fewer_activations(settings: TrainingSettings) -> list[str]:
    remedies = ["a smaller --batch", "more --micro-batches"]
    if settings.model in LANGUAGE:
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


def _problem(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    short: Shortage,
    is_certain: bool,
) -> str:
    """Return the message of a shortage."""
    account = memory_account.predicted(settings, dataset, sizes)
    ranks = counted(short.ranks, "rank needs", "ranks need")
    if is_certain:
        needed = _size(short.ranks * memory_account.minimum(account))
        claim = f"do not fit into memory: {ranks} at least {needed}"
    else:
        needed = _size(short.ranks * sum(account.values()))
        claim = f"and their activations do not fit into memory: {ranks} about {needed}"
    advice = _fitting_options(settings, dataset, sizes, short) or _what_helps(
        settings, sizes, account, short.ranks, is_certain
    )
    return (
        f"{sizes.trained + sizes.frozen:,} parameters {claim}, and {_size(short.pool.free)} "
        f"are free in {short.pool.name}. {advice}"
    )


def _fitting_options(
    settings: TrainingSettings, dataset: Dataset, sizes: ModelSizes, short: Shortage
) -> str:
    """Name options with which the same model fits, on these ranks or on more; "" if none do."""

    def fits(changed: TrainingSettings) -> bool:
        account = memory_account.predicted(changed, dataset, sizes)
        return short.ranks * sum(account.values()) <= short.pool.free

    for changes in _economies(settings):
        if fits(changed := settings.replace(**changes)) and _is_allowed(changed):
            options = itertools.starmap(compatibility.format_option, changes.items())
            return f"They would fit with {' '.join(options)}"

    _, tp, pp = settings.axes
    sharded = settings.replace(zero=3, mesh=f"tp={tp},pp={pp}")
    counts = range(2 * settings.ranks, MAX_ADVISED_RANKS, settings.ranks)
    i = bisect.bisect_left(counts, True, key=lambda ranks: fits(sharded.replace(ranks=ranks)))
    if i == len(counts) or not _is_allowed(sharded):
        return ""
    samples = counts[i] // (tp * pp) * settings.micro_batches
    batch = f" --batch {round_up(settings.batch, samples)}" if settings.batch < samples else ""
    return (
        f"They would fit with --zero 3{batch} on {counted(counts[i], 'rank')}, if each has the "
        f"{_size(short.pool.free / short.ranks)} that a rank has here"
    )


def _is_allowed(settings: TrainingSettings) -> bool:
    try:
        compatibility.check(settings)
        compatibility.check_mesh(settings, *settings.axes)
    except UsageError:
        return False
    return True


def _economies(settings: TrainingSettings) -> Iterator[dict[str, Any]]:
    """Yield changes of options that save memory, those that cost least time first."""
    samples = ceil_div(settings.full_batch, settings.axes.dp)
    divisors = [n for n in range(settings.micro_batches, samples + 1) if samples % n == 0]
    for recompute in dict.fromkeys([settings.recompute, True]):
        for micro_batches in divisors or [settings.micro_batches]:
            for stage in range(settings.zero, 4):
                values = {"zero": stage, "micro_batches": micro_batches, "recompute": recompute}
                yield {name: new for name, new in values.items() if new != getattr(settings, name)}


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
