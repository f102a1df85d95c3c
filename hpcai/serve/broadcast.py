"""The commands that rank 0 sends to all ranks at the start of each round.

Every round begins with an all-reduce of two numbers. All ranks must join it, and the route `ready`
reports whether they did. Ranks of one node sleep while they wait for it. Between nodes MPI would
spin, so there idle ranks poll for a wake-up message and sleep in between.
"""

from __future__ import annotations

import pickle
import time
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm.communicator import Communicator

POLL_INTERVAL_S, POLL_LIMIT_S = 0.007, 5.0
"""The interval at which an idle rank on another node polls, and how long it polls before it blocks
as in any collective.
"""


class Commands(NamedTuple):
    """The commands for one round.

    submit: (id, replica, request) for each new request. cancel: ids. load: the path of a newer
    checkpoint. end: leave the loop.
    """

    submit: tuple[tuple[int, int, Any], ...] = ()
    cancel: tuple[int, ...] = ()
    load: str = ""
    end: bool = False


NO_COMMANDS = Commands()


def broadcast_commands(
    comm: Communicator, commands: Commands, signals: int
) -> tuple[Commands, int]:
    """Return rank 0's commands, and the largest number of signals that a rank has received.

    Collective.
    """
    raw = b"" if comm.rank or commands == NO_COMMANDS else pickle.dumps(commands)
    numbers = np.array([len(raw), signals], np.int64)
    comm.allreduce(numbers, op="max")
    if not numbers[0]:
        return NO_COMMANDS, int(numbers[1])
    body = np.frombuffer(bytearray(raw or int(numbers[0])), np.uint8)
    comm.broadcast(body)
    return pickle.loads(body.tobytes()), int(numbers[1])


def wake_ranks(comm: Communicator) -> None:
    """Wake idle ranks that do not share memory: rank 0 sends a message, for which the other ranks
    poll.

    Collective.
    """
    if comm.shares_memory or comm.size == 1:
        return
    if comm.rank == 0:
        for message in [comm.isend(np.zeros(1, np.uint8), rank) for rank in range(1, comm.size)]:
            message.wait()
        return
    wake_up = comm.irecv(np.empty(1, np.uint8), 0)
    deadline = time.monotonic() + POLL_LIMIT_S
    while not wake_up.done() and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    wake_up.wait()
