"""The one account of a rank's memory, for the check, --dry-run, the summary and the forecast.

A replica's state is predicted from the model's description, and counted once it exists.
tests/train/test_peak_memory.py and test_memory_at_scale.py hold it against the measured peak.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import NamedTuple

import numpy as np

from hpcai import reduce
from hpcai.checkpoint import adapters, finding, pieces
from hpcai.checkpoint.local import HUGE_PAGE_BYTES
from hpcai.comm import Communicator
from hpcai.common.integers import ceil_div, round_up
from hpcai.common.log import advisory
from hpcai.data.dataset import Dataset
from hpcai.nn import models
from hpcai.nn.external_model import is_external
from hpcai.nn.models import Model
from hpcai.nn.split import UNSPLIT
from hpcai.nn.table import LANGUAGE
from hpcai.ops import wire
from hpcai.ops.gpu import device
from hpcai.parallel import stages, zero
from hpcai.parallel.stages import Cut
from hpcai.strategies import named as strategies
from hpcai.strategies.sharded import memory_bytes
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.checkpoints import resume
from hpcai.train.replica import Replica, may_overlap_units, zero_units
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import activations
from hpcai.train.setup.activations import SampleActivations

Account = dict[str, int]
"""A rank's bytes by their use."""

ACTIVATIONS = "activations, about"
UPDATE = "update, about"
ESTIMATED = (ACTIVATIONS, UPDATE)
"""The uses that are not a part of the certain minimum."""

FROZEN = "frozen parameters"
SAMPLES = "cached samples"
CHECKPOINT = "checkpoint"
PROCESS = "Python and data"

KERNEL_BYTES = 10 << 20
"""What a process takes during its first step, for the kernels and the buffers of collectives."""

COMPRESSION_STATE = ("memory", "residual", "owed", "reducer.")
"""How the names of compression's persistent arrays begin (see strategies/wrappers/compressed.py).

The first three are the error-feedback residuals of a rank, of a node, and of a chunk's owner. The
last is a reducer's own state.
"""

STRATEGY_STATE = ("outer.", "replica.public")
"""The same for local SGD's outer step and --robust, and for compressed gossip's public copy."""

F32_BYTES = 4
INT64_BYTES = 8


class PartSizes(NamedTuple):
    """The elements of the part of a model that tp and pp leave to a rank.

    trained, frozen: the parameters.
    unit, widened: the longest slice that ZeRO, and a CPU's 16 bits, hold in a buffer.
    """

    trained: int
    frozen: int
    unit: int
    widened: int


class ModelSizes(NamedTuple):
    """What a model's description says of its memory on the tp and pp of a mesh.

    trained, frozen, teacher: the elements of the full model's parameters.
    states: the number of arrays of optimizer state.
    parts: for each rank of the pipeline.
    cache_bytes: of the samples that all ranks together have yet to read into memory.
    """

    trained: int
    frozen: int
    teacher: int
    states: int
    parts: tuple[PartSizes, ...]
    cache_bytes: int
    sample: SampleActivations = SampleActivations()


