"""Preemption signals, and the votes by which all ranks decide together at the end of a step.

A scheduler sends USR1 or TERM some time before it takes the nodes away. The run then writes a
checkpoint and ends with exit code 85, which asks for a restart of the job. The first Ctrl-C does
the same without a restart; a second Ctrl-C leaves at once.

A *vote* is a flag that one rank sets. Signals reach the ranks at different times, or only some
ranks, but a checkpoint is collective. So a handler only sets a vote. Outside the steps, `recording`
keeps signals until `voting` can cast them.

Votes need no extra message: they are summed with the loss. Each rank sets its votes before a step,
and finds the sums in the step's report. So all ranks learn in the same step that a rank received a
signal, or that all have written their shards of a checkpoint.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import numpy as np

from hpcai.comm import Communicator, heartbeat, signal_log
from hpcai.common.handlers import Handler, dumps_stacks, handling, sparing_children
from hpcai.common.output import write_stderr
from hpcai.common.xp import Array
from hpcai.errors import Preempted
from hpcai.run.queue import site_signals
from hpcai.run.queue.requeue import REQUEUE, RequeueGuard

DEFAULT = ("USR1", "TERM")

INTERRUPTED = 130
"""The exit code after Ctrl-C: 128 + SIGINT, as shells report it. It asks for no requeue."""

COUNT = 8
LEAVE, INTERRUPT, WRITTEN, FAILED, COMMITTED, COMPARE, CHECKPOINT, LONG_STEP = range(COUNT)
"""Positions in the array of votes.

LEAVE: a signal asked this rank to stop.
INTERRUPT: Ctrl-C did.
WRITTEN: this rank's shard of the checkpoint is on disk.
FAILED: it could not be written.
COMMITTED: rank 0 has committed the checkpoint.
COMPARE: rank 0 asks all ranks for their metrics (see steps.py and train/reporting/rank_stats.py).
CHECKPOINT: this rank asks for a checkpoint.
LONG_STEP: this rank's steps take long (see train/optional/long_steps.py).
"""

CHECKPOINT_VOTES = [WRITTEN, FAILED, COMMITTED]
"""The votes about one checkpoint, which are reset before the next checkpoint."""

FINISH_WITHIN_S = 3.0
"""After a signal, loading or an evaluation is completed only if it ends within this time.

Work that is nearly done is worth finishing, but the checkpoint needs the rest of the grace time.
"""

_early = set[int]()
"""The signals that arrived while a run was starting."""

_unanswered = set[int]()
"""The signals that came too late for the last run of this process. They count for its next run."""

_received = set[int]()
"""The signals that this rank has got, for the message of Preempted. Votes do not name them."""

RUN_ANSWERS = f"hpcai saves a checkpoint, and exits with {REQUEUE}"

_recorders = list[tuple[Sequence[int], str]]()
"""The signals and the answer of each open `recording`. A command opens one before its run does."""


@contextlib.contextmanager
def recording(names: Sequence[str], answer: str = RUN_ANSWERS) -> Iterator[None]:
    """Record the named signals for `voting`, and log each with `answer`, which says what follows.

    This context encloses the whole run, since a start may take minutes. Without it TERM would end
    the process, and MPICH, which has a handler of its own, would swallow USR1.
    """
    # Python lets only the main thread set handlers.
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    # Only the outermost context forgets old signals, since a signal that a command has recorded
    # must count for the run within it.
    if not _recorders:
        _early.clear()
        # The signals that still count stay, so that the message of Preempted can name them.
        _received.intersection_update(_unanswered)
    # A signal that the last run could not answer stops this run; see `pass_on`.
    _early.update(_unanswered.intersection(_signal_numbers(names)))
    _unanswered.clear()
    _recorders.append((_signal_numbers(names), answer))
    guard = RequeueGuard()  # for a stop before the training has one
    # Look before `handling` replaces these handlers.
    of_submitit = site_signals.submitit_handlers()
    try:
        with handling(dict.fromkeys(_signal_numbers(names), record)), sparing_children():
            yield
    # Lightning and Trainer stop with SystemExit. Any other error is a failure, which submitit must
    # report and not requeue.
    except (Preempted, SystemExit) as stop:
        if isinstance(stop, Preempted):
            guard.conclude(stop)
        # submitit would record an Exception as the job's result.
        if not guard.refusal and _hand_back(of_submitit):
            raise SystemExit(REQUEUE) from stop
        raise
    else:
        # A signal in the last step stops no run, but the submitted function may have more to do.
        _hand_back(of_submitit)
    finally:
        _recorders.pop()


def _hand_back(handlers: Mapping[signal.Signals, Handler]) -> bool:
    """Call those of submitit's handlers whose signal has come, and return whether there was one.

    submitit's handler requeues the job and exits, so it may run only after the checkpoint.
    """
    numbers = [number for number in handlers if number in _received]
    for number in numbers:
        # Forgotten first, so that an enclosing `recording` does not requeue the job again.
        _received.remove(number)
        handlers[number](number, None)
    return bool(numbers)


def with_sites(names: Sequence[str]) -> Sequence[str]:
    """Return the signals that a run answers: the site's too, unless the user has chosen others."""
    if tuple(names) != DEFAULT:
        return names
    # An enclosing `recording` has put hpcai's handler on the site's signals, so `added_to` would
    # take them for the program's.
    recorded = [signal.Signals(number).name for numbers, _ in _recorders for number in numbers]
    return site_signals.added_to([*names, *(name.removeprefix("SIG") for name in recorded)])


