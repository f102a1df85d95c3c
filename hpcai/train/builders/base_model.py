"""The base model of a LoRA run: the frozen parameters of --weights, and the adapters on them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import broadcast_to_nodes, votes
from hpcai.comm.launch.launcher import launch
from hpcai.core import log
from hpcai.core.text import name_list
from hpcai.core.xp import Array, to_library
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
from hpcai.train.state import drawing


class BaseModel(NamedTuple):
    """The frozen model of a rank.

    params: the parameters of each of this rank's layers.
    identity: the entries for the run's identity.
    places: where the base model can be found (see checkpoint/adapters.py).
    elements: the number of parameters of the full model.
    """

    params: Sequence[Params]
    identity: dict[str, Any]
    places: list[str]
    elements: int


def require(settings: TrainingSettings, full_model: Model) -> None:
    """Raise UsageError or CheckpointError if the adapters or the base model do not fit.

    Reads no parameters.
    """
    assert settings.weights is not None
    lora.check(full_model, settings.adapters)
    path = source_model.open_for(settings.weights, full_model, fetch=False).path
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
    source = mesh.world.on_root(lambda: source_model.open_for(place, full_model))
    identity = mesh.world.on_root(lambda: _identity(settings, dataset, source, running_identity))
    layout = drawing.flat_layout(model, full_model)
    node = None  # the data-parallel ranks of this node, if they share one copy
    if not settings.is_elastic:
        node = mesh.dp if len(mesh.dp.layout.nodes) == 1 else mesh.dp.split_by_node()

    def read() -> Array | None:
        """Return the flat frozen parameters; None if this rank has them, or gets its node's."""
        if previous is not None or (node is not None and node.rank):
            return None
        flat = np.zeros(layout.size, dtype)
        adapters.fill_merged(flat, layout, [slice(0, layout.size)], source)
        return flat

    flat: Any = mesh.world.on_all(read)
    if node is not None and node.size > 1:
        flat = broadcast_to_nodes(node, flat, (layout.size,), dtype)
    # A rank that has its base model has come this far only for the collectives.
    if previous is not None:
        return previous
    flat = to_library(flat, xp)
    elements = count_parameters(full_model)
    return BaseModel(
        models.per_layer(model, flat), identity, adapters.source_paths(source, path), elements
    )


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
                "the rows of these tokens too"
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
