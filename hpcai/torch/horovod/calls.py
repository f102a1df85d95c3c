"""Horovod's collectives that return a handle or work in place, and `synchronize` and `poll`.

Ranks may request collectives in different orders: calls are matched by name, or by order if they
have no name. Functions that end in `_async` return a handle; functions that end in `_` overwrite
their argument. The differentiable collectives are in `gradients`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from hpcai.common.text import counted
from hpcai.torch.backend.calls import InvalidCall
from hpcai.torch.horovod.collectives import COLLECTIVES, REDUCE_OPS, Reduction
from hpcai.torch.horovod.negotiation import HorovodArgumentError, Negotiation, PendingCall
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set

# The reduce operations, by Horovod's names.
Average = "Average"
Sum = "Sum"
Min = "Min"
Max = "Max"
Product = "Product"
Adasum = "Adasum"

Tensors = Sequence[torch.Tensor]


class Handle(NamedTuple):
    """A pending call. `finish` turns the call's output tensors into its result."""

    negotiation: Negotiation
    call: PendingCall
    finish: Callable[[Any], Any]


def synchronize(handle: Handle) -> Any:
    """Return the result of a call, once all ranks have requested it.

    Raises: HorovodInternalError (their requests differ).
    """
    return handle.finish(handle.negotiation.wait(handle.call))


def poll(handle: Handle) -> bool:
    """Return whether a call has finished. Waits until the other ranks also reach some call."""
    return handle.negotiation.poll(handle.call)


def join(device: int = -1) -> int:
    """Signal that this rank has no more data.

    It then contributes zeros to the other ranks' sums until all ranks have joined.

    Returns: the rank that joined last.
    """
    return global_process_set.negotiation.join()


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until all ranks have arrived."""
    synchronize(_request("barrier", None, [], None, process_set, list))


def _request(
    kind: str,
    how: Any,
    tensors: Tensors,
    name: str | None,
    process_set: ProcessSet,
    finish: Callable[[Any], Any],
) -> Handle:
    """Request a collective, and return its handle.

    Args:
        kind: a key of COLLECTIVES.
        how: the arguments that are equal on all ranks: a Reduction, a root rank, or None.
        name: matches the call between ranks; None matches it by order.
        finish: turns the call's output tensors into its result.
    """
    for x in tensors:
        if not x.is_cpu:
            raise InvalidCall(
                f"hpcai's Horovod expected a CPU tensor, got a tensor on {x.device}: first assign "
                "x = x.cpu(), or average a GPU's gradients with hpcai.GradientReducer"
            )
    negotiation = process_set.negotiation
    call = negotiation.request(COLLECTIVES[kind], how, tensors, name)
    return Handle(negotiation, call, finish)


def _first(outputs: Tensors) -> torch.Tensor:
    return outputs[0]


def _require_rows(x: torch.Tensor, kind: str) -> torch.Tensor:
    """Return the detached tensor. Raises: HorovodArgumentError for a scalar, which has no rows."""
    if not x.dim():
        raise HorovodArgumentError(f"{kind} joins rows, and a number has none: pass x.reshape(1)")
    return x.detach()


def reduction(
    op: str | None, average: bool | None, before: float = 1.0, after: float = 1.0
) -> Reduction:
    """Return the checked arguments of a reduction.

    before, after: the factors of the tensors and of the result.

    Raises: HorovodArgumentError (no such operation, or both op and average).
    """
    if op is not None and average is not None:
        raise HorovodArgumentError(
            "op and average are both given: leave out average, which is an earlier name"
        )
    if op is None:
        op = Sum if average is False else Average
    known = (*REDUCE_OPS, Adasum)
    if op not in known:
        names = ", ".join(f"hvd.{name}" for name in known)
        raise HorovodArgumentError(f"op is {op!r}; expected {names}")
    return Reduction(op, float(before), float(after))


def grouped_allreduce_async_(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start to reduce tensors in place, as one call."""
    how = reduction(op, average, prescale_factor, postscale_factor)
    if how.op == Adasum and not all(x.is_floating_point() and not x.is_sparse for x in tensors):
        raise HorovodArgumentError("op=hvd.Adasum is for dense tensors of floats")
    if how.op not in (Sum, Average) and any(x.is_sparse for x in tensors):
        raise HorovodArgumentError(
            f"op=hvd.{how.op} is for dense tensors; sparse tensors take hvd.Sum or hvd.Average"
        )
    return _request("allreduce", how, list(tensors), name, process_set, list)


