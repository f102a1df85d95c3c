"""The doors by which a call on GPU arrays reaches the executor.

    repeat      a plain array of cupy or PyTorch, in a call like an earlier one; it checks no more
    collective  the slow door, for first calls, other libraries, odd types and mixed devices

A mean in a wire format has one door, `wire_mean`.

An array is *plain* if it lies on the communicator's GPU, in C order, aligned to its elements.
"""

from __future__ import annotations

import contextlib
import functools
import math
import sys
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import numpy as np

from hpcai.comm.algorithms import schedule
from hpcai.comm.algorithms.compressed import CompressedCall
from hpcai.comm.checking import checks
from hpcai.comm.checking.checks import CallRecord
from hpcai.comm.executors.plan_cache import Plan
from hpcai.comm.gpu import memory, pinned, routes, wire_route
from hpcai.comm.gpu.device import Device, DeviceComm, device_of
from hpcai.comm.gpu.executor import AddActions, PreparedCall
from hpcai.comm.gpu.wire_tables import WireMean, mean_of_runs
from hpcai.comm.watchdog import streams
from hpcai.common import log
from hpcai.common.xp import Array, copy_into, namespace, on_host, to_host
from hpcai.ops import foreign
from hpcai.ops.gpu.device import address

Form = tuple[np.dtype, tuple[int, ...]]
"""A dtype and a shape."""


def repeat(device: Device, kind: str, x: Any, op: Any, root: Any, algorithm: Any, out: Any) -> bool:
    """Run a call that is prepared. Return False, with nothing done, for any other.

    Each Python call on this way delays the GPU, so `Dispatch.guarded` is inlined.
    """
    comm = device.comm
    # 1.0 would find the call of the root 1, and a list has no hash.
    if type(op) is not str or type(root) is not int or type(algorithm) is not str:
        return False
    found = _plain_arrays(device, [x] if out is None else [x, out])
    if found is None or comm.dispatch.mixes_gpu_and_host:
        return False
    stream, (form, whole, nbytes), *others = found
    source = result = 0
    if others:
        out_form, out_address, out_bytes = others[0]
        if not _fits(kind, form, out_form, comm.rank, comm.size):
            return False
        if out is not x:
            if whole < out_address + out_bytes and out_address < whole + nbytes:
                return False
            source, result = whole, out_address
            # The ranks compare the whole array. That of a reduce-scatter must not be written.
            form, whole = (form, 0) if kind == "reduce_scatter" else (out_form, out_address)
    guard = comm.guard
    guard.enter(kind)
    try:
        key = kind, op, root, algorithm, form, False, guard.owner, guard.thread
        plan = device.executor.calls.get(key)
        values = 0, source, result, 0
        return bool(plan and device.executor.run(plan.routine, (x, out), [whole], stream, values))
    except BaseException as error:
        guard.failed(error)
        raise
    finally:
        guard.leave()


def _plain_arrays(device: Device, arrays: list[Any]) -> list[Any] | None:
    """Return the current stream of the arrays' library, and each one's form, address and bytes.

    Return None unless all are plain, and of one library.
    """
    library_type = type(arrays[0])
    gpu = device.gpu.id
    found = [0]
    for x in arrays:
        if type(x) is not library_type:
            return None
        if library_type is device.xp.ndarray:
            if x.data.device_id != gpu or not x.flags.c_contiguous:
                return None
            dtype, start = x.dtype, x.data.ptr
            found[0] = device.xp.cuda.get_current_stream(gpu).ptr
        elif (torch := sys.modules.get("torch")) and library_type is getattr(torch, "Tensor", None):
            if not x.is_cuda or x.get_device() != gpu or x.layout is not torch.strided:
                return None
            if x.requires_grad or x.is_neg() or x.is_conj() or not x.is_contiguous():
                return None
            try:
                dtype, start = foreign.dtype_of_tensors(x.dtype), x.data_ptr()
            except (TypeError, RuntimeError):  # numpy lacks the dtype, or the tensor has no storage
                return None
            if x.untyped_storage().nbytes() < x.nbytes:  # FSDP has freed it
                return None
            # The public `current_stream` makes an object, which takes as long as a launch.
            found[0] = torch._C._cuda_getCurrentRawStream(gpu)
        else:
            return None
        if start % dtype.itemsize:
            return None
        found.append(((dtype, x.shape), start, x.nbytes))  # type: ignore[arg-type]
    return found


