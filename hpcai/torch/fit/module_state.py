"""The untrained state of PyTorch modules: frozen parameters, all buffers, and extra state."""

from __future__ import annotations

import io
import pickle
import warnings
from collections.abc import Collection, Hashable, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcai.common.xp import Array
from hpcai.nn.untrained import SERIALIZED, StateAccess

EXTRA_STATE = "_extra_state"
"""PyTorch's name for the result of a module's `get_extra_state`."""


class _StateSlot(NamedTuple):
    """The place of a value: a module, and the name of its attribute or EXTRA_STATE."""

    owner: torch.nn.Module
    key: str

    def get(self) -> Any:
        if self.key == EXTRA_STATE:
            return self.owner.get_extra_state()
        return getattr(self.owner, self.key)

    def put(self, value: Any) -> None:
        """Store a value in new memory: the old may be a view of a batch or of a parameter."""
        if self.key == EXTRA_STATE:
            self.owner.set_extra_state(value)
            return
        tensor = self.get()
        if tensor is None or (not _is_dense(tensor) and not isinstance(tensor, torch.nn.Parameter)):
            setattr(self.owner, self.key, value)
        elif _is_dense(tensor) and tensor.shape == value.shape:
            tensor.data = torch.empty_like(tensor).copy_(value)  # strides decide the order of sums
        else:
            tensor.data = value.to(tensor.device, tensor.dtype)


def access(roots: Mapping[str, torch.nn.Module]) -> StateAccess:
    """Return the access to the state of these modules, by the prefix of their names.

    The first one is trained.
    """
    trained = {id(p) for p in next(iter(roots.values())).parameters() if p.requires_grad}
    owners = [pair for prefix, root in roots.items() for pair in root.named_modules(prefix=prefix)]
    extras = {path for path, owner in owners if _has_storable_extra_state(path, owner)}

    def slots() -> dict[str, _StateSlot]:
        """Return the slots that exist now; a forward pass may register buffers."""
        found = {}
        for path, owner in owners:
            frozen = [
                key for key, p in owner.named_parameters(recurse=False) if id(p) not in trained
            ]
            for key in (*frozen, *owner._buffers):
                slot = _StateSlot(owner, key)
                suffix = "" if slot.get() is None or _is_dense(slot.get()) else SERIALIZED
                found[f"{path}.{key}{suffix}"] = slot
            if path in extras:
                found[f"{path}.{EXTRA_STATE}{SERIALIZED}"] = _StateSlot(owner, EXTRA_STATE)
        return found

    def read(names: Collection[str]) -> dict[str, Array]:
        values = {name: slot.get() for name, slot in slots().items() if name in names}
        return {name: _to_array(name, value) for name, value in values.items() if value is not None}

    def write(arrays: Mapping[str, Array]) -> None:
        present = read(arrays)
        for name, slot in slots().items():
            if name not in arrays:
                continue
            is_unchanged = name in present and _same_bits(present[name], arrays[name])
            if not is_unchanged:
                slot.put(_from_array(name, arrays[name]))

    def versions() -> dict[str, Hashable]:
        return {
            name: _version(slot.get())
            for name, slot in slots().items()
            if not name.endswith(SERIALIZED)
        }

    def transient() -> list[str]:
        return [
            name
            for name, slot in slots().items()
            if slot.key in slot.owner._non_persistent_buffers_set
        ]

    return StateAccess(lambda: list(slots()), read, write, versions, transient)


def _has_storable_extra_state(path: str, owner: torch.nn.Module) -> bool:
    """Return whether a module has extra state that can be read back without running code.

    Warn of any other.
    """
    if type(owner).get_extra_state is torch.nn.Module.get_extra_state:
        return False
    try:
        # a trial round trip, made only to see whether it raises
        _from_array(SERIALIZED, _to_array(SERIALIZED, owner.get_extra_state()))
    except (pickle.PickleError, AttributeError, TypeError):
        problem = "has objects that torch.load(weights_only=True) does not read"
        advice = "Return only tensors, numbers, strings, lists and dicts from get_extra_state()"
    else:
        if type(owner).set_extra_state is not torch.nn.Module.set_extra_state:
            return True
        problem = "has no set_extra_state"
        advice = "Define set_extra_state() on that module"
    warnings.warn(
        f"the extra state of {path} {problem}, so ranks do not share it and checkpoints lack it. "
        f"A resume will not restore it. {advice}",
        stacklevel=2,
    )
    return False


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.layout == torch.strided and not tensor.is_quantized


def _version(tensor: torch.Tensor | None) -> Hashable:
    """Return a value that changes when the tensor is replaced, moved, or written in place."""
    if tensor is None:
        return None
    writes = 0 if tensor.is_inference() else tensor._version
    return id(tensor), tensor.data_ptr(), writes


def _to_array(name: str, value: Any) -> Array:
    """Return a tensor as an array; under a name that ends in SERIALIZED, torch.save's bytes."""
    if name.endswith(SERIALIZED):
        file = io.BytesIO()
        torch.save(value, file)
        return np.frombuffer(file.getvalue(), np.uint8)
    # Through bytes, since PyTorch converts neither bfloat16 nor floats of 8 bits.
    flat = value.detach().cpu().resolve_conj().contiguous().as_strided((value.numel(),), (1,))
    array: Array = flat.view(torch.uint8).numpy()
    return array.view(str(value.dtype).removeprefix("torch.")).reshape(tuple(value.shape))


def _from_array(name: str, array: Array) -> Any:
    """Return the value that `_to_array` has turned into this array."""
    if name.endswith(SERIALIZED):
        return torch.load(io.BytesIO(array.tobytes()), weights_only=True)
    tensor = torch.empty(array.shape, dtype=getattr(torch, array.dtype.name))
    _to_array(name, tensor)[...] = array  # writes through a view of the tensor
    return tensor


def _same_bits(a: Array, b: Array) -> bool:
    if (a.shape, a.dtype) != (b.shape, b.dtype):
        return False
    return np.array_equal(a.reshape(-1).view(np.uint8), b.reshape(-1).view(np.uint8))


def trainable_parameters(module: torch.nn.Module) -> dict[str, torch.nn.Parameter]:
    """Return the parameters that are not frozen, by name."""
    return {name: p for name, p in module.named_parameters() if p.requires_grad}
