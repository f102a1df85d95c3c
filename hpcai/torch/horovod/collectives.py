"""Implements Horovod's collectives.

Each takes several tensors; first dimensions may differ, and sums have factors.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed import ReduceOp, ReduceScatterOptions

from hpcai.comm import Communicator
from hpcai.torch.backend import reductions
from hpcai.torch.backend.group import BLOCKING, LONG_MESSAGE_ELEMENTS, ProcessGroupHpcai
from hpcai.torch.backend.tensors import (
    array,
    contiguous,
    copy_of,
    flatten,
    is_viewable,
    overwrite,
    unflatten_into,
)

Tensors = Sequence[torch.Tensor]

REDUCE_OPS = {
    "Average": ReduceOp.AVG,
    "Sum": ReduceOp.SUM,
    "Min": ReduceOp.MIN,
    "Max": ReduceOp.MAX,
    "Product": ReduceOp.PRODUCT,
}
FUSION_ELEMENTS = 1 << 20
"""The largest number of elements of short tensors that are fused into one message."""


class Reduction(NamedTuple):
    """How tensors are reduced: the operation, and factors before and after it."""

    op: str
    before: float = 1.0
    after: float = 1.0


class HorovodCollective(NamedTuple):
    """A collective.

    Attributes:
        run: (group, how, tensors) returns an output for each tensor. `how` holds the arguments
            that are equal on all ranks: a Reduction, a root rank, or None.
        ragged: whether first dimensions may differ between ranks.
    """

    name: str
    run: Callable[[ProcessGroupHpcai, Any, Tensors], Tensors]
    ragged: bool = False

    def allows_joined_ranks(self, how: Any) -> bool:
        """Return whether it can run after a rank has joined: zeros do not change a sum."""
        precedes_codec = self.name == "barrier" and how is not None
        return precedes_codec or (self.name == "allreduce" and how.op in ("Sum", "Average"))


def allreduce(group: ProcessGroupHpcai, how: Reduction, tensors: Tensors) -> Tensors:
    """Reduce tensors in place; short tensors are fused."""
    _scale(tensors, how.before)
    for batch in _fusion_batches(tensors):
        if how.op == "Adasum":  # Adasum is computed for each tensor separately
            for x in batch:
                adasum(group.enter(), x)
        elif batch[0].is_sparse:  # alone in its batch; the op is Sum or Average
            reductions.reduce_sparse(group.enter(), batch[0], ReduceOp(ReduceOp.SUM))
            _scale(batch, 1 / group.comm.size if how.op == "Average" else 1.0)
        elif len(batch) == 1 and is_viewable(batch[0]):
            reductions.reduce(group.enter(), batch[0].detach(), ReduceOp(REDUCE_OPS[how.op]))
        else:
            flat = flatten(batch)
            reductions.reduce(group.enter(), flat, ReduceOp(REDUCE_OPS[how.op]))
            unflatten_into(flat, batch)
    _scale(tensors, how.after)
    return tensors


def allgather(group: ProcessGroupHpcai, how: None, tensors: Tensors) -> Tensors:
    """Return for each tensor the concatenated rows of all ranks."""
    comm = group.enter()
    lengths = comm.allreduce(np.array([len(x) for x in tensors]), out="new")
    outputs = []
    for x, rows in zip(tensors, lengths.tolist(), strict=True):
        outputs.append(x.new_empty((rows, *x.shape[1:])))
        comm.allgatherv(array(contiguous(x)), out=array(outputs[-1]))
    return outputs


def broadcast(group: ProcessGroupHpcai, root: int, tensors: Tensors) -> Tensors:
    """Copy the root's tensors to all ranks; short tensors are fused."""
    for batch in _fusion_batches(tensors):
        flat = batch[0].detach() if len(batch) == 1 and is_viewable(batch[0]) else flatten(batch)
        group.enter().broadcast(array(flat), root)
        if group.comm.rank != root and flat.data_ptr() != batch[0].data_ptr():
            unflatten_into(flat, batch)
    return tensors


def alltoall(group: ProcessGroupHpcai, how: None, tensors: Tensors) -> Tensors:
    """For each pair of a tensor and its splits, send each rank its rows.

    Return pairs of the received rows and their splits.
    """
    outputs: list[torch.Tensor] = []
    for x, rows in zip(tensors[::2], tensors[1::2], strict=True):
        received_rows = torch.empty_like(rows)
        group.all_to_all_single(received_rows, rows, [], [], BLOCKING)
        output = x.new_empty((int(received_rows.sum()), *x.shape[1:]))
        received = list(output.split(received_rows.tolist()))
        sent = list(x.detach().split(rows.tolist()))
        group.alltoall(received, sent, BLOCKING)
        outputs += [output, received_rows]
    return outputs


