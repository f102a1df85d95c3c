"""Ranks as threads whose messages are read where they lie, as late as MPI may do it: when the
receiver waits for them.

MPI copies short messages at once, and so does the transport of threads. Both hide an algorithm that
writes into an array under way.
"""

import time

from hpcai.comm.transport import threads
from hpcai.errors import RankFailed

PATIENT = 20
"""So often a rank looks for the message that it waits for before it takes others too, which their
senders may wait for.
"""


class Sent:
    """A message under way, which numpy copies when it is assigned."""

    def __init__(self, transport, x):
        self.transport = transport
        self.x = x
        self.taken = False
        self.dtype = x.dtype
        self.ndim = x.ndim
        self.size = x.size

    def __array__(self, dtype=None, copy=None):
        came = self.x.copy()
        self.taken = True
        return came

    def done(self):
        return self.taken

    def wait(self):
        self.transport.take_until(self.done)


class Received(threads._Receive):
    def done(self):
        return self.complete

    def wait(self):
        self.transport.take_until(super().done)


class LateTransport(threads.ThreadTransport):
    def send(self, x, to, lane=0):
        sent = Sent(self, x)
        self.group.mailbox(self.rank, to, lane).messages.put(sent)
        return sent

    def receive(self, x, source, lane=0):
        return Received(self, source, lane, x)

    def take_until(self, done):
        looks = 0
        while not done():
            if self.group.world.failed.is_set():
                raise RankFailed("another rank failed")
            looks += 1
            time.sleep(0)
            for (_, to, _), (_, started) in (
                self.group._mailboxes.copy().items() if looks % PATIENT == 0 else ()
            ):
                if to == self.rank and started:
                    threads._Receive.done(started[0])
