"""The one look at a program's frames on which a resume depends.

It serves programs that take another way to their checkpoint than their first start did: they leave
out finished epochs and batches themselves, or pass an early stop. Order and arguments cannot tell
where such a program is. docs/reference/run.md describes the rule.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import sys
import traceback
import zlib
from types import CodeType, FrameType
from typing import Any, NamedTuple

import numpy as np

from hpcai.run.tracked.arrays import is_subclass

CallStack = dict[tuple[int, CodeType], int]
"""The present line of each frame, by its id and its code."""


class LoopSite(NamedTuple):
    """Where a program calls a loop.

    Attributes:
        place: "FUNCTION@OFFSET/" for each call since `with Run`. FUNCTION is a checksum of its
            operations, which comments, names and the values of constants leave unchanged.
        former_place: the same, as the checkpoints of version 0.3 have it.
        outer: the integer variables of the `for` statements around it, such as the epoch.
        labels: those that are numpy's integers or words. Paths may change between two starts.
        sliced_epochs: the lengths of the shuffled DataLoaders of a function that uses `islice`.
    """

    place: str
    former_place: str
    outer: list[int]
    labels: list[str]
    sliced_epochs: list[int]


def stack_of(caller: FrameType) -> CallStack:
    """Return where a frame and its callers are."""
    return {(id(frame), frame.f_code): line for frame, line in traceback.walk_stack(caller)}


def of_loop(caller: FrameType, entered: CallStack) -> LoopSite:
    """Return the site of the loop that a frame calls. `entered` is the stack of `with Run`."""
    place = ""
    former_checksum = 0
    former_lines = []
    values: list[Any] = []
    for frame, line in traceback.walk_stack(caller):
        code = frame.f_code
        place = f"{zlib.crc32(code.co_code[::2])}@{frame.f_lasti}/{place}"
        former_checksum = zlib.crc32(code.co_code + code.co_linetable, former_checksum)
        former_lines.append(line - code.co_firstlineno)
        with_line = entered.get((id(frame), code))
        names = _for_variables(code, with_line or code.co_firstlineno, line)
        values += map(variables_of(frame).get, names)
        if with_line:
            break
    outer = [value for value in values if type(value) is int]
    texts = [str(value) for value in values if isinstance(value, str | np.integer)]
    labels = [text for text in texts if "/" not in text]
    variables = variables_of(caller) if "islice" in caller.f_code.co_names else {}
    sliced_epochs = [len(value) for value in variables.values() if _is_shuffled(value)]
    return LoopSite(place, f"{former_checksum}@{former_lines}/", outer, labels, sliced_epochs)


def variables_of(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables, without keeping their present values alive."""
    snapshot = frame.f_locals
    variables = dict(snapshot)
    # Before Python 3.13 a function keeps this dict. A fourth reference is the program's `locals()`.
    is_kept = type(snapshot) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED
    if is_kept and sys.getrefcount(snapshot) <= 3:
        snapshot.clear()
    return variables


@functools.lru_cache(64)
def _for_variables(code: CodeType, first_line: int, line: int) -> list[str]:
    """Return the first variable of each `for` around a line; none if the source is missing."""
    linecache.checkcache(code.co_filename)
    try:
        tree = ast.parse("".join(linecache.getlines(code.co_filename)))
    except SyntaxError:  # the file is being edited
        return []
    return [
        ast.unparse(node.target).lstrip("([").partition(",")[0]
        for node in ast.walk(tree)
        if isinstance(node, ast.For)
        and first_line <= node.lineno < node.body[0].lineno <= line <= (node.end_lineno or 0)
    ]


def _is_shuffled(value: Any) -> bool:
    """Return whether a value is a DataLoader that PyTorch's global generator shuffles."""
    return (
        is_subclass(type(value), "torch.utils.data", "DataLoader")
        and is_subclass(type(value.sampler), "torch.utils.data", "RandomSampler")
        and value.sampler.generator is None
    )
