"""GPU memory by its addresses: what transports get, allocations, and copies."""

from __future__ import annotations

from typing import Any

from hpcai.common.xp import Array
from hpcai.ops.gpu import device


class DeviceBytes:
    """GPU memory with the interface of a host array that transports expect.

    Only for a CUDA-aware MPI.
    """

    def __init__(self, address: int, nbytes: int, owner: object):
        """owner: keeps the memory alive, for as long as the transport keeps this object."""
        self.__array_interface__ = {"data": (address, False)}
        self.nbytes = nbytes
        self._owner = owner

    @classmethod
    def of(cls, x: Array) -> DeviceBytes:
        """Return the memory of a contiguous GPU array."""
        return cls(device.address(x), x.nbytes, x)


def allocate(xp: Any, nbytes: int) -> int:
    """Return the address of an allocation outside cupy's pool, which other processes can map.

    Raises: CUDARuntimeError.
    """
    runtime = xp.cuda.runtime
    try:
        return int(runtime.malloc(nbytes))
    except runtime.CUDARuntimeError:
        # the pool gives up its unused memory only for its own allocations
        xp.get_default_memory_pool().free_all_blocks()
        return int(runtime.malloc(nbytes))


def copy(xp: Any, to: int, source: int, nbytes: int, stream: Any = None) -> None:
    """Queue a copy between GPU or pinned addresses, by default on the current stream."""
    if nbytes:
        runtime = xp.cuda.runtime
        stream = stream or xp.cuda.get_current_stream()
        runtime.memcpyAsync(to, source, nbytes, runtime.memcpyDefault, stream.ptr)
