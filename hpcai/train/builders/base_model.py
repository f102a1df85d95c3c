"""The base model of a LoRA run (--lora-rank): the frozen parameters of --weights, and the adapters
around them.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint import adapters, boxes
from hpcai.checkpoint.contents import FlatLayout
from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.core import log
from hpcai.core.text import name_list
from hpcai.core.xp import Array, to_library
from hpcai.data.dataset import Dataset
from hpcai.data.loading.ranks import broadcast_to_nodes
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import lora, models
from hpcai.nn.layers import Params
from hpcai.nn.lora import Adapters
from hpcai.nn.models import Model
from hpcai.nn.split import Split
from hpcai.parallel.mesh import Mesh
from hpcai.train.builders import new_tokens
from hpcai.train.checkpoints import source_model
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.groups import LoraSettings


class BaseModel(NamedTuple):
    """The frozen model of a rank.

    params: of each of this rank's layers. identity: the entries for the run's identity. places: see
    checkpoint/adapters.py.
    elements: the number of parameters of the whole model.
    """

    params: Sequence[Params]
    identity: dict[str, Any]
    places: list[str]
    elements: int


def require(settings: LoraSettings, origins: Origins, whole: Model) -> None:
    """Raise UsageError or CheckpointError if the adapters or the base model do not fit.

    Reads no parameters.
    """
    assert origins.weights is not None
    lora.check(whole, settings.adapters)
    path = source_model.open_for(origins.weights, whole, fetch=False).path
    for folder in filter(None, (origins.folder.run_dir, origins.folder.checkpoint_dir)):
        if "://" not in path and Path(path).resolve().is_relative_to(
            Path(folder).resolve() / "checkpoints"
        ):
            raise UsageError(
                f"--weights {origins.weights} lies in the run's own folder, where a new run moves "
                "it aside, but the adapters will need it; give another --run-dir"
            )


def load(
    settings: LoraSettings,
    origins: Origins,
    dataset: Dataset,
    model: Model,
    whole: Model,
    mesh: Mesh,
    dtype: np.dtype,
    earlier: BaseModel | None,
    xp: Any = np,
) -> BaseModel:
    """Read the frozen parameters of `model`, this rank's part of `whole`.

    No parameter crosses the network. Collective.

    earlier: this rank's base model before a failure; then only ranks that join read.
    xp: the library of the result. Each GPU gets a copy of its own, and the host's is freed.
    Raises: CheckpointError, on all ranks.
    """
    path = origins.weights
    assert path is not None
    if votes.all_true(mesh.world, earlier is not None):
        assert earlier is not None
        return earlier
    place, running = mesh.world.broadcast_object(
        earlier and (earlier.places[0], earlier.identity)
    ) or (path, None)
    source = mesh.world.on_root(lambda: source_model.open_for(place, whole))
    identity = mesh.world.on_root(lambda: _identity(settings, origins, dataset, source, running))
    layout = FlatLayout(
        model.layout.size, tuple(boxes.part(*piece) for piece in models.pieces(model, whole))
    )
    node = _node(mesh.dp) if settings.shares_base else None

    def read() -> Array | None:
        if earlier is not None or (node is not None and node.rank):
            return None
        flat = np.zeros(layout.size, dtype)
        adapters.fill_merged(flat, layout, [slice(0, layout.size)], source)
        return flat

    flat: Any = mesh.world.on_all(read)
    if node is not None and node.size > 1:
        flat = broadcast_to_nodes(node, flat, (layout.size,), dtype)
    elements = sum(
        prod(parameter.whole or parameter.shape) for parameter in models.parameters(whole).values()
    )
    if earlier is not None:
        return earlier
    flat = to_library(flat, xp)
    return BaseModel(
        models.per_layer(model, flat), identity, adapters.places_of(source, path), elements
    )


def _identity(
    settings: LoraSettings,
    origins: Origins,
    dataset: Dataset,
    source: CheckpointReader,
    running: dict[str, Any] | None,
) -> dict[str, Any]:
    """Return the entries for the run's identity.

    A run keeps the digest and the trained tokens with which it began.

    running: the entries of the run that ranks join.
    Raises: CheckpointError.
    """
    if running is not None:
        if not source.has_digest(running["base"]):
            raise CheckpointError(
                f"--weights {source.path} has changed during the run; put that model back, and "
                "resume"
            )
        return running
    chosen = settings.adapters
    identity = {
        "lora_rank": chosen.rank,
        "lora_alpha": chosen.alpha,
        "lora_targets": list(chosen.targets),
    }
    resumed = origins.resumed.described.adapters if origins.resumed else None
    if resumed is not None and source.has_digest(resumed.base_digest):
        identity["base"] = resumed.base_digest
        if resumed.tokens:
            identity["lora_tokens"] = list(resumed.tokens)
        return identity
    identity["base"] = source.digest
    if tokens := new_tokens.find(source, settings.tokenizer, dataset):
        identity["lora_tokens"] = list(tokens)
    if tokens and launch().rank == 0:  # a spare rank builds a replica of its own
        note = (
            f"{source.path} has not learned {name_list(list(tokens.values()))}, so LoRA trains the "
            "rows of these tokens too"
        )
        log.notice(note)
    return identity


def _node(dp: Communicator) -> Communicator | None:
    """Return the data-parallel ranks of this node. Collective."""
    return dp if len(dp.layout.nodes) == 1 else dp.split_by_node()


def adapted(
    settings: Adapters, model: Model, whole: Model, base: BaseModel, split: Split, mesh: Mesh
) -> tuple[Model, Model]:
    """Return this rank's part of the model and the whole model, both with adapters as their only
    parameters.

    Collective.

    Raises: UsageError, on all ranks, if a pipeline leaves a rank without any adapter.
    """
    settings = settings._replace(tokens=tuple(base.identity.get("lora_tokens", ())))
    whole = lora.adapted(whole, settings)
    model = lora.numbered_like(lora.adapted(model, settings, base.params, split), whole)
    if not votes.all_true(mesh.world, model.layout.size):
        raise UsageError(
            f"--mesh pp={mesh.pp.size} leaves a rank without any layer of --lora-targets; take "
            "fewer stages or more targets"
        )
    return model, whole
