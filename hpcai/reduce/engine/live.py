"""The reducers that a thread has made, so that `Run` can save those that no program names.

A *holder* keeps state of compression between steps. It is a `GradientEngine`, or else has
`state_dict` and `load_state_dict`. Its attribute `calls` grows as it is used.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from typing import Any


class LiveHolders(threading.local):
    """One thread's holders, since ranks may be threads.

    Attributes:
        numbers: each holder's place in the order of creation, by which a restarted program finds
            it. 0 if a restart does not make it again before the checkpoint's step.
        count: the latest number.
        is_in_step: whether a step of a `Run` is under way.
        unclaimed: a checkpoint's states for the engines that a resume has yet to make.
    """

    def __init__(self) -> None:
        self.numbers: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()
        self.count = 0
        self.is_in_step: Callable[[], bool] = bool
        self.unclaimed: list[Any] = []

    def add(self, holder: Any) -> None:
        """Note a new holder."""
        self.numbers[holder] = 0
        if not self.is_in_step():
            self.numbers[holder] = self.count = self.count + 1


holders = LiveHolders()
