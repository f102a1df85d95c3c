"""Check that a model fits into free memory before any of it is allocated.

Without the check, the operating system would kill a process that runs out of memory, without a
message. A run does not predict its activations: their lack shows as a MemoryError in a step, mostly
on a GPU (see `out_of_memory`). A dry run adds an estimate of them.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai import reduce
from hpcai.comm import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.core import memory
from hpcai.core.choices import unmet_requirements
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn.table import LANGUAGE
from hpcai.ops.gpu import device
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel import mesh as meshes
from hpcai.strategies import named as strategies
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.settings import TrainingSettings

ACTIVATIONS = "activations, about"
"""The key of `MemoryNeed.by_use` under which a dry run adds its estimate."""

SAMPLES = "cached samples"

F32_BYTES = 4
F64_BYTES = 8
INT64_BYTES = 8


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
    ranks: how many ranks use it.
    pool: the pool, as seen by the rank that found the least free memory.
    """

    first: tuple[int, int]
    ranks: int
    pool: MemoryPool


class MemoryNeed(NamedTuple):
    """A lower bound on the memory that a rank holds between steps, or at the start.

    elements: the parameters of the full model.
    states: the number of arrays of optimizer state.
    by_use: bytes by their use.
    """

    elements: int
    states: int
    by_use: dict[str, int]


