"""The C functions of CUDA's driver and of NCCL, which hpcai's native replay calls by address."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable
from ctypes import POINTER, c_int, c_uint, c_uint8
from ctypes import c_uint64 as word
from types import SimpleNamespace
from typing import Any

from cupy_backends.cuda.api import runtime as real

from . import calls, capture, driver, machine, nccl, runtime, transfers
from .faults import Status


class _Thread(threading.local):
    def __init__(self) -> None:
        self.devices: list[int] = []  # beneath the current context
        self.is_polling = False
        self.error: BaseException | None = None


_thread = _Thread()
_check_status = real.check_status


def check_status(status: int) -> None:
    """As cupy's. It also raises what no status can say, such as a finding of the emulator."""
    error, _thread.error = _thread.error, None
    if error is not None:
        raise error
    _check_status(status)


def _exported(function: Callable[..., Any], *parameters: Any) -> Any:
    """Return a C function that returns a status in place of an exception."""

    def call(*arguments: Any) -> int:
        try:
            return function(*arguments) or Status.SUCCESS
        except (real.CUDARuntimeError, nccl.NcclError) as error:
            return error.status
        except BaseException as error:
            _thread.error = error
            return Status.UNKNOWN

    return ctypes.CFUNCTYPE(c_int, *parameters)(call)


def _launch(*arguments: int) -> None:
    driver.launchKernel(*arguments, ends_with_null=True)


def _query(event: int) -> int:
    """The replay queries an event only to wait for it."""
    if not _thread.is_polling:
        calls.note("wait", "polling")
    status = runtime.eventQuery(event)
    _thread.is_polling = status == Status.NOT_READY
    return status


def _get_context(context: Any) -> None:
    context[0] = machine.device() + 1


def _push_context(context: int) -> None:
    _thread.devices.append(machine.device())
    machine.use_device(context - 1)


def _pop_context(_: int) -> None:
    machine.use_device(_thread.devices.pop())


def _copy(to: int, source: int, nbytes: int, stream: int) -> None:
    runtime.memcpyAsync(to, source, nbytes, transfers.ANY_WAY, stream)


def _of_communicator(method: str, *parameters: Any) -> Any:
    """Return the C function of a method, which takes the communicator before the stream."""

    def call(*arguments: int) -> None:
        *first, handle, stream = arguments
        getattr(nccl.communicators[handle], method)(*first, stream)

    return _exported(call, *parameters, word, word)


# Each looks its function up when it is called, so that tests can replace that.
DRIVER = SimpleNamespace(
    cuLaunchKernel=_exported(_launch, word, *[c_uint] * 7, word, word, word),
    cuMemcpyAsync=_exported(_copy, word, word, word, word),
    cuMemsetD8Async=_exported(lambda *x: runtime.memsetAsync(*x), word, c_uint8, word, word),
    cuEventRecord=_exported(lambda *x: runtime.eventRecord(*x), word, word),
    cuStreamWaitEvent=_exported(lambda *x: runtime.streamWaitEvent(*x), word, word, c_uint),
    cuEventQuery=_exported(_query, word),
    cuCtxGetCurrent=_exported(_get_context, POINTER(word)),
    cuCtxPushCurrent_v2=_exported(_push_context, word),
    cuCtxPopCurrent_v2=_exported(_pop_context, word),
    cuThreadExchangeStreamCaptureMode=capture.cuThreadExchangeStreamCaptureMode,
)

NCCL = SimpleNamespace(
    ncclAllReduce=_of_communicator("allReduce", word, word, word, c_int, c_int),
    ncclReduceScatter=_of_communicator("reduceScatter", word, word, word, c_int, c_int),
    ncclAllGather=_of_communicator("allGather", word, word, word, c_int),
    ncclSend=_of_communicator("send", word, word, c_int, c_int),
    ncclRecv=_of_communicator("recv", word, word, c_int, c_int),
    ncclGroupStart=_exported(nccl.groupStart),
    ncclGroupEnd=_exported(nccl.groupEnd),
)
