"""The copies that `send` keeps until they are received: their budget, and the wait for them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from hpcai.comm.base.protocols import start_expected
from hpcai.comm.launch.naming import rank_ranges
from hpcai.comm.transport.mpi.requests import NAP_S
from hpcai.comm.watchdog import timeouts
from hpcai.common import log
from hpcai.common.text import counted, format_size

BUDGET_BYTES = 128 << 20
"""A rank warns if a communicator keeps more than this when the next message starts."""

OVERHEAD_BYTES = 1024
"""About what Python and MPI keep for a message besides its array."""

ASK_AFTER_S = 0.5
"""How long an ended rank waits before it first asks whether its receivers have ended too."""

_has_warned = False


class KeptCopy(NamedTuple):
    """The attribute `copy` of a message that `send` has started. to: a world rank."""

    to: int
    nbytes: int


def count(comm: Any, message: Any, to: int, nbytes: int) -> None:
    """Count a new message of `send`, and warn once if the earlier ones exceed the budget."""
    global _has_warned
    # Only after some bytes, so that a message is tested a few times at most.
    if comm.newly_sent_bytes > BUDGET_BYTES // 8 and not _has_warned:
        comm.newly_sent_bytes = 0
        copies = _copies(comm)
        if sum(copy.nbytes for copy in copies) > BUDGET_BYTES:
            _has_warned = True
            log.warn(
                f"{_describe(comm, copies)}. comm.send keeps a copy of each, so this rank may run "
                "out of memory. To wait for the receiver, as MPI_Send does, call "
                "comm.isend(x, to).wait()"
            )
    message.copy = KeptCopy(comm.transport.ranks[to], nbytes + OVERHEAD_BYTES)
    comm.newly_sent_bytes += message.copy.nbytes


def wait(comm: Any, ended_among: Callable[[set[int]], set[int]]) -> None:
    """Wait until the messages are received or their receivers have ended, up to the timeout."""
    began = time.monotonic()
    limit_s = comm.transport.timeout_s
    next_question_s = ASK_AFTER_S
    warning_s = min(timeouts.warning_s(), limit_s)
    ended = set[int]()
    while copies := [copy for copy in _copies(comm) if copy.to not in ended]:
        waited_s = time.monotonic() - began
        if waited_s > warning_s:
            warning_s = math.inf
            log.warn(
                f"{_describe(comm, copies)}. Its program has ended, and the data is lost after "
                f"{limit_s:g} s ($HPCAI_TIMEOUT_S). Give each comm.send a comm.recv"
            )
        if waited_s > limit_s:
            return
        if waited_s > next_question_s:
            ended |= ended_among({copy.to for copy in copies})
            next_question_s = 2 * (time.monotonic() - began)
        start_expected(comm.transport.expected)
        time.sleep(NAP_S)


def _copies(comm: Any) -> list[KeptCopy]:
    sent = (message for message in comm.messages if hasattr(message, "copy"))
    return [message.copy for message in sent if not message.advance()]


def _describe(comm: Any, copies: list[KeptCopy]) -> str:
    size = format_size(sum(copy.nbytes for copy in copies))
    receivers = rank_ranges(sorted({copy.to for copy in copies}))
    return (
        f"rank {comm.transport.ranks[comm.rank]} has sent {counted(len(copies), 'message')} "
        f"({size}) that {receivers} did not receive"
    )