def is_taken(name: str) -> bool:
    """Return whether the program has set its own handler for a signal."""
    (number,) = _signal_numbers([name])
    handler = signal.getsignal(number)
    # faulthandler registers in C, so `getsignal` does not show its handler.
    is_ours = handler == signal.SIG_DFL or getattr(handler, "__module__", "") == __name__
    return not is_ours or dumps_stacks(number)


def repeat_last() -> None:
    """Let the signal that has stopped an earlier run of this process count for this one too.

    A sweep may catch Preempted and start its next trial, but the scheduler signals only once.
    `voting` asks only whether a signal was recorded, so USR1 stands for any.
    """
    _early.add(signal.SIGUSR1)


def record(number: int, frame: object) -> None:
    """The signal handler of `recording`."""
    _early.add(number)
    _received.add(number)
    # The innermost context decides what follows the signal, so the log gets its answer.
    answers = [answer for numbers, answer in _recorders if number in numbers]
    signal_log.announce(number, answers[-1] if answers else RUN_ANSWERS)


def was_recorded() -> bool:
    """Return whether `recording` has got a signal.

    Lightning and Trainer have no array of votes, and ask this at the end of each step.
    """
    return bool(_early)


def has_received(numbers: Iterable[int]) -> bool:
    """Return whether this rank has got one of these signals.

    Lightning's adapter asks this to learn whether submitit will requeue the job.
    """
    return not _received.isdisjoint(numbers)


def forget_recorded() -> None:
    """Drop the recorded signals, which have been answered, lest they stop the training again."""
    _early.clear()
    _received.clear()


def is_only_recorded(number: int) -> bool:
    """Return whether only the outermost `recording` handles a signal, and no run within it.

    `hpcai torch` records USR1 so that it kills no rank. That alone saves no checkpoint, so it must
    not pass for a handler.
    """
    return signal.getsignal(number) is record and len(_recorders) == 1


@contextlib.contextmanager
def voting(votes: Array, names: Sequence[str], speaks: bool) -> Iterator[None]:
    """Within this context each of the named signals, and Ctrl-C, casts this rank's vote to leave.

    Signals that were recorded before count too. With `speaks`, Ctrl-C prints a line on stderr.
    """

    def leave(number: int, frame: object) -> None:
        """Only vote: a handler may run in the middle of a step, where the state cannot be saved."""
        votes[LEAVE] = 1
        _received.add(number)
        signal_log.announce(number, RUN_ANSWERS)

    def interrupt(number: int, frame: object) -> None:
        """Vote to leave at the first Ctrl-C, and raise KeyboardInterrupt at the second."""
        # The vote counts only when the step ends, so the user needs a way out of a hung step.
        if votes[INTERRUPT]:
            raise KeyboardInterrupt
        votes[INTERRUPT] = 1
        if speaks:
            with contextlib.suppress(RuntimeError):  # Ctrl-C may have interrupted a write
                write_stderr("hpcai: stopping with a checkpoint. Ctrl-C again exits at once.\n")

    handlers = dict.fromkeys(_signal_numbers(names), leave) | {signal.SIGINT: interrupt}
    # Launchers signal a DataLoader's workers too, which the rank needs to finish its step.
    with handling(handlers), sparing_children():
        # Without an open `recording`, `_early` has only the signals of an earlier run.
        if _recorders and _early:
            votes[LEAVE] = 1  # a signal came while the run was starting
        yield


