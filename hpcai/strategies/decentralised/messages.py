"""Parameters on their way between replicas of which none waits for another (see push_sum.py).

giver -> taker   a weight above 0, then parameters
taker -> giver   TAKEN; until then the giver gives that rank nothing more, so that a slow rank is not flooded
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
from hpcai.strategies.parameter_server.pushes import WORDS, received, sent

TAKEN, END = 0.0, -1.0

NAP_S = 0.001
"""Seconds between two looks at messages while a replica computes."""


class Coming(NamedTuple):
    """Parameters that another rank gives, with their weight."""

    weight: float
    params: Array
    parts: list[Pending]


class Passing:
    """This replica's parameters and their weight, and the messages about them.

    A replica gives to the ranks 1, 2, 4, ... further, in turn. still: set while messages wait for this rank's next call.
    """

    def __init__(self, comm: Communicator, params: Array):
        distances = [2**i for i in range((comm.size - 1).bit_length())]
        self.comm, self.params, self.weight = comm, params, 1.0
        self.still = threading.Event()
        self._takers = deque((comm.rank + one) % comm.size for one in distances)
        self._peers = {*self._takers, *((comm.rank - one) % comm.size for one in distances)}
        self._inbox = Inbox(comm, "the receive of parameters from another replica", WORDS)
        self._words, self._word = {peer: np.zeros(1) for peer in self._peers}, np.zeros(1)
        self._copy, self._rooms = np.empty_like(params), list[Array]()
        self._coming: dict[int, Coming] = {}
        self._leaving: list[Pending] = []
        self._owed: set[int] = set()  # ranks that have not said TAKEN yet
        self._ended: set[int] = set()

    def begin(self) -> None:
        """Begin to hear the other ranks, which all begin too."""
        self._ended.clear()
        for peer in self._peers:
            self._inbox.expect(self._words[peer], peer)

    def move(self) -> None:
        """Move messages until `still` is set, once at least. The parameters do not change."""
        while True:
            self._hear(self._inbox.came())
            self.comm.transport.progress()
            if self.still.wait(NAP_S):
                return

    def take(self) -> None:
        """Take the mean, by weight, with the parameters that are here."""
        for source in [one for one, coming in self._coming.items() if all(part.done() for part in coming.parts)]:
            weight, theirs, _ = self._coming.pop(source)
            self.weight += weight
            theirs -= self.params
            theirs *= weight / self.weight
            self.params += theirs
            self._rooms.append(theirs)
            self._tell(source, TAKEN)

    def give(self) -> None:
        """Give half of the weight to the next rank that can take it.

        Give nothing if the weight is below 1, so that all keep a half, or if the parameters given last have not left yet.
        """
        free = [one for one in self._takers if one not in self._owed and one not in self._ended]
        if not free or self.weight < 1 or not all(part.done() for part in self._leaving):
            return
        self._takers.remove(free[0])
        self._takers.append(free[0])
        self._owed.add(free[0])
        self.weight /= 2
        self._tell(free[0], self.weight)
        self._copy[...] = self.params
        self._leaving = sent(self.comm, self._copy, free[0])

    def end(self) -> None:
        """Give no more, and take what comes until all ranks have ended and nothing is on its way."""
        for peer in self._peers:
            self._tell(peer, END)
        while self._inbox.expected:
            self._hear(self._inbox.wait())
            for part in [part for coming in self._coming.values() for part in coming.parts]:
                part.wait()
            self.take()
        for part in self._leaving:
            part.wait()

    def _hear(self, peers: list[int]) -> None:
        for peer in peers:
            word = float(self._words[peer][0])
            if word == TAKEN:
                self._owed.remove(peer)
            elif word == END:
                self._ended.add(peer)
            else:
                room = self._rooms.pop() if self._rooms else np.empty_like(self.params)
                self._coming[peer] = Coming(word, room, received(self.comm, room, peer))
            if peer not in self._ended or peer in self._owed:
                self._inbox.expect(self._words[peer], peer)

    def _tell(self, peer: int, word: float) -> None:
        self._word[0] = word
        send_bare(self.comm, self._word, peer, WORDS).wait()
