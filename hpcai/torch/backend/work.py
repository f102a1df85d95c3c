"""Work handles for torch.distributed: point-to-point messages in flight, and their timeouts."""

from __future__ import annotations

import bisect
import functools
import threading
import time
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
from torch.distributed import Work

from hpcai.comm import NAP_S, background, outstanding, queued, tagged
from hpcai.common.xp import Array
from hpcai.errors import HpcaiError, RankMismatch, StallError
from hpcai.ops import native
from hpcai.torch.backend import progress
from hpcai.torch.backend.calls import (
    CompletedWork,
    InvalidCall,
    NoValues,
    detached_error,
    has_no_values,
    raise_again,
)
from hpcai.torch.backend.tensors import (
    array,
    contiguous,
    is_viewable,
    overwrite,
    require_rank,
)

EAGER_BYTES = 1 << 13
"""MPI usually sends a message of up to this size at once, and then nothing needs to poll it."""

CANCEL_S = 0.1
"""How long the cancellation of a receive waits for another thread that polls it."""


class WaitTimeout(StallError):
    """`Work.wait` reached its timeout. The call stays in flight."""


def seconds(timeout: timedelta | None) -> float | None:
    """Return a timeout in seconds; None for no timeout, for which PyTorch passes 0 or -1 ms."""
    return timeout.total_seconds() if timeout is not None and timeout > timedelta(0) else None


def timed_out(limit_s: float, subject: str) -> WaitTimeout:
    """Return the error of a wait that has reached its timeout, in PyTorch's words."""
    return WaitTimeout(f"Timed out waiting {limit_s * 1000:.0f}ms for {subject} to complete")


def wait_at_most(limit_s: float, is_done: Callable[[], bool], subject: str) -> None:
    """Poll until a call is done. Raises: WaitTimeout."""
    deadline = time.monotonic() + limit_s
    while not is_done():
        if time.monotonic() > deadline:
            raise timed_out(limit_s, subject)
        time.sleep(NAP_S)


class MessageWork(CompletedWork):
    """A message in flight. The program and the thread of progress.py both poll it, one at a time.

    receiver: of a receive, the PointToPoint that has started it.
    """

    receiver: PointToPoint | None = None

    def __init__(
        self, request: tagged.Tagged, x: torch.Tensor, buffer: torch.Tensor, copies_back: bool
    ):
        """Track a message for the tensor `x`.

        Args:
            buffer: the memory that MPI reads or writes.
            copies_back: whether it is copied to `x` when the message is complete.
        """
        super().__init__([x])
        self._request = request
        self._buffer = buffer
        self._copies_back = copies_back
        self._ended = False
        self._error: Exception | None = None
        self._polling = threading.RLock()

    def is_completed(self) -> bool:
        """Return whether the message has ended. If it has failed, `wait` raises the error."""
        if not self._ended and self._polling.acquire(blocking=False):
            try:
                if not self._ended and self._request.done():
                    self._end()
            except (HpcaiError, RuntimeError) as error:
                self._end(error)
            finally:
                self._polling.release()
        return self._ended

    def is_success(self) -> bool:
        """Return whether the message has ended without an error."""
        return self.is_completed() and self._error is None

    def exception(self) -> Any:
        """Return the error of a message that has failed; else None."""
        return self._error

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the message is complete.

        Raises: the message's error; WaitTimeout after `timeout`; without it, StallError after the
            group's.
        """
        limit_s = seconds(timeout)
        if limit_s:
            wait_at_most(limit_s, self.is_completed, "a message")
        with self._polling:
            if not self._ended and queued:
                with background.waiting():
                    self._wait_and_end()
            elif not self._ended:
                self._wait_and_end()
        if self._error is not None:
            raise_again(self._error)
        return True

    def get_future(self) -> torch.futures.Future:
        """Wait for the message, and return a completed future."""
        self.wait()
        return super().get_future()

    def source_rank(self) -> int:
        """Return the sender's rank in the group."""
        self.wait()
        return self._request.source

    _source_rank = source_rank

    def cancel(self) -> bool:
        """Withdraw a receive, unless a message has matched it or a thread waits for it.

        Return whether it was withdrawn.
        """
        if self.is_completed() or not self._polling.acquire(timeout=CANCEL_S):
            return False
        try:
            is_canceled = not self._ended and self._request.cancel()
            if is_canceled:
                self._end(RuntimeError("the process group was destroyed before the message came"))
            return is_canceled
        except (HpcaiError, RuntimeError) as error:
            self._end(error)
            return False
        finally:
            self._polling.release()

    def _wait_and_end(self) -> None:
        try:
            self._request.wait()
        except RankMismatch as error:  # after any other error MPI may still use the buffer
            self._end(error)
        else:
            self._end()

    def _end(self, error: Exception | None = None) -> None:
        if self._copies_back and error is None:
            overwrite(self._tensors[0], self._buffer)
        if error is not None:
            self._error = detached_error(error)
            self._tensors = []
            del self._buffer
        self._ended = True
        progress.in_flight.pop(self, None)


def wait_for_requests() -> None:
    """Wait for the calls that this thread has started by hpcai's own `iallreduce`."""
    if threading.current_thread() in outstanding:
        background.of_this_thread().wait()


def _copy_for_message(x: torch.Tensor) -> torch.Tensor:
    if has_no_values([x]):
        raise NoValues
    return contiguous(x)


