"""Tells the check of the exits that raise no exception and run no exit function.

These are `os._exit` on a thread, and a fatal signal that a program sends itself, as a handler does
that saves and then wants to die of its signal.
"""

from __future__ import annotations

import functools
import os
import signal
from collections.abc import Callable

from hpcai.common import patches
from hpcai.torch.launcher import ending

NOT_FATAL = (0, signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH, signal.SIGSTOP)


def install(before_exit: Callable[[int], None]) -> None:
    """Call the function before each such exit, with the exit code that a shell would report."""
    ending.before_immediate_exit.append(before_exit)
    wrap = functools.partial(_announcing, before_exit)
    patches.apply("signals of the resume check", kill=wrap, killpg=wrap, raise_signal=wrap)


def _announcing(
    before_exit: Callable[[int], None], send: Callable[..., None]
) -> Callable[..., None]:
    """Wrap a function whose arguments are a process or a group, if any, and then a signal."""

    def announce_and_send(*args: int) -> None:
        *target, number = args
        is_own = set(target) <= {0, os.getpid(), os.getpgrp()}
        if is_own and number not in NOT_FATAL and signal.getsignal(number) == signal.SIG_DFL:
            before_exit(128 + number)
        send(*args)

    return announce_and_send
