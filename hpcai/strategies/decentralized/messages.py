"""The messages of asynchronous gossip (see push_sum.py).

sender -> receiver   a weight above 0, then parameters
receiver -> sender   ACK; until then the sender sends that rank nothing more, so that a slow rank
                     is not flooded
any -> any           END: this rank sends no more parameters
"""

from __future__ import annotations

import threading
from collections import deque
from typing import NamedTuple

import numpy as np

from hpcai.comm import Communicator, Inbox, Pending, send_bare
from hpcai.common.xp import Array
from hpcai.strategies.parameter_server.pushes import HEADERS, start_receive, start_send, wait_all

ACK = 0.0
END = -1.0

POLL_S = 0.001
"""Seconds between two polls for messages while a replica computes."""


class IncomingParameters(NamedTuple):
    """Parameters that another rank sends, with their weight.

    parts: the pending receives that fill `params`.
    """

    weight: float
    params: Array
    parts: list[Pending]


class GossipChannel:
    """This replica's parameters and their weight, and the messages that send both.

    A replica sends to the ranks at distances 1, 2, 4, ..., in turn.

    paused: set while no thread handles messages.
    """

    def __init__(self, comm: Communicator, params: Array):
        distances = [2**i for i in range((comm.size - 1).bit_length())]
        self.comm = comm
        self.params = params
        self.weight = 1.0
        self.paused = threading.Event()
        self._receivers = deque((comm.rank + distance) % comm.size for distance in distances)
        senders = [(comm.rank - distance) % comm.size for distance in distances]
        self._peers = {*self._receivers, *senders}
        self._inbox = Inbox(comm, "the receive of parameters from another replica", HEADERS)
        self._headers = {peer: np.zeros(1) for peer in self._peers}
        self._header = np.zeros(1)
        self._copy = np.empty_like(params)
        self._free_buffers = list[Array]()
        self._incoming: dict[int, IncomingParameters] = {}
        self._outgoing: list[Pending] = []
        self._unacknowledged: set[int] = set()  # ranks that have not sent ACK yet
        self._ended: set[int] = set()

    def begin(self) -> None:
        """Start to receive from the peers. All ranks call this."""
        self._ended.clear()
        for peer in self._peers:
            self._inbox.expect(self._headers[peer], peer)

    def progress(self) -> None:
        """Handle messages until `paused` is set, at least once. The parameters do not change."""
        while True:
            self._handle(self._inbox.poll())
            self.comm.transport.progress()
            if self.paused.wait(POLL_S):
                return

    def absorb(self) -> None:
        """Take the weighted mean with the parameters that have arrived."""
        arrived = [
            peer
            for peer, incoming in self._incoming.items()
            if all(part.done() for part in incoming.parts)
        ]
        for source in arrived:
            weight, received, _ = self._incoming.pop(source)
            self.weight += weight
            # params += (received - params) * the sender's share of the new weight, in place
            received -= self.params
            received *= weight / self.weight
            self.params += received
            self._free_buffers.append(received)
            self._send(source, ACK)

    def send_half(self) -> None:
        """Send half of the weight, with the parameters, to the next rank that can receive them.

        Send nothing if the weight is below 1, so that every replica keeps at least a half, or if
        the previous send is not complete.
        """
        ready_receivers = [
            peer
            for peer in self._receivers
            if peer not in self._unacknowledged and peer not in self._ended
        ]
        if (
            not ready_receivers
            or self.weight < 1
            or not all(part.done() for part in self._outgoing)
        ):
            return
        receiver = ready_receivers[0]
        self._receivers.remove(receiver)  # move it to the back, so that receivers take turns
        self._receivers.append(receiver)
        self._unacknowledged.add(receiver)
        self.weight /= 2
        self._send(receiver, self.weight)
        self._copy[...] = self.params
        self._outgoing = start_send(self.comm, self._copy, receiver)

    def end(self) -> None:
        """Stop sending, and absorb parameters until all peers have ended and none are in flight."""
        for peer in self._peers:
            self._send(peer, END)
        while self._inbox.expected:
            self._handle(self._inbox.wait())
            for incoming in self._incoming.values():
                wait_all(incoming.parts)
            self.absorb()
        wait_all(self._outgoing)

    def _handle(self, peers: list[int]) -> None:
        """Act on each peer's header: an acknowledgment, its end, or parameters to receive."""
        for peer in peers:
            header = float(self._headers[peer][0])
            if header == ACK:
                self._unacknowledged.remove(peer)
            elif header == END:
                self._ended.add(peer)
            else:
                if self._free_buffers:
                    buffer = self._free_buffers.pop()
                else:
                    buffer = np.empty_like(self.params)
                receives = start_receive(self.comm, buffer, peer)
                self._incoming[peer] = IncomingParameters(header, buffer, receives)
            if peer not in self._ended or peer in self._unacknowledged:
                self._inbox.expect(self._headers[peer], peer)

    def _send(self, peer: int, header: float) -> None:
        self._header[0] = header
        send_bare(self.comm, self._header, peer, HEADERS).wait()
