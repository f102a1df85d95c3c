"""A checkpoint's model as the content of an ONNX file."""

from __future__ import annotations

from functools import partial

from hpcai.checkpoint.weights import Weights
from hpcai.errors import UsageError
from hpcai.export.onnx import gpt, parameters, parity, rows, samples
from hpcai.export.onnx.graph import Graph
from hpcai.inference.model import restore
from hpcai.inference.scores import class_names

MODELS = ("softmax", "mlp", "cnn", "gpt", "logistic", "fm")


def content(weights: Weights, cached: bool = False) -> bytes:
    """Return the file. Its metadata have the names of the classes (`labels`, in JSON) and the checkpoint's `digest`.

    cached: for a gpt that takes and returns keys and values (see gpt.build).
    Raises: UsageError for a model that has no such form; CheckpointError if its answers there would be others.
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
        sparsely = bool(encoding["features"])
        y = parameters.scores(graph, weights) if sparsely else rows.scores(graph, weights, samples.read(graph, encoding))
        samples.write(graph, encoding, y)
    about = {"digest": restored.digest} | ({} if model == "gpt" else {"labels": class_names(restored)})
    made = graph.content(about)
    parity.require(made, restored, partial(gpt.nothing, weights) if cached else None)
    return made
