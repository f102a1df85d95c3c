"""The collectives of a process group, on flat views of tensors that group.py has checked.

Each takes the communicator, the arrays that it writes, and those that it only reads. A list with a
part for each rank is in rank order. Outputs may overlap inputs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from hpcai.comm import Communicator
from hpcai.common.xp import Array
from hpcai.errors import RankMismatch
from hpcai.torch.backend.calls import InvalidCall
from hpcai.torch.backend.reductions import Operation
from hpcai.torch.backend.work import PointToPoint

Arrays = list[Array]

MAX_COMPARED_RANKS = 8
"""In a larger group, an exchange costs a rank only the messages of its parts that are not empty."""

HEAD_ELEMENTS = 1 << 14
"""Copying so many elements twice takes about as long as the Python of a message."""


def allreduce(comm: Communicator, outputs: Arrays, _: Arrays, op: Operation) -> None:
    """Reduce one array in place."""
    (x,) = outputs
    if op.factor != 1:
        x[:] = op.scaled(x)
    if comm.size > 1:
        comm.reduce_rounding("allreduce", x, op.name)


def allreduce_joined(comm: Communicator, outputs: Arrays, _: Arrays, op: Operation) -> None:
    """Reduce several arrays in place, by one call."""
    if len(outputs) == 1:
        allreduce(comm, outputs, [], op)
    else:
        joined = np.concatenate(outputs)
        allreduce(comm, [joined], [], op)
        _split_into(outputs, joined)


def broadcast(comm: Communicator, outputs: Arrays, inputs: Arrays, root: int) -> None:
    """Copy the root's input to the other ranks' outputs."""
    (x,) = outputs or inputs
    comm.broadcast(x, root)


def reduce(comm: Communicator, outputs: Arrays, inputs: Arrays, op: Operation, root: int) -> None:
    """Reduce the ranks' inputs into the root's output."""
    (x,) = inputs
    total = np.empty(x.size, x.dtype) if outputs else None
    comm.reduce(op.scaled(x), op.name, root, out=total)
    if outputs:
        outputs[0][:] = total


def allgather(comm: Communicator, outputs: Arrays, inputs: Arrays) -> None:
    """Concatenate all ranks' copies of each input in its output."""
    for whole, x in zip(outputs, inputs, strict=True):
        if np.may_share_memory(whole, x):  # in fully_shard x is this part, and numpy copies nothing
            whole[comm.rank * x.size : (comm.rank + 1) * x.size] = x
            comm.allgather(whole)
        else:
            comm.allgather(x, whole)


def allgather_into_lists(comm: Communicator, outputs: Arrays, inputs: Arrays) -> None:
    """Gather each input into the next `comm.size` outputs, whose sizes may differ."""
    for index, x in enumerate(inputs):
        parts = outputs[index * comm.size : (index + 1) * comm.size]
        sizes = [part.size for part in parts]
        whole = np.empty(sum(sizes), x.dtype)
        if sizes == [x.size] * comm.size:
            comm.allgather(x, whole)
        else:
            uneven(comm, x, None, whole, sizes)
        _split_into(parts, whole)


def gather(comm: Communicator, outputs: Arrays, inputs: Arrays, root: int) -> None:
    """Fill the root's outputs, one after the other, with all ranks' inputs."""
    (x,) = inputs
    rows = np.empty((comm.size, x.size), x.dtype) if outputs else None
    comm.gather(x, root, out=rows)
    if rows is not None:
        _split_into(outputs, rows.ravel())


def reduce_scatter(
    comm: Communicator, outputs: Arrays, inputs: Arrays, ops: list[Operation]
) -> None:
    """Reduce each input, and write this rank's equal part of it to its output."""
    for part, x, op in zip(outputs, inputs, ops, strict=True):
        # If they overlap, the communicator would copy all of x.
        out = np.empty_like(part) if np.may_share_memory(part, x) else part
        comm.reduce_rounding("reduce_scatter", op.scaled(x), op.name, out)
        if out is not part:
            part[:] = out


def reduce_scatter_lists(
    comm: Communicator, outputs: Arrays, inputs: Arrays, ops: list[Operation]
) -> None:
    """Reduce `comm.size` inputs for each output, whose sizes may differ, one to each rank."""
    for index, (output, op) in enumerate(zip(outputs, ops, strict=True)):
        parts = inputs[index * comm.size : (index + 1) * comm.size]
        if all(part.size == output.size for part in parts):
            reduce_scatter(comm, [output], [np.concatenate(parts)], [op])
            continue
        own = np.empty_like(output)
        for root, part in enumerate(parts):
            comm.reduce(op.scaled(part), op.name, root, out=own)
        output[:] = own


