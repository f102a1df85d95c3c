"""The tensors of a PyTorch module that training does not change: its buffers and frozen parameters, as arrays of f32."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.core.xp import Array


def _tensors(module: Any) -> dict[str, Any]:
    frozen = {name: parameter for name, parameter in module.named_parameters() if not parameter.requires_grad}
    return frozen | dict(module.named_buffers())


def _as_floats(tensor: Any) -> Array:
    """Return floats in the precision in which an agent computes, and other types byte by byte, which is exact."""
    tensor = tensor.detach().cpu()
    if tensor.is_floating_point():
        return tensor.float().numpy().flatten()
    return tensor.numpy().flatten().view(np.uint8).astype(np.float32)


def read(module: Any) -> dict[str, Array]:
    """Return flat copies of the tensors, by name."""
    return {name: _as_floats(tensor) for name, tensor in _tensors(module).items() if tensor.numel()}


def write(module: Any, arrays: dict[str, Array]) -> None:
    """Copy into the module what `read` has returned for a module of the same shapes."""
    tensors = _tensors(module)
    for name, values in arrays.items():
        tensor = tensors[name].detach()
        if np.array_equal(_as_floats(tensor), values):  # a tensor of f64 keeps its precision
            continue
        if not tensor.is_floating_point():
            values = values.astype(np.uint8).view(tensor.cpu().numpy().dtype)
        tensor.copy_(tensor.new_tensor(values).reshape(tensor.shape))
