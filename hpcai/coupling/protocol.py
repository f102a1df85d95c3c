"""The messages between a learner rank and the ranks of one solver group.

hpcai.h has the same definitions.

1. The learner sends each solver rank an invitation with the ranks of its group, on MPI_COMM_WORLD,
   and the solver rank accepts it. They then make a communicator, with the learner as rank 0.
   A group that MPI_Comm_spawn has started has an intercommunicator, and gets the invitation there.
2. Each solver rank sends a HELLO with its blocks of the arrays. The learner answers with the
   arrays' offsets in a file in memory, and the solver rank tells whether it has mapped that file.
3. The learner sends commands, and each solver rank answers a command with a report. A rank with the
   file copies its blocks from and to the file; the blocks of other ranks follow the header of the
   message.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

import numpy as np

from hpcai.common.xp import Array

VERSION = 1
TAG = 32600
"""The tag of all messages. TAG + 1 and TAG + 2 are those of MPI_Comm_create_group."""
MAX_ARRAYS = 32
MAX_DIMS = 6
NAME_BYTES = 32
MAX_BYTES = 1 << 30

OBSERVATION, ACTION = range(2)
"""The roles of an array: the solver writes it, or the learner."""

STOP, RESET, STEP, ATTACH, QUIT = range(5)
"""Commands. ATTACH answers a HELLO; QUIT ends a rank whose group has failed."""

RUNNING, TRUNCATED, TERMINATED, DIVERGED, GONE, HELLO = range(6)
"""The status in a report; that of a group is the largest of its ranks.

GONE: the rank's program ends before a STOP.
"""

DTYPES = tuple(np.dtype(name) for name in ("float32", "float64", "int32", "int64"))

BLOCK = np.dtype(
    [("name", f"S{NAME_BYTES}")]
    + [(field, np.int64) for field in ("role", "dtype", "ndim", "fortran")]
    + [(field, np.int64, MAX_DIMS) for field in ("shape", "start", "count")]
)
"""A rank's block of an array, in C's order.

fortran: the learner sees the dims reversed, as the solver does.
"""

HELLO_MESSAGE = np.dtype(
    [("status", np.int64), ("pid", np.int64), ("arrays", np.int64), ("blocks", BLOCK, MAX_ARRAYS)]
)

ATTACH_MESSAGE = np.dtype(
    [(field, np.int64) for field in ("command", "pid", "descriptor", "inode", "bytes", "token")]
    + [("limit", np.float64), ("offsets", np.int64, MAX_ARRAYS)]
)
"""The file starts with the token.

An offset of -1 marks a block that another rank sends. A rank reports DIVERGED if its observations
are not `within` the limit.
"""

HEADER_BYTES = 16
"""A command starts with its code and a seed (two i64); a report with status (i64), reward (f64)."""

SPIN_S = 0.005
"""A wait polls and yields the core for this long, before it begins to sleep."""

MAX_SLEEP_S = 0.002
"""A wait sleeps for a 64th of its time so far, and so is late by at most that; up to this limit."""


def message_of(*numbers: int) -> Array:
    """Return the bytes of a message of 64-bit integers."""
    return np.array(numbers, np.int64).view(np.uint8)


def within(array: Array, limit: float) -> bool:
    """Return whether no float of the array is NaN or larger in magnitude than the limit."""
    if array.dtype.kind != "f":
        return True
    return -limit <= float(array.min()) and float(array.max()) <= limit


def wait_until(done: Callable[[], object], limit_s: float = float("inf")) -> bool:
    """Poll until done() is true; return False if that takes longer than the limit."""
    began = time.monotonic()
    while not done():
        waited_s = time.monotonic() - began
        if waited_s > limit_s:
            return False
        if waited_s < SPIN_S:
            os.sched_yield()
        else:
            time.sleep(min(waited_s / 64, MAX_SLEEP_S))
    return True
