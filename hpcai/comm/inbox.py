"""Messages of which any may come first, as for a rank that serves others."""

from __future__ import annotations

import os
import time

from hpcai.comm import message
from hpcai.comm.message import Caller
from hpcai.comm.protocols import Pending
from hpcai.comm.transport.mpi.requests import NAP_S, POLLS, YIELD_S
from hpcai.comm.watchdog import stacks, stall
from hpcai.core.xp import Array


class Inbox:
    """The next message of each of several ranks. Messages are bare: see message.send_bare."""

    key = None
    """No single rank is waited for; a message under way has its rank here, for the report of a stall."""

    def __init__(self, comm: Caller, what: str, lane: int):
        """what: the messages in words, for the report of a stall."""
        self.comm, self.wire, self.what, self.lane = comm, comm.wire, what, lane
        self.expected: dict[int, Pending] = {}

    def expect(self, x: Array, source: int) -> None:
        """Receive the next message of rank `source` into `x`, which is the inbox's until `wait` returns that rank."""
        self.expected[source] = message.receive_bare(self.comm, x, source, self.lane)

    @stacks.waits
    def wait(self) -> list[int]:
        """Return the ranks whose messages have come, one at least. They are not expected any more.

        Raises: StallError after the time limit; RankFailed.
        """
        for _ in range(POLLS):
            if came := self.came():
                return came
        with stall.Wait(self.wire) as wait:
            while not (came := self.came()):
                waited = wait.seconds()
                if waited < YIELD_S:
                    os.sched_yield()
                else:
                    time.sleep(NAP_S)
                if waited > self.wire.timeout_s:
                    raise stall.error(self.wire, self.what, lambda: list(self.expected))
            return came

    def came(self) -> list[int]:
        """Return the ranks whose messages are here, perhaps none. They are not expected any more."""
        came = [source for source, pending in self.expected.items() if pending.done()]
        for source in came:
            del self.expected[source]
        return came
