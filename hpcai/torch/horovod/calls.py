"""Horovod's collectives that return a handle or write their argument, and `synchronize` and `poll`.

Ranks may ask for them in different orders: they meet by their names, or in turn if they have none. Those that end in `_async`
return a handle; those that end in `_` write their argument. `gradients` has those that let gradients through.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch

from hpcai.core.text import counted
from hpcai.torch.horovod.kinds import BY_NAME, KINDS, Reduction
from hpcai.torch.horovod.negotiation import Call, Negotiation, Refused
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set
from hpcai.torch.tensors import check

Average, Sum, Min, Max, Product, Adasum = "Average", "Sum", "Min", "Max", "Product", "Adasum"
"""Operations."""

Tensors = Sequence[torch.Tensor]


class Handle(NamedTuple):
    """A call under way. `finish` makes the result of its tensors."""

    negotiation: Negotiation
    call: Call
    finish: Callable[[Any], Any]


def synchronize(handle: Handle) -> Any:
    """Return the result of a call, once all ranks have asked for it. Raises: NotAlike (ranks ask for different things)."""
    return handle.finish(handle.negotiation.wait(handle.call))


def poll(handle: Handle) -> bool:
    """Whether a call has ended. It waits until the other ranks come to some call too."""
    return handle.negotiation.look(handle.call)


def join(device: int = -1) -> int:
    """Say that this rank has no more data: it adds zeros to the others' sums until all ranks have joined.

    Returns: the rank that joined last.
    """
    return global_process_set.negotiation.join()


def barrier(process_set: ProcessSet = global_process_set) -> None:
    """Wait until all ranks have come."""
    synchronize(_asked("barrier", None, [], None, process_set, list))


def _asked(kind: str, how: Any, tensors: Tensors, name: str | None, of: ProcessSet, finish: Callable[[Any], Any]) -> Handle:
    for x in tensors:
        check(x)
    return Handle(of.negotiation, of.negotiation.ask(KINDS[kind], how, tensors, name), finish)


def _first(found: Tensors) -> torch.Tensor:
    return found[0]


def _rows(x: torch.Tensor, kind: str) -> torch.Tensor:
    """Raise Refused unless a tensor has rows."""
    if not x.dim():
        raise Refused(f"{kind} joins rows, and a number has none: pass x.reshape(1)")
    return x.detach()


def reduction(op: str | None, average: bool | None, before: float = 1.0, after: float = 1.0) -> Reduction:
    """Arguments of a reduction. Raises: Refused (no such operation, or both op and average)."""
    if op is not None and average is not None:
        raise Refused("op and average are both given: leave out average, which is an earlier name")
    chosen = (Average if average is not False else Sum) if op is None else op
    if chosen not in (*BY_NAME, Adasum):
        raise Refused(f"op is {chosen!r}; expected hvd.{', hvd.'.join((*BY_NAME, Adasum))}")
    return Reduction(chosen, float(before), float(after))


def grouped_allreduce_async_(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> Handle:
    """Begin to reduce tensors in place, all or none."""
    how = reduction(op, average, prescale_factor, postscale_factor)
    if how.op == Adasum and not all(x.is_floating_point() and not x.is_sparse for x in tensors):
        raise Refused("op=hvd.Adasum is for dense tensors of floats")
    return _asked("allreduce", how, list(tensors), name, process_set, list)


def grouped_allreduce_async(tensors: Tensors, *arguments: Any, **more: Any) -> Handle:
    """`grouped_allreduce_async_` of copies."""
    return grouped_allreduce_async_([x.detach().clone() for x in tensors], *arguments, **more)


def grouped_allreduce_(tensors: Tensors, *arguments: Any, **more: Any) -> list[torch.Tensor]:
    """Reduce tensors in place."""
    return synchronize(grouped_allreduce_async_(tensors, *arguments, **more))


def allreduce_async_(tensor: torch.Tensor, *arguments: Any, **more: Any) -> Handle:
    """Begin to reduce a tensor in place; arguments as `grouped_allreduce_async_`."""
    return grouped_allreduce_async_([tensor], *arguments, **more)._replace(finish=_first)


def allreduce_async(tensor: torch.Tensor, *arguments: Any, **more: Any) -> Handle:
    """Begin to reduce a copy of a tensor."""
    return allreduce_async_(tensor.detach().clone(), *arguments, **more)


def allreduce_(tensor: torch.Tensor, *arguments: Any, **more: Any) -> torch.Tensor:
    """Reduce a tensor in place."""
    return synchronize(allreduce_async_(tensor, *arguments, **more))


def sparse_allreduce_async(
    tensor: torch.Tensor, name: str | None, op: str, process_set: ProcessSet = global_process_set
) -> Handle:
    """Begin to sum a sparse tensor."""
    return allreduce_async(tensor, None, name, op, process_set=process_set)


def allgather_async(tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set) -> Handle:
    """Begin to gather the rows of all ranks, which may have different numbers of them."""
    return grouped_allgather_async([tensor], name, process_set)._replace(finish=_first)


def grouped_allgather_async(tensors: Tensors, name: str | None = None, process_set: ProcessSet = global_process_set) -> Handle:
    """`allgather_async` of several tensors."""
    return _asked("allgather", None, [_rows(x, "allgather") for x in tensors], name, process_set, list)


def broadcast_async_(
    tensor: torch.Tensor, root_rank: int, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Begin to replace a tensor by that of a rank."""
    return _asked("broadcast", process_set.number(root_rank), [tensor], name, process_set, _first)


