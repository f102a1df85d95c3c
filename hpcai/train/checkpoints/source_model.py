"""Open the model that --weights names, and check it against the run's model and data."""

from __future__ import annotations

import contextlib
from typing import Any

from hpcai.checkpoint import adapters, finding, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.pretrained.reader import PretrainedReader
from hpcai.comm import READING, Communicator, WorkGroup
from hpcai.data.encoding.spec import DataSpec, require_match
from hpcai.errors import CheckpointError, DataError
from hpcai.nn.models import Model
from hpcai.train.builders.parts import full_shapes


def download(path: str, comm: Communicator) -> None:
    """Download the weights if a path names a model on the hub, however long that takes. Collective.

    Raises: CheckpointError.
    """
    if comm.on_root(lambda: hub.is_name(path)):
        _open(path, WorkGroup(comm))


def open_together(
    path: str, comm: Communicator, full_model: Model | None = None
) -> CheckpointReader:
    """Open a model on all ranks, which divide the work for its digest. Collective.

    Raises: CheckpointError if it does not exist, or its parameters are not those of `full_model`.
    """
    ranks = WorkGroup(comm)
    opened = _open(path, ranks)
    _attach_base(opened, ranks)

    def checked() -> CheckpointReader:
        if full_model is not None:
            require_fit(path, opened, full_model)
        adapters.merged_identity(opened)  # finds base models that have moved, or raises
        return opened

    return _hashed(ranks.on_root(checked, READING), ranks)


def _open(path: str, ranks: WorkGroup) -> CheckpointReader:
    return ranks.on_root(lambda: finding.newest(path).fetch(), READING)


def _hashed(source: CheckpointReader, ranks: WorkGroup) -> CheckpointReader:
    if isinstance(source, PretrainedReader):  # a checkpoint's digest is that of its manifest
        source.hash_together(ranks)
    return source


def _attach_base(source: CheckpointReader, ranks: WorkGroup) -> None:
    """Give a LoRA run's checkpoint its base model, if that is unchanged and in its place.

    `adapters.base_of` would check it on one rank. Collective.
    """
    stored = source.described.adapters if source.kind in ("training", "model") else None
    if stored is None or not source.record.base_places:
        return
    with contextlib.suppress(CheckpointError):
        base = _hashed(_open(source.record.base_places[0], ranks), ranks)
        if ranks.on_root(lambda: base.has_digest(stored.base_digest), READING):
            _attach_base(base, ranks)
            source.base = base


def require_fit(path: str, checkpoint: CheckpointReader, full_model: Model) -> None:
    """Raise CheckpointError unless the model of --weights has the parameters of `full_model`."""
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


def require_data(
    where: str, meta: dict[str, Any], data: DataSpec, transfer: bool = False
) -> list[str]:
    """Compare a checkpoint's model with the run's data by `require_match`; return its warnings.

    Raises: CheckpointError.
    """
    try:
        return require_match(DataSpec.of_checkpoint(meta), data, where, transfer)
    except DataError as error:
        raise CheckpointError(str(error)) from None


def _describe(shapes: dict[str, tuple[int, ...]], name: str) -> str:
    return f"{name} of shape {shapes[name]}" if name in shapes else f"no {name}"
