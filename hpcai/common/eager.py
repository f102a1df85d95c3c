"""Keeps torch.compile out of hpcai's calls: it breaks its graph there, and runs them eagerly.

torch.compiler.disable would import PyTorch, and its wrapper takes longer than a short all-reduce.
So functions are only marked, and PyTorch is told when the program imports its compiler.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

COMPILER = "torch._dynamo"

_pending: dict[int, CodeType] = {}
"""The code of which PyTorch has not been told yet, by its id."""


def function(call: F) -> F:
    """Mark a Python function, so that neither it nor its callees are traced. Return it."""
    vars(call)["_torchdynamo_disable"] = True  # callers do not inline it
    _pending[id(call.__code__)] = call.__code__
    if COMPILER in sys.modules:
        _skip_pending()
    return call


def methods(*, but: tuple[str, ...] = ()) -> Callable[[type[T]], type[T]]:
    """Return a class decorator that marks the public methods, except those named in `but`."""

    def mark(cls: type[T]) -> type[T]:
        for name, member in vars(cls).items():
            if isinstance(member, FunctionType) and not name.startswith("_") and name not in but:
                function(member)
        return cls

    return mark


def _skip_pending() -> None:
    """Tell PyTorch to skip the frames of marked functions, and all frames below them."""
    frames = sys.modules["torch"]._C._dynamo.eval_frame
    if not hasattr(frames, "set_code_exec_strategy"):  # PyTorch 2.6 lacks it
        return
    for key, code in _pending.copy().items():  # other threads may be here too
        _pending.pop(key, None)
        skip = frames._FrameAction.SKIP
        frames.set_code_exec_strategy(code, frames._FrameExecStrategy(skip, skip))


class _ImportWatcher:
    """An import finder that finds nothing, but sees when the compiler is imported."""

    def find_spec(self, name: str, path: Any, target: Any = None) -> None:
        if name == COMPILER:
            _skip_pending()


sys.meta_path.insert(0, _ImportWatcher())
