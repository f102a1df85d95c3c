"""What the stand-in's device does wrong on request: $STANDIN_FAULTS has names of faults, with commas between them.

aware           the host can read device addresses, as where an MPI library knows CUDA; else reading one is a crash
ipc_open        another process's memory cannot be opened
ipc_event       another process's events cannot be opened
event_lost      events between processes never come, from the third record of each on (event_lost:N: from the Nth)
malloc:BYTES    allocations of so many bytes or more fail
host_register   host memory cannot be pinned where it lies
copy_lost       copies from the device to pinned memory never end
event_invalid   another process's events can be opened, but are invalid
no_peer         no device has peer access to another one
crash           the process ends by a signal when it opens another one's memory
"""

from __future__ import annotations

import os

TEXTS = {
    2: "cudaErrorMemoryAllocation: out of memory",
    1: "cudaErrorInvalidValue: invalid argument",
    35: "cudaErrorInsufficientDriver: CUDA driver version is insufficient for CUDA runtime version",
    100: "cudaErrorNoDevice: no CUDA-capable device is detected",
    101: "cudaErrorInvalidDevice: invalid device ordinal",
    201: "cudaErrorDeviceUninitialized: invalid device context",
    205: "cudaErrorMapBufferObjectFailed: mapping of buffer object failed",
    217: "cudaErrorPeerAccessUnsupported: peer access is not supported between these two devices",
    400: "cudaErrorInvalidResourceHandle: invalid resource handle",
    600: "cudaErrorNotReady: device not ready",
    700: "cudaErrorIllegalAddress: an illegal memory access was encountered",
    704: "cudaErrorPeerAccessAlreadyEnabled: peer access is already enabled",
    712: "cudaErrorHostMemoryAlreadyRegistered: part or all of the requested memory range is already mapped",
    713: "cudaErrorHostMemoryNotRegistered: pointer does not correspond to a registered memory region",
    801: "cudaErrorNotSupported: operation not supported",
}


class CUDARuntimeError(RuntimeError):
    """An error of the CUDA runtime, by its number."""

    def __init__(self, status: int):
        self.status = status
        super().__init__(TEXTS[status])

    def __reduce__(self):
        return type(self), (self.status,)


def asked(name: str) -> str | None:
    """Return the value of a fault, "" if it has none; None where it was not asked for."""
    for entry in os.environ.get("STANDIN_FAULTS", "").split(","):
        fault, _, value = entry.partition(":")
        if fault == name:
            return value
    return None


def refuse(name: str, status: int) -> None:
    """Raise the error of this number if the fault was asked for."""
    if asked(name) is not None:
        raise CUDARuntimeError(status)
