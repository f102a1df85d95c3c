"""Runs ZeRO's all-gathers and reduce-scatters beside the layers' computation.

    forward:   gather block i+1 | compute block i
    backward:  gather block i-1 | compute block i | reduce block i+1

Layers compute in one buffer while a collective uses another, and a copy joins the two. With 16-bit
storage that copy is the cast that is needed anyway.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from hpcai.comm import Background
from hpcai.common.xp import Array
from hpcai.parallel.waits import waiting


class UnitTransfers:
    """The collectives of one rank's sharded parameters and gradients.

    Attributes:
        executor: runs them within `overlapping`; None if layers wait for each of them.
    """

    def __init__(self, executor: Background | None = None):
        self.executor = executor
        self._active: Background | None = None
        self._busy_buffers: set[int] = set()

    @contextlib.contextmanager
    def overlapping(self) -> Iterator[None]:
        """Within this context transfers do not block, and this thread must call no communicator."""
        assert self.executor is not None
        self._active = self.executor
        try:
            yield
            self._wait_for_all()
        except BaseException as error:
            self.executor.abandon(error)
            raise
        finally:
            self._active = None
            self._busy_buffers.clear()

    def start(self, transfer: Callable[[int], None], unit: int, buffer: Array) -> None:
        """Begin `transfer(unit)`, which uses `buffer` until `wait_for` returns. Collective."""
        if self._active is not None:
            self._busy_buffers.add(id(buffer))
            self._active.start(transfer, unit)
            return
        with waiting():
            transfer(unit)

    def wait_for(self, buffer: Array) -> None:
        """Return when this thread, or its GPU stream, may use the buffer again."""
        if id(buffer) in self._busy_buffers:
            self._wait_for_all()  # a block needs both buffers, so one wait serves both

    def _wait_for_all(self) -> None:
        assert self.executor is not None
        with waiting():
            self.executor.wait()
        self._busy_buffers.clear()
