"""The signals by which a site, or submitit, announces the end of an allocation.

A *site* is a computing center. Some send USR2 or XCPU in place of USR1, which would kill a run
unsaved. submitit is a library that submits Python functions to Slurm, and requeues them in a signal
handler of its own.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from typing import Any

from hpcai.common import linux
from hpcai.common.batch_job import batch_job
from hpcai.errors import UsageError

SITE_SIGNALS = ("USR2", "XCPU")


def added_to(names: Sequence[str]) -> list[str]:
    """Return a training's default signals, with those that it answers here too.

    These are $HPCAI_SIGNALS, submitit's, and the usual ones that would otherwise end the process.

    Raises: UsageError for an invalid $HPCAI_SIGNALS.
    """
    # In a batch job TERM announces a preemption or the time limit.
    usual = (*SITE_SIGNALS, "TERM") if batch_job().id else SITE_SIGNALS
    # A signal that has a handler is the program's or a library's, so hpcai leaves it alone.
    fatal = [name for name in usual if _is_unhandled(signal.Signals[f"SIG{name}"])]
    of_submitit = [number.name.removeprefix("SIG") for number in submitit_handlers()]
    return list(dict.fromkeys([*names, *_of_variable(), *of_submitit, *fatal]))


def submitit_handlers() -> dict[signal.Signals, Any]:
    """Return the handler by which submitit requeues this job, by its signal; else nothing."""
    handlers = {number: signal.getsignal(number) for number in signal.Signals}
    # Recognized by name, so that hpcai need not import submitit.
    return {
        number: handler
        for number, handler in handlers.items()
        if getattr(handler, "__qualname__", "") == "SignalHandler.checkpoint_and_try_requeue"
    }


def _of_variable() -> list[str]:
    """Return the signals in $HPCAI_SIGNALS, by which a site adds signals to all programs."""
    text = os.environ.get("HPCAI_SIGNALS", "")
    names = [word.removeprefix("SIG") for word in text.upper().replace(",", " ").split()]
    if names == ["NONE"]:  # as for --signals
        return []
    # Checked here, so that the error names the variable, which the user may not have set.
    catchable = signal.Signals.__members__.keys() - {"SIGKILL", "SIGSTOP"}
    if not all(f"SIG{name}" in catchable for name in names):
        raise UsageError(f"HPCAI_SIGNALS is {text!r}; expected signals such as USR1,HUP")
    return names


def _is_unhandled(number: int) -> bool:
    """Return whether a signal has no handler, so that it would end the process.

    Python does not know of the handlers that native libraries set, but Linux does: bit N - 1 of
    SigCgt says that signal N is caught.
    """
    # Without /proc, only Python's handlers are known.
    caught = int(linux.read_field("/proc/self/status", "SigCgt") or "0", 16)
    return signal.getsignal(number) == signal.SIG_DFL and not caught >> (number - 1) & 1
