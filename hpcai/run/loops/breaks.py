"""Ends a loop that the program leaves early: by `break` or `return`, or as `islice` does.

Python tells an iterator nothing of that: the `for` statement only drops it, as it also does for an
exception, which may have interrupted the step. The instruction that drops the iterator tells the
two apart. The loop then ends at once, so that its checkpoint lacks what the code after it changes.
A loop whose iterator the program still holds ends at the run's next collective call.
"""

from __future__ import annotations

import dis
import gc
import inspect
import itertools
import signal
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator
from types import CodeType, FrameType, TracebackType
from typing import Any

from hpcai.errors import UsageError
from hpcai.run.loops.gaps import body_after
from hpcai.run.steps import Steps


class Breaks:
    """Watches the iterators of a run's loops."""

    def __init__(self, steps: Steps):
        self._steps = steps
        self._error: Exception | None = None
        self._code: CodeType | None = None  # of the latest loop's caller

    def watched(self, items: Iterator[Any], caller: FrameType, length: int = 0) -> Iterator[Any]:
        """Return a loop's items, as an iterator that notices a `break`; with `length`, a `len`."""
        self._steps.iterator = items
        self._code = caller.f_code
        self._body = body_after(caller.f_code, caller.f_lasti)
        result = (_SizedLoopItems if length else _LoopItems)(items)
        result.length = length
        result.items = items
        result.breaks = self
        return result

    def forget_loop(self) -> None:
        """Begin a loop of `Run.repeat`, which only an exception can leave."""
        self._code = None

    def require_not_left(self) -> Iterator[Any]:
        """Yield nothing. It follows a loop's items, to refuse a loop that seems merely empty."""
        if self._steps.was_left:
            raise UsageError(
                "expected a loop that goes on, got one that `break` has ended; take parts of a "
                "loop by itertools.islice"
            )
        yield from ()

    def after_drop(self, items: Iterator[Any], is_held: bool) -> None:
        """End the loop of these items if a `for` over them has ended within a step."""
        if items is self._steps.iterator and self._steps.is_in_step:
            self.end_now(self._steps.leave, is_held)

    def end_now(self, end: Callable[[], None], is_held: bool = False) -> None:
        """Call the collective `end` from a finalizer, unless an exception has left the loop.

        `is_held`: the program may take more items, so only a `break` or `return` ends the loop.
        """
        frame: Any = sys._getframe(2)
        # Generators, such as tqdm's, only pass the drop on, unless an exception is leaving them.
        while frame.f_code.co_flags & inspect.CO_GENERATOR or frame.f_globals is globals():
            if frame.f_globals is not globals() and _has_raised(frame):
                self._steps.failed_step = self._steps.job.step
                return
            frame = frame.f_back
        operation = dis.opname[frame.f_code.co_code[frame.f_lasti]]
        # These instructions cannot raise. FOR_ITER drops a zip or an islice that has ended or
        # raised, and a CALL, whose caches f_lasti may point to, drops a function's variables.
        if operation in ("POP_TOP", "POP_ITER"):
            is_over = True
        elif operation == "FOR_ITER" and is_held:
            is_over = False
        elif operation in ("FOR_ITER", "CALL", "CACHE") and not (is_held or _has_raised(frame)):
            is_over = operation == "FOR_ITER"
        else:
            self._steps.failed_step = self._steps.job.step
            return
        try:
            if is_over:
                end()
        except Exception as error:  # Python would ignore an error of a finalizer
            self._error = error

    def catch_up(self, caller: FrameType | None = None) -> None:
        """Raise the error of `end_now`, or end a step that the program has left. Collective.

        `caller` calls the run, perhaps from within the step. None: the step is known to be over.
        """
        error, self._error = self._error, None
        if error is not None:
            raise error
        steps = self._steps
        if not steps.is_in_step or steps.failed_step == steps.job.step or not self._code:
            return
        for frame, _ in traceback.walk_stack(caller) if caller else ():
            # Without a `for` statement, nothing shows where the step ends.
            if frame.f_code is self._code and (not self._body or frame.f_lasti in self._body):
                return
        steps.leave(is_late=True)


class _LoopItems(itertools.chain):
    """What the program gets for a loop: a `chain`, so that a step runs no Python code here."""

    items: Any
    breaks: Breaks
    length: int

    def __iter__(self) -> Any:
        # Each `for` gets an iterator of its own, which it drops even if a progress bar keeps this.
        iterator = _ItemsOfFor(self.items, self.breaks.require_not_left())
        iterator.items = self.items
        iterator.breaks = self.breaks
        iterator.owner = weakref.ref(self)
        return iterator


class _SizedLoopItems(_LoopItems):
    def __len__(self) -> int:
        return self.length


class _ItemsOfFor(itertools.chain):
    items: Any
    breaks: Breaks
    owner: weakref.ref[_LoopItems]

    def __del__(self) -> None:
        self.breaks.after_drop(self.items, is_held=self.owner() is not None)


def is_clean_exit(error: BaseException) -> bool:
    """Return whether an error is a `sys.exit(0)` that the program has reached in its own order.

    The handler of a signal or of an exception may have interrupted the step anywhere.
    """
    if not isinstance(error, SystemExit) or error.code or error.__context__:
        return False
    handlers = [getattr(signal.getsignal(one), "__code__", None) for one in signal.valid_signals()]
    return all(frame.f_code not in handlers for frame, _ in traceback.walk_tb(error.__traceback__))


def _has_raised(frame: FrameType) -> bool:
    """Return whether an exception passes through a frame, which `sys.exception` hides just now."""
    tracebacks = (one for one in gc.get_referrers(frame) if type(one) is TracebackType)
    operations = {dis.opname[frame.f_code.co_code[one.tb_lasti]] for one in tracebacks}
    # A generator that is closed gets its GeneratorExit where it waits, which is no error.
    return bool(operations - {"YIELD_VALUE", "RESUME", "CLEANUP_THROW"})
