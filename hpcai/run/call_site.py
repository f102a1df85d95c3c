"""What a program's frame tells: where a loop is, and whether a call's result is used.

`Run.track` returns the restored values that it cannot change in place, so they must not be dropped.
"""

from __future__ import annotations

import dis
import zlib
from types import FrameType


def discards_result(caller: FrameType) -> bool:
    """Return whether the call that this frame is making is a statement of its own.

    >>> import sys
    >>> def probe():
    ...     print(discards_result(sys._getframe(1)))
    >>> def program():
    ...     probe()
    ...     kept = probe()
    >>> program()
    True
    False
    """
    for instruction in dis.get_instructions(caller.f_code):
        if instruction.offset > caller.f_lasti:  # the first instruction after the call
            return instruction.opname == "POP_TOP"
    return False


def of_loop(caller: FrameType) -> tuple[int, int, int | None]:
    """Return the fields `code`, `line` and `outer` of a LoopRecord."""
    code = caller.f_code
    epoch = caller.f_locals.get("epoch")
    line = caller.f_lineno - code.co_firstlineno
    return zlib.crc32(code.co_code + code.co_linetable), line, epoch if type(epoch) is int else None
