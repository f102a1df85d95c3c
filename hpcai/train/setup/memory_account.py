"""The one account of a rank's memory, for the check, --dry-run, the summary and the forecast.

A replica's state is predicted from the model's description, and counted once it exists.
tests/train/test_peak_memory.py holds the account against the measured peak.
"""

from __future__ import annotations

from math import prod
from typing import NamedTuple

import numpy as np

from hpcai import reduce
from hpcai.checkpoint import adapters, finding, pieces
from hpcai.core.log import advisory
from hpcai.data.dataset import Dataset
from hpcai.nn.external import is_external
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.ops.gpu import device
from hpcai.parallel import zero
from hpcai.parallel.mesh import Sizes
from hpcai.strategies import named as strategies
from hpcai.strategies.sharded import memory_bytes
from hpcai.train.builders import device as placement
from hpcai.train.builders import parts
from hpcai.train.replica import Replica, zero_units
from hpcai.train.settings import TrainingSettings
from hpcai.train.setup import activations
from hpcai.train.setup.activations import SampleActivations

Account = dict[str, int]
"""A rank's bytes by their use."""

ACTIVATIONS = "activations, about"
UPDATE = "update, about"
ESTIMATED = (ACTIVATIONS, UPDATE)
"""The uses that are not a part of the certain minimum."""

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


class ModelSizes(NamedTuple):
    """What a model's description says of its memory, in elements of the full model.

    trained, frozen, teacher: the parameters.
    unit: the longest slice that ZeRO or a CPU's 16 bits hold in a buffer.
    states: the number of arrays of optimizer state.
    """

    trained: int
    frozen: int
    teacher: int
    unit: int
    states: int
    sample: SampleActivations = SampleActivations()


def model_sizes(settings: TrainingSettings, dataset: Dataset) -> ModelSizes:
    """Return the sizes without activations. Allocates no parameters."""
    model = parts.build_model(settings, dataset)
    frozen = teacher = 0
    if settings.lora_rank:
        from hpcai.nn import lora

        frozen = model.layout.size
        model = lora.adapted(model, settings.adapters)
    if settings.teacher:
        shapes = adapters.merged_model(finding.newest(settings.teacher)).shapes
        teacher = sum(map(prod, shapes.values()))
    unit = zero.longest(zero_units(model, settings.storage_dtype, settings.bucket_bytes))
    xp = placement.library_of(settings.device)
    # The state of a single parameter shows how many arrays the optimizer keeps.
    state = parts.build_optimizer(settings, model, xp).init(xp.zeros(1, np.float32))
    return ModelSizes(model.layout.size, frozen, teacher, unit, len(state))


@advisory(SampleActivations)
def sample_activations(settings: TrainingSettings, dataset: Dataset) -> SampleActivations:
    """Return the activations of a sample. Except for a language model, that allocates a layer."""
    if settings.model in LANGUAGE:
        shape = ModelSpec.from_options(settings).transformer(dataset.classes)
        return activations.of_transformer(shape, settings.axes.tp)
    if settings.own_model and not settings.dry_run:  # a forward pass may change a user's layers
        return SampleActivations()
    model = parts.build_model(settings, dataset)
    with np.errstate(all="ignore"):
        return SampleActivations() if is_external(model) else activations.of_layers(model, dataset)


def predicted(settings: TrainingSettings, dataset: Dataset, sizes: ModelSizes) -> Account:
    """Return the bytes of an average rank during steps, on its GPU if it has one."""
    account = of_state(settings, settings.axes, sizes)
    account[SAMPLES] = 0 if settings.device == "cuda" else dataset.source().pending_bytes()
    account[ACTIVATIONS] = activations.rank_bytes(settings, dataset, sizes.sample)
    return account


def of_state(settings: TrainingSettings, axes: Sizes, sizes: ModelSizes) -> Account:
    """Return the part of `predicted` that does not depend on the data."""
    local = sizes.trained / (axes.tp * axes.pp)
    shard = local / axes.dp
    stage = settings.zero
    on_host = settings.device != "cuda"
    stored_bytes = settings.storage_dtype.itemsize
    summed_bytes = settings.compute_dtype.itemsize
    master_bytes = F32_BYTES if settings.is_half else 0

    # A unit of gradients, and one of parameters; with 16 bits also in f32.
    unit_bytes = (stored_bytes + master_bytes) * (stage >= 2) + stored_bytes * (stage == 3)
    unit_bytes += master_bytes * on_host
    # The data-parallel ranks of a node share the frozen parameters.
    frozen_sharers = axes.tp * axes.pp * (axes.dp if on_host and not settings.is_elastic else 1)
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
        "buffers": min(sizes.unit / axes.tp, local) * unit_bytes
        + local * master_bytes * (stage < 2),
        "compression": local * _compression_bytes(settings),
        "strategy": local * summed_bytes * (strategy_arrays + robust_arrays),
        "copies of shards": shard * (sizes.states + 1) * summed_bytes if has_mirrors else 0,
        "frozen parameters": sizes.frozen * stored_bytes / frozen_sharers,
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
    return account | {"frozen parameters": sum(frozen.values())}


def checkpoint_bytes(
    settings: TrainingSettings, sizes: ModelSizes, account: Account, node_ranks: int, free: int
) -> int:
    """Return a rank's share of its node's checkpoint image, or of a piece if that does not fit.

    free: the node's memory before anything of the account is allocated.
    """
    saved = sizes.trained * (1 + sizes.states) * settings.compute_dtype.itemsize // settings.ranks
    image = node_ranks * (saved + account["compression"] + account["strategy"])
    fits = pieces.image_fits(image, free - node_ranks * sum(account.values()))
    return (image if fits else pieces.PIECE_BYTES) // node_ranks


def minimum(account: Account) -> int:
    """Return the bytes that a rank needs for certain."""
    return sum(nbytes for use, nbytes in account.items() if use not in ESTIMATED)


def larger(a: Account, b: Account) -> Account:
    """Return the account of the rank that needs more."""
    return max(a, b, key=lambda account: (sum(account.values()), *account.values()))


def describe(account: Account) -> str:
    """Return the total and its uses.

    >>> describe({"parameters": 3 << 20, "compression": 0, "optimizer": 6 << 20})
    '9.0 MiB: parameters 3.0, optimizer 6.0'
    """
    uses = ", ".join(f"{use} {nbytes / 2**20:,.1f}" for use, nbytes in account.items() if nbytes)
    return f"{sum(account.values()) / 2**20:,.1f} MiB: {uses}"
