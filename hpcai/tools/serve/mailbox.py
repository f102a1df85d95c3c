"""The mailbox between rank 0's HTTP thread and its thread that computes with the other ranks.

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
from hpcai.tools.serve.broadcast import Commands
from hpcai.tools.serve.errors import HttpError, unavailable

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

    Args:
        max_requests: how many requests may be open at once.
        stall_s: if the ranks have not synchronized for this long, the server is not ready.
        limit_s: how long a response may take.
        replicas: of the model; they share the requests.

    Attributes:
        model: the LanguageModel or RowModel that is served.
        pages: of the KV cache, used and free.
        rejected_path: the last checkpoint if the ranks could not load it; else empty.
        access_problem: returns why all clients are denied now, or "".
        open: the ticket of each open request, by id.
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
        self._open_by_replica = [0] * replicas
        self._to_submit = list[tuple[int, int, Any]]()
        self._to_cancel = list[int]()
        self._ids = itertools.count(1)
        self._changed = threading.Condition()
        self._offered_path = ""
        self._abandon_reason = ""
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
        if time.monotonic() > self._deadline:
            return f"the ranks did not all answer within {self.stall_s:g} s"
        return ""

    def submit(self, requests: Sequence[Any]) -> Ticket:
        """Open all requests or none.

        Raises: HttpError if the server is not ready or has too many open requests.
        """
        with self._changed:
            reason = self.why_not_ready()
            if reason:
                raise unavailable(reason)
            if len(requests) > self.max_requests:
                raise HttpError(
                    400,
                    f"one request asks for {len(requests)} texts, and the limit is "
                    f"{self.max_requests}; ask for fewer at once",
                )
            if len(self.open) + len(requests) > self.max_requests:
                raise HttpError(
                    429,
                    f"{len(self.open)} requests are open, and the limit is {self.max_requests}; "
                    "try again",
                    retry_s=1,
                )
            self._loop = asyncio.get_running_loop()
            replicas = [self._assign_replica() for _ in requests]
            ticket = Ticket([next(self._ids) for _ in requests], replicas)
            self.open |= dict.fromkeys(ticket.ids, ticket)
            self._to_submit += zip(ticket.ids, replicas, requests, strict=True)
            self._changed.notify()
        timeout = HttpError(504, f"the answer was not complete after {self.limit_s:g} s")
        ticket.timer = self._loop.call_later(self.limit_s, self.cancel, ticket, timeout)
        return ticket

    def _assign_replica(self) -> int:
        """Return the replica with the fewest open requests, and count one more for it."""
        replica = self._open_by_replica.index(min(self._open_by_replica))
        self._open_by_replica[replica] += 1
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
        open_ids = [id for id in ids if id in self.open]
        if not open_ids:
            return
        for id in open_ids:
            self._close(id)
        with self._changed:
            self._to_cancel += open_ids
            self._changed.notify()

    def _close(self, id: int) -> None:
        """Forget an open request, and stop its ticket's timeout if it was the ticket's last."""
        ticket = self.open.pop(id)
        replica = ticket.pending.pop(id)
        self._open_by_replica[replica] -= 1
        if not ticket.pending and ticket.timer is not None:
            ticket.timer.cancel()

    def _enqueue(self, outputs: Sequence[EngineOutput]) -> None:
        """Put each output into its ticket's queue, and close the requests that have ended."""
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
            has_commands = (
                self._to_submit or self._to_cancel or self._offered_path or self._abandon_reason
            )
            if wait_s and not has_commands:
                self._changed.wait(wait_s)
            if self._abandon_reason:
                raise HpcaiError(self._abandon_reason)
            commands = Commands(tuple(self._to_submit), tuple(self._to_cancel), self._offered_path)
            self._to_submit = []
            self._to_cancel = []
            self._offered_path = ""
        return commands

    def close(self) -> None:
        """Refuse new requests from now on."""
        with self._changed:
            self.closing = True

    def offer(self, path: str) -> None:
        """Have the ranks load a newer checkpoint before their next step."""
        with self._changed:
            self._offered_path = path
            self._changed.notify()

    def beat(self, more_s: float = 0.0) -> None:
        """Record that all ranks have synchronized; expect them again within stall_s + more_s.

        A rank that froze right after it synchronized is missed one heartbeat later.
        """
        self._deadline = time.monotonic() + self.stall_s - HEARTBEAT_S + more_s

    def deliver(self, outputs: Sequence[EngineOutput]) -> None:
        """Pass outputs to the tasks that wait for them."""
        self._call_in_event_loop(self._enqueue, outputs)

    def fail(self, reason: str) -> None:
        """Fail all open and future requests with this reason."""
        self.failure = reason
        self._call_in_event_loop(self._fail_all, reason)

    def abandon(self, reason: str) -> None:
        """Make the computing thread end the job, since the HTTP thread has ended."""
        with self._changed:
            self._abandon_reason = reason
            self._changed.notify()

    def _call_in_event_loop(self, function: Any, argument: Any) -> None:
        if self._loop is not None and not self._loop.is_closed():  # else no request is open
            self._loop.call_soon_threadsafe(function, argument)
