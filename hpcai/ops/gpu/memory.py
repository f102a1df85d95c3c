"""Addresses of arrays, and access to the memory of other GPUs. Works without cupy."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from hpcai.common.xp import Array, namespace

PEER_ACCESS_ALREADY_ENABLED = 704
"""cudaErrorPeerAccessAlreadyEnabled."""


def address(x: Array) -> int:
    """Return the address of the array's first byte, in the host's memory or on its device."""
    if namespace(x) is np:
        return x.__array_interface__["data"][0]
    return x.data.ptr  # type: ignore[attr-defined]


def extent(x: Any) -> tuple[int, int]:
    """Return where an array's memory starts and stops, in bytes from its first element."""
    offsets = [(length - 1) * stride for length, stride in zip(x.shape, x.strides, strict=True)]
    start = sum(offset for offset in offsets if offset < 0)
    stop = sum(offset for offset in offsets if offset > 0) + x.itemsize
    return start, stop


def enable_peer_access(xp: Any, peer: int) -> bool:
    """Let kernels on the current GPU address the memory of GPU `peer`.

    Return False if the hardware cannot.
    """
    runtime = xp.cuda.runtime
    current = xp.cuda.get_device_id()
    if peer == current:
        return True
    if not runtime.deviceCanAccessPeer(current, peer):
        return False
    try:
        runtime.deviceEnablePeerAccess(peer)
    except runtime.CUDARuntimeError as error:
        if error.status != PEER_ACCESS_ALREADY_ENABLED:
            raise
    return True


class DeviceScale(NamedTuple):
    """The factor of the gradient in an update, which a GPU has computed and the host does not know.

    Attributes:
        value: a 0-d f64 array. NaN means that the step is skipped: the update changes nothing.
        rounded: None, or a 16-bit array that receives the updated parameters. The gradient then
            has that dtype too.
    """

    value: Array
    rounded: Array | None = None


Scale = float | DeviceScale
