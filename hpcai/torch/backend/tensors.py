"""Views of PyTorch tensors as the numpy arrays that the communicator takes.

The kernels view plain tensors, and others are viewed by their address. `tensor.numpy()` would
permanently forbid resizing the storage, which FSDP does.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch

from hpcai.common.xp import Array, bfloat16
from hpcai.ops import native
from hpcai.torch.backend.calls import InvalidCall

DTYPES = {
    torch.float32: np.dtype(np.float32),
    torch.float64: np.dtype(np.float64),
    torch.float16: np.dtype(np.float16),
    torch.bfloat16: bfloat16,
    torch.int64: np.dtype(np.int64),
    torch.int32: np.dtype(np.int32),
    torch.int16: np.dtype(np.int16),
    torch.int8: np.dtype(np.int8),
    torch.uint64: np.dtype(np.uint64),
    torch.uint32: np.dtype(np.uint32),
    torch.uint16: np.dtype(np.uint16),
    torch.uint8: np.dtype(np.uint8),
    torch.bool: np.dtype(np.bool_),
    torch.complex64: np.dtype(np.complex64),
    torch.complex128: np.dtype(np.complex128),
}
"""The dtypes of the tensors' views. Tensors of other dtypes are sent as bytes."""

_PLAIN_DISPATCH = torch.Tensor.__torch_dispatch__

untracked = torch._C._AutoDispatchBelowADInplaceOrView
"""A context whose writes autograd does not see, like those through an address.

No version changes, and inference tensors and leaves that require gradients can be written.
"""


flat_views: Callable[[list[torch.Tensor]], list[Array] | None] = getattr(
    native.kernels(), "flat_views", lambda tensors: None
)
"""Returns `array` of each tensor, or None unless all are plain (kernels/cpu/python/tensors.cpp)."""


def array(x: torch.Tensor) -> Array:
    """Return a flat view of a contiguous CPU tensor.

    Raises: InvalidCall if its storage has been freed.
    """
    if views := flat_views([x]):
        return views[0]
    dtype = DTYPES.get(x.dtype, DTYPES[torch.uint8])
    return np.asarray(_RawBytes(x)).view(dtype) if x.numel() else np.empty(0, dtype)


class _RawBytes:
    """The bytes of a tensor, with numpy's array interface."""

    def __init__(self, x: torch.Tensor):
        if not x.data_ptr():
            raise InvalidCall(
                f"expected a tensor with memory for its shape {tuple(x.shape)}, got one without; "
                "resize its storage first"
            )
        self.tensor = x
        self.__array_interface__ = {
            "data": (x.data_ptr(), False),
            "shape": (x.nbytes,),
            "typestr": "|u1",
            "version": 3,
        }


def _is_wrapper(x: torch.Tensor) -> bool:
    """Return whether `x` is of a subclass with __torch_dispatch__, which may have no memory."""
    return type(x).__torch_dispatch__ is not _PLAIN_DISPATCH


