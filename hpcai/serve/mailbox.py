"""The desk between two threads of rank 0: the one that speaks HTTP, and the one that computes with the other ranks.

The event loop of HTTP never waits for the other thread, and so answers also while a rank is frozen.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
from collections.abc import Iterable, Sequence
from typing import Any, Protocol

from hpcai.errors import HpcaiError
from hpcai.serve.broadcast import Commands
from hpcai.serve.errors import HttpError, unavailable

HEARTBEAT_S = 0.25
"""How often idle ranks meet, so that one that is frozen is noticed."""


class EngineOutput(Protocol):
    """A part of the answer to request `id`; `ended` is not empty in the last one."""

    @property
    def id(self) -> int:
        """The number of the request."""

    @property
    def ended(self) -> str:
        """Why the answer ends here; empty if it goes on."""


class Ticket:
    """What one client asked for: one or more requests to the engine, and the parts of their answers as they come."""

    def __init__(self, ids: Sequence[int], replicas: Sequence[int]):
        self.ids, self.going = tuple(ids), dict(zip(ids, replicas, strict=True))
        self.parts: asyncio.Queue[Any] = asyncio.Queue()
        self.limit: asyncio.TimerHandle | None = None

    async def part(self) -> tuple[int, Any]:
        """Return the next part of an answer with the index of its request. Raises: Refused once none will come."""
        part = await self.parts.get()
        if isinstance(part, Exception):
            raise part
        return self.ids.index(part.id), part


class Mailbox:
    """most: how many requests may be open at once. stall_s: for how long ranks may not come before the server is not ready.
    limit_s: how long an answer may take. replicas: of the model, which share the requests. about: the model as HTTP sees it.
    pages: of the cache, used and free. refused: the path of the last checkpoint that the ranks did not take; else empty.
    """

    def __init__(self, most: int, stall_s: float, limit_s: float, replicas: int = 1):
        self.most, self.stall_s, self.limit_s, self.pages = most, stall_s, limit_s, (0, 0)
        self.about: Any = None
        self.closing, self.failure, self.refused = False, "", ""
        self.open: dict[int, Ticket] = {}
        self._load, self._submit, self._cancel = [0] * replicas, list[tuple[int, int, Any]](), list[int]()
        self._numbers, self._changed = itertools.count(1), threading.Condition()
        self._newer, self._broken, self._due = "", "", time.monotonic() + stall_s
        self._loop: asyncio.AbstractEventLoop | None = None

    # For the event loop.

    def why_not_ready(self) -> str:
        """Why no request is taken now; empty if all ranks compute."""
        if self.failure or self.closing:
            return self.failure or "the server is ending"
        late_s = time.monotonic() - self._due
        return f"the ranks did not all answer within {self.stall_s:g} s" if late_s > 0 else ""

    def ask(self, asked: Sequence[Any]) -> Ticket:
        """Open requests, all or none. Raises: Refused while the server is not ready or has no room for them."""
        with self._changed:
            if why := self.why_not_ready():
                raise unavailable(why)
            if len(asked) > self.most:
                raise HttpError(
                    400, f"one request asks for {len(asked)} texts, and {self.most} is the most; ask for fewer at once"
                )
            if len(self.open) + len(asked) > self.most:
                raise HttpError(429, f"{len(self.open)} requests are open, and {self.most} is the most; try again", retry_s=1)
            self._loop = asyncio.get_running_loop()
            replicas = [self._least_loaded() for _ in asked]
            ticket = Ticket([next(self._numbers) for _ in asked], replicas)
            self.open |= dict.fromkeys(ticket.ids, ticket)
            self._submit += zip(ticket.ids, replicas, asked, strict=True)
            self._changed.notify()
        late = HttpError(504, f"the answer was not complete after {self.limit_s:g} s")
        ticket.limit = self._loop.call_later(self.limit_s, self.hang_up, ticket, late)
        return ticket

    def _least_loaded(self) -> int:
        replica = self._load.index(min(self._load))
        self._load[replica] += 1
        return replica

    def hang_up(self, ticket: Ticket, why: Exception | None = None) -> None:
        """Forget all of a ticket that still goes on. `why` is raised where someone waits for its next part."""
        self._cancel_all(ticket.going)
        if why is not None:
            ticket.parts.put_nowait(why)

    def stop(self, ticket: Ticket, index: int) -> None:
        """Forget one request of a ticket, of whose answer enough is known."""
        self._cancel_all([ticket.ids[index]])

    def _cancel_all(self, numbers: Iterable[int]) -> None:
        """Have the ranks free the memory of these requests before their next step."""
        if going := [number for number in numbers if number in self.open]:
            for number in going:
                self._close(number)
            with self._changed:
                self._cancel += going
                self._changed.notify()

    def _close(self, number: int) -> None:
        ticket = self.open.pop(number)
        self._load[ticket.going.pop(number)] -= 1
        if not ticket.going and ticket.limit is not None:
            ticket.limit.cancel()

    def _deliver(self, answers: Sequence[EngineOutput]) -> None:
        for one in answers:
            if one.id in self.open:  # else the client has gone
                self.open[one.id].parts.put_nowait(one)
                if one.ended:
                    self._close(one.id)

    def _end_all(self, why: str) -> None:
        for ticket in set(self.open.values()):
            self.hang_up(ticket, unavailable(why))

    # For the computing thread, and any other.

    def take(self, wait_s: float) -> Commands:
        """Return what is to be done next; nothing after `wait_s`. Raises: HpcaiError once `abandon` was called."""
        with self._changed:
            if wait_s and not (self._submit or self._cancel or self._newer or self._broken):
                self._changed.wait(wait_s)
            if self._broken:
                raise HpcaiError(self._broken)
            taken = Commands(tuple(self._submit), tuple(self._cancel), self._newer)
            self._submit, self._cancel, self._newer = [], [], ""
        return taken

    def close(self) -> None:
        """Take no more requests."""
        with self._changed:
            self.closing = True

    def offer(self, path: str) -> None:
        """Have the ranks load a newer checkpoint before their next step."""
        with self._changed:
            self._newer = path
            self._changed.notify()

    def beat(self, more_s: float = 0.0) -> None:
        """Note that all ranks came, and will come again within the limit, or so much later. A rank that froze as soon as it came
        is missed a heartbeat later.
        """
        self._due = time.monotonic() + self.stall_s - HEARTBEAT_S + more_s

    def tell(self, answers: Sequence[EngineOutput]) -> None:
        """Hand parts of answers to those who wait for them."""
        self._call(self._deliver, answers)

    def fail(self, why: str) -> None:
        """End all requests, now and later, with this reason."""
        self.failure = why
        self._call(self._end_all, why)

    def abandon(self, why: str) -> None:
        """Have the computing thread end the job, since nobody can ask any more."""
        with self._changed:
            self._broken = why
            self._changed.notify()

    def _call(self, function: Any, argument: Any) -> None:
        if self._loop is not None and not self._loop.is_closed():  # else nobody has asked for anything
            self._loop.call_soon_threadsafe(function, argument)
