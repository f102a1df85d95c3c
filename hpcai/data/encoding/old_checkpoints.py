"""Reads old checkpoints: fills in what their manifests lack, from the data that they name."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from typing import Any

from hpcai.common import log
from hpcai.data import sources
from hpcai.data.dataset import Dataset, empty_dataset
from hpcai.data.in_memory import idx
from hpcai.data.language.text import BYTES
from hpcai.errors import CheckpointError, DataError, UsageError

ADDED = {
    "image_channels": None,
    "hidden_width": None,
    "head_width": None,
    "gelu": "exact",
    "validation": None,
    "quantize": None,
}
"""Model options that old manifests lack, each with the value that applies to those."""


def complete_manifest(meta: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Return a manifest's `meta` with everything that a model needs to compute.

    An old manifest has only the name of its data, and not the form of its samples (`inputs`,
    `encoding`). Tables and arrays are then read again, with a warning, since they may have changed.

    Args:
        path: the checkpoint's, for messages.

    Raises: CheckpointError if they cannot be read, or for a checkpoint of hpcai.rl or
        hpcai.Embeddings.
    """
    if "reinforcement" in meta:
        raise CheckpointError(
            f"expected a model of hpcai.train or hpcai.fit, got an agent in {path}; use "
            "hpcai.rl.load"
        )
    if "embeddings" in meta:
        raise CheckpointError(
            f"expected a model of hpcai.train or hpcai.fit, got embedding tables in {path}; use "
            "hpcai.Embeddings"
        )
    if "inputs" in meta:
        return dict(meta)
    identity = ADDED | meta["identity"]
    known = _known_form(identity)
    if known is not None:
        return {**meta, "identity": identity, "inputs": known.inputs | {"own_model": False}}
    inputs, encoding = _read_form(
        path, identity.get("data"), identity.get("label"), tuple(identity.get("ignore", ()))
    )
    return {
        **meta,
        "identity": identity,
        "inputs": inputs | {"own_model": False},
        "encoding": encoding,
    }


FIRST_READING: dict[str, Any] = {"label": None}
"""Stands for the encoding of a checkpoint that has none.

Such a run took every column of a table as it was.
"""


def encoding_of(meta: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return how the run of a checkpoint read its data, for DataOptions.like.

    meta: the checkpoint's; empty for no checkpoint.
    """
    if not meta:
        return None
    return dict(meta.get("inputs", {}) | (meta.get("encoding") or FIRST_READING))


def _known_form(identity: Mapping[str, Any]) -> Dataset | None:
    """Return a data set in the form that the model takes; None if its data must be read."""
    spec = identity.get("data", "")
    if identity["model"] == "gpt":
        context = identity["context"]
        return empty_dataset("", (context,), BYTES.size)._replace(context=context)
    if spec == "digits":
        return sources.digits()
    return empty_dataset(spec, (), 0)._replace(**idx.FORM) if spec in idx.SHA256 else None


@functools.cache
def _read_form(
    path: str, spec: str | None, label: str | None, ignore: tuple[str, ...]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return `inputs` and `encoding` of a checkpoint's training data.

    Warn once, however often the checkpoint is opened.
    """
    try:
        if spec is None:
            raise DataError("their name was not stored either")
        dataset = sources.load(spec, None, label, ignore, like=FIRST_READING)
    except (DataError, UsageError) as error:
        raise CheckpointError(
            f"{path} is of an earlier version, which did not store the form and scale of samples, "
            f"and they cannot be taken from the training data: {error}; start this in the folder "
            "where training was started, or resume the run with --data where they are now, which "
            "writes a newer checkpoint"
        ) from None
    warning = (
        f"{path} is of an earlier version, which did not store the form and scale of samples; they "
        f"are taken from {spec}"
    )
    log.warn(f"{warning}, which must be as it was in training")
    # The round trip gives the encoding the types that a manifest's has.
    return dataset.inputs, json.loads(json.dumps(dataset.encoding))