def broadcast_async(tensor: torch.Tensor, *arguments: Any, **more: Any) -> Handle:
    """`broadcast_async_` of a copy."""
    return broadcast_async_(tensor.detach().clone(), *arguments, **more)


def broadcast_(tensor: torch.Tensor, *arguments: Any, **more: Any) -> torch.Tensor:
    """Replace a tensor by that of a rank."""
    return synchronize(broadcast_async_(tensor, *arguments, **more))


def rows_for_each(tensor: torch.Tensor, splits: Any, process_set: ProcessSet) -> torch.Tensor:
    """How many rows of a tensor each rank gets. Raises: Refused (splits that are not for these ranks and rows)."""
    size, count = process_set.size(), len(_rows(tensor, "alltoall"))
    if splits is None and count % size:
        raise Refused(f"alltoall of {counted(count, 'row')} wants splits, as they do not divide by the number of ranks, {size}")
    rows = torch.as_tensor([count // size] * size if splits is None else splits, device="cpu")
    if rows.is_floating_point() or rows.shape != (size,) or rows.sum() != count or (rows < 0).any():
        raise Refused(f"alltoall: splits are {rows.tolist()}; expected a number for each rank ({size}), {count} together")
    return rows.to(torch.int64)


def alltoall_async(
    tensor: torch.Tensor, splits: Any = None, name: str | None = None, process_set: ProcessSet = global_process_set
) -> Handle:
    """Begin to send each rank some rows; the result is the rows that came, and with `splits` how many came from each."""
    rows = rows_for_each(tensor, splits, process_set)
    return _asked("alltoall", None, [tensor, rows], name, process_set, _first if splits is None else tuple)


def grouped_reducescatter_async(
    tensors: Tensors,
    name: str | None = None,
    op: str = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> Handle:
    """Begin to reduce tensors, of which each rank gets a part of the rows."""
    how = reduction(op, None, prescale_factor, postscale_factor)
    if op == Adasum:
        raise Refused("op=hvd.Adasum is for allreduce")
    return _asked("reducescatter", how, [_rows(x, "reducescatter") for x in tensors], name, process_set, list)


def reducescatter_async(tensor: torch.Tensor, *arguments: Any, **more: Any) -> Handle:
    """`grouped_reducescatter_async` of one tensor."""
    return grouped_reducescatter_async([tensor], *arguments, **more)._replace(finish=_first)
