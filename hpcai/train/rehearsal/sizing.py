"""--dry-run for a job on other ranks than the launched ones, as with one rank on a login node.

It reads the data and the model's description, and allocates no parameters.
"""

from __future__ import annotations

import functools
import math
import sys
from typing import NamedTuple

from hpcai.comm import Communicator
from hpcai.common import memory
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted, format_bytes
from hpcai.data import sources
from hpcai.data.dataset import Dataset
from hpcai.errors import UsageError
from hpcai.parallel import mesh
from hpcai.train.options.options import Options
from hpcai.train.planning import resolve
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import data_files, memory_account, memory_check
from hpcai.train.setup.memory_account import CHECKPOINT, PROCESS, Account, ModelSizes
from hpcai.train.setup.memory_check import MemoryPool, PoolUse


class SizedJob(NamedTuple):
    """The texts that describe a job, by their names, and the message if it does not fit."""

    facts: dict[str, str]
    problem: str


def ranks_of(options: Options, launched: int) -> int | None:
    """Return the ranks of the job to size; None if the launched ranks are the job.

    Raises: UsageError.
    """
    mesh_ranks = math.prod(mesh.given_axes(options.mesh).values())
    is_asked = options.job_ranks or options.job_nodes or options.job_memory_gb
    if not options.dry_run or not (is_asked or launched == 1 < mesh_ranks):
        return None
    ranks = options.job_ranks or math.lcm(mesh_ranks, options.job_nodes or launched)
    if options.job_nodes and options.job_nodes > ranks:
        raise UsageError(
            f"expected --job-ranks of at least --job-nodes {options.job_nodes}, got {ranks}; give "
            "the ranks of all nodes together"
        )
    return ranks


def size(settings: TrainingSettings, comm: Communicator) -> SizedJob:
    """Return the memory of the job that has `settings.ranks`. Collective.

    Raises: the errors of that job's options and data.
    """
    on_gpus = settings.device == "cuda"
    python_bytes = memory.resident()
    settings, dataset = resolve.draft(settings.replace(device="cpu") if on_gpus else settings, comm)
    comm.on_root(settings.origins.folder.require_checkpoint)
    # The ranks of a node share the data.
    data_bytes = max(0, memory.resident() - python_bytes) * comm.layout.largest
    process_bytes = python_bytes + memory_account.KERNEL_BYTES + data_bytes // _node_ranks(settings)

    def on_root() -> SizedJob:
        job = settings.replace(device="cuda") if on_gpus else settings
        sizes = memory_account.model_sizes(settings, dataset)
        cache_bytes = dataset.source().pending_bytes() * comm.size
        if sources.uses_loader(settings.data):
            node_bytes = memory.available()  # without better knowledge, the nodes are like this one
            if settings.job_memory_gb and not on_gpus:
                node_bytes = int(1e9 * settings.job_memory_gb)
            free_bytes = node_bytes // _node_ranks(settings)
            cache_bytes = data_files.cache_bytes(settings, dataset, free_bytes)
        sizes = sizes._replace(cache_bytes=cache_bytes)
        if memory_check.can_estimate(job, sizes, memory.available()):
            sizes = sizes._replace(sample=memory_account.sample_activations(job, dataset))
        return _describe(job, dataset, sizes, process_bytes)

    return comm.on_root(on_root, slow=True)


def _node_ranks(settings: TrainingSettings) -> int:
    return ceil_div(settings.ranks, settings.job_nodes or settings.ranks)


def _describe(
    settings: TrainingSettings, dataset: Dataset, sizes: ModelSizes, process_bytes: int
) -> SizedJob:
    """Return the facts of the fullest rank and node, and hold them against --job-memory-gb."""
    on_gpus = settings.device == "cuda"
    node_ranks = _node_ranks(settings)
    sharers = 1 if on_gpus else node_ranks
    pools = list(memory_account.of_nodes(settings, dataset, sizes, sharers))
    free = int(1e9 * settings.job_memory_gb) if settings.job_memory_gb else sys.maxsize
    if not on_gpus:
        free = max(0, free - node_ranks * process_bytes)
    problem = _problem(settings, dataset, sizes, pools, free)
    if not on_gpus:
        for node in pools:
            image_bytes = memory_account.checkpoint_bytes(settings, node, free)
            for account in node:
                account |= {CHECKPOINT: image_bytes, PROCESS: process_bytes}

    largest = functools.reduce(memory_account.larger, (one for pool in pools for one in pool))
    fullest = format_bytes(max(sum(map(memory_account.total, pool)) for pool in pools))
    if settings.job_memory_gb:
        fullest += f" of {settings.job_memory_gb:g} GB"
    if not sizes.sample.stages:
        fullest += ", without the activations"
    axes = ", ".join(f"{name}={count}" for name, count in settings.axes._asdict().items())
    nodes = counted(settings.job_nodes or settings.ranks, "node")
    facts = {
        "model": f"{settings.model}, {sizes.trained + sizes.frozen:,} parameters, {settings.dtype}",
        "ranks": f"{settings.ranks} ({axes}) on {nodes}",
        "memory of a rank": memory_account.describe(largest),
        "memory of a GPU" if on_gpus else "memory of a node": fullest,
        "steps": f"{settings.total_steps:,} ({settings.per_epoch:,} an epoch)",
    }
    return SizedJob(facts, problem)


def _problem(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    pools: list[list[Account]],
    free: int,
) -> str:
    """Return the message if the ranks of a node or a GPU need more than `free` bytes; else ""."""
    pool = MemoryPool("a GPU" if settings.device == "cuda" else "a node", key="", free=free)
    for is_certain, count in ((True, memory_account.minimum), (False, memory_account.total)):
        nbytes = max(sum(map(count, accounts)) for accounts in pools)
        if nbytes > free:
            uses = [PoolUse((0, 0), len(pools[0]), nbytes, pool)]
            node_ranks = _node_ranks(settings)
            return memory_check.problem(settings, dataset, sizes, uses, node_ranks, is_certain)
    return ""
