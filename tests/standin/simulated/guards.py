"""An allocator for cupy that puts each array at a guard page.

cupy's pool rounds and packs arrays, which hides reads beside them.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from tests.support.kernels import pages

from . import machine, memory


class _Owner:
    """Lives as long as the arrays of one allocation."""


def allocator(side: str, alignment: int) -> Callable[[int], Any]:
    """Return an allocator for `cupy.cuda.using_allocator`.

    side: whether arrays "begin" behind a guard page or "end" before one.
    alignment: of the arrays' first bytes; up to alignment - 1 bytes lie between an array's end and
    the guard page.
    """
    from cupy import cuda

    def allocate(nbytes: int) -> Any:
        if nbytes == 0:
            return cuda.MemoryPointer(cuda.Memory(0), 0)
        memory.release_retired()
        region = memory.Region(nbytes, machine.device())
        region.close_file()
        start = {"begin": 0, "end": region.size - pages.rounded_up(nbytes, alignment)}[side]
        owner = _Owner()
        weakref.finalize(owner, memory.retire, region.unmap).atexit = False
        return cuda.MemoryPointer(
            cuda.UnownedMemory(region.address + start, nbytes, owner, region.device), 0
        )

    return allocate
