"""What a program's frame tells: where a loop is, and whether a call's result is used.

`Run.track` returns the restored values that it cannot change in place, so they must not be dropped.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import sys
import traceback
import zlib
from types import CodeType, FrameType
from typing import Any

CallStack = dict[tuple[int, CodeType], int]
"""The offset of the present instruction in each frame, by its id and its code."""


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


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables, without keeping their present values alive."""
    snapshot = frame.f_locals
    variables = dict(snapshot)
    # Before Python 3.13 a function keeps this dict. A fourth reference is the program's `locals()`.
    is_kept = type(snapshot) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_kept and sys.getrefcount(snapshot) <= 3:
        snapshot.clear()
    return variables


def stack_of(caller: FrameType) -> CallStack:
    """Return where a frame and its callers are."""
    return {(id(frame), frame.f_code): frame.f_lasti for frame, _ in traceback.walk_stack(caller)}


def of_loop(caller: FrameType, entered: CallStack) -> tuple[int, list[int], list[int]]:
    """Return a LoopRecord's `code`, `lines` and `outer`. `entered` is the stack of `with run`."""
    checksum = 0
    lines = []
    values = []
    for frame, _ in traceback.walk_stack(caller):
        code = frame.f_code
        checksum = zlib.crc32(code.co_code + code.co_linetable, checksum)
        lines.append(frame.f_lineno - code.co_firstlineno)
        start = entered.get((id(frame), code), -1)
        for body, name in _for_statements(code):
            if body.start > start and frame.f_lasti in body:
                values.append(variables_of(frame).get(name))
        if start >= 0:
            break
    return checksum, lines, [value for value in values if type(value) is int]


@functools.lru_cache(64)
def _for_statements(code: CodeType) -> list[tuple[range, str]]:
    """Return the offsets and the first variable of each `for` in a function."""
    skipped = ("UNPACK_SEQUENCE", "EXTENDED_ARG")
    instructions = [one for one in dis.get_instructions(code) if one.opname not in skipped]
    return [
        (range(head.offset, head.argval), store.argrepr.partition(",")[0])
        for head, store in itertools.pairwise(instructions)
        if head.opname == "FOR_ITER"
    ]