def alltoall(comm: Communicator, outputs: Arrays, inputs: Arrays) -> None:
    """Send each rank an equal part of one array."""
    shape = (comm.size, inputs[0].size // comm.size)
    comm.alltoall(inputs[0].reshape(shape), outputs[0].reshape(shape))


def alltoall_rows(
    comm: Communicator,
    outputs: Arrays,
    inputs: Arrays,
    received_rows: list[int],
    sent_rows: list[int],
    p2p: PointToPoint,
) -> None:
    """Send each rank a number of rows of one array."""
    (output,), (x,) = outputs, inputs
    received = _in_elements(received_rows, output)
    sent = _in_elements(sent_rows, x)
    if received[comm.rank] != sent[comm.rank]:
        raise InvalidCall(
            f"invalid tensor size: expected the size {sent[comm.rank]} from this rank itself, got "
            f"{received[comm.rank]}"
        )
    if comm.size <= MAX_COMPARED_RANKS or comm.shares_memory:
        uneven(comm, *_as_bytes(x, sent), *_as_bytes(output, received))
    else:
        p2p.exchange(_cut(output, received), _cut(x, sent))


def scatter(
    comm: Communicator, outputs: Arrays, inputs: Arrays, root: int, p2p: PointToPoint
) -> None:
    """Send each rank one of the root's inputs, whose sizes may differ."""
    if comm.size > MAX_COMPARED_RANKS:
        p2p.exchange(_not_empty(outputs, first_rank=root), _not_empty(inputs))
        return
    nothing = [outputs[0][:0]] * comm.size
    exchange(
        comm, nothing[:root] + outputs + nothing[root + 1 :], inputs or nothing, p2p, as_bytes=False
    )


def exchange(
    comm: Communicator, outputs: Arrays, inputs: Arrays, p2p: PointToPoint, as_bytes: bool = True
) -> None:
    """Send each rank an input, and receive an output from each, of any sizes.

    In a small group the *heads* of all parts travel in one collective, which compares their sizes.
    The rest of a long part is a message, which needs no copy.

    as_bytes: whether the ranks' dtypes may differ, as for `_as_bytes`.
    """
    if comm.size > MAX_COMPARED_RANKS:
        p2p.exchange(_not_empty(outputs), _not_empty(inputs))
        return
    sent_heads = [x[:HEAD_ELEMENTS] for x in inputs]
    heads = [x[:HEAD_ELEMENTS] for x in outputs]
    sent = [x.size for x in sent_heads]
    received = [x.size for x in heads]
    joined = np.empty(sum(received), outputs[0].dtype)
    x = np.concatenate(sent_heads)
    if as_bytes:
        uneven(comm, *_as_bytes(x, sent), *_as_bytes(joined, received))
    else:
        uneven(comm, x, sent, joined, received)
    if HEAD_ELEMENTS in sent or HEAD_ELEMENTS in received:
        p2p.exchange(_tails(outputs), _tails(inputs), is_compared=True)
    _split_into(heads, joined)


REDUCING = (allreduce, allreduce_joined, reduce, reduce_scatter, reduce_scatter_lists)
"""The collectives that compute with the elements. The others only copy bytes."""


def uneven(
    comm: Communicator, x: Array, sent: list[int] | None, out: Array, sizes: list[int]
) -> None:
    """Send each rank a part of `x` of its size in `sent`, or all of `x` if that is None.

    Raises: RankMismatch unless the parts that come have these `sizes`.
    """
    try:
        if sent is None:
            _, counts = comm.allgatherv(x, out=out, return_counts=True)
        else:
            _, counts = comm.alltoallv(x, sent, out=out, return_counts=True)
    except ValueError as error:  # `out` does not fit; the other ranks raise RankMismatch
        raise _size_mismatch(out, sizes, f"another total: {error}") from None
    if counts.tolist() != sizes:
        raise _size_mismatch(out, sizes, str(counts.tolist()))


def _size_mismatch(out: Array, sizes: list[int], got: str) -> RankMismatch:
    unit = "bytes" if out.itemsize == 1 else "elements"
    return RankMismatch(f"invalid tensor size: expected, in {unit}, the parts {sizes}, got {got}")


def _as_bytes(x: Array, sizes: list[int]) -> tuple[Array, list[int]]:
    """Return an operand of an all-to-all, in which a rank without parts may pass any dtype."""
    return x.view(np.uint8), [size * x.itemsize for size in sizes]


def _split_into(parts: Arrays, whole: Array) -> None:
    start = 0
    for part in parts:
        part[:] = whole[start : start + part.size]
        start += part.size


def _in_elements(rows: Sequence[int], x: Array) -> list[int]:
    """Return the sizes of parts with so many of all rows of `x`."""
    row_size = x.size // (sum(rows) or 1)
    return [count * row_size for count in rows]


def _cut(x: Array, sizes: list[int]) -> dict[int, Array]:
    """Return the parts of these sizes that are not empty, by rank."""
    stops = np.cumsum(sizes)
    return {rank: x[stops[rank] - size : stops[rank]] for rank, size in enumerate(sizes) if size}


def _not_empty(parts: Arrays, first_rank: int = 0) -> dict[int, Array]:
    return {rank: x for rank, x in enumerate(parts, first_rank) if x.size}


def _tails(parts: Arrays) -> dict[int, Array]:
    """Return the rest of each part that fills its head. The other side may have a longer one."""
    return {rank: x[HEAD_ELEMENTS:] for rank, x in enumerate(parts) if x.size >= HEAD_ELEMENTS}
