"""What manifests of earlier versions do not say, taken from the options and the data that they name."""

from __future__ import annotations

import functools
import json
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.data import idx, sources
from hpcai.data.dataset import Dataset
from hpcai.data.text import BYTES
from hpcai.errors import CheckpointError, DataError, UsageError

ADDED = {
    "image_channels": None,
    "hidden_width": None,
    "head_width": None,
    "gelu": "exact",
    "validation": None,
    "quantize": None,
}
"""Options of models that the first version with this format did not have, each with what that version did."""


def completed(meta: Mapping[str, Any], path: str) -> dict[str, Any]:
    """Return the `meta` of a manifest with all that a model needs to compute. path: of the checkpoint, for messages.

    Until 2026-12-21 a manifest did not say how its model takes samples (`inputs`, `encoding`), but named its data, from which
    that follows. Tables and arrays are read again for it, with a warning, since they may have changed.
    Raises: CheckpointError if they cannot be read.
    """
    if "inputs" in meta:
        return dict(meta)
    identity = ADDED | meta["identity"]
    if (known := _known(identity)) is not None:
        return {**meta, "identity": identity, "inputs": known.inputs | {"own_model": False}}
    inputs, encoding = _read(path, identity.get("data"), identity.get("label"), tuple(identity.get("ignore", ())))
    return {**meta, "identity": identity, "inputs": inputs | {"own_model": False}, "encoding": encoding}


def _known(identity: Mapping[str, Any]) -> Dataset | None:
    """Return a data set without rows in the form of those that the model takes; None if only the data tell it."""
    none, spec = np.empty((0, 1), np.uint8), identity.get("data", "")
    if identity["model"] == "gpt":
        context = identity["context"]
        return Dataset("", none, none, none, none, (context,), BYTES.size, context=context)
    if spec == "digits":
        return sources.digits()
    return Dataset(spec, none, none, none, none, **idx.FORM) if spec in idx.SHA256 else None


@functools.cache
def _read(path: str, spec: str | None, label: str | None, ignore: tuple[str, ...]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return `inputs` and `encoding` of the training data of a checkpoint. The warning comes once, however often it is opened."""
    try:
        if spec is None:
            raise DataError("their name was not stored either")
        found = sources.load(spec, None, label, ignore)
    except (DataError, UsageError) as error:
        raise CheckpointError(
            f"{path} is of an earlier version, which did not store the form and scale of samples, and they cannot be taken from "
            f"the training data: {error}; start this in the folder where training was started, or resume the run with --data "
            "where they are now, which writes a newer checkpoint"
        ) from None
    said = f"{path} is of an earlier version, which did not store the form and scale of samples; they are taken from {spec}"
    print(f"hpcai: warning: {said}, which must be as it was in training", file=sys.stderr, flush=True)
    return found.inputs, json.loads(json.dumps(found.encoding))