def require(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> None:
    """Raise UsageError, on all ranks, if a node's ranks need more than is free. Collective."""
    problem = shortage(settings, predict_with_samples(settings, dataset, comm), comm)
    if problem:
        raise UsageError(problem)


def predict(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> MemoryNeed:
    """Return a rank's memory without activations. Allocates no parameters. Collective."""
    elements, largest, states = comm.on_root(lambda: _count_parameters(settings, dataset))
    axes = settings.axes
    # initial values are drawn on the host, so a GPU does not hold them
    on_host = placement.library(settings, comm) is np
    by_use = _bytes_by_use(settings, elements, largest if on_host else 0, axes, states)
    if settings.lora_rank:
        frozen_elements = comm.on_root(lambda: parts.build_model(settings, dataset).layout.size)
        by_use["frozen parameters"] = _frozen_bytes(
            settings, frozen_elements, axes, on_host and not settings.is_elastic
        )
        elements += frozen_elements
    return MemoryNeed(elements, states, by_use)


def predict_with_samples(
    settings: TrainingSettings, dataset: Dataset, comm: Communicator
) -> MemoryNeed:
    """As `predict`, with the samples that the first step will load beside a model on the host.

    Collective.
    """
    need = predict(settings, dataset, comm)
    pending = dataset.source().pending_bytes()
    if pending and placement.library(settings, comm) is np:
        need.by_use[SAMPLES] = pending
    return need


def _frozen_bytes(
    settings: TrainingSettings, elements: int, axes: meshes.Sizes, shared: bool
) -> int:
    """Return a rank's share of the frozen parameters of a LoRA run.

    shared: whether a node holds one copy.
    """
    sharing_ranks = axes.tp * axes.pp
    if shared:
        sharing_ranks *= axes.dp
    return elements * settings.storage_dtype.itemsize // sharing_ranks


def shortage(settings: TrainingSettings, need: MemoryNeed, comm: Communicator) -> str:
    """Return an error message if a pool is too small for its ranks; else "". Collective."""
    xp = placement.library(settings, comm)
    rank_bytes = sum(need.by_use.values())
    local_pools = pools() if xp is np else [_device_pool(xp)]
    # A process's own limit matters only if it is too low. Leaving it out keeps the table as short
    # as the list of nodes.
    local_pools = [pool for pool in local_pools if pool.is_shared or rank_bytes > pool.free]
    local_uses = {pool.key: _PoolUse((comm.rank, i), 1, pool) for i, pool in enumerate(local_pools)}
    uses = comm.allreduce_object(local_uses, _merge_uses)
    for _, ranks, pool in sorted(uses.values()):
        if ranks * rank_bytes > pool.free:
            activations = " and their activations" if ACTIVATIONS in need.by_use else ""
            return (
                f"{need.elements:,} parameters{activations} do not fit into memory: "
                f"{counted(ranks, 'rank needs', 'ranks need')} at least {_gb(ranks * rank_bytes)} "
                f"GB, and {_gb(pool.free)} GB are free in {pool.name}. "
                f"{_advice(settings, ranks, need)}"
            )
    return ""


def _merge_uses(a: dict[str, _PoolUse], b: dict[str, _PoolUse]) -> dict[str, _PoolUse]:
    """Return the pools of two sets of ranks, by their keys."""
    merged = a | b
    for key in a.keys() & b.keys():
        tightest = min(a[key].pool, b[key].pool, key=lambda pool: (pool.free, pool.name))
        merged[key] = _PoolUse(
            min(a[key].first, b[key].first), a[key].ranks + b[key].ranks, tightest
        )
    return merged


def full_model_fits(settings: TrainingSettings, dataset: Dataset) -> bool:
    """Return whether each rank of this node could hold the full model in the free memory."""
    elements, largest, states = _count_parameters(settings, dataset)
    frozen_elements = parts.build_model(settings, dataset).layout.size if settings.lora_rank else 0
    rank_bytes = needed(settings, elements, largest, meshes.Sizes(), states)
    rank_bytes += _frozen_bytes(settings, frozen_elements, meshes.Sizes(), shared=False)
    node_bytes = launch().local_size * rank_bytes
    return all(node_bytes <= pool.free for pool in pools())


def needed(
    settings: TrainingSettings, elements: int, largest: int, axes: meshes.Sizes, states: int
) -> int:
    """Return the bytes that a rank needs at least.

    Args:
        elements, largest: the sizes of the full model and of its largest array.
        states: the number of arrays of optimizer state.
    """
    return sum(_bytes_by_use(settings, elements, largest, axes, states).values())


def _bytes_by_use(
    settings: TrainingSettings, elements: int, largest: int, axes: meshes.Sizes, states: int
) -> dict[str, int]:
    """Return a lower bound of a rank's bytes, by their use.

    elements, largest: the elements of the full model and of its largest array.
    states: the number of arrays of optimizer state.
    """
    local_elements = elements / (axes.tp * axes.pp)
    shard_elements = local_elements / axes.dp
    zero = settings.zero
    codec = settings.compress
    storage_itemsize = settings.storage_dtype.itemsize
    compute_itemsize = settings.compute_dtype.itemsize
    strategy_arrays = strategies.extra_arrays(
        settings.strategy, settings.strategy_values, codec, settings.dtype
    )

    # Mixed precision adds f32 master parameters, and f32 copies of unsharded 16-bit arrays.
    optimizer_itemsize = states * compute_itemsize
    f32_copies = 0
    if settings.is_half:
        optimizer_itemsize += F32_BYTES
        if zero < 3 and settings.device == "cpu":
            f32_copies += 1  # of the parameters
        if zero < 2:
            f32_copies += 1  # of the gradients

    if codec == "reproducible":
        compression_itemsize = INT64_BYTES  # the fixed-point sums
    elif (
        codec not in ("none", "auto")
        and codec not in reduce.WITHOUT_RESIDUAL
        and not settings.no_error_feedback
        and zero < 2
    ):
        compression_itemsize = F32_BYTES  # the residuals
    else:
        compression_itemsize = 0

    robust_arrays = 0
    if settings.robust:  # a center, and a running mean
        robust_arrays = settings.robust.startswith("centered") + bool(settings.robust_momentum)
    has_mirrors = settings.redundancy and zero and axes.dp > 1
    initial_bytes = min(largest, local_elements) * F64_BYTES  # drawn in f64, an array at a time
    if zero == 3:
        initial_bytes += local_elements * compute_itemsize

    by_use = {
        "parameters": (shard_elements if zero >= 3 else local_elements) * storage_itemsize,
        "gradients": shard_elements * compute_itemsize
        if zero >= 2
        else local_elements * storage_itemsize,
        "optimizer": (shard_elements if zero >= 1 else local_elements) * optimizer_itemsize,
        "buffers": local_elements * F32_BYTES * f32_copies,
        "compression": local_elements * compression_itemsize,
        "strategy": local_elements * compute_itemsize * strategy_arrays,
        "robust rule": local_elements * compute_itemsize * robust_arrays,
        "copies of shards": shard_elements * (states + 1) * compute_itemsize if has_mirrors else 0,
        "initial values": initial_bytes,
    }
    return {use: int(size) for use, size in by_use.items()}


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


def _count_parameters(settings: TrainingSettings, dataset: Dataset) -> tuple[int, int, int]:
    """Return three counts: trained parameters, the largest array's elements, optimizer arrays."""
    model = parts.build_model(settings, dataset)
    if settings.lora_rank:
        from hpcai.nn import lora

        model = lora.adapted(model, settings.adapters)
    largest = max((slot.stop - slot.start for slot in model.layout.slots), default=0)
    xp = placement.library_of(settings.device)
    # The state of a single parameter shows how many arrays the optimizer keeps.
    state = parts.build_optimizer(settings, model, xp).init(xp.zeros(1, np.float32))
    return model.layout.size, largest, len(state)


def _advice(settings: TrainingSettings, ranks: int, need: MemoryNeed) -> str:
    """Return the advice after a shortage. `ranks` is the number of ranks that share the pool."""
    remedies = _fewer_activations(settings) if ACTIVATIONS in need.by_use else []
    remedies.append("a smaller model")
    if SAMPLES in need.by_use:
        remedies.append(
            f"a smaller --data-memory (a rank caches {_gb(need.by_use[SAMPLES])} GB of samples)"
        )
    if settings.weights and not settings.lora_rank:
        remedies.append("--lora-rank 8")
    zero = settings.zero
    row = OPTIMIZERS.get(settings.optimizer)
    forbids_zero = row is not None and unmet_requirements(row.requires, {"zero": 3})
    if settings.axes.dp > 1 and zero < 3 and not forbids_zero and settings.is_sync:
        remedies.append("--zero 3" if zero == 2 else f"--zero {zero + 1} to 3")
    if need.states:
        remedies.append("--optimizer sgd")
    if settings.model in LANGUAGE:
        remedies.append("a --mesh with more tp or pp")
    remedies.append("more memory" if ranks == 1 else "fewer ranks on a node")
    return f"What helps: {', '.join(remedies)}"


def _gb(count: float) -> str:
    return f"{count / 1e9:,.1f}"
