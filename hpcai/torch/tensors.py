"""Views of PyTorch tensors as the numpy arrays that the communicator takes.

Arrays are created from the tensor's address: `tensor.numpy()` would permanently forbid resizing the storage, which FSDP does.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import torch

from hpcai.core.xp import Array, bfloat16
from hpcai.errors import UsageError

DTYPES = {
    torch.float32: np.dtype(np.float32),
    torch.float64: np.dtype(np.float64),
    torch.float16: np.dtype(np.float16),
    torch.bfloat16: bfloat16,
    torch.int64: np.dtype(np.int64),
    torch.int32: np.dtype(np.int32),
    torch.int16: np.dtype(np.int16),
    torch.int8: np.dtype(np.int8),
    torch.uint8: np.dtype(np.uint8),
    torch.bool: np.dtype(np.bool_),
    torch.complex64: np.dtype(np.complex64),
    torch.complex128: np.dtype(np.complex128),
}
"""The dtypes that PyTorch and numpy both have. Tensors of other dtypes are sent as bytes."""


def array(x: torch.Tensor) -> Array:
    """Return a flat view of a contiguous CPU tensor. The array does not keep the tensor's memory alive."""
    dtype = DTYPES.get(x.dtype)
    if dtype is None:
        return _at(x.data_ptr(), x.numel() * x.element_size(), DTYPES[torch.uint8])
    return _at(x.data_ptr(), x.numel(), dtype)


@functools.lru_cache(maxsize=4096)
def _at(address: int, count: int, dtype: np.dtype) -> Array:
    """Return the array at this address. It is cached, since training reduces the same gradients in every step."""
    return np.asarray(_RawBytes(address, count * dtype.itemsize)).view(dtype) if count else np.empty(0, dtype)


class _RawBytes:
    """Bytes at an address, with numpy's array interface."""

    def __init__(self, address: int, nbytes: int):
        self.__array_interface__ = {"data": (address, False), "shape": (nbytes,), "typestr": "|u1", "version": 3}


def contiguous(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, detached, if it is a contiguous CPU tensor; otherwise a contiguous copy."""
    require_cpu(x)
    return x.detach().contiguous().resolve_conj().resolve_neg()


def require_cpu(x: torch.Tensor) -> None:
    """Raise UsageError for a tensor that is not in the host's memory."""
    if not x.is_cpu:
        raise UsageError(
            f'the backend "hpcai" carries tensors in the host\'s memory, got one on {x.device}: use a group of its own for them, '
            f'as by torch.distributed.new_group(backend="nccl"), or pass x.cpu(). A backend for each device in one group, as in '
            f'"cpu:hpcai,cuda:nccl", does not work with process groups written in Python'
        )


def require_count(subject: str, count: int, expected: int) -> None:
    """Raise UsageError if a number of tensors or elements is not the expected number."""
    if count != expected:
        raise UsageError(f"{subject}: expected {expected}, one part for each rank, got {count}")


def is_viewable(x: torch.Tensor) -> bool:
    """Return whether `array(x)` has the same elements as `x`, so that a collective can work on it in place."""
    return x.is_cpu and x.is_contiguous() and not x.is_conj() and not x.is_neg()


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the concatenated elements of several tensors of one dtype."""
    return torch.cat([contiguous(x).reshape(-1) for x in tensors]) if len(tensors) > 1 else contiguous(tensors[0]).reshape(-1)


def unflatten_into(joined: torch.Tensor, tensors: Sequence[torch.Tensor]) -> None:
    """Copy the elements of `joined` into these tensors in turn."""
    for part, x in zip(joined.split([x.numel() for x in tensors]), tensors, strict=True):
        x.detach().copy_(part.view(x.shape))
