"""What `allreduce`, `allgather` and `alltoall` return when they have overwritten their array.

mpi4py's methods of these names keep their input, so `total = comm.allreduce(counts)` is a habit. If
it returned `counts`, the program would go on with counts that it believes unchanged. None would not
do either, since `p.grad = None` and `a[:] = None` raise nothing.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NoReturn, Protocol, TypeAlias

import numpy as np

from hpcai.comm.calls import operands
from hpcai.common.xp import Array, namespace

ADVICE = (
    "allreduce, allgather and alltoall overwrite their array and do not return it. For a new array "
    'and an unchanged input, as in mpi4py, pass out="new". To work in place, make the call a '
    "statement, and then use the array. To concatenate each rank's rows, call allgatherv(rows)"
)

_OPERATORS = ("add", "sub", "mul", "matmul", "truediv", "floordiv", "mod", "pow", "and", "or")
_USES = (
    *_OPERATORS,
    *(f"r{name}" for name in _OPERATORS),
    *("eq", "ne", "lt", "le", "gt", "ge", "hash"),
    *("bool", "int", "float", "index", "str", "format", "array", "dlpack", "reduce_ex"),
    *("len", "getitem", "setitem", "setattr"),
)
"""The special methods that raise. Python refuses the rarer ones itself, and prints the type.

Iteration fails in `__getitem__`, since `np.concatenate` would replace the message of `__iter__`.
"""


class JaxArray(Protocol):
    """How a type checker tells an array of JAX from those that a call overwrites."""

    def block_until_ready(self) -> Any:
        """As JAX's."""


Immutable: TypeAlias = "complex | np.generic | JaxArray"
"""What a call cannot overwrite, so that it returns a new value. `complex` includes real numbers."""


class InPlaceTypeError(TypeError, AttributeError):
    """Also an AttributeError, so that debuggers and notebooks may probe a statement's value."""


class InPlace:
    """The type of `IN_PLACE`. It declares no operation, so type checkers refuse each use too."""

    def __repr__(self) -> str:
        # An interactive session shows the value of a statement, so this must not raise.
        return '<done in place; out="new" returns an array>'


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise TypeError(ADVICE)


def _refuse_attribute(*_: Any) -> NoReturn:
    raise InPlaceTypeError(ADVICE)


for _name in _USES:
    setattr(InPlace, f"__{_name}__", _refuse)
setattr(InPlace, "__getattr__", _refuse_attribute)  # noqa: B010  (hidden from type checkers)

# Libraries that only test the type, as `p.grad = ...` and `json.dumps` do, print its name.
InPlace.__name__ = InPlace.__qualname__ = 'InPlace (the call needs out="new")'

IN_PLACE = InPlace()


def taking_out(method: Callable[..., None]) -> Callable[..., Any]:
    """Give an in-place method of a communicator's wrapper the original's `out` and result."""
    is_gather = method.__name__ == "allgather"

    @functools.wraps(method)
    def call(comm: Any, x: Array, *arguments: Any, out: Any = None, **options: Any) -> Any:
        if operands.is_immutable(x):  # the result would be lost
            raise TypeError(
                f"{method.__name__} of a reducer's collectives expected a writable array, got "
                f'{type(x).__name__}; pass np.array([x]) with out="new"'
            )
        if out is None or out is x:
            method(comm, x, *arguments, **options)
            return IN_PLACE if out is None else x
        if operands.is_new(out):
            out = namespace(x).empty((comm.size, *x.shape) if is_gather else x.shape, x.dtype)
        if is_gather:
            operands.copy_to_chunk(out, x, comm.rank, comm.size)
        else:
            operands.copy_to_out(method.__name__, out, x)
        method(comm, out, *arguments, **options)
        return out

    return call
