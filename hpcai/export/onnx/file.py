"""Converts a checkpoint's model to the bytes of an ONNX file."""

from __future__ import annotations

from functools import partial

from hpcai.checkpoint.weights import Weights
from hpcai.errors import UsageError
from hpcai.export.onnx import gpt, parameters, parity, rows, samples
from hpcai.export.onnx.graph import Graph
from hpcai.inference.model import restore
from hpcai.inference.scores import class_names
from hpcai.nn.table import MODELS


def content(weights: Weights, cached: bool = False) -> bytes:
    """Return the file. Its metadata hold the class names (`labels`, as JSON) and the checkpoint's `digest`.

    cached: for a gpt that takes and returns keys and values (see gpt.build).
    Raises: UsageError for a model that cannot be exported; CheckpointError if the file's outputs would differ from hpcai's.
    """
    model = weights.identity["model"]
    if weights.inputs["own_model"] or model not in MODELS:
        raise UsageError(f"{weights.path} has model {model}; --to onnx is for {', '.join(MODELS)}")
    if cached and model != "gpt":
        raise UsageError(f"{weights.path} has model {model}, which keeps no keys and values; take --to onnx")
    restored = restore(weights.path)
    if restored.encoding.get("columns", ()) is None or restored.encoding.get("label", ()) is None:
        raise UsageError(f"{weights.path} does not describe the columns of its data, which were too many; take --to safetensors")
    graph = Graph([column["name"] for column in restored.encoding.get("columns", ())])
    if model == "gpt":
        gpt.build(graph, weights, cached)
    else:
        encoding = restored.encoding
        sparse = bool(encoding["features"])
        y = parameters.scores(graph, weights) if sparse else rows.scores(graph, weights, samples.read(graph, encoding))
        samples.write(graph, encoding, y)
    metadata = {"digest": restored.digest} | ({} if model == "gpt" else {"labels": class_names(restored)})
    serialized = graph.content(metadata)
    parity.require(serialized, restored, partial(gpt.nothing, weights) if cached else None)
    return serialized
