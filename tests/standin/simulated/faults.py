"""What the simulated GPU does wrong on request: $STANDIN_FAULTS has names of faults, with commas
between them.

aware           the host can read device addresses, as where an MPI library knows CUDA; else reading one is a crash
ipc_open        another process's memory cannot be opened
ipc_event       another process's events cannot be opened
event_lost      events between processes never come, from the third record of each on (event_lost:N: from the Nth)
malloc:BYTES    allocations of so many bytes or more fail
host_register   host memory cannot be pinned where it lies
copy_lost       copies from the device to registered host memory never end
event_invalid   another process's events can be opened, but are invalid
no_peer         no device has peer access to another one
nccl_link       NCCL's kernels never end, and it reports an asynchronous error
nccl_isolated   each rank has another GPU, whatever its number; NCCL starts, and refuses each call (nccl_isolated:R: only cupy's rank R)
crash           the process ends by a signal when it opens another one's memory
"""

from __future__ import annotations

import os
from enum import IntEnum


class Status(IntEnum):
    """The values of cudaError_t that the simulation gives."""

    SUCCESS = 0
    INVALID_VALUE = 1
    OUT_OF_MEMORY = 2
    NO_DEVICE = 100
    INVALID_DEVICE = 101
    INVALID_CONTEXT = 201
    MAPPING_FAILED = 205
    PEER_ACCESS_UNSUPPORTED = 217
    INVALID_HANDLE = 400
    NOT_READY = 600
    ILLEGAL_ADDRESS = 700
    PEER_ACCESS_ALREADY_ENABLED = 704
    ALREADY_REGISTERED = 712
    NOT_REGISTERED = 713
    NOT_SUPPORTED = 801
    CAPTURE_UNSUPPORTED = 900
    CAPTURE_INVALIDATED = 901
    UNKNOWN = 999


def error(status: Status) -> Exception:
    """Return cupy's exception for a status."""
    from cupy_backends.cuda.api.runtime import CUDARuntimeError

    return CUDARuntimeError(int(status))


def asked(name: str) -> str | None:
    """Return the value of a fault, "" if it has none; None where it was not asked for."""
    for entry in os.environ.get("STANDIN_FAULTS", "").split(","):
        fault, _, value = entry.partition(":")
        if fault == name:
            return value
    return None


def refuse(name: str, status: Status) -> None:
    """Raise the error of this status if the fault was asked for."""
    if asked(name) is not None:
        raise error(status)
