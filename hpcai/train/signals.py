"""Signals that ask a run to leave. A rank notes the signal, and all ranks agree at the end of a step (see votes.py).

A scheduler sends USR1 or TERM some time before it takes the nodes away. The run then writes a checkpoint and ends with exit code
85, which asks for a restart of the job. The first Ctrl-C does the same without a restart; a second Ctrl-C leaves at once.
"""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Iterator, Sequence

from hpcai.comm.handlers import handling
from hpcai.core.xp import Array
from hpcai.errors import Leave
from hpcai.train import votes

REQUEUE, INTERRUPTED = 85, 130
"""Exit codes: the job asks for a restart; the job was ended by Ctrl-C."""

_early = set[int]()
"""The signals that came while a run started."""


@contextlib.contextmanager
def noted(names: Sequence[str]) -> Iterator[None]:
    """Within this context, the whole of a run, the named signals are noted for `cast_into`, since a start may take minutes.
    Without it TERM would end the process, and MPICH, which has a handler of its own, would swallow USR1.
    """
    _early.clear()
    with handling(dict.fromkeys(_numbers(names), lambda number, frame: _early.add(number))):
        yield


@contextlib.contextmanager
def cast_into(cast: Array, names: Sequence[str], speaks: bool) -> Iterator[None]:
    """Within this context each of the named signals, and Ctrl-C, casts this rank's vote to leave. speaks: whether Ctrl-C prints
    a line on stderr. Signals that were noted before count too.
    """

    def leave(number: int, frame: object) -> None:
        cast[votes.LEAVE] = 1

    def interrupt(number: int, frame: object) -> None:
        if cast[votes.INTERRUPT]:
            raise KeyboardInterrupt
        cast[votes.INTERRUPT] = 1
        if speaks:
            print("hpcai: leaving after this step; Ctrl-C again leaves at once", file=sys.stderr, flush=True)

    with handling(dict.fromkeys(_numbers(names), leave) | {signal.SIGINT: interrupt}):
        if _early:
            leave(0, None)
        yield


def _numbers(names: Sequence[str]) -> list[int]:
    return [signal.Signals[f"SIG{name}"] for name in names]


def check(counted: Array, step: int, written: bool = True) -> Leave | None:
    """Return how the run ends after step `step` by all ranks' votes; None if it continues. written: whether the checkpoint is."""
    how = "with a checkpoint" if written else "without a checkpoint of it, which could not be written"
    if counted[votes.INTERRUPT]:
        return Leave(
            f"interrupted: left after step {step:,} {how}; --resume auto continues from the last checkpoint", INTERRUPTED
        )
    if counted[votes.LEAVE]:
        return Leave(
            f"asked to leave: left after step {step:,} {how}; exit code {REQUEUE} asks for a restart with --resume auto",
            REQUEUE,
        )
    return None
