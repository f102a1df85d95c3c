"""Pickles a spawned function and its arguments for the ranks.

On one node they are pickled as multiprocessing does for a child, so tensors, queues, locks and a
manager's objects are shared. Nodes share nothing: between them tensors are copied, and objects that
exist to be shared are refused.
"""

from __future__ import annotations

import io
import pickle
from multiprocessing import context, reduction, resource_sharer
from typing import Any

import torch

from hpcai.common.log import advisory
from hpcai.errors import UsageError


class _Rank:
    """Stands for a child that is being started.

    File descriptors reach it over a socket, since it inherits none.
    """

    DupFd = resource_sharer.DupFd

    def duplicate_for_child(self, descriptor: int) -> int:
        return descriptor


def shared(call: Any) -> bytes:
    """Return the pickle for one rank of this node."""
    context.set_spawning_popen(_Rank())  # type: ignore[arg-type]
    try:
        return bytes(reduction.ForkingPickler.dumps(call))
    finally:
        context.set_spawning_popen(None)


class _CopyingPickler(pickle.Pickler):
    def reducer_override(self, part: Any) -> Any:
        is_dense = isinstance(part, torch.Tensor) and not part.is_sparse
        if is_dense and part.is_shared() and not part.is_cuda:
            raise _refusal("a tensor in shared memory")
        if any(kind.__module__.startswith("multiprocessing.") for kind in type(part).__mro__):
            raise _refusal(f"a {type(part).__name__} of multiprocessing")
        return NotImplemented


def copied(call: Any) -> bytes:
    """Return the pickle for ranks on any node.

    Raises: UsageError if the call holds an object that processes share.
    """
    buffer = io.BytesIO()
    _CopyingPickler(buffer, pickle.HIGHEST_PROTOCOL).dump(call)
    return buffer.getvalue()


def _refusal(what: str) -> UsageError:
    return UsageError(
        f"the program gives its spawned processes {what}, but the ranks that replace them are on "
        "several nodes, which share no memory or queues: use torch.distributed in its place, or "
        "start the ranks on one node"
    )


@advisory(list)
def tensors(arguments: Any) -> list[torch.Tensor]:
    """Return the tensors among the arguments, also within lists, dictionaries and modules."""
    if isinstance(arguments, torch.Tensor):
        return [arguments]
    if isinstance(arguments, torch.nn.Module):
        return list(arguments.parameters())
    if isinstance(arguments, dict):
        return tensors(list(arguments.values()))
    if isinstance(arguments, (list, tuple)):
        return [tensor for argument in arguments for tensor in tensors(argument)]
    return []


@advisory(list)
def versions(copies: list[torch.Tensor]) -> list[int]:
    """Return how often each tensor was written in place."""
    return [tensor._version for tensor in copies]
