"""Parameters, states of optimizers and other Python objects that all ranks are to have alike."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from hpcai.torch.horovod.calls import allgather_async, broadcast_, broadcast_async_, synchronize
from hpcai.torch.horovod.negotiation import Refused
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set


def broadcast_parameters(params: Any, root_rank: int, process_set: ProcessSet = global_process_set) -> None:
    """Give all ranks the parameters of one.

    Args:   params: model.state_dict(), model.named_parameters(), or parameters.
            root_rank: the rank that has them.
    Raises: Refused (something else).
    """
    if isinstance(params, Mapping):
        pairs = sorted(params.items())
    elif isinstance(params, Iterable) and not isinstance(params, (str, torch.Tensor)):
        pairs = [one if isinstance(one, tuple) else (None, one) for one in params]
    else:
        raise Refused(f"broadcast_parameters wants model.state_dict() or parameters, got {type(params).__name__}")
    tensors = [(name, x) for name, x in pairs if isinstance(x, torch.Tensor)]
    for handle in [broadcast_async_(x, root_rank, name, process_set) for name, x in tensors]:
        synchronize(handle)


def broadcast_optimizer_state(
    optimizer: torch.optim.Optimizer, root_rank: int, model: Any = None, process_set: ProcessSet = global_process_set
) -> None:
    """Give the optimizers of all ranks the state and options of one rank's, also where the others have none yet."""
    state = broadcast_object(optimizer.state_dict(), root_rank, process_set=process_set)
    if process_set.rank() != process_set.number(root_rank):
        optimizer.load_state_dict(state)


def broadcast_object(obj: Any, root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set) -> Any:
    """Return the object of a rank on all ranks. Raises: Refused (pickle cannot carry it)."""
    is_root = process_set.rank() == process_set.number(root_rank)
    raw = _pickled(obj) if is_root else torch.empty(0, dtype=torch.uint8)
    length = broadcast_(torch.tensor([len(raw)]), root_rank, name and f"{name}.length", process_set)
    there = raw if is_root else torch.empty(int(length), dtype=torch.uint8)
    broadcast_(there, root_rank, name, process_set)
    return obj if is_root else pickle.loads(there.numpy())


def broadcast_object_fn(
    root_rank: int = 0, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Callable[[Any], Any]:
    """`broadcast_object` as a function of the object."""
    return lambda obj: broadcast_object(obj, root_rank, name, process_set)


def allgather_object(obj: Any, name: str | None = None, process_set: ProcessSet = global_process_set) -> list[Any]:
    """The objects of all ranks, in their order. Raises: Refused (pickle cannot carry it)."""
    raw = _pickled(obj)
    lengths = synchronize(allgather_async(torch.tensor([len(raw)]), name and f"{name}.length", process_set))
    joined = synchronize(allgather_async(raw, name, process_set))
    return [pickle.loads(part.numpy()) for part in joined.split(lengths.tolist())]


def _pickled(obj: Any) -> torch.Tensor:
    try:
        return torch.frombuffer(bytearray(pickle.dumps(obj)), dtype=torch.uint8)
    except (pickle.PicklingError, TypeError, AttributeError) as error:
        raise Refused(f"an object of type {type(obj).__name__} cannot be sent: {error}") from None
