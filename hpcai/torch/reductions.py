"""Reductions of tensors.

The kernels support four operations on six dtypes. For all other cases the elements of all ranks are
gathered and folded in rank order, so that all ranks still get the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import ReduceOp

from hpcai.comm import Communicator
from hpcai.core.xp import CODES
from hpcai.errors import UsageError
from hpcai.torch.tensors import DTYPES, array, empty, overwrite, unwrapped

PIECE = 1 << 20
"""The number of elements that are gathered at a time."""

OP = ReduceOp.RedOpType
KERNEL_OPS = {
    hash(ReduceOp(op)): name
    for op, name in ((OP.SUM, "sum"), (OP.AVG, "mean"), (OP.MIN, "min"), (OP.MAX, "max"))
}
"""The kernels' names of operations, by hash, which is faster to look up than a ReduceOp."""

TORCH_OPS: dict[Any, Callable[..., torch.Tensor]] = {
    OP.SUM: torch.add,
    OP.AVG: torch.add,
    OP.MIN: torch.minimum,
    OP.MAX: torch.maximum,
    OP.PRODUCT: torch.mul,
    OP.BAND: torch.bitwise_and,
    OP.BOR: torch.bitwise_or,
    OP.BXOR: torch.bitwise_xor,
}
BITWISE_OPS = (OP.BAND, OP.BOR, OP.BXOR)
COMPLEX_DTYPES = (torch.complex64, torch.complex128)
KERNEL_DTYPES = {dtype for dtype, numpy_dtype in DTYPES.items() if numpy_dtype in CODES}


def reduce(comm: Communicator, x: torch.Tensor, op: Any) -> None:
    """Reduce a contiguous tensor in place.

    Raises: UsageError for an operation that the dtype does not support.
    """
    name = kernel_op(x, op)
    if name:
        if comm.size > 1:
            comm.allreduce(array(x), name)
    elif op.op == OP.PREMUL_SUM and (x.is_floating_point() or x.is_complex()):
        factor = op.__getstate__()[1]  # PyTorch 2.6 has no op.factor
        overwrite(x, unwrapped(x) * factor)
        reduce(comm, x, ReduceOp(OP.SUM))
    elif x.is_complex() and op.op in (OP.SUM, OP.AVG):
        reduce(comm, torch.view_as_real(x), op)
    else:
        _check_supported(x.dtype, op.op)
        for part in x.detach().view(-1).split(PIECE):
            _reduce_by_allgather(comm, part, op.op)


def reduce_sparse(comm: Communicator, x: torch.Tensor, op: Any) -> None:
    """Sum sparse tensors: gather all, since their indices differ, and add them in rank order."""
    if kernel_op(x, op) != "sum":
        raise UsageError(
            f"sparse tensors of floats and integers can be summed; got {op.op.name} of {x.dtype}"
        )
    local = x.coalesce()
    total = torch.zeros_like(x)
    for indices, values in comm.allgather_object((local.indices(), local.values())):
        total = total + torch.sparse_coo_tensor(indices, values, x.shape, check_invariants=True)
    x.copy_(total.coalesce())


def kernel_op(x: torch.Tensor, op: Any) -> str:
    """Return the kernels' name of this operation; empty if they lack it for this dtype."""
    name = KERNEL_OPS.get(hash(op), "")
    has_kernel = x.dtype in KERNEL_DTYPES or (x.dtype in COMPLEX_DTYPES and name in ("sum", "mean"))
    return name if has_kernel else ""


def _reduce_by_allgather(comm: Communicator, x: torch.Tensor, op: Any) -> None:
    """Reduce a flat tensor in place: gather all ranks' copies, and fold them in rank order."""
    rows = empty((comm.size, x.numel()), x.dtype)
    rows[comm.rank] = x
    comm.allgather(array(rows))
    if op == OP.AVG and not x.is_floating_point():
        rows = rows.long()  # so that the sum of shorter integers does not overflow
    total = rows[0]
    for row in rows[1:]:
        total = TORCH_OPS[op](total, row)
    if op == OP.AVG:
        total = torch.div(total, comm.size, rounding_mode="trunc")
    overwrite(x, total)


def _check_supported(dtype: torch.dtype, op: Any) -> None:
    lacks_bits = op in BITWISE_OPS and (dtype.is_floating_point or dtype.is_complex)
    lacks_order = op in (OP.MIN, OP.MAX) and dtype.is_complex
    if op not in TORCH_OPS or lacks_bits or lacks_order:
        raise UsageError(f"there is no reduction {op.name} of {dtype}")
