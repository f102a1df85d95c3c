"""A PyTorch module's buffers and frozen parameters, flat and in f32 for an agent's checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.common.xp import Array
from hpcai.nn.untrained import SERIALIZED


class FixedArrays:
    """The untrained state of a module. Its names begin with its role, such as "policy"."""

    def __init__(self, role: str, module: Any):
        from hpcai.torch.fit import module_state

        self._access = module_state.access({role: module})
        # a shared tensor has one name here
        tensors = [*module.named_parameters(role), *module.named_buffers(role)]
        self._names = {name for name, _ in tensors}
        self._names |= {name for name in self._access.names() if name.endswith(SERIALIZED)}

    def read(self) -> dict[str, Array]:
        """Return copies of the tensors, by name."""
        return {
            name: _as_floats(array)
            for name, array in self._access.read(self._names).items()
            if array.size
        }

    def write(self, arrays: Mapping[str, Array]) -> None:
        """Copy into the module what `read` has returned for a module of the same shapes.

        Other modules' arrays are ignored.
        """
        changed = {}
        for name, current in self._access.read(arrays).items():
            if name.endswith(SERIALIZED):  # its length depends on its value
                changed[name] = arrays[name].astype(np.uint8)
            # Writing an equal tensor of f64 would round it to f32.
            elif not np.array_equal(_as_floats(current), arrays[name]):
                changed[name] = _from_floats(arrays[name], current)
        self._access.write(changed)


def sizes(arrays: Mapping[str, Array]) -> dict[str, int]:
    """Return the sizes of the dense tensors, which two modules must share to exchange arrays."""
    return {name: array.size for name, array in arrays.items() if not name.endswith(SERIALIZED)}


def _is_stored_as_bytes(array: Array) -> bool:
    return array.dtype.kind in "biuc"


def _as_floats(array: Array) -> Array:
    """Return an array as flat f32: floats by value, other types byte by byte, which is exact."""
    flat = array.reshape(-1)
    if _is_stored_as_bytes(array):
        flat = flat.view(np.uint8)
    return flat.astype(np.float32)


def _from_floats(values: Array, like: Array) -> Array:
    if _is_stored_as_bytes(like):
        return values.astype(np.uint8).view(like.dtype).reshape(like.shape)
    return values.astype(like.dtype).reshape(like.shape)
