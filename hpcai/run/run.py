"""`Run`: checkpoints, preemption and metrics for a user's own training loop.

`Run` checks arguments and delegates: `Job` has the folder and the checkpoints, `Steps` ends each
step, `Epochs` feeds batches, and `LoopProgram` leads a resumed program back to its checkpoint.

A restart runs the program from its first line. It *catches up* while it passes the loops that were
finished before the checkpoint. Several methods pass on their caller's frame, since a loop is
recognized by where the program calls it (loops/call_site.py).
"""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import FrameType
from typing import Any

from hpcai.comm import Communicator, job
from hpcai.common import eager
from hpcai.common.arguments import integer, require
from hpcai.common.text import short_repr
from hpcai.errors import UsageError
from hpcai.monitor import Sink
from hpcai.run import exchange
from hpcai.run.job import Job
from hpcai.run.loaders.epochs import Epochs
from hpcai.run.loops import call_site, epoch_loop, gaps
from hpcai.run.loops.loop_record import LoopRecord
from hpcai.run.loops.program import LoopProgram
from hpcai.run.queue.continuation import IN_REQUEUE
from hpcai.run.settings import DEFAULT_KEEP, DEFAULT_MINUTES, RunSettings
from hpcai.run.sinks import Monitoring
from hpcai.run.steps import StepFunction