def unwrapped(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, detached.

    For the pending result of a functional collective, as of a tensor-parallel layer, wait for it.

    Raises: InvalidCall for a tensor outside the host's memory, and for a wrapper without one value
        on this rank.
    """
    require_cpu(x)
    if _is_wrapper(x):
        if hasattr(x, "trigger_wait"):
            return unwrapped(x.trigger_wait())
        if hasattr(x, "to_local"):
            raise InvalidCall(
                f"expected a tensor of one rank, got a {type(x).__name__}: pass x.to_local() or "
                "x.full_tensor()"
            )
        if hasattr(x, "__tensor_flatten__") and len(x.__tensor_flatten__()[0]) > 1:
            raise InvalidCall(
                f"expected one tensor, got a {type(x).__name__} that wraps several: pass each of "
                "them"
            )
    return x.detach()


def contiguous(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, detached, if `array` can view it; otherwise a copy."""
    x = unwrapped(x)
    return x if is_viewable(x) else copy_of(x)


def copy_of(x: torch.Tensor) -> torch.Tensor:
    """Return a copy of `x` that `array` can view."""
    return empty(x.shape, x.dtype).copy_(unwrapped(x))


def empty(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """Return an uninitialized CPU tensor, whatever the program's default device is."""
    return torch.empty(shape, dtype=dtype, device="cpu")


def overwrite(x: torch.Tensor, values: torch.Tensor) -> None:
    """Copy as many values into `x` as it has elements, unseen by autograd."""
    target = unwrapped(x)
    values = values.reshape(x.shape)
    with untracked():
        target.copy_(values)


def is_viewable(x: torch.Tensor) -> bool:
    """Return whether `array(x)` has the elements of `x`, so that a collective can work in place."""
    is_plain = type(x) is torch.Tensor or not _is_wrapper(x)
    return is_plain and x.is_cpu and x.is_contiguous() and not x.is_conj() and not x.is_neg()


def as_real(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, detached; a complex one as pairs of reals, along a last axis of 2."""
    x = x.detach()
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x


def real_shape(x: torch.Tensor) -> torch.Size:
    """Return the shape of `as_real(x)`."""
    return torch.Size((*x.shape, 2)) if x.is_complex() else x.shape


def from_real(values: Array, like: torch.Tensor) -> torch.Tensor:
    """Return a tensor in an array's memory; a complex one of its pairs if `like` is complex."""
    x = torch.from_numpy(values)
    return torch.view_as_complex(x) if like.is_complex() else x


def flatten(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the concatenated elements of several tensors of one dtype."""
    if len(tensors) > 1:
        return torch.cat([contiguous(x).reshape(-1) for x in tensors])
    return contiguous(tensors[0]).reshape(-1)


def unflatten_into(joined: torch.Tensor, tensors: Sequence[torch.Tensor]) -> None:
    """Copy the elements of `joined` into these tensors in turn, unseen by autograd."""
    flat_parts = joined.split([x.numel() for x in tensors])
    parts = [part.view(x.shape) for part, x in zip(flat_parts, tensors, strict=True)]
    targets = [unwrapped(x) for x in tensors]
    with untracked():
        for part, target in zip(parts, targets, strict=True):
            target.copy_(part)


def require_cpu(x: torch.Tensor) -> None:
    """Raise InvalidCall for a tensor that is not in the host's memory."""
    if not x.is_cpu:
        raise InvalidCall(
            f'the backend "hpcai" expected a CPU tensor, got a tensor on {x.device}: first assign '
            "x = x.cpu(), or send GPU tensors through a separate group, "
            'torch.distributed.new_group(backend="nccl"). Mixing backends in one group, as in '
            '"cpu:hpcai,cuda:nccl", does not work with process groups written in Python'
        )


def require_count(subject: str, count: int, expected: int) -> None:
    """Raise InvalidCall if a number of tensors or elements is not the expected number."""
    if count != expected:
        raise InvalidCall(f"{subject}: expected {expected}, one part for each rank, got {count}")


def require_dtype(tensors: Sequence[torch.Tensor], dtype: torch.dtype) -> None:
    """Raise InvalidCall for another dtype, which a copy would cast and a message reinterpret."""
    for x in tensors:
        if x.dtype != dtype:
            raise InvalidCall(
                f"invalid tensor type: expected {dtype} for all tensors of the call, got {x.dtype}"
            )


def require_like(tensors: Sequence[torch.Tensor], like: torch.Tensor) -> None:
    """Raise InvalidCall if a tensor has another dtype or number of elements than `like`."""
    require_dtype(tensors, like.dtype)
    for x in tensors:
        if x.numel() != like.numel():
            raise InvalidCall(
                f"invalid tensor size: expected {tuple(like.shape)}, got {tuple(x.shape)}"
            )


def require_rank(role: str, rank: int, size: int) -> None:
    """Raise InvalidCall if the group has no such rank."""
    if not 0 <= rank < size:
        raise InvalidCall(f"invalid {role} rank: expected 0 to {size - 1}, got {rank}")


def single_tensor(tensors: Sequence[torch.Tensor] | torch.Tensor) -> torch.Tensor:
    """Return the tensor of a call, which PyTorch passes in a list.

    Raises: InvalidCall for several, as for several GPUs.
    """
    # PyTorch itself passes a list, so the faster check for that comes first.
    if type(tensors) is not list and isinstance(tensors, torch.Tensor):
        return tensors
    try:
        (x,) = tensors
    except ValueError:
        raise InvalidCall(
            f"expected one tensor on each rank, got a list of {len(tensors)}: make a call for each"
        ) from None
    return x