def model_sizes(settings: TrainingSettings, dataset: Dataset) -> ModelSizes:
    """Return the sizes without activations. Allocates no parameters."""
    _, tp, pp = settings.axes
    model = parts.build_model(settings, dataset)
    whole = _part_sizes(settings, model)
    if settings.model in LANGUAGE and tp * pp > 1:
        by_rank = [_part_sizes(settings, part) for part in _language_parts(settings, dataset)]
    else:  # stages will be cut by measured times, so only their mean is known
        trained = whole.trained // (tp * pp)
        units = (min(size // tp, trained) for size in (whole.unit, whole.widened))
        by_rank = [PartSizes(trained, whole.frozen // (tp * pp), *units)] * pp
    teacher = 0
    if settings.teacher:
        shapes = adapters.merged_model(finding.newest(settings.teacher)).shapes
        teacher = sum(map(prod, shapes.values()))
    # A login node may have no GPU, and only a user's optimizer can depend on one.
    xp = placement.library_of(settings.device) if settings.own_optimizer else np
    optimizer = parts.build_optimizer(settings, parts.describe_trained(settings, model), xp)
    # The state of a single parameter shows how many arrays the optimizer keeps.
    states = len(optimizer.init(xp.zeros(1, np.float32)))
    cache_bytes = dataset.source().pending_bytes() * settings.ranks
    return ModelSizes(whole.trained, whole.frozen, teacher, states, tuple(by_rank), cache_bytes)


def _part_sizes(settings: TrainingSettings, part: Model) -> PartSizes:
    trained = parts.describe_trained(settings, part)
    unit = zero.longest(zero_units(trained, settings.storage_dtype, settings.bucket_bytes))
    widened = zero.longest(zero.units(trained, F32_BYTES, zero.UNIT_BYTES))
    frozen = part.layout.size if settings.lora_rank else 0
    return PartSizes(trained.layout.size, frozen, unit, widened)


def _language_parts(settings: TrainingSettings, dataset: Dataset) -> list[Model]:
    """Return the layers of each pipeline rank, with the last and largest share of tp."""
    _, tp, pp = settings.axes
    model = parts.build_model(settings, dataset, UNSPLIT._replace(place=tp - 1, parts=tp))
    groups = stages.groups(model)
    cut = _language_cut(settings, dataset) or [[0, len(groups)]]
    spans = [slice(groups[start].start, groups[stop - 1].stop) for start, stop in cut]
    return [models.parts(model, spans[rank::pp]) for rank in range(pp)]


def _language_cut(settings: TrainingSettings, dataset: Dataset) -> Cut:
    """Return the stages that the run will have: those of its checkpoint, or new ones."""
    if settings.axes.pp == 1:
        return None
    from hpcai.comm import threads

    return parts.language_cut(settings, dataset, resume.cut(settings, threads.alone()))


@advisory(SampleActivations)
def sample_activations(settings: TrainingSettings, dataset: Dataset) -> SampleActivations:
    """Return the activations of a sample. Except for a language model, that allocates a layer."""
    if settings.model in LANGUAGE:
        return activations.of_transformer(settings, dataset, _language_cut(settings, dataset))
    if settings.own_model and not settings.dry_run:  # a forward pass may change a user's layers
        return SampleActivations()
    model = parts.build_model(settings, dataset)
    if is_external(model):
        return SampleActivations()
    with np.errstate(all="ignore"):
        return activations.of_layers(model, dataset, settings.axes.pp * settings.pipeline_chunks)


def predicted(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    rank: int = 0,
    node: Sequence[int] = (),
    is_mapped: bool = False,
) -> Account:
    """Return the bytes of a rank during steps, on its GPU if it has one.

    node: the ranks of its node; by default all.
    is_mapped: count shared memory in full, as in a process's address space, and not in parts.
    """
    node = node or range(settings.ranks)
    part = settings.axes.part_of(rank)
    pp_rank, _ = part
    account = of_state(settings, sizes, pp_rank, ceil_div(settings.ranks, len(node)))
    replicas = sum(settings.axes.part_of(other) == part for other in node)
    if account[FROZEN] and not is_mapped and _shares_frozen(settings):
        account[FROZEN] //= replicas
    if settings.device == "cuda" and settings.compress in wire.BITS and replicas < settings.axes.dp:
        # A node's GPUs share its residual: as many of them as the last node has.
        account["compression"] //= settings.axes.dp % replicas or replicas
    account[SAMPLES] = 0 if settings.device == "cuda" else sizes.cache_bytes // settings.ranks
    account[ACTIVATIONS] = activations.rank_bytes(settings, dataset, sizes.sample, pp_rank)
    return account


def of_nodes(
    settings: TrainingSettings,
    dataset: Dataset,
    sizes: ModelSizes,
    node_ranks: int,
    is_mapped: bool = False,
) -> Iterator[list[Account]]:
    """Yield the ranks' accounts for each kind of node, if each has so many consecutive ranks."""
    axes = settings.axes
    stage_starts = range(0, settings.ranks, axes.dp * axes.tp)
    # The node on which a stage begins, and the first that begins within it.
    numbers = {rank // node_ranks for rank in stage_starts}
    numbers |= {ceil_div(rank, node_ranks) for rank in stage_starts}
    for number in sorted(numbers):
        node = range(settings.ranks)[number * node_ranks :][:node_ranks]
        one_of_each = {axes.part_of(rank): rank for rank in node}
        by_part = {
            part: predicted(settings, dataset, sizes, rank, node, is_mapped)
            for part, rank in one_of_each.items()
        }
        if node:
            yield [by_part[axes.part_of(rank)] for rank in node]


def _shares_frozen(settings: TrainingSettings) -> bool:
    """Return whether the data-parallel ranks of a node have one copy of the frozen parameters."""
    return settings.device != "cuda" and not settings.is_elastic


def of_state(
    settings: TrainingSettings, sizes: ModelSizes, pp_rank: int = 0, nodes: int = 1
) -> Account:
    """Return the part of `predicted` that does not depend on the data; shared memory in full."""
    axes = settings.axes
    part = sizes.parts[pp_rank]
    local = part.trained
    shard = local / axes.dp
    stage = settings.zero
    on_host = settings.device != "cuda"
    stored_bytes = settings.storage_dtype.itemsize
    summed_bytes = settings.compute_dtype.itemsize
    master_bytes = F32_BYTES if settings.is_half else 0

    unit_bytes = zero.buffer_bytes(
        part.unit,
        stage,
        settings.compute_dtype,
        settings.storage_dtype,
        on_gpu=not on_host,
        overlaps=may_overlap_units(settings, nodes),
        compresses=settings.is_sync and settings.compress not in ("none", "auto", "reproducible"),
    )
    if on_host and stage < 3:
        unit_bytes += part.widened * master_bytes
    robust_arrays = 0
    if settings.robust:  # a center, and a running mean
        robust_arrays = settings.robust.startswith("centered") + bool(settings.robust_momentum)
    strategy_arrays = strategies.extra_arrays(
        settings.strategy, settings.strategy_values, settings.compress, settings.dtype
    )
    has_mirrors = settings.redundancy and stage and axes.dp > 1

    account = {
        "parameters": (shard if stage >= 3 else local) * stored_bytes,
        "gradients": shard * summed_bytes if stage >= 2 else local * stored_bytes,
        "optimizer": (shard if stage else local) * (sizes.states * summed_bytes + master_bytes),
        "buffers": unit_bytes + local * master_bytes * (stage < 2),
        "compression": local * _compression_bytes(settings),
        "strategy": local * summed_bytes * (strategy_arrays + robust_arrays),
        "copies of shards": shard * (sizes.states + 1) * summed_bytes if has_mirrors else 0,
        FROZEN: part.frozen * stored_bytes,
        "teacher": sizes.teacher * summed_bytes,
        # Muon's owners hold the momentum and the direction of their matrices.
        UPDATE: 2 * shard * summed_bytes if settings.optimizer == "muon" else 0,
    }
    return {use: int(nbytes) for use, nbytes in account.items()}


def _compression_bytes(settings: TrainingSettings) -> int:
    """Return the bytes for each parameter: a residual, or a fixed-point sum."""
    codec = settings.compress
    if codec == "reproducible":
        return INT64_BYTES
    has_residual = codec not in ("none", "auto") and codec not in reduce.WITHOUT_RESIDUAL
    return F32_BYTES if has_residual and not settings.no_error_feedback and settings.zero < 2 else 0


def counted(replica: Replica) -> Account:
    """Return the uses that this rank's arrays tell. They replace the predicted ones."""
    account = memory_bytes(replica.buffers) | {"compression": 0, "strategy": 0}
    account["copies of shards"] = 0
    for entry in replica.persistent():
        nbytes = 0 if entry.array is None else entry.array.nbytes
        if entry.name.startswith(COMPRESSION_STATE):
            account["compression"] += nbytes
        elif entry.name.startswith(STRATEGY_STATE):
            account["strategy"] += nbytes
        elif entry.placement == "mirror":
            account["copies of shards"] += nbytes
    layers = replica.base.params if replica.base else ()
    # By address, so that tied parameters count once.
    frozen = {device.address(x): x.nbytes for params in layers for x in params.values()}
    account[FROZEN] = sum(frozen.values())
    if frozen and _shares_frozen(replica.settings):
        account[FROZEN] //= len(own_node(replica.mesh.dp))
    return account


def own_node(comm: Communicator) -> Sequence[int]:
    """Return the ranks of this rank's node."""
    node, _ = comm.layout.locate(comm.rank)
    return comm.layout.nodes[node]


def checkpoint_bytes(settings: TrainingSettings, node: Sequence[Account], free: int) -> int:
    """Return a rank's share of its node's checkpoint image, or of a piece if that does not fit.

    node: the accounts of the node's ranks.
    free: the node's memory before anything of these is allocated.
    """
    dp = settings.axes.dp
    image = 0
    for account in node:
        image += account["optimizer"] // (1 if settings.zero else dp)
        if not settings.is_half:  # else the optimizer's master copy is saved
            image += account["parameters"] // (1 if settings.zero == 3 else dp)
        image += account["compression"] + account["strategy"]
    fits = pieces.image_fits(image, free - sum(map(total, node)))
    return (round_up(image, HUGE_PAGE_BYTES) if fits else pieces.PIECE_BYTES) // len(node)


def total(account: Account) -> int:
    """Return the bytes of all uses."""
    return sum(account.values())


def minimum(account: Account) -> int:
    """Return the bytes that a rank needs for certain."""
    return sum(nbytes for use, nbytes in account.items() if use not in ESTIMATED)


def larger(a: Account, b: Account) -> Account:
    """Return the account of the rank that needs more."""
    return max(a, b, key=lambda account: (total(account), *account.values()))


def describe(account: Account) -> str:
    """Return the total and its uses.

    >>> describe({"parameters": 3 << 20, "compression": 0, "optimizer": 6 << 20})
    '9.0 MiB: parameters 3.0, optimizer 6.0'
    """
    uses = ", ".join(f"{use} {nbytes / 2**20:,.1f}" for use, nbytes in account.items() if nbytes)
    return f"{total(account) / 2**20:,.1f} MiB: {uses}"
