"""The five ordinary collectives, where the fast path has not taken them as they came."""

from __future__ import annotations

import sys
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcai.comm.algorithms import schedule
from hpcai.comm.calls import operands, scalars
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.transport.mpi import handles
from hpcai.common.xp import Array, gpu_of, namespace
from hpcai.ops import foreign, native

if TYPE_CHECKING:
    from hpcai.comm.gpu.device import DeviceComm

chunk_slice = lru_cache(maxsize=256)(schedule.split)
"""`schedule.split` with a cache, which takes a third of the time."""


def in_place(comm: DeviceComm, kind: str, x: Any, op: Any, root: int, algorithm: str) -> Any:
    """Run the collective on a number or on an array of any library, and return the result."""
    if type(x) is np.ndarray:
        _on_array(comm, CallRecord(kind, x, op, root, algorithm))
    elif kind in ("allreduce", "broadcast", "allgather") and scalars.is_number(x):
        return scalars.collective(comm, kind, x, op, root, algorithm)
    elif foreign.is_jax(x):
        try:
            copy = operands.readable(kind, x).copy()
        except TypeError as problem:
            comm.dispatch.refuse(kind, problem)
        return operands.like(comm.collective(kind, copy, op, root, algorithm), x)
    elif borrowed := foreign.borrow(x):
        with borrowed.using() as view:
            comm.collective(kind, view, op, root, algorithm)
    else:
        with gpu_of(x):
            _on_array(comm, CallRecord(kind, x, op, root, algorithm))
    return x


def _on_array(comm: DeviceComm, call: CallRecord) -> None:
    """Give the call an operation's name and a contiguous array, and run it."""
    kind, x, op, root, algorithm, _ = call
    if type(op) is not str and (op_name := handles.operation(op, x)):
        comm.collective(kind, x, op_name, root, algorithm)
    elif checks.needs_c_order(kind, x) and not checks.chunk_problem(kind, x):
        x[...] = comm.collective(kind, x.copy(), op, root, algorithm)
    else:
        comm.dispatch.guarded(kind, _check_and_run, comm, call)


def _check_and_run(comm: DeviceComm, call: CallRecord) -> None:
    """Check the arguments, and run the call on the GPU or on a dtype that the kernels fold."""
    kind, x, op, root, algorithm, _ = call
    dispatch = comm.dispatch
    on_gpu = namespace(x) is not np
    problem = (
        checks.chunk_problem(kind, x)
        or checks.array_problem(kind, x, op)
        or checks.rows_problem(kind, x, comm.size)
        or checks.choice_problem(kind, root, algorithm, comm.transport, comm.shares_memory, on_gpu)
    )
    dispatch.check(kind, problem)
    if comm.size == 1:
        dispatch.agree(call)
        if op in checks.LOGICAL:
            x[...] = x != 0
        return
    if on_gpu:
        from hpcai.comm.gpu.doors import collective as gpu_collective

        gpu_collective(comm, call)
        return
    # Narrower integers are widened by `reducible_copy`.
    may_overflow = op == "mean" and x.dtype.kind in "iu" and x.itemsize >= 4
    if may_overflow and _mean_of_large_integers(comm, call):
        return
    flat = checks.flat(x)
    reducible = checks.reducible_copy(flat, op)
    dispatch.checked_calls += 1
    dispatch.run(call, reducible)
    if reducible is not flat:
        flat[...] = reducible


def _mean_of_large_integers(comm: DeviceComm, call: CallRecord) -> bool:
    """Take the mean by quotients and remainders if the plain sum may overflow on any rank.

    Returns: whether it did; otherwise the array is unchanged.
    """
    comm.dispatch.agree(call)
    with comm.guard.nested():
        may_overflow = np.array([checks.may_overflow(call.x, comm.size)], np.int32)
        comm.allreduce(may_overflow, "max")
        if not may_overflow[0]:
            return False
        sum_up = partial(comm.collective, call.kind, op="sum", root=0, algorithm=call.algorithm)
        checks.integer_mean_into(checks.flat(call.x), comm.size, sum_up)
        return True


def to_new(comm: DeviceComm, kind: str, x: Any, op: Any, root: int, algorithm: str) -> Any:
    """Run a collective that only reads `x`, and return a new array of its library."""
    if scalars.is_number(x):
        return in_place(comm, kind, x, op, root, algorithm)
    try:
        source = x if type(x) is np.ndarray else operands.readable(kind, x)
    except TypeError as problem:
        comm.dispatch.refuse(kind, problem)
    shape = source.shape
    if kind == "allgather":
        shape = (comm.size, *shape)
    elif kind == "reduce_scatter":
        chunk = chunk_slice(source.size, comm.size, comm.rank)
        shape = (chunk.stop - chunk.start,)
    if foreign.is_torch(x):
        # On a GPU only PyTorch's own memory is safe on PyTorch's streams.
        result = comm.collective(kind, x.detach(), op, root, algorithm, x.new_empty(shape))
        return operands.refusing_backward(result, x)
    with gpu_of(source):
        result = namespace(source).empty(shape, source.dtype)
    comm.collective(kind, source, op, root, algorithm, result)
    if source is x:
        return result
    operands.release(x)
    return operands.like(result, x)


