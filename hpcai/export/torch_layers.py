"""Converts parameters to the shapes of the matching torch.nn layers."""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.core.xp import Array
from hpcai.export import gpt2
from hpcai.nn import table


def state_dict(weights: Weights) -> dict[str, Array]:
    """Return the parameters as `load_state_dict` of a torch module takes them.

    For a gpt the module is transformers' GPT2LMHeadModel. Otherwise it has an nn.Linear or nn.Conv2d with the name of each such
    layer, and its images are (channels, height, width). Parameters of other layers, and of a user's own model, are unchanged.
    """
    if weights.inputs["own_model"] or weights.identity["model"] not in table.MODELS:
        return weights.arrays
    if weights.identity["model"] == "gpt":
        converted = gpt2.tensors(weights)
        return converted | {"lm_head.weight": converted.get("lm_head.weight", converted["transformer.wte.weight"])}
    converted, channels = dict(weights.arrays), 0  # channels: of the previous matrix, if it was a convolution
    for layer in table.rebuild(weights.identity, weights.inputs).layers:
        if not layer.matrix:
            continue
        name = f"{layer.name}.{layer.matrix}"
        matrix = converted[name].T if layer.transposed else converted[name]
        outputs = matrix.shape[1]
        if layer.kind == "conv2d":
            kernel = layer.settings["kernel"]
            matrix, channels = matrix.reshape(kernel, kernel, -1, outputs).transpose(3, 2, 0, 1), outputs
        elif channels:  # hpcai flattens images pixel by pixel, torch channel by channel
            matrix, channels = matrix.reshape(-1, channels, outputs).transpose(2, 1, 0).reshape(outputs, -1), 0
        else:
            matrix = matrix.T
        converted[name] = np.ascontiguousarray(matrix)
    return converted
