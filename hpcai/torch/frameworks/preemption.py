"""Preemption for frameworks that have a loop and checkpoints of their own.

A signal is only recorded. After each step the ranks vote on it, the framework saves, and all exit
with 85. for_lightning.py and for_transformers.py tie this into the frameworks' loops.

run/queue/requeue.py decides whether the job is requeued.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import signal
import sys
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._pytree import tree_leaves

from hpcai.comm import Communicator
from hpcai.comm.launch.launcher import launch
from hpcai.common import environment, handlers
from hpcai.common.log import advisory
from hpcai.errors import UsageError
from hpcai.run.queue import ownership, signals, site_signals
from hpcai.run.queue.requeue import RequeueGuard
from hpcai.torch.backend import backends, signal_handlers, start

UNHANDLED_SIGNAL_NOTICE = (
    "the program has no handler for this signal, so it goes on without saving a checkpoint. If a "
    "Trainer or an hpcai.Run is about to start, that will save one, and no action is needed. "
    "Otherwise the job will not be requeued: for future jobs, put the training loop into `with "
    "hpcai.Run(DIRECTORY) as run:`"
)
HANDLED_SIGNAL_NOTICE = "the Trainer saves a checkpoint after the step, and the job can be requeued"

ESTIMATE_MARGIN = 1.5
"""Work after a signal must fit even if it takes so much longer than estimated."""

MAX_SPARE_S = 600.0
"""Longest time to keep training after a signal, so that a manual signal takes effect soon."""

OUTLINE_ROWS = 100
"""So many rows, spread over an array, tell folds apart and are quick to print."""

_held = contextlib.ExitStack()


def hold_signal(world: Communicator, is_checking: bool = False) -> None:
    """Record USR1 until the program has ended, and tell the job that it may be sent. Collective.

    is_checking: whether --check-resume will send the signal, at which nobody may requeue the job.
    """
    signal_handlers.install()  # which logs the signals that the program's own handlers get
    job_file = environment.value_of("JOB_FILE")
    if not (job_file or is_checking) and launch().name == "srun":
        return  # Lightning requeues the job itself, but only if nothing else handles USR1
    _held.enter_context(signals.recording(["USR1"], UNHANDLED_SIGNAL_NOTICE))
    atexit.register(signal.signal, signal.SIGUSR1, signal.SIG_IGN)
    atexit.register(_held.close)
    world.barrier()
    if job_file and world.rank == 0:
        with contextlib.suppress(OSError):  # the job does not wait for it for long
            Path(f"{job_file}.ready").touch()
        if not (is_checking or environment.value_of("CHECKPOINT_PATTERN")):
            _warn_unless_answered()


def _warn_unless_answered() -> None:
    """Warn at the first step of an optimizer if nothing but `hold_signal` handles USR1."""

    @functools.cache
    @advisory()
    def check() -> None:
        if signals.is_only_recorded(signal.SIGUSR1):
            backends.say(
                "warning: nothing in this program handles SIGUSR1, which announces the job's time "
                "limit. The job will end without a last checkpoint, and will not be requeued. Put "
                "the training loop into `with hpcai.Run(DIRECTORY) as run:`, or save and call "
                "sys.exit(85) in a signal handler"
            )

    register_optimizer_step_pre_hook(lambda *_: check())


def trains_alone(ranks: int) -> bool:
    """Return whether a framework's world has one rank, although several were started."""
    return ranks == 1 and start.world_size() > 1


def outline(parameters: Iterable[Any], samples: Any) -> Any:
    """Return a model's shapes, and some of the data that are in memory: they tell folds apart.

    No sample is fetched, since that may draw random numbers, or open files before workers fork.
    """
    shapes = [tuple(one.shape) for one in parameters if not is_lazy(one)]
    if isinstance(samples, torch.utils.data.Subset):
        return shapes, _some_of(samples.indices)
    members = getattr(samples, "__dict__", {}).values()
    # Lists are thinned out first, since one may hold millions of samples.
    some = [_some_of(one) if type(one) is list else one for one in (samples, *members)]
    # Exact types: a memmap would be read, and the `repr` of objects holds their addresses.
    arrays = [one for one in tree_leaves(some) if type(one) in (torch.Tensor, np.ndarray)]
    dense = [one for one in arrays[:OUTLINE_ROWS] if one.ndim and _is_plain(one)]
    return shapes, [repr(_some_of(one)) for one in dense]


def _is_plain(array: Any) -> bool:
    if isinstance(array, np.ndarray):
        return array.dtype != object
    return array.is_cpu and array.layout == torch.strided