@functools.lru_cache(maxsize=1024)
def _fits(kind: str, x: Form, out: Form, rank: int, size: int) -> bool:
    """Return whether a collective of `x` can write its result to `out`."""
    (dtype, shape), (out_dtype, out_shape) = x, out
    n = math.prod(shape)
    if kind == "allgather":
        return dtype == out_dtype and math.prod(out_shape) == size * n
    if kind == "reduce_scatter":
        chunk = schedule.split(n, size, rank)
        return dtype == out_dtype and math.prod(out_shape) == chunk.stop - chunk.start
    return x == out


def collective(comm: DeviceComm, call: CallRecord) -> None:
    """Compare a call, whose arguments are valid on this rank, with the others', and run it.

    Its array is contiguous, its GPU is current, and there are several ranks.
    """
    kind, x, op, root, algorithm, _ = call
    if op in checks.BIT_OPERATIONS or (x.dtype.kind == "c" and op == "prod"):
        # no kernel has these folds
        _on_host_copy(comm, call._replace(algorithm="auto" if algorithm == "nccl" else algorithm))
        return
    if op and _needs_conversion(x.dtype, op):
        comm.dispatch.agree(call)  # before the array changes
        if not comm.dispatch.mixes_gpu_and_host:
            with comm.guard.nested():
                _reduce_converted(comm, call)
    elif device := _device_for(comm, call):
        key = kind, op, root, algorithm, (x.dtype, x.shape), checks.is_fortran(x)
        record = call._replace(x=foreign.unowned(x), choice=int(root))
        add_actions = functools.partial(routes.add_collective, device, record)
        with _made_plain(device, [checks.flat(x)]) as arrays:
            _run(device, key, record, add_actions, arrays)
    if comm.dispatch.mixes_gpu_and_host:
        _on_host_copy(comm, call)


def compressed_mean(
    comm: DeviceComm,
    call: CompressedCall,
    runs: Sequence[Array],
    residual: Array | None,
    key: int,
    by_nccl: bool,
) -> None:
    """As Communicator.compressed_mean, for valid GPU arrays."""
    record = CallRecord(checks.COMPRESSED, foreign.unowned(runs[0]), "", call.description)
    if _device_for(comm, record):
        mean = mean_of_runs(call, runs[0].dtype)
        wire_mean(comm, mean, [*runs, residual], key, by_nccl=by_nccl, record=record)
    if comm.dispatch.mixes_gpu_and_host:
        with comm.guard.nested(), on_host([residual, *runs]) as (host_residual, *host_runs):
            comm.compressed_mean(call, host_runs, host_residual, key)


def wire_mean(
    comm: DeviceComm,
    mean: WireMean,
    arrays: list[Any],
    key: int,
    factor: float = 1.0,
    by_nccl: bool = False,
    record: CallRecord | None = None,
) -> None:
    """Replace contiguous GPU arrays that do not overlap by their means, within the guard.

    Args:
        arrays: those of `mean`, and then the residual of each bucket, or None.
        key, by_nccl: as for Communicator.compressed_mean.
        factor: multiplies this rank's arrays, if `mean` is weighted.
        record: what the ranks compare, if others may have host arrays.
    """
    device = comm.dispatch.device or device_of(comm, namespace(arrays[0]))
    gpu = device.gpu.id
    addresses = []
    for x in arrays:
        if x is None or not x.size:
            addresses.append(0)
        elif x.data.device_id == gpu and not x.data.ptr % x.itemsize:
            addresses.append(x.data.ptr)
        else:
            with _made_plain(device, arrays) as plain:
                wire_mean(comm, mean, plain, key, factor, by_nccl, record)
            return
    executor = device.executor
    kind = mean, by_nccl, record and record.x.shape, comm.guard.owner, comm.guard.thread
    if (plan := executor.calls.get(kind)) is None:
        record = record or CallRecord(checks.COMPRESSED, None, "", mean.description)
        add_actions = functools.partial(wire_route.add_mean, device, mean, by_nccl)
        prepared = PreparedCall(record, comm.dispatch.comparison(record), add_actions)
        plan = executor.calls.keep(kind, Plan(prepared))
    values = key, 0, 0, int(np.float32(factor).view(np.uint32))
    executor.run(
        plan.routine, arrays, addresses, device.xp.cuda.get_current_stream(gpu).ptr, values
    )


def _device_for(comm: DeviceComm, call: CallRecord) -> Device | None:
    """Return the communicator's Device; None if other ranks pass host arrays.

    The first call compares twice, since all ranks must have GPU arrays to make the Device together.
    """
    dispatch = comm.dispatch
    if dispatch.device is None and not dispatch.mixes_gpu_and_host:
        dispatch.agree(call)
    if dispatch.mixes_gpu_and_host:
        return None
    device = device_of(comm, namespace(call.x))
    dispatch.repeat_on_gpu = functools.partial(repeat, device)
    return device


