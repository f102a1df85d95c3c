"""What rank 0 has all ranks do in the next round, and how it reaches them.

Every round begins with one all-reduce of a few numbers, to which all ranks have to come; that they came is what `ready` tells.
Ranks of one node wait for it asleep. Between nodes MPI would poll, so there idle ranks look for a message that rings, and nap.
"""

from __future__ import annotations

import pickle
import time
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator

POLL_INTERVAL_S, POLL_LIMIT_S = 0.007, 5.0
"""How often an idle rank on another node looks for a message, and for how long before it waits as in any collective."""


class Commands(NamedTuple):
    """submit: requests by their numbers, with the replica that answers. cancel: numbers. load: the path of a newer checkpoint.
    end: leave the loop.
    """

    submit: tuple[tuple[int, int, Any], ...] = ()
    cancel: tuple[int, ...] = ()
    load: str = ""
    end: bool = False


NO_COMMANDS = Commands()


def broadcast_commands(comm: Communicator, orders: Commands, left: int) -> tuple[Commands, int]:
    """Return rank 0's orders, and how often a rank was asked to leave. Collective."""
    raw = b"" if comm.rank or orders == NO_COMMANDS else pickle.dumps(orders)
    numbers = np.array([len(raw), left], np.int64)
    comm.allreduce(numbers, op="max")
    if not numbers[0]:
        return NO_COMMANDS, int(numbers[1])
    body = np.frombuffer(bytearray(raw or int(numbers[0])), np.uint8)
    comm.broadcast(body)
    return pickle.loads(body.tobytes()), int(numbers[1])


def wake_ranks(comm: Communicator) -> None:
    """End the idleness of ranks that do not share memory: rank 0 rings, and the others nap until then. Collective."""
    if comm.shares_memory or comm.size == 1:
        return
    if comm.rank == 0:
        for message in [comm.isend(np.zeros(1, np.uint8), rank) for rank in range(1, comm.size)]:
            message.wait()
        return
    bell, end = comm.irecv(np.empty(1, np.uint8), 0), time.monotonic() + POLL_LIMIT_S
    while not bell.done() and time.monotonic() < end:
        time.sleep(POLL_INTERVAL_S)
    bell.wait()