def _some_of(rows: Any) -> Any:
    return rows[:: len(rows) // OUTLINE_ROWS + 1]


def announce_resume(owner: ownership.Ownership) -> None:
    """Say that a training continues from its record."""
    verb = "has finished, so it loads" if owner.record.is_finished else "resumes from"
    backends.say(f"this training {verb} {owner.checkpoint}, after step {owner.record.step:,}")


def announce_fresh_start(owner: ownership.Ownership, keyword: str) -> None:
    """Name the unfinished work beside which a training begins, and the argument to continue it."""
    for record in list(owner.unfinished().values())[-1:]:
        path = owner.checkpoint_of(record)
        backends.say(
            f"this training begins at step 0, and keeps {path}, of an unfinished training. "
            f"To continue that instead, start with HPCAI_RESUME=auto, or pass {keyword}={path!r}. "
            "For a new experiment, no action is needed"
        )


def _spare_seconds(job_file: str) -> float:
    """Return how long the job may still train after its signal; 0 if that is not known.

    job.sh notes when the signal came, and when the job ends. The second half of that time is kept
    for the checkpoint.
    """
    if job_file:
        with contextlib.suppress(OSError, ValueError):
            signaled_at, ends_at = map(int, Path(f"{job_file}.deadline").read_text().split())
            allowed_s = min((ends_at - signaled_at) / 2, MAX_SPARE_S)
            return max(0.0, signaled_at + allowed_s - time.time())
    return 0.0


class WatchedTraining(contextlib.ExitStack):
    """One call of a framework's `fit` or `train`. It records the signals until it is closed.

    The ranks vote in the framework's own group, whose backend may be NCCL.

    Attributes:
        handles_signals: whether hpcai handles the signals, and not the program.
        is_leaving: whether the ranks have agreed to leave.
        is_whole: False after `resume_only_if_asked`.
    """

    def __init__(self, ranks: int, device: Any, folder: str, step: int, how_to_resume: str):
        """`ranks` and `device` are the framework's, and `step` is the one at which it begins."""
        super().__init__()
        self.is_leaving = False
        self.is_whole = True
        self._ranks = ranks
        self._device = device
        self._first_step = step
        self._requeue = RequeueGuard(folder, how_to_resume)
        self._is_root = ranks == 1 or dist.get_rank() == 0
        self._job_file = environment.value_of("JOB_FILE")
        self.handles_signals = False

    def answer_signals(self, replaces_handler: bool = False, number: int = signal.SIGUSR1) -> None:
        """Take the signals, unless the program has a handler of `number` to keep. Collective."""
        signal_handlers.install()  # which logs the signals that the program's own handlers get
        handler = signal.getsignal(number)
        is_free = handler in (signal.SIG_DFL, None, signals.record) or replaces_handler
        is_free = is_free or number in site_signals.submitit_handlers()
        if handlers.dumps_stacks(number) and not self._job_file:  # there USR1 preempts
            is_free = False
        if trains_alone(self._ranks):
            if not launch().rank:
                backends.say(
                    f"warning: the Trainer's world has 1 rank, but {start.world_size():,} were "
                    "started. Each rank trains alone, and SIGUSR1 writes no checkpoint. In "
                    "Lightning, pass Trainer(devices=RANKS_PER_NODE, num_nodes=NODES). With "
                    "transformers, import hpcai.torch before you make TrainingArguments"
                )
        elif not self.on_any_rank(not is_free):
            self.handles_signals = True
            names = [signal.Signals(number).name.removeprefix("SIG")]
            if signal.getsignal(signal.SIGUSR1) in (signal.SIG_DFL, None, signals.record):
                names.append("USR1")
            names += signals.DEFAULT if self._job_file else ()
            self.enter_context(
                signals.recording(site_signals.added_to(names), HANDLED_SIGNAL_NOTICE)
            )
            guard = self._requeue
            self.push(lambda kind, error, _: guard.abandon(error) if error else guard.finish())
            if not self._requeue.may_start():
                signals.repeat_last()

    def note_weights(self, path: str) -> None:
        """Note the checkpoint from which the model was loaded, which may be the job's last one."""
        self._requeue.weights = path

    def vote(self) -> None:
        """Set `is_leaving`, at the end of a step. Collective."""
        if self.handles_signals:
            self._requeue.begin(self._first_step)
        self.is_leaving = self.handles_signals and self.on_any_rank(signals.was_recorded())

    def has_time_for(self, seconds: float) -> bool:
        """Return whether work of so many seconds safely fits before the checkpoint. Collective."""
        spare_s = _spare_seconds(self._job_file) if self._is_root else 0.0
        if self._ranks > 1:
            highest = torch.tensor([seconds, spare_s], dtype=torch.float32, device=self._device)
            dist.all_reduce(highest, dist.ReduceOp.MAX)
            seconds, spare_s = highest.tolist()
        return ESTIMATE_MARGIN * seconds < spare_s

    def wait_for_gpu(self) -> None:
        """Let side streams finish before a checkpoint, which the program does not expect now."""
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)

    def leave(self, step: int, checkpoint: str) -> NoReturn:
        """Exit, once all ranks have written their part of this checkpoint. Collective.

        It raises SystemExit, since a program such as Hydra turns any Exception into exit code 1.
        """
        self.on_any_rank(True)  # as a barrier
        self._requeue.note_checkpoint(step, checkpoint)
        if reason := self._requeue.stop():
            self.say(f"error: {reason}")
            sys.exit(UsageError.exit_code)
        self.say(
            f"preempted: saved {checkpoint} after step {step:,}; a requeued job resumes by itself, "
            f"and any other start with HPCAI_RESUME=auto (exit code {signals.REQUEUE})"
        )
        sys.exit(signals.REQUEUE)

    def keep_final_state(self, write: Callable[[], None]) -> bool:
        """Write a finished training's state, and return whether all ranks could. Collective."""
        has_failed = False
        try:
            write()
        except Exception as error:  # the program has not asked for this file, and must go on
            has_failed = True
            backends.say(f"warning: a requeue would train again, since saving failed: {error}")
        return not self.on_any_rank(has_failed)

    def on_any_rank(self, flag: bool) -> bool:
        """Return whether the flag is set on any rank. Collective."""
        if self._ranks == 1:
            return flag
        count = torch.tensor([float(flag)], device=self._device)
        dist.all_reduce(count)
        return bool(count.item())

    def say(self, text: str) -> None:
        """Print a line, on rank 0."""
        if self._is_root:
            backends.say(text)

    def resume_only_if_asked(self, reason: str) -> None:
        """Note that no checkpoint of this training is whole. `reason` ends with the cure."""
        self.is_whole = False
        if self.handles_signals:
            self._requeue.resume_only_if_asked(reason)
