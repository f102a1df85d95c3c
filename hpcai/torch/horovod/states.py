"""Broadcasts and all-gathers of parameters, optimizer states and other Python objects."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from hpcai.torch.horovod.calls import allgather_async, broadcast_, broadcast_async_, synchronize
from hpcai.torch.horovod.negotiation import HorovodArgumentError
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set


def broadcast_parameters(
    params: Any, root_rank: int, process_set: ProcessSet = global_process_set
) -> None:
    """Copy the root rank's parameters to all ranks.

    Args:
        params: model.state_dict(), model.named_parameters(), or parameters.
        root_rank: the rank that has them.
    Raises: HorovodArgumentError (`params` is none of these).
    """
    if isinstance(params, Mapping):
        pairs = sorted(params.items())
    elif isinstance(params, Iterable) and not isinstance(params, (str, torch.Tensor)):
        pairs = [entry if isinstance(entry, tuple) else (None, entry) for entry in params]
    else:
        raise HorovodArgumentError(
            "broadcast_parameters expected model.state_dict() or parameters, got "
            f"{type(params).__name__}"
        )
    tensors = [(name, x) for name, x in pairs if isinstance(x, torch.Tensor)]
    handles = [broadcast_async_(x, root_rank, name, process_set) for name, x in tensors]
    for handle in handles:
        synchronize(handle)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer,
    root_rank: int,
    model: Any = None,
    process_set: ProcessSet = global_process_set,
) -> None:
    """Copy the root rank's optimizer state and options to all ranks, even if they have none yet."""
    state = broadcast_object(optimizer.state_dict(), root_rank, process_set=process_set)
    if process_set.rank() != process_set.number(root_rank):
        optimizer.load_state_dict(state)


def broadcast_object(
    obj: Any,
    root_rank: int = 0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Return the root rank's object on all ranks.

    Raises: HorovodArgumentError (the object cannot be pickled).
    """
    is_root = process_set.rank() == process_set.number(root_rank)
    raw = _pickled(obj) if is_root else torch.empty(0, dtype=torch.uint8)
    length_name = name and f"{name}.length"
    length = broadcast_(torch.tensor([len(raw)]), root_rank, length_name, process_set)
    buffer = raw if is_root else torch.empty(int(length), dtype=torch.uint8)
    broadcast_(buffer, root_rank, name, process_set)
    return obj if is_root else pickle.loads(buffer.numpy())


def broadcast_object_fn(
    root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Callable[[Any], Any]:
    """Return `broadcast_object` as a function of only the object."""
    return lambda obj: broadcast_object(obj, root_rank, name, process_set)


def allgather_object(
    obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[Any]:
    """Return the objects of all ranks, in rank order.

    Raises: HorovodArgumentError (the object cannot be pickled).
    """
    raw = _pickled(obj)
    length_name = name and f"{name}.length"
    lengths = synchronize(allgather_async(torch.tensor([len(raw)]), length_name, process_set))
    concatenated = synchronize(allgather_async(raw, name, process_set))
    return [pickle.loads(part.numpy()) for part in concatenated.split(lengths.tolist())]


def _pickled(obj: Any) -> torch.Tensor:
    try:
        return torch.frombuffer(bytearray(pickle.dumps(obj)), dtype=torch.uint8)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise HorovodArgumentError(
            f"an object of type {type(obj).__name__} cannot be sent: {error}"
        ) from None