def grouped_allreduce_async(tensors: Tensors, *args: Any, **kwargs: Any) -> Handle:
    """Call `grouped_allreduce_async_` on copies of the tensors."""
    return grouped_allreduce_async_([x.detach().clone() for x in tensors], *args, **kwargs)


def grouped_allreduce_(tensors: Tensors, *args: Any, **kwargs: Any) -> list[torch.Tensor]:
    """Reduce tensors in place."""
    return synchronize(grouped_allreduce_async_(tensors, *args, **kwargs))


def allreduce_async_(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start to reduce a tensor in place; arguments as for `grouped_allreduce_async_`."""
    return grouped_allreduce_async_([tensor], *args, **kwargs)._replace(finish=_first)


def allreduce_async(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Start to reduce a copy of a tensor."""
    return allreduce_async_(tensor.detach().clone(), *args, **kwargs)


def allreduce_(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Reduce a tensor in place."""
    return synchronize(allreduce_async_(tensor, *args, **kwargs))


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str | None, op: str, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start to sum a sparse tensor."""
    return allreduce_async(tensor, None, name, op, process_set=process_set)


def allgather_async(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start to gather the rows of all ranks, which may have different numbers of them."""
    return grouped_allgather_async([tensor], name, process_set)._replace(finish=_first)


def grouped_allgather_async(
    tensors: Tensors, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Start `allgather_async` for several tensors, as one call."""
    inputs = [_require_rows(x, "allgather") for x in tensors]
    return _request("allgather", None, inputs, name, process_set, list)


def broadcast_async_(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start to replace a tensor by the root rank's tensor."""
    return _request("broadcast", process_set.number(root_rank), [tensor], name, process_set, _first)


def broadcast_async(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Call `broadcast_async_` on a copy of the tensor."""
    return broadcast_async_(tensor.detach().clone(), *args, **kwargs)


def broadcast_(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Replace a tensor by the root rank's tensor."""
    return synchronize(broadcast_async_(tensor, *args, **kwargs))


def rows_for_each(tensor: torch.Tensor, splits: Any, process_set: ProcessSet) -> torch.Tensor:
    """Return how many rows of a tensor each rank gets.

    Raises: HorovodArgumentError (splits that do not fit).
    """
    size = process_set.size()
    count = len(_require_rows(tensor, "alltoall"))
    if splits is None and count % size:
        raise HorovodArgumentError(
            f"alltoall of {counted(count, 'row')} needs splits, as they do not divide by the "
            f"number of ranks, {size}"
        )
    if splits is None:
        splits = [count // size] * size
    rows = torch.as_tensor(splits, device="cpu")
    if rows.is_floating_point() or rows.shape != (size,) or rows.sum() != count or (rows < 0).any():
        raise HorovodArgumentError(
            f"alltoall: splits are {rows.tolist()}; expected a number for each rank ({size}), "
            f"{count} together"
        )
    return rows.to(torch.int64)


def alltoall_async(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Start to send each rank some rows.

    The result is the received rows, and with `splits` also their number from each rank.
    """
    rows = rows_for_each(tensor, splits, process_set)
    finish = _first if splits is None else tuple
    return _request("alltoall", None, [tensor, rows], name, process_set, finish)


def grouped_reducescatter_async(
    tensors: Tensors,
    name: str | None = None,
    op: str = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Start to reduce tensors; each rank gets a part of the rows."""
    how = reduction(op, None, prescale_factor, postscale_factor)
    if op == Adasum:
        raise HorovodArgumentError("op=hvd.Adasum is for allreduce")
    inputs = [_require_rows(x, "reducescatter") for x in tensors]
    return _request("reducescatter", how, inputs, name, process_set, list)


def reducescatter_async(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> Handle:
    """Call `grouped_reducescatter_async` for one tensor."""
    return grouped_reducescatter_async([tensor], *args, **kwargs)._replace(finish=_first)
