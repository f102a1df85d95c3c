"""Pickles a spawned function and its arguments for the ranks.

On one node they are pickled as multiprocessing does for a child, so tensors, queues, locks and a
manager's objects are shared. Nodes share nothing: between them tensors are copied, and objects that
exist to be shared are refused.
"""

from __future__ import annotations

import contextlib
import io
import pickle
from collections.abc import Iterator
from multiprocessing import context, reduction, resource_sharer
from typing import Any

import torch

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


@contextlib.contextmanager
def standing_for(originals: Any, copies: Any) -> Iterator[None]:
    """Run a worker on copies of the parent's arguments, whose tensors one node would share.

    The parent's modules get the weights of its own worker, which DDP keeps equal to all others.
    Raises: UsageError if the worker changes another tensor, as to pass a result to the parent.
    """
    loose = [(x, x._version) for x in _leaves(copies) if isinstance(x, torch.Tensor)]
    weights = list(zip(_weights(originals), _weights(copies), strict=False))
    yield
    if any(x._version != version for x, version in loose):
        raise _refusal("a tensor that they change")
    for original, copy in weights:
        if original.type() == copy.type():  # after `to(...)` a worker shares nothing
            original.data = copy.data


def _weights(arguments: Any) -> list[torch.Tensor]:
    modules = [x for x in _leaves(arguments) if isinstance(x, torch.nn.Module)]
    return [x for module in modules for x in (*module.parameters(), *module.buffers())]


def _leaves(arguments: Any) -> list[Any]:
    """Return the arguments, and what their lists and dictionaries hold."""
    if isinstance(arguments, dict):
        return _leaves(list(arguments.values()))
    if isinstance(arguments, (list, tuple)):
        return [leaf for argument in arguments for leaf in _leaves(argument)]
    return [arguments]
