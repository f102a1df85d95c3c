"""Converts a checkpoint's model to the bytes of an ONNX file.

A sequence of layers becomes nodes by each layer's `kind`, so a new model needs no code here. hpcai
computes images as (batch, height, width, channels); in the graph they are (batch, channels, height,
width).
"""

from __future__ import annotations

from functools import partial
from typing import Any

from hpcai.checkpoint.weights import Weights
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import UsageError
from hpcai.nn import table
from hpcai.tools.export.onnx import gpt, parameters, parity, samples
from hpcai.tools.export.onnx.graph import Graph
from hpcai.tools.export.onnx.parameters import Parameters
from hpcai.tools.inference.model import restore
from hpcai.tools.inference.scores import class_names

ACTIVATIONS = {"relu": "Relu", "gelu": "Gelu"}
"""ONNX's operator for each kind of elementwise layer."""

POOLS = {"max_pool": "MaxPool", "avg_pool": "AveragePool"}


def content(weights: Weights, cached: bool = False) -> bytes:
    """Return the file.

    Its metadata hold the checkpoint's `digest`, and as JSON the class names (`labels`) and the
    names of the `columns` of `input`, if they have any.

    cached: for a gpt that takes and returns keys and values (see gpt.build).
    Raises: UsageError for a model that cannot be exported; CheckpointError if the file's outputs
        would differ from hpcai's.
    """
    _require_exportable(weights, cached)
    restored = restore(weights.path)
    encoding = restored.encoding
    # None marks a description that was too large to store. Token files have no label anyway.
    lacks_columns = encoding.get("columns", ()) is None
    lacks_label = encoding.get("label", ()) is None and not {"files", "sampled"} & {*encoding}
    if lacks_columns or lacks_label:
        raise UsageError(
            f"{weights.path} does not describe the columns of its data, which were too many; take "
            "--to safetensors"
        )

    graph = Graph([column["name"] for column in encoding.get("columns", ())])
    metadata: dict[str, Any] = {"digest": restored.digest}
    if weights.described.name == "gpt":
        gpt.build(graph, weights, cached)
    else:
        if restored.inputs.features:
            y = parameters.sparse_scores(graph, weights)
        else:
            y = layer_scores(graph, weights, samples.read(graph, encoding))
        samples.write(graph, encoding, y)
        metadata["labels"] = class_names(restored)
    if "columns" not in encoding:
        names = DataSpec.parse(encoding).inputs
        if names:
            metadata["columns"] = names

    serialized = graph.content(metadata)
    parity.require(serialized, restored, partial(gpt.empty_cache, weights) if cached else None)
    return serialized


def _require_exportable(weights: Weights, cached: bool) -> None:
    """Raise UsageError for a model that cannot be written as ONNX in this form."""
    model = weights.described.name
    if not weights.described.is_builtin:
        supported = ", ".join(name for name in table.MODELS if name != "llama")
        raise UsageError(f"{weights.path} has model {model}; --to onnx is for {supported}")
    if model == "llama":
        raise UsageError(
            f"{weights.path} has model llama, which --to onnx does not write; take --to hf"
        )
    if cached and model != "gpt":
        raise UsageError(
            f"{weights.path} has model {model}, which keeps no keys and values; take --to onnx"
        )


def layer_scores(graph: Graph, weights: Weights, x: str) -> str:
    """Add the model's layers, and return their outputs for samples x.

    Raises: UsageError for a layer of an unknown kind.
    """
    parameters = Parameters(graph, weights)
    is_image = False
    skipped = []  # the stack of skip connections
    for i, layer in enumerate(weights.described.build().layers):
        shape = layer.settings.get("shape", ())
        if layer.kind == "linear":
            x = parameters.linear(x, layer.name, layer.transposed)
        elif layer.kind == "conv2d":
            x = parameters.convolution(x, layer.name, **layer.settings)
        elif layer.kind == "group_norm":
            x = parameters.group_norm(x, layer.name, **layer.settings)
        elif layer.kind in POOLS:
            tile = [layer.settings["size"]] * 2
            x = graph.add(POOLS[layer.kind], x, kernel_shape=tile, strides=tile)
        elif layer.kind == "global_avg_pool":
            x = graph.add("Flatten", graph.add("GlobalAveragePool", x))
            is_image = False
        elif layer.kind == "fork":
            skipped.append(x)
        elif layer.kind == "switch":
            x, skipped[-1] = skipped[-1], x
        elif layer.kind == "join":
            x = graph.add("Add", x, skipped.pop())
        elif layer.kind == "sample_dropout":
            continue
        elif layer.kind in ACTIVATIONS:
            x = graph.add(ACTIVATIONS[layer.kind], x)
        elif layer.kind == "reshape" and len(shape) == 1:
            if is_image:
                x = graph.add("Transpose", x, perm=[0, 2, 3, 1])
            x = graph.add("Flatten", x)
            is_image = False
        elif layer.kind in ("reshape", "channels_last") and len(shape) == 3 and i == 0:
            channels_first = layer.kind == "channels_last"  # the layer that moves them last
            x = _images(graph, x, weights.described.inputs.shape, shape, channels_first)
            is_image = True
        else:
            raise UsageError(
                f"{weights.path} has the layer {layer.name}, which --to onnx does not know; take "
                "--to safetensors"
            )
    return x


def _images(
    graph: Graph,
    x: str,
    sample_shape: tuple[int, ...],
    shape: tuple[int, ...],
    channels_first: bool,
) -> str:
    """Return samples that are images of `shape` as (batch, channels, height, width)."""
    if shape == (*sample_shape, 1) and not channels_first:
        return graph.add("Unsqueeze", x, graph.constant([1]))
    if shape != sample_shape:
        x = graph.add("Reshape", x, graph.constant([-1, *shape]))
    return x if channels_first else graph.add("Transpose", x, perm=[0, 3, 1, 2])
