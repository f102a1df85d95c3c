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

from hpcai.comm import Communicator

POLL_INTERVAL_S = 0.007
"""The interval at which an idle rank on another node polls."""

POLL_LIMIT_S = 5.0
"""How long it polls before it blocks as in any collective."""


class Commands(NamedTuple):
    """The commands for one round.

    Attributes:
        submit: (id, replica, request) for each new request.
        cancel: the ids of requests to drop.
        load: the path of a newer checkpoint.
        end: whether to leave the loop.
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
    pickled = b""
    if comm.rank == 0 and commands != NO_COMMANDS:
        pickled = pickle.dumps(commands)
    header = np.array([len(pickled), signals], np.int64)
    comm.allreduce(header, op="max")
    pickled_bytes, max_signals = header.tolist()
    if not pickled_bytes:
        return NO_COMMANDS, max_signals
    buffer = bytearray(pickled) if comm.rank == 0 else bytearray(pickled_bytes)
    comm.broadcast(np.frombuffer(buffer, np.uint8))
    return pickle.loads(buffer), max_signals


def wake_ranks(comm: Communicator) -> None:
    """Wake idle ranks that do not share memory, by a message for which they poll. Collective."""
    if comm.shares_memory or comm.size == 1:
        return
    if comm.rank == 0:
        sends = [comm.isend(np.zeros(1, np.uint8), rank) for rank in range(1, comm.size)]
        for send in sends:
            send.wait()
        return
    wake_up = comm.irecv(np.empty(1, np.uint8), 0)
    deadline = time.monotonic() + POLL_LIMIT_S
    while not wake_up.done() and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_S)
    wake_up.wait()