@contextlib.contextmanager
def stopping_slow_work(
    comm: Communicator, has_signal: Callable[[], object] = lambda: _recorders and _early
) -> Iterator[None]:
    """Within this context a signal ends slow work, such as loading, with Preempted on all ranks.

    Such work has no steps whose votes could stop it, and may outlast the scheduler's grace time.
    """
    # The default `has_signal` needs an open `recording`, since `_early` still has the signals of an
    # earlier run until the next `recording` begins.
    noticed_at: float | None = None

    def request() -> Preempted | None:
        nonlocal noticed_at
        if not has_signal():
            return None
        # Work that ends soon is finished, so that its result is not lost.
        noticed_at = noticed_at or time.monotonic()
        return _before_first_step() if time.monotonic() - noticed_at >= FINISH_WITHIN_S else None

    try:
        with heartbeat.stopping_for(request, comm.size):
            yield
    except Preempted as preempted:
        # The exit handler needs these to print one line, and to tell whether all ranks of the job
        # leave or only this run's.
        preempted.run_rank = comm.rank
        preempted.run_size = comm.size
        raise


def _before_first_step(exit_code: int = REQUEUE) -> Preempted:
    """Return how a job ends that is asked to leave while it starts.

    There is no checkpoint to name, so the message differs from the one in `check`.
    """
    return Preempted(
        f"{_cause(exit_code)} stopped the run while it was starting. No step was made, so none is "
        f"lost. Run the same command again (exit code {exit_code}).",
        exit_code,
    )


def _cause(exit_code: int) -> str:
    """Name what stops the run, as far as this rank knows: only others may have got the signal."""
    if exit_code == INTERRUPTED:
        return "Ctrl-C"
    return " and ".join(signal.Signals(number).name for number in sorted(_received)) or "A signal"


def pass_on(votes: Array, names: Sequence[str]) -> None:
    """Keep the signals that came too late for this run for the process's next, as in a sweep.

    A run that has made its last step ends normally. The scheduler signals only once, so the next
    run would otherwise train until it is killed.
    """
    # Only a run on the main thread has handlers; see `recording`.
    is_main_thread = threading.current_thread() is threading.main_thread()
    # A signal within the last step has cast a vote; one after the loop was only recorded.
    if is_main_thread and (votes[LEAVE] or _early):
        _unanswered.update(_signal_numbers(names))


def _signal_numbers(names: Sequence[str]) -> list[int]:
    return [signal.Signals[f"SIG{name}"] for name in names]


def check(votes: Sequence[float] | Array, step: int, written: bool = True) -> Preempted | None:
    """Return how the run ends after `step`, by the sums of all ranks' votes; None if it continues.

    `written` says whether the checkpoint of this step was written.
    """
    if not (votes[LEAVE] or votes[INTERRUPT]):
        return None
    # Ctrl-C wins over a signal, since a user who stops a run does not want it requeued.
    exit_code = INTERRUPTED if votes[INTERRUPT] else REQUEUE
    if step == 0:
        return _before_first_step(exit_code)
    outcome = f"Saved a checkpoint at step {step:,}"
    if not written:
        outcome = f"Could not save step {step:,}, so the steps since the last checkpoint are lost"
    return Preempted(
        f"{_cause(exit_code)} stopped the run. {outcome}. To resume, start it again with "
        f"HPCAI_RESUME=auto or --resume auto (exit code {exit_code}).",
        exit_code,
    )


def no_votes() -> Array:
    """Return an array of votes, none of them cast."""
    # Floats, since the votes are summed in one array with the loss or the logged values.
    return np.zeros(COUNT)
