"""Parameters on their way between replicas of which none waits for another (see push_sum.py).

giver -> taker   a weight above 0, then parameters
taker -> giver   ACK; until then the giver gives that rank nothing more, so that a slow rank is not flooded
any -> any       END: this rank gives no more
"""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator
from hpcai.comm.message import Inbox, send_bare
from hpcai.comm.protocols import Pending
from hpcai.core.xp import Array
from hpcai.strategies.parameter_server.pushes import HEADERS, sent, start_receive

ACK, END = 0.0, -1.0

POLL_S = 0.001
"""Seconds between two looks at messages while a replica computes."""


class IncomingParameters(NamedTuple):
    """Parameters that another rank gives, with their weight."""

    weight: float
    params: Array
    parts: list[Pending]


class GossipChannel:
    """This replica's parameters and their weight, and the messages about them.

    A replica gives to the ranks 1, 2, 4, ... further, in turn. still: set while messages wait for this rank's next call.
    """

    def __init__(self, comm: Communicator, params: Array):
        distances = [2**i for i in range((comm.size - 1).bit_length())]
        self.comm, self.params, self.weight = comm, params, 1.0
        self.paused = threading.Event()
        self._receivers = deque((comm.rank + one) % comm.size for one in distances)
        self._peers = {*self._receivers, *((comm.rank - one) % comm.size for one in distances)}
        self._inbox = Inbox(comm, "the receive of parameters from another replica", HEADERS)
        self._headers, self._header = {peer: np.zeros(1) for peer in self._peers}, np.zeros(1)
        self._copy, self._free_buffers = np.empty_like(params), list[Array]()
        self._incoming: dict[int, IncomingParameters] = {}
        self._outgoing: list[Pending] = []
        self._unacknowledged: set[int] = set()  # ranks that have not said TAKEN yet
        self._ended: set[int] = set()

    def begin(self) -> None:
        """Begin to hear the other ranks, which all begin too."""
        self._ended.clear()
        for peer in self._peers:
            self._inbox.expect(self._headers[peer], peer)

    def progress(self) -> None:
        """Move messages until `still` is set, once at least. The parameters do not change."""
        while True:
            self._handle(self._inbox.came())
            self.comm.transport.progress()
            if self.paused.wait(POLL_S):
                return

    def absorb(self) -> None:
        """Take the mean, by weight, with the parameters that are here."""
        for source in [one for one, coming in self._incoming.items() if all(part.done() for part in coming.parts)]:
            weight, theirs, _ = self._incoming.pop(source)
            self.weight += weight
            theirs -= self.params
            theirs *= weight / self.weight
            self.params += theirs
            self._free_buffers.append(theirs)
            self._send(source, ACK)

    def send_half(self) -> None:
        """Give half of the weight to the next rank that can take it.

        Give nothing if the weight is below 1, so that all keep a half, or if the parameters given last have not left yet.
        """
        free = [one for one in self._receivers if one not in self._unacknowledged and one not in self._ended]
        if not free or self.weight < 1 or not all(part.done() for part in self._outgoing):
            return
        self._receivers.remove(free[0])
        self._receivers.append(free[0])
        self._unacknowledged.add(free[0])
        self.weight /= 2
        self._send(free[0], self.weight)
        self._copy[...] = self.params
        self._outgoing = sent(self.comm, self._copy, free[0])

    def end(self) -> None:
        """Give no more, and take what comes until all ranks have ended and nothing is on its way."""
        for peer in self._peers:
            self._send(peer, END)
        while self._inbox.expected:
            self._handle(self._inbox.wait())
            for part in [part for coming in self._incoming.values() for part in coming.parts]:
                part.wait()
            self.absorb()
        for part in self._outgoing:
            part.wait()

    def _handle(self, peers: list[int]) -> None:
        for peer in peers:
            word = float(self._headers[peer][0])
            if word == ACK:
                self._unacknowledged.remove(peer)
            elif word == END:
                self._ended.add(peer)
            else:
                room = self._free_buffers.pop() if self._free_buffers else np.empty_like(self.params)
                self._incoming[peer] = IncomingParameters(word, room, start_receive(self.comm, room, peer))
            if peer not in self._ended or peer in self._unacknowledged:
                self._inbox.expect(self._headers[peer], peer)

    def _send(self, peer: int, word: float) -> None:
        self._header[0] = word
        send_bare(self.comm, self._header, peer, HEADERS).wait()