def _run(
    device: Device,
    form: tuple[Hashable, ...],
    record: CallRecord,
    add_actions: AddActions,
    arrays: list[Array],
) -> None:
    """Run a call on plain arrays and the current stream, and keep it for `repeat`."""
    guard = device.comm.guard
    executor = device.executor
    # The ranks compare the calling thread, and a list takes turns with its owner's calls of NCCL.
    key = *form, guard.owner, guard.thread
    if (plan := executor.calls.get(key)) is None:
        prepared = PreparedCall(record, device.comm.dispatch.comparison(record), add_actions)
        plan = executor.calls.keep(key, Plan(prepared))
    addresses = [x.data.ptr if x.size else 0 for x in arrays]  # type: ignore[attr-defined]
    executor.run(plan.routine, arrays, addresses, device.xp.cuda.get_current_stream().ptr)


@contextlib.contextmanager
def _made_plain(device: Device, arrays: Sequence[Any]) -> Iterator[list[Any]]:
    """Yield contiguous arrays, or None, as plain ones. Copies are written back.

    The communicator's GPU is current meanwhile.
    """
    with device.gpu, contextlib.ExitStack() as stack:
        yield [
            x
            if x is None or (x.data.device_id == device.gpu.id and not x.data.ptr % x.itemsize)
            else stack.enter_context(_copied_here(x))
            for x in arrays
        ]


@contextlib.contextmanager
def _copied_here(x: Any) -> Iterator[Array]:
    """Yield an aligned copy on the current GPU. cupy's kernels could read only the bytes of `x`."""
    xp = namespace(x)
    if x.data.device_id != xp.cuda.get_device_id():
        log.notice_once(
            f"a communicator works on the GPU of its first array, {xp.cuda.get_device_id()}, so "
            "arrays on others go through the host, more slowly; give each GPU a comm.split(0)"
        )
    raw = xp.ndarray(x.nbytes, np.uint8, x.data)
    here = xp.asarray(to_host(raw))
    yield here.view(x.dtype)
    copy_into(raw, here)


def _needs_conversion(dtype: np.dtype, op: str) -> bool:
    """Return whether the kernels, which know int32 and int64, cannot reduce these as they are."""
    is_unsigned_order = dtype.kind == "u" and op in ("max", "min")
    return dtype.kind in "biu" and (dtype.itemsize < 4 or op == "mean" or is_unsigned_order)


def _reduce_converted(comm: DeviceComm, call: CallRecord) -> None:
    """Reduce integers or bools by calls on int32 or int64."""
    kind, x, op, _, algorithm, _ = call
    reduce = functools.partial(comm.collective, kind, root=0, algorithm=algorithm)
    with _made_plain(device_of(comm, namespace(x)), [checks.flat(x)]) as (flat,):
        if flat.itemsize < 4 and op == "mean":  # the sum cannot overflow, and rounds toward zero
            total = reduce(flat.astype(np.int64), op="sum")
            flat[...] = (total + (total < 0) * (comm.size - 1)) // comm.size
        elif flat.itemsize < 4:
            flat[...] = reduce(flat.astype(np.int32), op=op)
        elif op == "mean":
            checks.integer_mean_into(flat, comm.size, functools.partial(reduce, op="sum"))
        else:
            signed = flat.view(f"i{flat.itemsize}")
            sign_bit = np.iinfo(signed.dtype).min  # flipping it keeps the order
            signed ^= sign_bit
            reduce(signed, op=op)
            signed ^= sign_bit


def _on_host_copy(comm: DeviceComm, call: CallRecord) -> None:
    """Run the collective on a pinned copy: if no kernel folds it, or some ranks use no GPU."""
    kind, x, op, root, algorithm, _ = call
    xp = namespace(x)
    raw = pinned.empty(xp, x.nbytes)
    host_copy = np.ndarray(x.shape, x.dtype, raw, order="F" if checks.is_fortran(x) else "C")

    def copy(to: Array, source: Array) -> None:
        memory.copy(xp, address(to), address(source), x.nbytes)
        streams.synchronize(xp.cuda.get_current_stream().record(), comm.transport, kind)

    copy(raw, x)
    with comm.guard.nested():
        comm.collective(kind, host_copy, op, root, algorithm)
    copy(x, raw)
