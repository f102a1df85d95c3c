"""The base model of a LoRA run: the frozen parameters of --weights, and the adapters on them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, finding
from hpcai.checkpoint.assembly import ALONE, Readers
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.streams import Destinations
from hpcai.comm import READING, NodeBuffer, WorkGroup, broadcast_to_nodes, votes
from hpcai.comm.launch.launcher import launch
from hpcai.common import log
from hpcai.common.text import name_list
from hpcai.common.xp import Array, to_library
from hpcai.data.dataset import Dataset
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import lora, models
from hpcai.nn.layers import Params
from hpcai.nn.lora import Adapters
from hpcai.nn.models import Model
from hpcai.nn.split import Split
from hpcai.parallel.mesh import Mesh
from hpcai.train.builders import new_tokens
from hpcai.train.builders.parts import count_parameters
from hpcai.train.checkpoints import source_model
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import random_init


class BaseModel(NamedTuple):
    """The frozen model of a rank.

    params: the parameters of each of this rank's layers.
    identity: the entries for the run's identity.
    places: where the base model can be found (see checkpoint/adapters.py).
    elements: the number of parameters of the full model.
    source: the checkpoint from which they were read.
    """

    params: Sequence[Params]
    identity: dict[str, Any]
    places: list[str]
    elements: int
    source: CheckpointReader


def require(settings: TrainingSettings, full_model: Model) -> None:
    """Raise UsageError or CheckpointError if the adapters or the base model do not fit.

    Reads no parameters.
    """
    assert settings.weights is not None
    lora.check(full_model, settings.adapters)
    source = finding.newest(settings.weights)
    source_model.require_fit(settings.weights, source, full_model)
    path = source.path
    if "://" in path:
        return
    for folder in filter(None, (settings.run_dir, settings.checkpoint_dir)):
        checkpoints = Path(folder).resolve() / "checkpoints"
        if Path(path).resolve().is_relative_to(checkpoints):
            raise UsageError(
                f"--weights {settings.weights} lies in the run's own folder, where a new run moves "
                "it aside, but the adapters will need it; give another --run-dir"
            )


def load(
    settings: TrainingSettings,
    dataset: Dataset,
    model: Model,
    full_model: Model,
    mesh: Mesh,
    previous: BaseModel | None,
    xp: Any = np,
) -> BaseModel:
    """Read the frozen parameters of `model`, this rank's part of `full_model`.

    No parameter crosses the network. Collective.

    Args:
        previous: this rank's base model before a failure; then only ranks that join read.
        xp: the library of the result. Each GPU gets a copy of its own, and the host's is freed.
    Raises: CheckpointError, on all ranks.
    """
    path = settings.weights
    dtype = settings.compute_dtype
    assert path is not None
    if votes.all_true(mesh.world, previous is not None):
        assert previous is not None
        return previous
    # Ranks that join a running run read the very model that rank 0 has.
    from_root = mesh.world.broadcast_object(previous and (previous.places[0], previous.identity))
    place, running_identity = from_root or (path, None)
    source = source_model.open_together(place, mesh.world, full_model)
    world = WorkGroup(mesh.world)
    identity = world.on_root(
        lambda: _identity(settings, dataset, source, running_identity), READING
    )
    layout = random_init.flat_layout(model, full_model)
    if settings.is_elastic:
        flat = np.zeros(0 if previous else layout.size, dtype)
        world.on_all(lambda: None if previous else _read(flat, source, layout, ALONE), READING)
    else:
        flat = _read_on_nodes(source, layout, dtype, mesh)
    # A rank that has its base model has come this far only for the collectives.
    if previous is not None:
        return previous
    flat = to_library(flat, xp)
    elements = count_parameters(full_model)
    places = adapters.source_paths(source, path)
    return BaseModel(models.per_layer(model, flat), identity, places, elements, source)


def _read_on_nodes(
    source: CheckpointReader, layout: FlatLayout, dtype: np.dtype, mesh: Mesh
) -> Array:
    """Return the flat parameters, which a node's data-parallel ranks read into one copy.

    Collective.
    """
    world = WorkGroup(mesh.world)
    node = mesh.dp if len(mesh.dp.layout.nodes) == 1 else mesh.dp.split_by_node()
    nbytes = layout.size * dtype.itemsize
    shared = NodeBuffer(WorkGroup(node), nbytes // node.size)
    is_shared = node.size > 1 and shared.spans_all_ranks

    def allocate() -> Array:
        if not is_shared:
            return np.zeros(0 if node.rank else layout.size, dtype)
        content = shared.array(nbytes)
        shared.reserve(content[node.chunk(nbytes)])
        return content.view(dtype)

    def read() -> None:
        if is_shared or node.rank == 0:
            _read(flat, source, layout, Readers.of(node) if is_shared else ALONE)

    def copy_unless_shared() -> Array:
        if shared.spans_all_ranks:
            return flat
        return broadcast_to_nodes(node, flat, (layout.size,), dtype)

    flat = world.on_all(allocate, READING)
    world.on_all(read, READING)
    return mesh.world.on_all(copy_unless_shared)


def _read(flat: Array, source: CheckpointReader, layout: FlatLayout, readers: Readers) -> None:
    """Fill this rank's portion of the flat parameters."""
    destinations = Destinations(layout, [(0, flat)])
    for block in adapters.merged_blocks(source, layout, readers, flat.dtype):
        destinations.put(block)


def _identity(
    settings: TrainingSettings,
    dataset: Dataset,
    source: CheckpointReader,
    running: dict[str, Any] | None,
) -> dict[str, Any]:
    """Return the entries for the run's identity.

    A run keeps the digest and the trained tokens with which it began.

    Args:
        running: for ranks that join a run, that run's entries.
    Raises: CheckpointError.
    """
    if running is not None:
        if not source.has_digest(running["base"]):
            raise CheckpointError(
                f"--weights {source.path} has changed during the run; put that model back, and "
                "resume"
            )
        return running
    config = settings.adapters
    identity = {
        "lora_rank": config.rank,
        "lora_alpha": config.alpha,
        "lora_targets": list(config.targets),
    }
    resumed = settings.origins.resumed.described.adapters if settings.origins.resumed else None
    if resumed is not None and source.has_digest(resumed.base_digest):
        identity["base"] = resumed.base_digest
        if resumed.tokens:
            identity["lora_tokens"] = list(resumed.tokens)
        return identity
    identity["base"] = source.digest
    tokens = new_tokens.find(source, settings.tokenizer, dataset)
    if tokens:
        identity["lora_tokens"] = list(tokens)
        if launch().rank == 0:  # a spare rank builds a replica of its own
            log.notice(
                f"{source.path} has not learned {name_list(list(tokens.values()))}, so LoRA trains "
                "the embeddings of these tokens too. The adapters grow slightly; no action is "
                "needed."
            )
    return identity


def adapted(
    settings: Adapters, model: Model, full_model: Model, base: BaseModel, split: Split, mesh: Mesh
) -> tuple[Model, Model]:
    """Return `model` and `full_model` with adapters as their only parameters. Collective.

    Raises: UsageError, on all ranks, if a pipeline leaves a rank without any adapter.
    """
    settings = settings._replace(tokens=tuple(base.identity.get("lora_tokens", ())))
    full_model = lora.adapted(full_model, settings)
    model = lora.numbered_like(lora.adapted(model, settings, base.params, split), full_model)
    if not votes.all_true(mesh.world, model.layout.size):
        raise UsageError(
            f"--mesh pp={mesh.pp.size} leaves a rank without any layer of --lora-targets; take "
            "fewer stages or more targets"
        )
    return model, full_model
