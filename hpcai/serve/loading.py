"""From a checkpoint to what the server needs of it: an engine, and the model as clients see it."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from hpcai.checkpoint import finding, naming
from hpcai.checkpoint.format import CheckpointReader
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.inference import columns, scores, sparse, tokens
from hpcai.inference.engine import Asked, Engine
from hpcai.inference.model import Restored, restore
from hpcai.inference.row_engine import RowEngine, Rows, tensor
from hpcai.parallel.mesh import Mesh
from hpcai.serve.completions import Body
from hpcai.serve.loop import Version
from hpcai.serve.texts import Language


def newest(path: str) -> str:
    """Return the checkpoint that a path means: of a run's folder the newest complete one. Raises: CheckpointError."""
    found = finding.newest(path)
    return found.place.path(found.name)


def load(path: str, mesh: Mesh, name: str = "", source: CheckpointReader | None = None, version: str = "") -> Version:
    """Return a checkpoint as it is served. Collective over the mesh, which has one replica.

    name: the model's for clients; default: that of the run's folder. source: the checkpoint, if it was opened already. version:
    for clients; default: its step. Raises: CheckpointError; UsageError for a model that cannot
    be served, or not on this mesh.
    """
    restored = sparse.quick(restore(source or path, mesh))
    name, version = name or _name_of(path), version or _version_of(path)
    if restored.encoding["features"]:
        raise UsageError(f"{path} has a model of sparse rows, which is not served; use python -m hpcai.predict")
    if restored.encoding["context"]:
        engine = Engine(restored)
        _warm(engine, Asked((0,), min(2, engine.context), temperature=1.0, top_p=0.5))
        read_as = tokens.within(source, engine.vocabulary) if source else tokens.tokens(path, engine.vocabulary)
        about = Language(name, version, read_as, engine.context, _asked)
        return Version(engine, about, (engine.context, engine.vocabulary))
    rows = RowEngine(partial(_outputs, restored))
    _warm(rows, np.zeros((1, *restored.encoding["shape"])))
    read, inputs = columns.reading(restored.encoding)
    classes, unseen = scores.labels(restored) or (), partial(columns.unseen, restored.encoding)
    return Version(rows, Rows(name, version, read, inputs, _described(restored), classes, unseen), inputs)


def _warm(engine: Any, asked: Any) -> None:
    """Answer a first request, for which kernels are compiled, so that no client waits for that."""
    engine.submit(0, asked)
    while engine.busy:
        engine.step()


def _version_of(path: str) -> str:
    name = naming.split(path)[1]
    return str(naming.step_of(name)) if naming.NAMED.fullmatch(name) else "1"


def _name_of(path: str) -> str:
    """Return the name of the run's folder in letters that addresses can have."""
    parts = [one for one in Path(path).absolute().parts if one != "checkpoints" and not naming.NAMED.fullmatch(one)]
    return re.sub(r"[^A-Za-z0-9._-]", "-", parts[-1]).strip("-.") or "model"


def _asked(prompt: Sequence[int], most: int, body: Body, seed: int) -> Asked:
    temperature, top_p = (1.0 if one is None else one for one in (body.temperature, body.top_p))
    stop = tuple((token,) for token in body.stop_token_ids or ())
    return Asked(tuple(prompt), most, temperature, max(body.top_k or 0, 0), top_p, seed, stop, bool(body.ignore_eos))


def _described(restored: Restored) -> list[dict[str, Any]]:
    classes = restored.encoding["classes"]
    if not classes:
        return [tensor("quantity", "FP64", -1)]
    return [tensor("label", "BYTES", -1), tensor("probabilities", "FP32", -1, classes)]


def _outputs(restored: Restored, x: Array) -> Mapping[str, Array]:
    """Return the label of each row and the probabilities of all labels, or the quantity in the data's unit."""
    y = scores.scores(restored, x)
    found = scores.predictions(restored, y)
    if not restored.encoding["classes"]:
        return {"quantity": found.astype(np.float64)}
    p = np.exp(y - y.max(1, keepdims=True))
    return {"label": found.astype(str).astype(object), "probabilities": (p / p.sum(1, keepdims=True)).astype(np.float32)}
