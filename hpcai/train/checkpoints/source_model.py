"""Open the model that --weights names, and check it against the run's model and data."""

from __future__ import annotations

from typing import Any

from hpcai.checkpoint import adapters, finding, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.comm import Communicator
from hpcai.core import log
from hpcai.data.encoding.spec import DataSpec, require_match
from hpcai.errors import CheckpointError, DataError
from hpcai.nn.models import Model
from hpcai.train.builders.parts import full_shapes


def download(path: str, comm: Communicator) -> None:
    """Download the weights if a path names a model on the hub, however long that takes. Collective.

    Raises: CheckpointError.
    """
    if comm.on_root(lambda: hub.is_name(path)):
        comm.on_root(lambda: finding.newest(path).fetch(), slow=True)


def open_for(path: str, full_model: Model, fetch: bool = True) -> CheckpointReader:
    """Open a checkpoint for this model. With `fetch`, download the weights of a model on the hub.

    Raises: CheckpointError if it does not exist, or its parameters are not those of `full_model`.
    """
    checkpoint = finding.newest(path).fetch() if fetch else finding.newest(path)
    checkpoint.require_kind("training", "model")
    weights.require_unquantized(checkpoint.path, checkpoint.meta, "trained further")
    stored = adapters.merged_model(checkpoint).shapes
    expected = full_shapes(full_model)
    for name in expected | stored:
        if expected.get(name) != stored.get(name):
            raise CheckpointError(
                f"--weights {path} has {_describe(stored, name)}, but the model of this run has "
                f"{_describe(expected, name)}; give the options that made the checkpoint's model"
            )
    return checkpoint


def require_data(where: str, meta: dict[str, Any], data: DataSpec, transfer: bool = False) -> None:
    """Compare a checkpoint's model with the run's data by `require_match`, and print its warnings.

    Raises: CheckpointError.
    """
    try:
        warnings = require_match(DataSpec.of_checkpoint(meta), data, where, transfer)
    except DataError as error:
        raise CheckpointError(str(error)) from None
    for warning in warnings:
        log.warn(warning)


def _describe(shapes: dict[str, tuple[int, ...]], name: str) -> str:
    return f"{name} of shape {shapes[name]}" if name in shapes else f"no {name}"
