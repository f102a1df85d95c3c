"""PyTorch's reductions, as operations of the communicator."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed import ReduceOp

from hpcai.comm import Communicator
from hpcai.common.xp import Array, accumulation_dtype
from hpcai.errors import UsageError
from hpcai.torch.backend.tensors import DTYPES, array, contiguous, overwrite

OP = ReduceOp.RedOpType
ARITHMETIC = {OP.SUM: "sum", OP.AVG: "mean", OP.PRODUCT: "prod"}
ORDERED = {**ARITHMETIC, OP.MIN: "min", OP.MAX: "max"}
BITWISE = {OP.BAND: "band", OP.BOR: "bor", OP.BXOR: "bxor"}
ALL = {**ORDERED, **BITWISE}
OF_BOOLS = {**ALL, OP.SUM: "max", OP.AVG: "min", OP.PRODUCT: "min"}  # a mean is truncated

NAMES = {hash(ReduceOp(op)): name for op, name in ALL.items()}
"""The names for numbers, by a hash, which is faster to look up than a ReduceOp."""


class Operation(NamedTuple):
    """An operation of the communicator, and a factor for this rank's input."""

    name: str
    factor: float = 1.0

    def scaled(self, x: Array) -> Array:
        """Return the factor times `x`; `x` itself if the factor is 1."""
        if self.factor == 1:
            return x
        with np.errstate(all="ignore"):
            product: Array = np.multiply(x, self.factor, dtype=accumulation_dtype(x.dtype))
            return product.astype(x.dtype, copy=False)


def _supported(dtype: torch.dtype) -> dict[Any, str]:
    if dtype.is_complex:
        return ARITHMETIC
    if dtype == torch.bool:
        return OF_BOOLS
    return ORDERED if dtype.is_floating_point else ALL


_OPERATIONS = {
    (hash(ReduceOp(op)), dtype): Operation(name)
    for dtype in DTYPES
    for op, name in _supported(dtype).items()
}


def reducible_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which values are reduced: a wider one for float8 and complex32."""
    if dtype in DTYPES or not (dtype.is_floating_point or dtype.is_complex):
        return dtype
    return torch.complex64 if dtype.is_complex else torch.float32


def widened(x: torch.Tensor) -> torch.Tensor:
    """Return `x`, or a copy of it in its `reducible_dtype`."""
    return x if x.dtype in DTYPES else contiguous(x).to(reducible_dtype(x.dtype))


def operation(op: Any, dtype: torch.dtype) -> Operation:
    """Return the operation for a ReduceOp. Raises: UsageError if the dtype does not support it."""
    try:
        return _OPERATIONS[hash(op), reducible_dtype(dtype)]
    except KeyError:
        is_inexact = dtype.is_floating_point or dtype.is_complex
        if op.op != OP.PREMUL_SUM or not is_inexact:
            raise UsageError(f"there is no reduction {op.op.name} of {dtype}") from None
    return Operation("sum", float(op.__getstate__()[1]))  # PyTorch 2.6 has no op.factor


def kernel_op(x: torch.Tensor, op: Any) -> str:
    """Return the communicator's name for a ReduceOp on this tensor; empty if it has none."""
    return _OPERATIONS.get((hash(op), x.dtype), Operation("")).name


def reduce(comm: Communicator, x: torch.Tensor, op: Any) -> None:
    """Reduce a contiguous tensor in place, by any ReduceOp but PREMUL_SUM. Raises: UsageError."""
    total = widened(x)
    comm.reduce_rounding("allreduce", array(total), operation(op, x.dtype).name)
    if total is not x:
        overwrite(x, total)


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
