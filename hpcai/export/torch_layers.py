"""Parameters in the shapes of torch.nn's layers of the same names."""

from __future__ import annotations

import numpy as np

from hpcai.checkpoint.weights import Weights
from hpcai.core.xp import Array
from hpcai.export import gpt2

KERNEL = 3
"""The side of the cnn's kernels."""


def state_dict(weights: Weights) -> dict[str, Array]:
    """Return what `load_state_dict` of a torch module takes: of transformers' GPT2LMHeadModel for a gpt, otherwise of a module
    whose nn.Linear and nn.Conv2d have our layers' names. Images are (channels, height, width) there. Parameters of a model
    that is not hpcai's own stay as they are.
    """
    model, arrays = weights.identity["model"], weights.arrays
    if weights.inputs["own_model"] or model not in ("softmax", "mlp", "cnn", "gpt"):
        return arrays
    if model == "gpt":
        found = gpt2.tensors(weights)
        return found | {"lm_head.weight": found.get("lm_head.weight", found["transformer.wte.weight"])}
    made = {name: _of_layer(name, array) for name, array in arrays.items()}
    if model == "cnn":  # its first linear layer reads pixels of channels, where torch has channels of pixels
        channels = weights.identity["channels"][-1]
        rows = arrays["linear1.weight"].reshape(-1, channels, arrays["linear1.weight"].shape[1])
        made["linear1.weight"] = rows.transpose(2, 1, 0).reshape(rows.shape[2], -1)
    return {name: np.ascontiguousarray(array) for name, array in made.items()}


def _of_layer(name: str, array: Array) -> Array:
    if name.startswith("conv") and array.ndim == 2:
        return array.reshape(KERNEL, KERNEL, -1, array.shape[1]).transpose(3, 2, 0, 1)
    return array.T