def to_out(
    comm: DeviceComm, kind: str, x: Any, op: Any, root: int, algorithm: str, out: Any
) -> None:
    """Run a collective that only reads `x`, and writes `out`."""
    source, result = foreign.viewed(x), foreign.viewed(out)
    arguments = kind, source, op, root, result
    is_native = comm.size > 1 and native.is_native()
    if is_native and native.kernels().is_plain_call(comm.rank, comm.size, arguments):
        call = CallRecord(kind, source if kind == "reduce_scatter" else result, op, root, algorithm)
        comm.dispatch.guarded(kind, _run_from_source, comm, call, source, result)
    else:
        _on_copy(comm, kind, x, op, root, algorithm, out)


def _run_from_source(comm: DeviceComm, call: CallRecord, source: Array, result: Array) -> None:
    """Run a call whose arguments the kernels have checked, all but its algorithm."""
    kind, _, _, root, algorithm, _ = call
    problem = checks.choice_problem(
        kind, root, algorithm, comm.transport, comm.shares_memory, False
    )
    comm.dispatch.check(kind, problem)
    comm.dispatch.checked_calls += 1
    comm.dispatch.run(call, checks.flat(result), source=checks.flat(source))


def _on_copy(
    comm: DeviceComm, kind: str, x: Any, op: Any, root: int, algorithm: str, out: Any
) -> None:
    """As `to_out`, for arrays that overlap, have gaps, need another dtype, or lie on a GPU."""
    dispatch = comm.dispatch
    try:
        operands.require_no_graph(kind, x)
        if kind == "reduce_scatter":
            whole = operands.readable(kind, x)
            chunk = chunk_slice(whole.size, comm.size, comm.rank)
            shape = operands.chunk_shape(out, whole, chunk)
        elif kind == "allgather":
            operands.copy_to_chunk(out, x, comm.rank, comm.size)
        else:
            operands.copy_to_out(kind, out, x)
    except operands.PROBLEMS as problem:
        dispatch.refuse(kind, problem)
    if kind == "reduce_scatter":
        with gpu_of(whole):
            whole = whole.copy()
        operands.release(x)
        comm.collective(kind, whole, op, root, algorithm)
        operands.store(out, whole.reshape(-1)[chunk].reshape(shape))
    else:
        comm.collective(kind, out, op, root, algorithm)


def reduce_scatter(comm: DeviceComm, x: Any, op: Any, algorithm: str) -> Any:
    """As Communicator.reduce_scatter in place."""
    if borrowed := foreign.borrow(x):
        with borrowed.using() as view:
            if not foreign.is_torch(x):
                return reduce_scatter(comm, view, op, algorithm)
            comm.collective("reduce_scatter", view, op, 0, algorithm)
    else:
        x = view = comm.collective("reduce_scatter", x, op, 0, algorithm)
    own_slice = chunk_slice(view.size, comm.size, comm.rank)
    if view.ndim == 1:
        return x[own_slice]
    is_shared_value = view.ndim == 0 and comm.size > 1
    if is_shared_value:
        x = comm.broadcast(x, comm.size - 1)  # completes the sum, which `allgather` will not
    chunk = x.reshape(-1)[own_slice]
    if foreign.is_jax(x) or (view.flags.c_contiguous and not is_shared_value):
        return chunk
    return _read_only(chunk)


def _read_only(chunk: Any) -> Any:
    """Return a chunk that refuses changes, since they would never reach `allgather(x)`."""
    if isinstance(chunk, np.ndarray):
        chunk.flags.writeable = False
        return chunk
    if foreign.is_torch(chunk):
        with sys.modules["torch"].inference_mode():  # PyTorch has no other read-only tensors
            return chunk.clone()
    raise ValueError(
        "reduce_scatter expected a GPU array with an axis, got shape (); pass x.reshape(1) to it "
        "and to allgather"
    )


def allgather_value(comm: DeviceComm, x: Any, algorithm: str) -> Any:
    """Return all ranks' values of an array without axes, in its library."""
    try:
        values = operands.on_host("allgather", x).repeat(comm.size)
    except operands.PROBLEMS as problem:
        comm.dispatch.refuse("allgather", problem)
    comm.collective("allgather", values, "", 0, algorithm)
    return operands.refusing_backward(operands.like(values, x), x)
