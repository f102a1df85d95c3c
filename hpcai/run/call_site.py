"""Whether a program uses the result of a call.

`Run.track` returns restored values that it cannot change in place.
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
    following = (
        instruction
        for instruction in dis.get_instructions(caller.f_code)
        if instruction.offset > caller.f_lasti
    )
    instruction = next(following, None)
    return instruction is not None and instruction.opname == "POP_TOP"