class Run:
    """Gives your own training loop checkpoints, preemption and metrics.

    The checkpoints resume on any number of ranks. A `Run` is a context manager. All ranks enter it,
    and make the same calls of `track`, `epochs`, `batches`, `steps` and `repeat`.

    Args:
        run_dir: the folder of checkpoints, metrics.jsonl, events.jsonl and summary.json; one run at
            a time may use it. A URL gets only the checkpoints. None: nothing is written, and
            signals keep their meaning; with `resume`, that reads a checkpoint for evaluation.
        comm: the ranks, as for `hpcai.fit`; by default those of `hpcai.init()`.
        resume: "requeue" continues only in a requeue of the job that wrote the checkpoints, or
            with HPCAI_RESUME=auto, and refuses any other start that finds some. "auto" continues
            from the newest intact checkpoint, if there is one. "never" moves an earlier run's files
            to previous-N. So does the path or URL of another run's checkpoint, at which this run
            begins; a requeue, or that variable, then continues this run.
        checkpoint_steps, checkpoint_minutes: the longest distance between checkpoints; None: no
            limit. The end of the steps and a signal write one too.
        checkpoint_dir: a folder or URL for the checkpoints, in place of run_dir/checkpoints.
        keep_checkpoints: how many of the newest checkpoints stay. With checkpoint_steps or within
            `epochs`, those of the default checkpoint_minutes do not count, and the next checkpoint
            replaces them. Left out, it is as in the resumed run.
        signals: those on which the run writes a checkpoint and ends with exit code 85. Ctrl-C does
            so with code 130.
        metrics_file, metrics_textfile, metrics_port, tensorboard, sinks: as for `hpcai.fit`.
        quiet: print no progress.
        as_command: errors name these settings as flags, such as --run-dir.
    Raises: UsageError; on entering, FolderTaken and CheckpointError, on all ranks.

    >>> import numpy as np, tempfile
    >>> from hpcai.comm import threads
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     for total in (2, 5):
    ...         with Run(folder, threads.alone(), resume="auto", quiet=True) as run:
    ...             counts = run.track(counts=np.zeros(2))
    ...             for step in run.steps(total):
    ...                 counts += 1
    >>> counts
    array([5., 5.])
    """

    def __init__(
        self,
        run_dir: str | Path | None,
        comm: Any = None,
        *,
        resume: str | Path = IN_REQUEUE,
        checkpoint_steps: int | None = None,
        checkpoint_minutes: float | None = DEFAULT_MINUTES,
        checkpoint_dir: str | Path | None = None,
        keep_checkpoints: int = DEFAULT_KEEP,
        signals: Sequence[str] = ("USR1", "TERM"),
        metrics_file: str | Path | None = None,
        metrics_textfile: str | Path | None = None,
        metrics_port: int | str | None = None,
        tensorboard: bool = False,
        sinks: Sequence[Sink] = (),
        quiet: bool = False,
        as_command: bool = False,
    ):
        settings = RunSettings(
            run_dir,
            resume,
            checkpoint_steps,
            checkpoint_minutes,
            checkpoint_dir,
            keep_checkpoints,
            signals,
            Monitoring(metrics_file, metrics_textfile, metrics_port, tensorboard, sinks, quiet),
            as_command,
            may_displace=False,
        )
        self._job = Job(job.default(comm), settings)
        self._epochs = Epochs(self._job)
        self._program = LoopProgram(self._job, self._epochs)
        self._steps = self._program.steps
        self._is_open = False

    def __enter__(self) -> Run:
        """Lock the run's folder, record signals, and check that it can be written. Collective."""
        with self._job.errors_of_all_ranks():
            # The end of a run releases its state and callbacks, so it cannot be opened again.
            if self._program.entered:
                raise UsageError(
                    "expected a new Run, got one that was entered before; a new Run with "
                    "resume='auto' continues from its checkpoint"
                )
        # Loops are located relative to this `with` statement.
        self._program.entered = call_site.stack_of(sys._getframe(1))
        # Entered by hand, since the context must stay open until `__exit__`.
        self._running = self._program.running()
        self._running.__enter__()
        self._is_open = True
        return self

    def __exit__(self, *error: Any) -> None:
        """Complete the last checkpoint, write the summary and release the folder. Collective.

        After an error in the body it only cleans up, without collectives.
        """
        self._is_open = False
        self._running.__exit__(*error)

    @property
    def comm(self) -> Communicator:
        """The ranks; after a failure, those that go on."""
        return self._job.comm

    @property
    def step(self) -> int:
        """The number of steps that are done, in earlier starts too.

        In the code between loops that a resume passes, it is the number that the code first saw.
        """
        return self._program.passed_step or self._job.step

    @property
    def epoch(self) -> int:
        """The index of the present item of `epochs`, or the epoch of `batches(..., epochs=N)`."""
        return self._program.epoch

    @property
    def batch_index(self) -> int:
        """In a loop over `batches`, the number of the batch within its epoch, from 0."""
        return self._epochs.batch_index

    @property
    def starts_epoch(self) -> bool:
        """In a loop over `batches`, whether the batch is the first of its epoch."""
        return self.batch_index == 0

    @property
    def ends_epoch(self) -> bool:
        """In a loop over `batches`, whether the batch is the last of its epoch."""
        return self._epochs.ends_epoch

    @property
    def is_catching_up(self) -> bool:
        """Whether a resumed program has yet to reach the loop of its checkpoint.

        So it is true in code between loops that an earlier start has run already.
        """
        self._program.gaps.is_guarded = True
        return self._program.loops.is_catching_up

    def track(self, **state: Any) -> Any:
        """Name state that checkpoints hold, and restore it if the run resumes.

        Collective for a new name.

        Call it before a loop. A loop that makes new values in place of changing them, as with
        JAX, calls it again in every step with the new values; that costs nothing.

        Args:
            state: by name: arrays of numpy, cupy, PyTorch or JAX; pytrees of dicts, lists and
                tuples with arrays, numbers and texts; a GradientReducer; a loader; objects with
                `state_dict` and `load_state_dict`. State must be equal on all ranks, unless it is
                wrapped in `hpcai.sharded` or `hpcai.per_rank`.
        Returns: the value; for several names, a tuple of their values. What can be changed is
            restored in place, and returned itself.
        Raises: UsageError (state that cannot be saved, or differs between ranks), CheckpointError
            (the checkpoint has other names or shapes), on all ranks.
        """
        program = self._program
        tracked = program.tracked
        # The fast path, for a loop that passes new values of known names in every step. Between
        # steps a resume may have to keep the checkpoint's value, which `program.track` decides.
        # That method also refuses a call without state.
        if self._steps.is_in_step and state and state.keys() <= tracked.values.keys():
            # A program that ignored the restored value would now overwrite it unnoticed.
            if program.unread:
                program.require_read(state)
            for name, value in state.items():
                tracked.replace(name, value)
        else:
            with self._calling("track"):
                program.track(state, sys._getframe(1))
        values = [tracked.values[name] for name in state]
        return values[0] if len(values) == 1 else tuple(values)

    def __getitem__(self, name: str) -> Any:
        """Return the present value of a tracked name. Raises: KeyError."""
        # The program has taken the restored value, so `track` need not complain of ignoring it.
        self._program.unread.pop(name, None)
        self._program.forgotten.tracked_variables.read_by_name.add(name)
        return self._program.tracked.values[name]

    def steps(self, total: int | None = None, *, name: str | None = None) -> Iterator[int]:
        """Yield the numbers of the steps that are left, from `step` up to total - 1. Collective.

        Between two steps the ranks agree on signals, write checkpoints in the background and report
        the logged values. After the last step a checkpoint is complete. A `break` on all ranks
        counts its step, and ends the loop for good, with a checkpoint.

        Args:
            total: the steps of the whole run; None: until `request_stop`.
            name: as for `batches`.
        Raises: Preempted after a signal, with which a program ends with exit code 85; UsageError,
            CheckpointError; on all ranks.
        Cost: one short all-reduce in each step.
        """
        # Not a generator, so that wrong arguments fail at the call and not at the first step.
        with self._calling("steps"):
            total = self._begin("steps", total, None, name)
        # `check` yields nothing. It runs at the first `next`, and so notices if `zip(loader,
        # run.steps())` has taken a batch before its step, which a resume would skip.
        check = self._program.require_positions(self._program.tracked.loader_positions())
        numbers = itertools.chain(check, self._steps.until(total, total))
        return self._program.breaks.watched(numbers, sys._getframe(1))

    def epochs(self, epochs: int | Iterable[Any], *, name: str | None = None) -> Iterable[Any]:
        """Yield the epochs that are not finished, or such items of a list. Collective.

        Each epoch ends with a checkpoint, so the code after its loop runs once. A resume within an
        epoch runs the code before that loop again, with the same random numbers. If the body has no
        loop of the run, each epoch counts as a step.

        Args:
            epochs: their number; or items, such as folds or files, in the same order in each start.
                `epoch` is the index of the item.
            name: as for `batches`.
        Raises: as `steps`.
        """
        with self._calling("epochs"):
            # `on_all` raises one rank's error on all ranks, which would else wait in the next call.
            items = self.comm.on_all(lambda: epoch_loop.items_of(epochs))
            self._job.require_same_call(f"epochs({len(items)})", name=name)
            _require_name(name)
            # The counters of plain loops around this call, to refuse a resume in another round.
            rounds = self._program.rounds_around(sys._getframe(1))
        calls = gaps.calls_of(sys._getframe(1), self._program.entered)

        # The loop is recorded only when the program iterates, which may be later than this call.
        def begin(caller: FrameType) -> Iterator[Any]:
            with self._calling("epochs"):
                self._steps.require_between_steps("epochs")
            record = epoch_loop.new_record(items, name or None)
            record.outer = rounds
            return self._program.each_epoch(record, items, caller, calls)

        result = epoch_loop.EpochItems(begin, len(items), sys._getframe(1))
        # The result holds the caller's frame, which the run's end must release.
        self._program.epoch_items.add(result)
        return result

    def batches(
        self,
        loader: Any,
        epochs: int | None = None,
        *,
        steps: int | None = None,
        data: str | None = None,
        name: str | None = None,
    ) -> Iterator[Any]:
        """Yield this rank's share of each batch that is left, one in each step. Collective.

        It is `steps` for data in epochs: checkpoints hold the position, so that each sample comes
        once an epoch, on any number of ranks. `epoch` and `ends_epoch` tell where the batch is.
        Within `epochs` the result has a `len`, which counts the finished batches too.

        Args:
            loader: a DataLoader of PyTorch, or an `hpcai.data.loader`. The ranks divide each batch
                among them; with a DistributedSampler, `batch_size` is that of one rank. Other
                iterables get a warning, since they can only be read again up to their position.
            epochs, steps: how many this loop makes, whichever ends first; by default one epoch.
            data: "shared" if all ranks have the same data set, which they then divide; "own" if
                each has its own, of which it takes all batches. By default the ranks compare some
                samples, and ask for this argument if those do not decide.
            name: by which a resume finds this loop in the checkpoint, however the program changes.
        Raises: as `steps`; DataError if the data have changed within an epoch.
        """
        # With only `steps`, the loop makes as many epochs as these steps need.
        limit = 1 if epochs is None and steps is None else epochs
        with self._calling("batches"):
            total = self._begin("batches", steps, limit, name, loader, data)
        # This loop counts its own epochs, even within `run.epochs`.
        if epochs is not None:
            self._epochs.outer_epoch = None
        batches = self._epochs.batches(self._steps, total)
        length = self._epochs.length() if self._steps.is_in_epoch else 0
        return self._program.breaks.watched(batches, sys._getframe(1), length)

    def evaluate(
        self, loader: Any, function: Callable[[Any], Any], *, data: str | None = None
    ) -> Any:
        """Return the mean of a function over a loader's samples, which the ranks divide.

        Every sample counts once. It makes no step, so a step may call it. Collective.

        Args:
            loader, data: as for `batches`.
            function: takes a batch. It returns an array with a value for each
                sample, or a dict of such arrays.
        Returns: a float, or a dict of floats; the same on all ranks.
        Raises: UsageError.
        """
        with self._epochs.replays.evaluating():
            return self._epochs.evaluate(loader, function, data)

    def repeat(
        self, step: StepFunction, total: int | None = None, *, elastic: bool | None = None
    ) -> None:
        """Call step(number, comm) as in a loop over `steps`, and go on without ranks that fail.

        Collective.

        After a failure the tracked state is that of the end of a step, reducers and loaders work on
        the ranks that are left, and the function gets their communicator. It reads state that it
        replaces by `run[name]`.

        Args:
            elastic: True requires mpirun --with-ft ulfm; False ends the job at a failure; None
                survives where that is possible.
        Raises: as `steps`; RanksLost, with exit code 85, if the failed ranks had the only copy of
            some state.
        Cost: where it survives failures, a copy of the tracked state in each step.
        """
        with self._calling("repeat"):
            if not callable(step):
                raise UsageError(
                    "repeat expected a function of the step's number and a communicator, got "
                    f"{short_repr(step)}"
                )
            total = self._begin("repeat", total, None, None)
        self._program.breaks.forget_loop()
        self._steps.repeat(step, total, elastic)

    @eager.function  # torch.compile must not trace it, if a compiled step logs
    def log(self, **values: Any) -> None:
        """Report numbers of this step, such as its loss.

        Not collective: each name gets its mean over all ranks that log it.

        They appear in the progress line, metrics.jsonl, the report, TensorBoard and Prometheus.
        Numbers that are logged after the last step appear in summary.json.

        Args:
            values: by name: numbers, or arrays of one element.
        Raises: UsageError.
        """
        if not self._is_open:
            raise _not_open_error("log")
        # No collective here: the values travel with the all-reduce that ends the step.
        self._steps.exchange.log(values)

    def print(self, *values: object) -> None:
        """Print values as a line on rank 0's stdout, without disturbing the progress line.

        Other ranks print nothing. Nor does a resume between the loops that it passes.
        """
        # An earlier start has printed the lines between finished loops. Lines before the first loop
        # are printed in every start.
        loops = self._program.loops
        if not (loops.is_catching_up and loops.calls):
            self._job.events.print(*values)

    def request_checkpoint(self) -> None:
        """Request a checkpoint after this step. Any rank may call it."""
        # A checkpoint is collective, so the step's all-reduce first tells all ranks of the request.
        self._steps.exchange.request(exchange.CHECKPOINT)

    def request_stop(self) -> None:
        """End this loop after this step, with a checkpoint. Any rank may call it.

        After the loops of an epoch, it ends `epochs`. A restart skips the loop. But if it is a loop
        of `steps` or `repeat`, and the `with` block or `sys.exit` then ends the run before another
        loop, a new start continues it.
        """
        self._steps.exchange.request(exchange.STOP)

    @contextlib.contextmanager
    def _calling(self, call: str) -> Iterator[None]:
        """Enclose a collective call, which needs an open run.

        All ranks make such a call, so all get its errors, and the job prints one line for them.
        """
        with self._job.errors_of_all_ranks():
            if not self._is_open:
                raise _not_open_error(call)
            self._program.breaks.catch_up(sys._getframe())
            yield

    def _begin(self, call: str, total: Any, epochs: Any, name: Any, *feeding: Any) -> int | None:
        """Check a loop's arguments and begin the loop. Return the step before which it ends.

        `call` is the public method's name. `total` counts the steps of the whole run for `steps`
        and `repeat`, but only this loop's steps for `batches`. `feeding` has the loader and the
        `data` argument of `batches`.
        """
        has_batches = call == "batches"
        # Compare first, so that the checks below fail on all ranks or on none.
        self._job.require_same_call(f"{call}({total})", epochs=epochs, name=name)
        limits = {"steps" if has_batches else "total": total, "epochs": epochs}
        require(**{key: (limit, integer()) for key, limit in limits.items() if limit is not None})
        _require_name(name)
        self._steps.require_between_steps(call)
        # `total` counts the whole run. A program that calls steps(n) in each epoch would otherwise
        # train only its first epoch, without an error.
        last_end = self._program.last_end()
        if not has_batches and total is not None and total <= last_end:
            raise UsageError(
                f"{call} expected the steps of the whole run, more than the {last_end:,} of the "
                f"call before, got {total:,}; add them up, or for epochs use run.batches(loader, "
                "epochs)"
            )
        # Checkpoints store the record as JSON, which takes no numpy integers.
        total, epochs = (None if limit is None else int(limit) for limit in (total, epochs))
        # "" becomes None, since a resume takes any other value for a name that must match.
        loop = LoopRecord(has_batches, total, epochs, name or None)
        # Frame 2 is the program's, which has called `steps`, `batches` or `repeat`.
        return self._program.begin(loop, sys._getframe(2), *feeding)


def _require_name(name: Any) -> None:
    if not isinstance(name, str | None):
        raise UsageError(f"name: expected a string, got {short_repr(name)}")


def _not_open_error(call: str) -> UsageError:
    return UsageError(
        f"{call} expected a run that is open, got one outside its block; write `with "
        "hpcai.Run(...) as run:`"
    )
