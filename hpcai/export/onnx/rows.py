"""A sequence of layers as an ONNX graph. Each layer becomes nodes by its `kind`, so a new model needs no code here.

hpcai computes images as (batch, height, width, channels); in the graph they are (batch, channels, height, width).
"""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.errors import UsageError
from hpcai.export.onnx.graph import Graph
from hpcai.export.onnx.parameters import Parameters
from hpcai.nn import table

ACTIVATIONS = {"relu": "Relu", "gelu": "Gelu"}
"""ONNX's operator for each kind of elementwise layer."""


def scores(graph: Graph, weights: Weights, x: str) -> str:
    """Add the model's layers, and return their outputs for samples x. Raises: UsageError for a layer of an unknown kind."""
    parameters, is_image = Parameters(graph, weights), False
    for i, layer in enumerate(table.rebuild(weights.identity, weights.inputs).layers):
        shape = layer.settings.get("shape", ())
        if layer.kind == "linear":
            x = parameters.product(x, layer.name, layer.transposed)
        elif layer.kind == "conv2d":
            x = parameters.convolution(x, layer.name, **layer.settings)
        elif layer.kind == "max_pool":
            tile = [layer.settings["size"]] * 2
            x = graph.add("MaxPool", x, kernel_shape=tile, strides=tile)
        elif layer.kind in ACTIVATIONS:
            x = graph.add(ACTIVATIONS[layer.kind], x)
        elif layer.kind == "reshape" and len(shape) == 1:
            x, is_image = graph.add("Flatten", graph.add("Transpose", x, perm=[0, 2, 3, 1]) if is_image else x), False
        elif layer.kind in ("reshape", "channels_last") and len(shape) == 3 and i == 0:
            x, is_image = _images(graph, x, tuple(weights.inputs["shape"]), shape, layer.kind == "channels_last"), True
        else:
            raise UsageError(f"{weights.path} has the layer {layer.name}, which --to onnx does not know; take --to safetensors")
    return x


def _images(graph: Graph, x: str, sample_shape: tuple[int, ...], shape: tuple[int, ...], channels_first: bool) -> str:
    """Return samples, which the model reads as images of `shape`, as (batch, channels, height, width)."""
    if shape == (*sample_shape, 1) and not channels_first:
        return graph.add("Unsqueeze", x, graph.constant(np.array([1])))
    if shape != sample_shape:
        x = graph.add("Reshape", x, graph.constant(np.array([-1, *shape])))
    return x if channels_first else graph.add("Transpose", x, perm=[0, 3, 1, 2])
