"""Work that may take longer than the timeout, such as a download."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

from hpcai.comm import votes
from hpcai.comm.communicator import Communicator

T = TypeVar("T")

POLL_S = 0.2
"""The interval at which ranks tell each other that they still work."""


def on_root(comm: Communicator, work: Callable[[], T]) -> T:
    """Run `work` as `comm.on_root` does, but on a thread, so that the ranks' wait is no stall. Collective."""
    outcome = _run_until_all_are_done(comm, work if comm.rank == 0 else None)
    return comm.on_root(outcome.result)


def on_all(comm: Communicator, work: Callable[[], T]) -> T:
    """Run `work`, which makes no collective calls, as `comm.on_all` does, however long it takes on any rank. Collective."""
    return comm.on_all(_run_until_all_are_done(comm, work).result)


def _run_until_all_are_done(comm: Communicator, work: Callable[[], T] | None) -> Future[T]:
    outcome = Future[T]()
    done = threading.Event()

    def run(work: Callable[[], T]) -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:
            outcome.set_exception(error)
        done.set()

    if work is not None:
        threading.Thread(target=run, args=(work,), daemon=True, name="hpcai long work").start()
    while not votes.all_true(comm, work is None or done.wait(POLL_S)):
        pass
    return outcome
