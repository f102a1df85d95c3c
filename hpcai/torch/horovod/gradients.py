"""Horovod's differentiable collectives.

Their gradients are means over ranks, except that the gradient of a sum is a sum.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from hpcai.torch.horovod import calls
from hpcai.torch.horovod.calls import Average, Max, Min, Product, Sum, synchronize
from hpcai.torch.horovod.compression import Compression
from hpcai.torch.horovod.negotiation import HorovodArgumentError
from hpcai.torch.horovod.process_sets import ProcessSet, global_process_set

Tensors = Sequence[torch.Tensor]


class _CustomGradient(torch.autograd.Function):
    """A function of tensors with a custom gradient."""

    @staticmethod
    def forward(
        ctx: Any,
        forward: Callable[..., Tensors],
        backward: Callable[..., Tensors],
        *tensors: torch.Tensor,
    ) -> Any:
        ctx.backward_function = backward
        return tuple(forward([x.detach() for x in tensors]))

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        return None, None, *ctx.backward_function(list(gradients))


def _with_gradient(
    forward: Callable[..., Tensors], backward: Callable[..., Tensors], *tensors: torch.Tensor
) -> Any:
    """Return `forward` of the tensors, with `backward` as its gradient.

    Raises: HorovodArgumentError (not tensors).
    """
    for x in tensors:
        if not isinstance(x, torch.Tensor):
            raise HorovodArgumentError(
                f"expected a tensor, got {type(x).__name__}: pass torch.tensor(x)"
            )
    return _CustomGradient.apply(forward, backward, *tensors)


def _require_linear(op: str | None) -> None:
    """Raise HorovodArgumentError for a nonlinear operation, which has no gradient here."""
    if op in (Min, Max, Product):
        raise HorovodArgumentError(
            f"op=hvd.{op} has no gradient here; reduce x.detach(), or take hvd.Sum or hvd.Average"
        )


def grouped_allreduce(
    tensors: Tensors,
    average: bool | None = None,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
) -> list[torch.Tensor]:
    """Return `allreduce` of several tensors, as one call."""

    def reduce_all(xs: Tensors, name: str | None = None) -> Tensors:
        factors = prescale_factor, postscale_factor
        return synchronize(
            calls.grouped_allreduce_async(xs, average, name, op, *factors, process_set)
        )

    def backward(gradients: Tensors) -> Tensors:
        _require_linear(op)
        return reduce_all(gradients)

    pairs = [compression.compress(x) for x in tensors]
    outputs = _with_gradient(lambda xs: reduce_all(xs, name), backward, *(x for x, _ in pairs))
    return [compression.decompress(x, ctx) for x, (_, ctx) in zip(outputs, pairs, strict=True)]


def allreduce(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Reduce a tensor over all ranks.

    Args:
        tensor: of any shape, the same on all ranks.
        average: an earlier form of `op`.
        name: matches the call between ranks that make calls in different orders.
        compression: Compression.none or Compression.fp16.
        op: Average, Sum, Min, Max or Product; default Average.
        prescale_factor, postscale_factor: factors of the tensor and of the result.
        process_set: the ranks that take part.
    Returns: the result, as a new tensor.
    Raises: HorovodArgumentError (an invalid argument); HorovodInternalError (ranks differ in shape,
        dtype or operation).
    """
    return grouped_allreduce([tensor], *args, **kwargs)[0]


def allgather(
    tensor: torch.Tensor, name: str | None = None, process_set: ProcessSet = global_process_set
) -> torch.Tensor:
    """Return the rows of all ranks in rank order. Ranks may have different numbers of rows."""
    return grouped_allgather([tensor], name, process_set)[0]


def grouped_allgather(
    tensors: Tensors, name: str | None = None, process_set: ProcessSet = global_process_set
) -> list[torch.Tensor]:
    """Return `allgather` of several tensors, as one call."""

    def forward(xs: Tensors) -> Tensors:
        return synchronize(calls.grouped_allgather_async(xs, name, process_set))

    def backward(gradients: Tensors) -> Tensors:
        local_lengths = torch.tensor([[len(x) for x in tensors]])
        lengths = synchronize(calls.allgather_async(local_lengths, None, process_set)).T.tolist()
        means = grouped_allreduce(gradients, process_set=process_set)
        return [
            mean.split(rows)[process_set.rank()] for mean, rows in zip(means, lengths, strict=True)
        ]

    return list(_with_gradient(forward, backward, *tensors))


def broadcast(
    tensor: torch.Tensor,
    root_rank: int,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> torch.Tensor:
    """Return the tensor of the rank `root_rank`."""

    def forward(xs: Tensors) -> Tensors:
        return [synchronize(calls.broadcast_async(xs[0], root_rank, name, process_set))]

    def backward(gradients: Tensors) -> Tensors:
        mean = allreduce(gradients[0], process_set=process_set)
        is_root = process_set.rank() == process_set.number(root_rank)
        return [mean * (1 if is_root else 0)]

    return _with_gradient(forward, backward, tensor)[0]


def alltoall(
    tensor: torch.Tensor,
    splits: Any = None,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
) -> Any:
    """Send each rank a part of the rows: equal parts, or the numbers of rows in `splits`.

    Returns: the received rows in rank order; with `splits` also their number from each rank.
    """
    rows = calls.rows_for_each(tensor, splits, process_set)
    received_splits: list[torch.Tensor] = []  # `forward` stores them here, for `backward`

    def forward(xs: Tensors) -> Tensors:
        output, received = synchronize(calls.alltoall_async(xs[0], rows, name, process_set))
        received_splits.append(received)
        return [output]

    def backward(gradients: Tensors) -> Tensors:
        handle = calls.alltoall_async(gradients[0], received_splits[0], None, process_set)
        gradient, _ = synchronize(handle)
        return [gradient]

    output = _with_gradient(forward, backward, tensor)[0]
    return output if splits is None else (output, received_splits[0])


def grouped_reducescatter(
    tensors: Tensors,
    name: str | None = None,
    compression: Any = Compression.none,
    op: str = Average,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[torch.Tensor]:
    """Return `reducescatter` of several tensors, as one call."""
    factors = prescale_factor, postscale_factor

    def forward(xs: Tensors) -> Tensors:
        return synchronize(calls.grouped_reducescatter_async(xs, name, op, process_set, *factors))

    def backward(gradients: Tensors) -> Tensors:
        _require_linear(op)
        ranks = process_set.size() if op == Sum else 1
        factor = ranks * prescale_factor * postscale_factor
        scaled = [x * factor for x in gradients]
        return synchronize(calls.grouped_allgather_async(scaled, None, process_set))

    pairs = [compression.compress(x) for x in tensors]
    outputs = _with_gradient(forward, backward, *(x for x, _ in pairs))
    return [compression.decompress(x, ctx) for x, (_, ctx) in zip(outputs, pairs, strict=True)]


def reducescatter(tensor: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
    """Reduce a tensor; each rank gets its part of the rows.

    If the rows do not divide evenly, the first ranks get one more.

    Arguments as for `allreduce`, without `average`.
    """
    return grouped_reducescatter([tensor], *args, **kwargs)[0]