def reducescatter(group: ProcessGroupHpcai, how: Reduction, tensors: Tensors) -> Tensors:
    """Reduce tensors; each rank gets its part of the rows.

    If the rows do not divide evenly, the first ranks get one more.
    """
    size = group.comm.size
    rank = group.comm.rank
    outputs = []
    for x in tensors:
        rows_per_rank, remainder = divmod(len(x), size)
        if remainder or how.after != 1 or how.before != 1:
            total = copy_of(x)
            allreduce(group, how, [total])
            splits = [rows_per_rank + 1] * remainder + [rows_per_rank] * (size - remainder)
            outputs.append(total.split(splits)[rank].clone())
        else:
            options = ReduceScatterOptions()
            options.reduceOp = ReduceOp(REDUCE_OPS[how.op])
            options.asyncOp = False
            outputs.append(x.new_empty((rows_per_rank, *x.shape[1:])))
            group.reduce_scatter_single(outputs[-1], x, options)
    return outputs


def barrier(group: ProcessGroupHpcai, how: None, tensors: Tensors) -> Tensors:
    """Do nothing: the negotiation has already waited for all ranks."""
    return tensors


COLLECTIVES = {
    kind.name: kind
    for kind in (
        HorovodCollective("allreduce", allreduce),
        HorovodCollective("allgather", allgather, ragged=True),
        HorovodCollective("broadcast", broadcast),
        HorovodCollective("alltoall", alltoall, ragged=True),
        HorovodCollective("reducescatter", reducescatter),
        HorovodCollective("barrier", barrier),
    )
}


def _scale(tensors: Tensors, factor: float) -> None:
    """Multiply the tensors by the factor in place, unseen by autograd."""
    if factor == 1:
        return
    with torch.no_grad():
        for x in tensors:
            is_float = x.is_floating_point() or x.is_complex()
            scaled = x * factor if is_float else x.double() * factor  # f32 would round integers
            if x.is_sparse:
                x.copy_(scaled)  # it would not see what is written into x.detach()
            else:
                overwrite(x, scaled)


def _fusion_batches(tensors: Tensors) -> Iterator[list[torch.Tensor]]:
    """Yield batches of neighboring short tensors of one dtype, and each other tensor separately.

    The same on all ranks.
    """

    def fusion_key(x: torch.Tensor) -> tuple[torch.dtype, bool]:
        return x.dtype, x.is_sparse or x.numel() >= LONG_MESSAGE_ELEMENTS

    for (_, is_sent_alone), neighbors in itertools.groupby(tensors, fusion_key):
        batch: list[torch.Tensor] = []
        batch_elements = 0
        for x in neighbors:
            if batch and (is_sent_alone or batch_elements + x.numel() > FUSION_ELEMENTS):
                yield batch
                batch = []
                batch_elements = 0
            batch.append(x)
            batch_elements += x.numel()
        yield batch


def adasum(comm: Communicator, x: torch.Tensor) -> None:
    """Replace `x` by the Adasum of all ranks' tensors.

    Adasum sums orthogonal gradients and averages parallel ones.
    Two vectors a and b become (1 - a.b / 2a.a) a + (1 - a.b / 2b.b) b; more vectors are combined in
    a tree of pairs.

    Cost: memory for the tensors of all ranks.
    Source: Maleki et al., "Scaling distributed training with adaptive summation", MLSys 2021,
        arXiv:2006.02924.
    """
    rows = x.new_empty((comm.size, x.numel()))
    rows[comm.rank] = contiguous(x).reshape(-1)
    comm.allgather(array(rows))
    vectors = list(rows)
    while len(vectors) > 1:
        combined = [_adasum_pair(a, b) for a, b in zip(vectors[::2], vectors[1::2], strict=False)]
        if len(vectors) % 2:
            combined.append(vectors[-1])
        vectors = combined
    overwrite(x, vectors[0])


def _adasum_pair(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
    a = a.double()
    b = b.double()
    dot = a @ b
    return _adasum_coefficient(dot, a) * a + _adasum_coefficient(dot, b) * b


def _adasum_coefficient(dot: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
    """Return the coefficient of `a` in the sum; 1 if `a` is zero."""
    return 1 - dot / (2 * (a @ a)).clamp(min=torch.finfo(a.dtype).tiny)
