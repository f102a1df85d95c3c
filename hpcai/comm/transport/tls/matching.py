"""Pairs messages with receives by MPI's rules: in order for each sender, communicator and tag."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TypeVar

import numpy as np

Label = tuple[bytes, int]
"""A communicator's context, and a tag."""

NOTHING = memoryview(bytearray())


class Transfer:
    """A send or a receive.

    Attributes:
        memory: its bytes, until it is complete.
        peer: the other process's name; None while a receive accepts any sender.
        nbytes: the message's length. If it exceeds a receive's memory, the receive completes
            without the bytes.
    """

    __slots__ = ("complete", "label", "memory", "nbytes", "peer")

    def __init__(self, memory: memoryview, peer: str | None, label: Label):
        self.memory = memory
        self.peer = peer
        self.label = label
        self.nbytes = len(memory)
        self.complete = False

    @property
    def context(self) -> bytes:
        """The context of its communicator."""
        context, _ = self.label
        return context

    def finish(self) -> None:
        """Mark the transfer as complete, and release its array."""
        self.memory = NOTHING
        self.complete = True


class InboundMessage:
    """A message whose header has arrived.

    Attributes:
        number: what the sender wants back once a receive has taken the message; 0 for nothing.
        filled: the bytes that have arrived so far.
    """

    __slots__ = ("filled", "label", "memory", "nbytes", "number", "peer", "receive")

    def __init__(self, peer: str, label: Label, nbytes: int, number: int):
        self.peer = peer
        self.label = label
        self.nbytes = nbytes
        self.number = number
        self.memory = NOTHING
        self.filled = 0
        self.receive: Transfer | None = None

    @property
    def context(self) -> bytes:
        """The context of its communicator."""
        context, _ = self.label
        return context

    def divert(self) -> None:
        """Receive the message's bytes into a buffer of its own."""
        self.memory = np.empty(self.nbytes, np.uint8).data
        self.receive = None

    def finish_if_complete(self) -> bool:
        """Return whether all bytes have arrived, and then complete the receive."""
        if self.filled == self.nbytes and self.receive is not None:
            self.receive.finish()
        return self.filled == self.nbytes


T = TypeVar("T", Transfer, InboundMessage)


class Matcher:
    """The receives that wait for messages, and the messages that wait for receives.

    Attributes:
        acknowledge: takes a peer and a number, and tells that sender that its message is matched.
        closed: the contexts whose messages are dropped.
        posted: the receives that wait, by label.
        early: the unexpected messages, by label.
    """

    def __init__(self, acknowledge: Callable[[str, int], None]):
        self.acknowledge = acknowledge
        self.closed = set[bytes]()
        self.posted: dict[Label, deque[Transfer]] = {}
        self.early: dict[Label, deque[InboundMessage]] = {}

    def post(self, receive: Transfer) -> None:
        """Match a receive with the first message that fits, now or later."""
        message = _pop_match(self.early, receive.label, receive.peer)
        if message is None:
            self.posted.setdefault(receive.label, deque()).append(receive)
        else:
            self._pair(message, receive)
            message.finish_if_complete()

    def announce(self, message: InboundMessage) -> None:
        """Give a message the memory of the first receive that fits, else a buffer of its own."""
        receive = _pop_match(self.posted, message.label, message.peer)
        if receive is not None:
            self._pair(message, receive)
            return
        message.divert()
        if message.context not in self.closed:
            self.early.setdefault(message.label, deque()).append(message)

    def close(self, context: bytes) -> None:
        """Drop the receives and the messages of a context, from now on."""
        self.closed.add(context)
        # A label is (context, tag).
        self.posted = {label: queue for label, queue in self.posted.items() if label[0] != context}
        self.early = {label: queue for label, queue in self.early.items() if label[0] != context}

    def _pair(self, message: InboundMessage, receive: Transfer) -> None:
        """Direct a message into a receive's memory, and acknowledge it if the sender waits.

        Bytes that have already arrived are copied. A message that is too long gets its own buffer.
        """
        if message.nbytes <= len(receive.memory):
            if message.filled:
                receive.memory[: message.filled] = message.memory[: message.filled]
            message.memory = receive.memory
        else:
            message.divert()
        message.receive = receive
        receive.peer = message.peer
        receive.nbytes = message.nbytes
        if message.number:
            self.acknowledge(message.peer, message.number)


def _pop_match(queues: dict[Label, deque[T]], label: Label, peer: str | None) -> T | None:
    """Remove and return the first entry with this label whose peer fits."""
    queue = queues.get(label)
    if queue is None:
        return None
    for i, entry in enumerate(queue):
        if entry.peer == peer or peer is None or entry.peer is None:
            del queue[i]
            if not queue:
                del queues[label]
            return entry
    return None
