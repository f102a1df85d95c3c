"""The one look at a program's frames on which a resume depends.

`range(epochs)` and `range(first, epochs)` make the same calls of `Run` after a restart, so only the
program's own variables tell which iteration a call belongs to.

This module only serves programs without `Run.epochs` that leave out finished epochs and batches
themselves, or pass an early stop. Teach it nothing more. docs/reference/run.md describes the rule.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
import os
import sys
import traceback
import zlib
from collections.abc import Iterator, Sequence
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Any, NamedTuple

import numpy as np

from hpcai.run.tracked.arrays import is_subclass

CallStack = dict[tuple[int, CodeType], int]
"""The present line of each frame, by the frame's id and code. The frame would keep locals alive."""


class LoopSite(NamedTuple):
    """Where a program calls a loop.

    Attributes:
        place: "FUNCTION@OFFSET/" for each call since `with Run`. FUNCTION is a checksum of its
            operations, which comments, names and the values of constants leave unchanged.
        outer: the integer variables of the `for` statements around it, such as the epoch.
        labels: the `for` variables that are numpy's integers, words or paths. A path has a slash.
        sliced_epochs: the lengths of the shuffled DataLoaders of a function that uses `islice`.
    """

    place: str = ""
    outer: Sequence[int] = ()
    labels: Sequence[str] = ()
    sliced_epochs: Sequence[int] = ()


def stack_of(caller: FrameType) -> CallStack:
    """Return where a frame and its callers are, so that `of_loop` can stop at `with Run`."""
    return {(id(frame), frame.f_code): line for frame, line in traceback.walk_stack(caller)}


def frames_of(caller: FrameType, entered: CallStack) -> Iterator[FrameType]:
    """Yield a frame and its callers, up to that of `with Run`, whose stack is `entered`."""
    for frame, _ in traceback.walk_stack(caller):
        yield frame
        if (id(frame), frame.f_code) in entered:
            return


def of_loop(caller: FrameType, entered: CallStack) -> LoopSite:
    """Return the site of the loop that a frame calls. `entered` is the stack of `with Run`.

    The place includes the callers, since one helper function may run the loops of several phases.
    Frames and `for` statements outside `with Run` are left out: they do not change within a run.
    """
    place = ""
    values: list[Any] = []
    for frame in frames_of(caller, entered):
        code = frame.f_code
        # Every second byte is an opcode. Without arguments and line numbers, the place survives new
        # comments and renamed variables.
        place = f"{zlib.crc32(code.co_code[::2])}@{frame.f_lasti}/{place}"
        first_line = entered.get((id(frame), code), code.co_firstlineno)
        names = _for_variables(code, first_line, frame.f_lasti, frame.f_lineno)
        values += map(variables_of(frame).get, names)
    # Exactly `int`: counters are stored as JSON, which takes no numpy integer, and form ranges.
    outer = [value for value in values if type(value) is int]
    labels = [str(value) for value in values if isinstance(value, str | np.integer)]
    # "./" gives a bare `Path` the slash by which a record tells paths from words.
    labels += [os.path.join(".", value) for value in values if isinstance(value, PurePath)]
    # A program that skips finished batches by `islice` needs the same shuffle after a resume.
    variables = variables_of(caller) if "islice" in caller.f_code.co_names else {}
    sliced_epochs = [len(value) for value in variables.values() if _is_shuffled(value)]
    # With `drop_last`, a small dataset has no batch, and so no epoch into which to skip.
    sliced_epochs = [length for length in sliced_epochs if length]
    return LoopSite(place, outer, labels, sliced_epochs)


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables, without keeping their present values alive.

    Reading `f_locals` leaves a snapshot in the frame. That would hold an old copy of the weights
    after the loop has assigned new ones.
    """
    snapshot = frame.f_locals
    variables = dict(snapshot)
    # Before Python 3.13 a function keeps this dict. A module's frame is not CO_OPTIMIZED, and its
    # dict holds the real variables, which must not be cleared. The frame, `snapshot` and
    # `getrefcount` make three references; a fourth is the program's `locals()`.
    is_kept = type(snapshot) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_kept and sys.getrefcount(snapshot) <= 3:
        snapshot.clear()
    return variables


# Cached, since an outer loop asks in every iteration, and each answer disassembles a function.
@functools.lru_cache(64)
def _for_variables(code: CodeType, first_line: int, offset: int, line: int) -> list[str]:
    """Return the first variable of each `for` from `first_line` on that is around a call.

    It reads bytecode, since a program may have no source file. A target that is no plain variable,
    as in `for self.epoch in`, yields no value.
    """
    # These may stand between FOR_ITER and the store, as in `for epoch, x in zip(...)`.
    skipped = ("UNPACK_SEQUENCE", "EXTENDED_ARG")
    instructions = [one for one in dis.get_instructions(code) if one.opname not in skipped]
    names = []
    for head, store in itertools.pairwise(instructions):
        if head.opname != "FOR_ITER" or line_of(head) < first_line:
            continue
        body = range(head.offset, head.argval)
        # From Python 3.12 on, the body's handlers of exceptions lie behind the function's end, so
        # only its line shows that a call in a handler lies within the loop.
        # A handler that ends the body is known by its jump back, which may land on the EXTENDED_ARG
        # before FOR_ITER.
        targets = range(body.start - 2, body.stop)
        within = [one for one in instructions if one.offset in body]
        within += [one for one in instructions if "JUMP" in one.opname and one.argval in targets]
        last_line = max(map(line_of, within))
        if offset in body or (offset > body.stop and line_of(head) < line <= last_line):
            # From Python 3.13 on, one instruction may name two variables, as "epoch, other".
            names.append(store.argrepr.partition(",")[0] if "STORE" in store.opname else "")
    return names


def line_of(instruction: dis.Instruction) -> int:
    """Return an instruction's line; 0 for those that the compiler has added without one."""
    return (instruction.positions and instruction.positions.lineno) or 0


def _is_shuffled(value: Any) -> bool:
    """Return whether a value is a DataLoader that PyTorch's global generator shuffles.

    Only that order changes when a resume restores the global generator. The classes are given by
    name, so that PyTorch is not imported.
    """
    return (
        is_subclass(type(value), "torch.utils.data", "DataLoader")
        and is_subclass(type(value.sampler), "torch.utils.data", "RandomSampler")
        and value.sampler.generator is None
    )
