"""Detects whether a program uses the result of a call.

`Run.track` returns the restored values that it cannot change in place, so they must not be dropped.
"""

from __future__ import annotations

import dis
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