def _apart_from(inputs: dict[int, Array], outputs: Iterable[Array]) -> dict[int, Array]:
    """Return the inputs, with a copy of each that overlaps an output."""
    written = sorted((native.address(x), x.nbytes) for x in outputs)
    apart = dict(inputs)
    for rank, x in inputs.items():
        start = native.address(x)
        # Outputs do not overlap each other, so only the last that starts before the end counts.
        index = bisect.bisect_left(written, (start + x.nbytes, 0)) - 1
        if index >= 0 and sum(written[index]) > start:
            apart[rank] = x.copy()
    return apart


class PointToPoint:
    """Sends and receives a group's point-to-point messages.

    balance: this rank's sends minus its receives. The sum over all ranks is the number of messages
    that nobody has received.
    """

    def __init__(
        self,
        transport: Any,
    ):
        self.transport = transport
        self.balance = 0
        self._exchanges = 0
        self._in_use: list[Any] = []  # after an error MPI may still use an exchange's tensors
        self._high_tags: dict[int, int] = {}

    def send(self, x: torch.Tensor, to: int, tag: int) -> Work:
        """Start to send a tensor."""
        require_rank("destination", to, self.transport.size)
        buffer = x.detach() if is_viewable(x) else _copy_for_message(x)
        if outstanding:
            wait_for_requests()
        request = tagged.send(self.transport, array(buffer), to, self._mpi_tag(tag))
        self.balance += 1
        if buffer.nbytes <= EAGER_BYTES and request.done():
            return CompletedWork([x])
        return self._track(MessageWork(request, x, buffer, copies_back=False))

    def receive(self, x: torch.Tensor, source: int | None, tag: int) -> Work:
        """Start to receive a tensor, from any rank if `source` is None.

        As over Gloo, a shorter message fills its start.
        """
        if source is not None:
            require_rank("source", source, self.transport.size)
        buffer = x if is_viewable(x) else _copy_for_message(x)
        if outstanding:
            wait_for_requests()
        request = tagged.receive(
            self.transport, array(buffer), source, self._mpi_tag(tag), exact=False
        )
        self.balance -= 1
        message = MessageWork(request, x, buffer, copies_back=buffer is not x)
        message.receiver = self
        return self._track(message)

    def exchange(
        self, outputs: dict[int, Array], inputs: dict[int, Array], is_compared: bool = False
    ) -> None:
        """Receive and send flat arrays by rank, without handles and without the polling thread.

        This rank's own output, if it has one, is as long as its own input.

        is_compared: whether the ranks have checked that both sides know of each message. Otherwise
        all ranks must call this, even those without messages.
        """
        transport = self.transport
        rank = transport.rank
        inputs = _apart_from(inputs, outputs.values())
        own = inputs.pop(rank, None)
        tag = tagged.TO_ALL if is_compared else self._exchange_tag()
        self._in_use.append((outputs, inputs))
        # Sends come first, as in `Builder.send`. Not all ranks begin with rank 0.
        receivers = sorted(inputs, key=lambda other: other < rank)
        senders = [other for other in outputs if other != rank]
        requests = [tagged.send(transport, inputs[other], other, tag) for other in receivers]
        requests += [tagged.receive(transport, outputs[other], other, tag) for other in senders]
        surplus = len(receivers) - len(senders)
        self.balance += surplus  # in one step, since the program's thread may send meanwhile
        if own is not None:
            outputs[rank][:] = own
        mismatch = None
        for request in requests:
            try:
                request.wait()
            except RankMismatch as error:  # the other messages still end
                mismatch = error.with_traceback(None)
        self._in_use.pop()
        if mismatch:
            raise_again(mismatch)

    def cancel_receives(self) -> None:
        """Withdraw the receives that no message has matched."""
        for message in list(progress.in_flight):
            if isinstance(message, MessageWork) and message.receiver is self and message.cancel():
                self.balance += 1

    def _track(self, message: MessageWork) -> Work:
        progress.track(message, self.transport.MPI)
        return message

    @functools.cached_property
    def _direct_tags(self) -> int:
        """The number of tags that are sent as they are: nearly half of MPI's."""
        return tagged.max_tag(self.transport) // 17 * 8

    def _exchange_tag(self) -> int:
        """Return the MPI tag for the next of the exchanges that all ranks call.

        They take turns with the tags that `_mpi_tag` leaves, lest one get a message that its
        receiver did not expect in another.
        """
        self._exchanges += 1
        return 2 * self._direct_tags + self._exchanges % (self._direct_tags // 8)

    def _mpi_tag(self, tag: int) -> int:
        """Return the MPI tag for a PyTorch tag.

        PyTorch has more tags than MPI, so the higher ones share as many again.

        Raises: InvalidCall for a negative tag, and for one that shares its number with another that
            this rank has used.
        """
        if tag < 0:
            raise InvalidCall(f"Tag must be nonnegative, got {tag}")
        if tag < self._direct_tags:
            return tag
        mpi_tag = self._direct_tags + tag % self._direct_tags
        earlier_tag = self._high_tags.setdefault(mpi_tag, tag)
        if earlier_tag != tag:
            raise InvalidCall(
                f"this MPI cannot tell the tags {earlier_tag} and {tag} apart: use tags below "
                f"{self._direct_tags}"
            )
        return mpi_tag
