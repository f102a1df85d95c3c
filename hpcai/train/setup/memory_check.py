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

from hpcai.comm.communicator import Communicator
from hpcai.comm.launch import host
from hpcai.comm.launch.launcher import launch
from hpcai.core import memory
from hpcai.core.choices import unmet
from hpcai.core.text import counted
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.nn import lora
from hpcai.ops.gpu import device
from hpcai.optim.optimizers import OPTIMIZERS
from hpcai.parallel import mesh as meshes
from hpcai.strategies import named as strategies
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.groups import Compute, ModelSettings, RobustSettings
from hpcai.train.plan import TrainingPlan

ACTIVATIONS = "activations, about"
"""The key of `MemoryNeed.by_use` under which a dry run adds its estimate."""

SAMPLES = "cached samples"


class MemoryPool(NamedTuple):
    """Memory that some ranks share: its name in messages, a key that identifies the pool, and the
    free bytes.
    """

    name: str
    key: str
    free: int
    is_shared: bool = True


class _PoolUse(NamedTuple):
    """A pool, as the rank saw it that found the least free.

    first: the lowest rank that uses it, and its place among that rank's pools. ranks: how many use
    it.
    """

    first: tuple[int, int]
    ranks: int
    pool: MemoryPool


class MemoryNeed(NamedTuple):
    """The predicted memory of a rank: a lower bound on what the rank holds between steps, or at the
    start.

    elements: the parameters of the whole model. states: the number of arrays of optimizer state.
    by_use: bytes by their use.
    """

    elements: int
    states: int
    by_use: dict[str, int]


