"""The mailbox between two threads of rank 0: the HTTP thread, and the thread that computes with the
other ranks.

The HTTP event loop never waits for the computing thread, so it answers even while a rank is frozen.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from hpcai.errors import HpcaiError
from hpcai.serve.broadcast import Commands
from hpcai.serve.errors import HttpError, unavailable

HEARTBEAT_S = 0.25
"""The interval at which idle ranks synchronize, so that a frozen rank is noticed."""


class EngineOutput(Protocol):
    """A part of the output for request `id`; `ended` is not empty in the last part."""

    @property
    def id(self) -> int:
        """The id of the request."""

    @property
    def ended(self) -> str:
        """The finish reason; empty if more follows."""


class Ticket:
    """The engine requests of one HTTP request, and the queue of their outputs.

    pending: each open request's replica.
    """

    def __init__(self, ids: Sequence[int], replicas: Sequence[int]):
        self.ids = tuple(ids)
        self.pending = dict(zip(ids, replicas, strict=True))
        self.outputs: asyncio.Queue[Any] = asyncio.Queue()
        self.timer: asyncio.TimerHandle | None = None

    async def next_output(self) -> tuple[int, Any]:
        """Return the index of a request and its next output.

        Raises: HttpError if no output will come.
        """
        output = await self.outputs.get()
        if isinstance(output, Exception):
            raise output
        return self.ids.index(output.id), output


class Mailbox:
    """Passes requests to the computing thread and outputs back.

    max_requests: how many requests may be open at once. stall_s: if the ranks have not synchronized
    for this long, the server is not ready. limit_s: how long a response may take. replicas: of the
    model; they share the requests. model: the LanguageModel or RowModel that is served. pages: of
    the KV cache, used and free. rejected_path: the last checkpoint if the ranks could not load it;
    else empty. access_problem(): returns why all clients are denied now, or nothing.
    """

    def __init__(self, max_requests: int, stall_s: float, limit_s: float, replicas: int = 1):
        self.max_requests = max_requests
        self.stall_s = stall_s
        self.limit_s = limit_s
        self.pages = (0, 0)
        self.model: Any = None
        self.access_problem: Callable[[], str] = lambda: ""
        self.closing = False
        self.failure = ""
        self.rejected_path = ""
        self.open: dict[int, Ticket] = {}
        self._load = [0] * replicas
        self._submit = list[tuple[int, int, Any]]()
        self._cancel = list[int]()
        self._ids = itertools.count(1)
        self._changed = threading.Condition()
        self._offered = ""
        self._abandoned = ""
        self._deadline = time.monotonic() + stall_s
        self._loop: asyncio.AbstractEventLoop | None = None

    # For the event loop.

    def why_not_ready(self) -> str:
        """Return the reason why requests are refused now; empty if all ranks compute."""
        if self.failure or self.closing:
            return self.failure or "the server is ending"
        if self.access_problem():
            return (
                "the server denies all requests; a request with a valid key or token gets the "
                "reason"
            )
        late_s = time.monotonic() - self._deadline
        return f"the ranks did not all answer within {self.stall_s:g} s" if late_s > 0 else ""

    def submit(self, requests: Sequence[Any]) -> Ticket:
        """Open all requests or none.

        Raises: HttpError if the server is not ready or has too many open requests.
        """
        with self._changed:
            if reason := self.why_not_ready():
                raise unavailable(reason)
            if len(requests) > self.max_requests:
                raise HttpError(
                    400,
                    f"one request asks for {len(requests)} texts, and {self.max_requests} is the "
                    "most; ask for fewer at once",
                )
            if len(self.open) + len(requests) > self.max_requests:
                raise HttpError(
                    429,
                    f"{len(self.open)} requests are open, and {self.max_requests} is the most; "
                    "try again",
                    retry_s=1,
                )
            self._loop = asyncio.get_running_loop()
            replicas = [self._least_loaded() for _ in requests]
            ticket = Ticket([next(self._ids) for _ in requests], replicas)
            self.open |= dict.fromkeys(ticket.ids, ticket)
            self._submit += zip(ticket.ids, replicas, requests, strict=True)
            self._changed.notify()
        timeout = HttpError(504, f"the answer was not complete after {self.limit_s:g} s")
        ticket.timer = self._loop.call_later(self.limit_s, self.cancel, ticket, timeout)
        return ticket

    def _least_loaded(self) -> int:
        replica = self._load.index(min(self._load))
        self._load[replica] += 1
        return replica

    def cancel(self, ticket: Ticket, error: Exception | None = None) -> None:
        """Cancel a ticket's unfinished requests.

        `error` is raised in the task that waits for the next output.
        """
        self._cancel_all(ticket.pending)
        if error is not None:
            ticket.outputs.put_nowait(error)

    def cancel_one(self, ticket: Ticket, index: int) -> None:
        """Cancel one request of a ticket, whose remaining output is not needed."""
        self._cancel_all([ticket.ids[index]])

    def _cancel_all(self, ids: Iterable[int]) -> None:
        """Have the ranks free the memory of these requests before their next step."""
        if open_ids := [id for id in ids if id in self.open]:
            for id in open_ids:
                self._close(id)
            with self._changed:
                self._cancel += open_ids
                self._changed.notify()

    def _close(self, id: int) -> None:
        ticket = self.open.pop(id)
        self._load[ticket.pending.pop(id)] -= 1
        if not ticket.pending and ticket.timer is not None:
            ticket.timer.cancel()

    def _enqueue(self, outputs: Sequence[EngineOutput]) -> None:
        for output in outputs:
            if output.id in self.open:  # else the client has gone
                self.open[output.id].outputs.put_nowait(output)
                if output.ended:
                    self._close(output.id)

    def _fail_all(self, reason: str) -> None:
        for ticket in set(self.open.values()):
            self.cancel(ticket, unavailable(reason))

    # For the computing thread, and any other.

    def take(self, wait_s: float) -> Commands:
        """Return the next commands, which are empty if none came within `wait_s`.

        Raises: HpcaiError after `abandon`.
        """
        with self._changed:
            if wait_s and not (self._submit or self._cancel or self._offered or self._abandoned):
                self._changed.wait(wait_s)
            if self._abandoned:
                raise HpcaiError(self._abandoned)
            commands = Commands(tuple(self._submit), tuple(self._cancel), self._offered)
            self._submit = []
            self._cancel = []
            self._offered = ""
        return commands

    def close(self) -> None:
        """Refuse new requests from now on."""
        with self._changed:
            self.closing = True

    def offer(self, path: str) -> None:
        """Have the ranks load a newer checkpoint before their next step."""
        with self._changed:
            self._offered = path
            self._changed.notify()

    def beat(self, more_s: float = 0.0) -> None:
        """Record that all ranks have synchronized, and expect them again within `stall_s` plus
        `more_s`.

        A rank that froze right after it synchronized is missed one heartbeat later.
        """
        self._deadline = time.monotonic() + self.stall_s - HEARTBEAT_S + more_s

    def deliver(self, outputs: Sequence[EngineOutput]) -> None:
        """Pass outputs to the tasks that wait for them."""
        self._call(self._enqueue, outputs)

    def fail(self, reason: str) -> None:
        """Fail all open and future requests with this reason."""
        self.failure = reason
        self._call(self._fail_all, reason)

    def abandon(self, reason: str) -> None:
        """Make the computing thread end the job, since the HTTP thread has ended."""
        with self._changed:
            self._abandoned = reason
            self._changed.notify()

    def _call(self, function: Any, argument: Any) -> None:
        if self._loop is not None and not self._loop.is_closed():  # else no request is open
            self._loop.call_soon_threadsafe(function, argument)
