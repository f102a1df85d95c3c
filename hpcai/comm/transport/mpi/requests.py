"""Waiting for MPI requests, with a timeout and without hogging a core that others share."""

from __future__ import annotations

import contextlib
import functools
import os
import queue
import threading
import time
from typing import Any, Protocol

from hpcai.comm.base.protocols import Pending, Transport, start_expected
from hpcai.comm.launch import placement
from hpcai.comm.transport.mpi import library, ulfm
from hpcai.comm.watchdog import background, stacks, streams, timeouts
from hpcai.errors import RankFailed

# A wait polls POLLS times, then yields the core between polls for YIELD_S, then sleeps NAP_S
# between polls. While another thread computes, it sleeps up to OVERLAP_NAP_S.
POLLS = 200
YIELD_S = 0.001
NAP_S = 0.0001
OVERLAP_NAP_S = 0.0004

AGREEMENT = "a collective"
"""The name of a wait in `agree`.

It ends when all ranks have arrived, so its time measures late ranks, not transfer.
"""


_abandoned_buffers: list[object] = []
"""The arrays of requests that never completed, which MPI may still use."""


def progress_in_background(pending: Pending) -> None:
    """Have a thread advance this message while the program computes.

    Otherwise a long message advances only in calls of MPI. It does nothing below
    MPI_THREAD_MULTIPLE.
    """
    if isinstance(pending, MpiRequest):
        MPI = pending.transport.MPI
        if MPI.Query_thread() >= MPI.THREAD_MULTIPLE:
            _progress_queue(MPI).put(pending.request)


@functools.cache
def _progress_queue(MPI: Any) -> queue.SimpleQueue[Any]:
    """Start the progress thread, which runs until the program ends, and return its queue."""
    requests = queue.SimpleQueue[Any]()
    ending = threading.Event()

    def body() -> None:
        while (request := requests.get()) is not None:
            with contextlib.suppress(MPI.Exception):  # the message's own wait raises it
                while not ending.is_set():
                    streams.use_latest_gpu()
                    if request.Get_status():
                        break
                    time.sleep(NAP_S)

    def end() -> None:
        """End the thread before MPI ends: a message may not have been received."""
        ending.set()
        requests.put(None)
        thread.join()

    thread = threading.Thread(target=body, daemon=True, name="hpcai watch messages")
    thread.start()
    library.end_before_finalize(end)
    return requests


class RequestTransport(Transport, Protocol):
    """The part of a transport that a request uses."""

    MPI: Any

    @property
    def advice(self) -> str:
        """The end of an error message if the other ranks have left this transport; else empty."""

    def keep(self, request: Any, key: tuple[Any, ...]) -> None:
        """Keep a completed persistent request for the next message like it."""

    def missing(self) -> list[int]:
        """Return the ranks that have not arrived, after a timeout."""


class MpiRequest:
    """An MPI request with a timeout, whose wait yields the core to ranks and threads that share it.

    x: the memory whose address MPI has. It is kept until the request completes, since the caller
    may drop it, and forever if an error ends the wait, since MPI may still write to it. A signal
    handler may raise at any time, so make this object before MPI gets the address.
    """

    _x: object = None  # for a request whose construction is interrupted
    peer: int | None = None  # the other rank of a message without a key, for reports of stalls

    def __init__(
        self,
        request: Any,
        transport: RequestTransport,
        activity: str,
        key: tuple[Any, ...] | None = None,
        x: object = None,
    ):
        self.request = request
        self.transport = transport
        self.activity = activity
        self.key = key
        self.complete = False
        self._x = x

    def __del__(self) -> None:
        if self._x is not None:
            _abandoned_buffers.append(self._x)

    def done(self) -> bool:
        """Return whether the request is complete.

        MPI_Test is called until it has returned True once.
        """
        if self.complete:
            return True
        try:
            if not self.request.Test():
                return False
        except self.transport.MPI.Exception as error:
            if not ulfm.is_failure(self.transport.MPI, error):
                raise
            rank = self.transport.ranks[self.transport.rank]
            raise RankFailed(
                f"another rank failed while rank {rank} waited in "
                f"{self.activity}{self.transport.advice}"
            ) from None
        self.complete = True
        self._x = None
        if self.key:
            self.transport.keep(self.request, self.key)
        return True

    def _poll(self) -> bool:
        """Start the receives whose headers have arrived, which senders may await; then `done()`."""
        if self.transport.expected:
            start_expected(self.transport.expected)
        return self.done()

    @stacks.waits
    def wait(self) -> None:
        """Poll, then poll and yield, then poll and sleep; raise StallError at the timeout.

        While another thread computes, sleep from the start, unless there is a core for each thread.
        """
        for _ in range(POLLS):
            if self._poll():
                return
            if background.computing and not placement.has_spare_core():
                break
        with timeouts.TimedWait(self.transport, for_late=self.activity == AGREEMENT) as wait:
            self._wait_long(wait)

    def _wait_long(self, wait: timeouts.TimedWait) -> None:
        """Poll until the request completes: yield the core at first, then sleep between polls."""
        sleep_s = OVERLAP_NAP_S / 16
        while not self._poll():
            waited = wait.seconds()
            if background.computing and not placement.has_spare_core():
                time.sleep(sleep_s)
                sleep_s = min(2 * sleep_s, OVERLAP_NAP_S)
            elif waited < YIELD_S:
                os.sched_yield()
                continue
            else:
                time.sleep(NAP_S)
            if waited > self.transport.timeout_s:
                raise timeouts.stall_error(self.transport, self.activity, self.transport.missing)