def require(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> None:
    """Raise UsageError, on all ranks alike, if the ranks of a node need more memory than is free
    there.

    Collective.
    """
    if problem := shortage(plan, predict_with_samples(plan, dataset, comm), comm):
        raise UsageError(problem)


def predict(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> MemoryNeed:
    """Return the memory that a rank needs without activations. Allocates no parameters. Collective."""
    elements, largest, states = comm.on_root(lambda: _parameters(plan, dataset))
    axes = plan.parallelism.axes
    # initial values are drawn on the host, so a GPU does not hold them
    on_host = placement.library(plan.compute, comm) is np
    by_use = _bytes_by_use(plan, elements, largest * on_host, axes, states)
    if plan.lora is not None:
        frozen = comm.on_root(lambda: parts.build_model(plan.model, dataset).layout.size)
        by_use["frozen parameters"] = _frozen_bytes(
            plan.compute, frozen, axes, on_host and plan.lora.shares_base
        )
        elements += frozen
    return MemoryNeed(elements, states, by_use)


def predict_with_samples(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> MemoryNeed:
    """As `predict`, with the samples that the first step will load beside a model on the host.

    Collective.
    """
    need = predict(plan, dataset, comm)
    pending = dataset.source().pending_bytes()
    if pending and placement.library(plan.compute, comm) is np:
        need.by_use[SAMPLES] = pending
    return need


def _frozen_bytes(compute: Compute, elements: int, axes: meshes.Sizes, shared: bool) -> int:
    """Return a rank's share of the frozen parameters of a LoRA run.

    shared: whether a node holds one copy.
    """
    return elements * compute.stored.itemsize // (axes.tp * axes.pp * (axes.dp if shared else 1))


def shortage(plan: TrainingPlan, need: MemoryNeed, comm: Communicator) -> str:
    """Return a message, the same on all ranks, if the ranks that share a pool need more than is
    free; else "".

    Collective.
    """
    xp = placement.library(plan.compute, comm)
    rank_bytes = sum(need.by_use.values())
    own_pools = pools() if xp is np else [_device(xp)]
    # A process's own limit matters only if it is too low. Leaving it out keeps the table as short
    # as the list of nodes.
    own_pools = [pool for pool in own_pools if pool.is_shared or rank_bytes > pool.free]
    own_uses = {pool.key: _PoolUse((comm.rank, i), 1, pool) for i, pool in enumerate(own_pools)}
    for _, ranks, pool in sorted(comm.allreduce_object(own_uses, _merge_uses).values()):
        if ranks * rank_bytes > pool.free:
            activations = " and their activations" * (ACTIVATIONS in need.by_use)
            return (
                f"{need.elements:,} parameters{activations} do not fit into memory: "
                f"{counted(ranks, 'rank needs', 'ranks need')} at least {_gb(ranks * rank_bytes)} "
                f"GB, and {_gb(pool.free)} GB are free in {pool.name}. "
                f"{_advice(plan, ranks, need)}"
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


def whole_model_fits(plan: TrainingPlan, dataset: Dataset) -> bool:
    """Return whether each rank of this node could hold the whole model in the memory that is free
    now, by the same bound.
    """
    elements, largest, states = _parameters(plan, dataset)
    frozen = parts.build_model(plan.model, dataset).layout.size if plan.lora else 0
    rank_bytes = needed(plan, elements, largest, meshes.Sizes(), states)
    rank_bytes += _frozen_bytes(plan.compute, frozen, meshes.Sizes(), shared=False)
    node_bytes = launch().local_size * rank_bytes
    return all(node_bytes <= pool.free for pool in pools())


def needed(plan: TrainingPlan, elements: int, largest: int, axes: meshes.Sizes, states: int) -> int:
    """Return the bytes that a rank needs at least.

    elements, largest: the sizes of the whole model and of its largest array. states: the number of
    arrays of optimizer state.
    """
    return sum(_bytes_by_use(plan, elements, largest, axes, states).values())


def _bytes_by_use(
    plan: TrainingPlan, elements: int, largest: int, axes: meshes.Sizes, states: int
) -> dict[str, int]:
    """Return the parts of `needed`."""
    local = elements / (axes.tp * axes.pp)
    dp = axes.dp
    zero = plan.parallelism.zero
    codec = plan.compression.codec
    half = plan.compute.is_half
    stored_size = plan.compute.stored.itemsize
    computed_size = plan.compute.summed.itemsize
    strategy_arrays = strategies.extra_arrays(
        plan.strategy.name, plan.strategy.values, codec, plan.compute.dtype
    )
    state_shard, gradient_shard, parameter_shard = (
        local / dp if zero >= stage else local for stage in (1, 2, 3)
    )
    has_residuals = (
        codec not in ("none", "auto", "reproducible") and plan.compression.error_feedback
    )
    widens_parameters = zero < 3 and plan.compute.device == "cpu"
    by_use = {
        "parameters": parameter_shard * stored_size,
        "gradients": gradient_shard * (stored_size if zero < 2 else computed_size),
        "optimizer": state_shard * (states * computed_size + 4 * half),  # with the master copy
        # f32 copies of 16-bit parameters and gradients
        "buffers": local * 4 * half * (widens_parameters + (zero < 2)),
        "compression": local * (4 * has_residuals + 8 * (codec == "reproducible")),
        "strategy": local * computed_size * strategy_arrays,
        "robust rule": local * computed_size * _robust_arrays(plan.robust),
        "copies of shards": local
        / dp
        * (states + 1)
        * computed_size
        * bool(plan.failures.mirrors_shards and zero and dp > 1),
        # drawn in f64, an array at a time
        "initial values": local * computed_size * (zero > 2) + min(largest, local) * 8,
    }
    return {use: int(size) for use, size in by_use.items()}


def _robust_arrays(robust: RobustSettings | None) -> int:
    """Return how many parameter-sized arrays --robust keeps."""
    return 0 if robust is None else robust.rule.startswith("centered") + bool(robust.momentum)


def out_of_memory(model: ModelSettings, steps: int, error: MemoryError) -> UsageError:
    """Return the error for a run whose memory ran out after this many steps."""
    advice = ", ".join([*_fewer_activations(model), "more ranks"])
    return UsageError(
        f"memory ran out after {counted(steps, 'step')} ({error}). What helps: {advice}"
    )


def _fewer_activations(model: ModelSettings) -> list[str]:
    return ["a smaller --batch", "more --micro-batches", *["--recompute"] * model.is_language]


def pools() -> list[MemoryPool]:
    """Return the pools of memory that limit this process: its machine, its control groups, and its
    own limit (ulimit -v).
    """
    node = os.uname().nodename
    boot = host.boot_id()
    limits = []
    if (free := memory.machine()) is not None:
        limits.append(MemoryPool(f"node {node}", boot, free))
    for group, free in memory.control_groups():
        limits.append(
            MemoryPool(
                f"the control group {group} on node {node}", f"{boot} {_group_key(group)}", free
            )
        )
    if (free := memory.limit()) is not None:
        name = f"the limit of process {os.getpid()} on node {node} (ulimit -v)"
        limits.append(MemoryPool(name, f"{boot} {os.getpid()}", free, is_shared=False))
    return limits


def _device(xp: Any) -> MemoryPool:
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


def _parameters(plan: TrainingPlan, dataset: Dataset) -> tuple[int, int, int]:
    """Return the number of trained parameters, the size of the largest array, and the number of
    arrays of optimizer state.
    """
    model = parts.build_model(plan.model, dataset)
    if plan.lora is not None:
        model = lora.adapted(model, plan.lora.adapters)
    largest = max((slot.stop - slot.start for slot in model.layout.slots), default=0)
    xp = placement.library_of(plan.compute.device)
    state = parts.build_optimizer(plan.optimizer, model, xp).init(xp.zeros(1, np.float32))
    return model.layout.size, largest, len(state)


def _advice(plan: TrainingPlan, ranks: int, need: MemoryNeed) -> str:
    """Return the end of a message about a shortage. ranks: how many share the pool."""
    helps = [
        *(_fewer_activations(plan.model) if ACTIVATIONS in need.by_use else []),
        "a smaller model",
    ]
    if SAMPLES in need.by_use:
        helps.append(
            f"a smaller --data-memory (a rank caches {_gb(need.by_use[SAMPLES])} GB of samples)"
        )
    if plan.origins.weights and not plan.lora:
        helps.append("--lora-rank 8")
    zero = plan.parallelism.zero
    row = OPTIMIZERS.get(plan.optimizer.name)
    refused = row is not None and unmet(row.requires, {"zero": 3})
    if plan.parallelism.axes.dp > 1 and zero < 3 and not refused and plan.strategy.is_sync:
        helps.append(f"--zero {zero + 1}" if zero == 2 else f"--zero {zero + 1} to 3")
    if need.states:
        helps.append("--optimizer sgd")
    if plan.model.is_language:
        helps.append("a --mesh with more tp or pp")
    helps.append("more memory" if ranks == 1 else "fewer ranks on a node")
    return f"What helps: {', '.join(helps)}"


def _gb(count: float) -> str:
    return f"{count / 1e9:,.1f}"
