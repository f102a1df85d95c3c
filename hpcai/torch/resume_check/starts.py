"""The starts of a check. Each ends with 85 as long as another must follow.

    save       gets the signal of a preemption. If it trains on, its steps are the reference
    reference  only if the program has exited on the signal instead: it trains without a signal
    resume     gets the files as they were at the stop, and is compared with the reference. It is
               preempted too, and a second resume gets the files of that stop

To the program, the starts are the allocations of one job of `hpcai submit`, whose record lies in
the check's directory. So a training continues the check's work as in a requeue, and no other work.

A *step* is a call of an optimizer's `step`. All ranks must make the same ones, as under DDP and
FSDP2. Each rank follows the comparison, since the first that ends the job must give the verdict.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import shlex
import shutil
import signal
import sys
import threading
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NoReturn

import numpy as np
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hpcai.checkpoint.shards import checksum
from hpcai.comm import Communicator, rank_exit
from hpcai.common import at_end, environment, files, job_record
from hpcai.common.output import flush
from hpcai.common.text import counted, one_line
from hpcai.common.torch_options import PLACEHOLDER, TorchOptions
from hpcai.common.xp import Array
from hpcai.errors import Preempted, UsageError
from hpcai.run.queue import signals
from hpcai.torch.backend import backends
from hpcai.torch.backend.group import exclude_from_tracing, ready_for_call
from hpcai.torch.launcher import ending
from hpcai.torch.resume_check import sketches, sudden_exits, verdicts
from hpcai.torch.resume_check.check_files import OTHER_DIRECTORY_ADVICE, CheckFiles, KeptPath
from hpcai.torch.resume_check.verdicts import Verdict

DEFAULT_SAVE_STEP = 5
DEFAULT_STEPS = 10

FOLDER_PREFIX = "hpcai-check-"

ELECTED_RANK_S = 600.0
"""How long a failed rank waits for the one that cleans up and ends the job."""

LEFT_OVER_WARNING = (
    "warning: the check leaves {files} whose writer it has not seen, first {first}. A real run may "
    "take such a file for a checkpoint. Delete it after the check, unless it is another run's"
)
KILLED_WARNING = (
    "warning: a start of the check was killed, and has left {files}, first {first}. This check or "
    "a real run may resume from such a file. Delete it, unless a real run has written it since"
)


@dataclasses.dataclass
class CheckProgress:
    """What a start leaves for the next, beside the sketches.

    Attributes:
        start: the kind of the next start.
        saved_step: the steps that were done at the last stop; 0 before it.
        first_resume: the step after which the first resume began; 0 until that start has ended.
        has_ended: whether the program has ended within the reference.
        ignored_signal: the name of the signal, if neither hpcai nor the program handles it.
        why_not_requeued: the queue's reason, if the first stop would have ended a real job.
        kept: the files as they were at the last stop.
    """

    start: Literal["save", "reference", "resume"] = "save"
    saved_step: int = 0
    first_resume: int = 0
    has_ended: bool = False
    ignored_signal: str = ""
    why_not_requeued: str = ""
    kept: Sequence[KeptPath] = ()


class ResumeCheck:
    """One start of a check, on one rank.

    Attributes:
        restart_arguments: what the program gets after its own arguments.

    Raises: UsageError, on all ranks.
    """

    def __init__(self, world: Communicator, options: TorchOptions):
        """Read what the start before has left, and begin to watch the files. Collective."""
        comm = world.split(0)  # the program may have calls under way on the world
        assert comm is not None
        self._comm = comm
        self._options = options
        self._pid = os.getpid()
        self._signal_name = options.save_signal or "USR1"
        self._save_step = options.check_at or DEFAULT_SAVE_STEP
        self._compared_steps = options.check_steps or DEFAULT_STEPS
        # What has led to a checkpoint in the first start then does so in the resumed start too.
        self._steps_between_stops = max(self._save_step, self._compared_steps)
        self._is_submitted = bool(environment.value_of("JOB_FILE"))
        self._folder = comm.on_root(lambda: _folder_of(options, comm.size))
        self._job_file = self._folder / "job"
        node, _ = world.layout.locate(world.rank)
        self._files = CheckFiles(self._folder, node, len(world.layout.nodes), self._refuse)
        self._step = 0
        self._is_empty_step = False
        self._before = np.zeros(sketches.LENGTH)
        self._sketches: list[Array] = []
        self._keeps_before_next_step = False
        self._is_stopping = False  # whether a handler has got the check's signal
        self._exit_code = 0
        self._error: Exception | None = None
        self._verdict: Verdict | None = None
        self._judging = threading.RLock()  # a thread of the program may end the check
        progress, self._earlier = comm.on_root(self._take_progress, slow=True)
        self._progress = progress
        self._is_resumed = progress.start == "resume"
        self._is_second_resume = bool(progress.first_resume)
        self._found = comm.on_root(self._find_checkpoints, slow=True)
        self.restart_arguments = comm.on_root(self._restart_arguments)
        self._comparison = verdicts.Comparison(
            self._earlier, progress.saved_step, progress.has_ended, progress.ignored_signal
        )
        self._signal_step = self._choose_signal_step()
        self._files.watch()
        comm.on_root(self._begin_record)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the program. The process then ends with the code of this start's verdict."""
        self._set_variables()
        for hook in (self._before_step, self._after_step):
            exclude_from_tracing(hook.__func__)  # type: ignore[attr-defined]
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)
        sudden_exits.install(self._before_sudden_exit)
        if self._comm.rank == 0:
            at_end.functions.append(self._after_all_ranks)
        try:
            with ending.in_worker():  # so that os._exit arrives here too
                yield
        except BaseException as error:
            if os.getpid() != self._pid:
                raise
            self._note_exit(error)

    def _begin_record(self) -> None:
        """Write the job's record as job.sh does before a launch."""
        job_record.write(self._job_file, job_record.read(self._job_file).for_new_allocation())

    def _set_variables(self) -> None:
        """Make this start an allocation of the check's own job, whatever job it runs in."""
        restarts = self._is_resumed + self._is_second_resume
        os.environ.update(
            HPCAI_JOB_FILE=str(self._job_file),
            HPCAI_RESTARTS=str(restarts),
        )
        os.environ.pop("HPCAI_RESUME", None)  # it would give the check a real run's work
        os.environ.pop("SLURM_RESTART_COUNT", None)
        if restarts:
            os.environ["SLURM_RESTART_COUNT"] = str(restarts)

    def _take_progress(self) -> tuple[CheckProgress, Array]:
        """Return the progress and the sketches so far.

        The progress is deleted: after a start that is killed, the check begins anew.
        """
        progress = CheckProgress()
        earlier = np.zeros((0, 2, sketches.LENGTH))
        path = self._folder / "progress.json"
        try:
            self._folder.mkdir(exist_ok=True)
            left = self._files.clear_journals()
            if left and not path.exists():
                backends.say(KILLED_WARNING.format(files=counted(len(left), "file"), first=left[0]))
            if path.exists():
                progress = CheckProgress(**json.loads(path.read_text()))
                progress.kept = [KeptPath(*fields) for fields in progress.kept]
                earlier = np.load(self._folder / "sketches.npy")
                path.unlink()
            if progress.start == "resume":
                self._files.put_back(progress.kept)
        except (OSError, ValueError, TypeError, EOFError, UsageError) as error:
            with contextlib.suppress(OSError):
                self._clean_up(progress.kept)
            raise UsageError(
                f"--check-resume cannot use {self._folder}: {one_line(error)}. The same command "
                "begins the check again"
            ) from error
        return progress, earlier

    def _find_checkpoints(self) -> list[str]:
        """Return the matches of --checkpoints in the real job's order, the newest last."""
        from hpcai.submit import search  # of a higher tier

        if not (self._is_resumed and self._options.checkpoints):
            return []
        record = job_record.PatternRecord(is_running=True)
        listing = search.find(self._options.checkpoints, record, is_witnessed=True)
        return [one.path for one in listing.found]

    def _restart_arguments(self) -> list[str]:
        found = list(filter(self._is_kept, self._found))
        if not self._is_resumed or (self._options.checkpoints and not found):
            return []
        words = shlex.split(self._options.restart_args)
        return [word.replace(PLACEHOLDER, found[-1]) for word in words] if found else words

    def _is_kept(self, path: str) -> bool:
        """Return whether the check's program had made this path at the last stop."""
        return os.path.realpath(path) in (one.path for one in self._progress.kept)

    def _choose_signal_step(self) -> int | None:
        """Return the training's step after which this start gets the signal, if it gets one."""
        progress = self._progress
        if progress.start == "save":
            return self._save_step
        if progress.start == "reference" or self._is_second_resume:
            return None
        step = progress.saved_step + self._steps_between_stops
        last_step = len(self._earlier)
        if step < last_step:
            return step
        # In a short training, a regular checkpoint needs all the time that there is.
        return last_step - 1 if progress.ignored_signal else (progress.saved_step + last_step) // 2

    @property
    def _training_step(self) -> int:
        """The steps that the training has made, those before a resume included."""
        return self._comparison.step if self._is_resumed else self._step

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if _is_inner_step() or os.getpid() != self._pid:
            return
        self._is_empty_step = sketches.is_empty_step(optimizer, ready_for_call(self._comm))
        if self._is_empty_step:
            return
        if self._keeps_before_next_step:  # only now the code after the last step has run
            self._keeps_before_next_step = False
            ready_for_call(self._comm).barrier()
            self._progress.kept = self._comm.on_root(self._files.keep, slow=True)
            self._progress.saved_step = self._training_step
        self._before = sketches.of_optimizer(optimizer, ready_for_call(self._comm))

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if _is_inner_step() or self._is_empty_step or os.getpid() != self._pid:
            return
        after = sketches.of_optimizer(optimizer, ready_for_call(self._comm))
        with self._judging:
            self._step += 1
            self._verdict = self._judge(self._before, after)
        if self._verdict:
            ending.set_release(None)  # all ranks are here, also those of a spawn
            ending.skip_rest_of_program()
        if self._training_step == self._signal_step:
            self._preempt()

    def _judge(self, before: Array, after: Array) -> Verdict | None:
        """Note or compare a step. Return the end of this start, if it has come."""
        if self._is_resumed:
            return self._comparison.add(before, after)
        self._sketches.append(np.stack([before, after]))
        is_repeated = self._step <= len(self._earlier)
        if is_repeated and not sketches.are_equal(self._earlier[self._step - 1, 1], after):
            return verdicts.no_verdict(
                f"two starts without a resume differ from step {self._step:,}. Seed the program, "
                "and check again"
            )
        saved_step = self._progress.saved_step
        last_step = saved_step + self._steps_between_stops + self._compared_steps
        return self._complete_reference() if saved_step and self._step >= last_step else None

    def _complete_reference(self) -> Verdict:
        progress = self._progress
        if progress.why_not_requeued:
            return verdicts.not_requeued(progress.why_not_requeued, self._signal_name)
        progress.start = "resume"
        steps = counted(self._step - progress.saved_step, "step")
        return verdicts.run_again(
            f"noted the {steps} after a preemption at step {progress.saved_step:,}",
            "resume there and compare",
        )

    def _preempt(self) -> None:
        """Send this rank the scheduler's signal, if anything handles it. Collective."""
        number = signal.Signals[f"SIG{self._signal_name}"]
        is_handled = callable(signal.getsignal(number)) and not signals.is_only_recorded(number)
        self._is_stopping = bool(self._comm.allreduce(int(is_handled)))
        self._progress.ignored_signal = "" if self._is_stopping else number.name
        self._keeps_before_next_step = True  # in case that the program trains on
        if is_handled:
            signal.raise_signal(number)

    def _note_exit(self, error: BaseException) -> None:
        """Note the exit code of a program that ends on all ranks, or else end the check."""
        is_exit = isinstance(error, SystemExit | ending.ImmediateExit)
        code = ending.exit_code(error) if is_exit else getattr(error, "exit_code", 1)  # type: ignore[arg-type]
        self._exit_code = code
        if isinstance(error, Exception) and code != signals.REQUEUE:
            self._error = error
        # After the signal any end is a stop, since frameworks turn it into errors of their own.
        if self._is_stopping or not code:
            return
        if isinstance(error, KeyboardInterrupt | Preempted) or code == signals.REQUEUE:
            self._end_job(verdicts.no_verdict("a signal has stopped the check. Begin it again"))
        how = f"exited with {code}" if is_exit else "failed with the error above"
        what_happened = f"{how} after {counted(self._step, 'step')}"
        if self._is_resumed:
            self._end_job(verdicts.cannot_load(what_happened))
        self._end_job(verdicts.no_verdict(f"the program {what_happened}, before any resume"))

    def _before_sudden_exit(self, code: int) -> None:
        """End the check as the launcher would end the job: at once, and on all ranks."""
        if os.getpid() == self._pid:
            self._note_exit(SystemExit(code))
            self._end_job(self._verdict)

    def _at_program_end(self) -> Verdict:
        """Return the end of a start whose program has ended by itself."""
        progress = self._progress
        if self._is_stopping and not self._has_trained_to_end():
            return self._after_stop()
        if self._is_resumed:
            return self._comparison.at_end()
        if 0 < progress.saved_step < self._step - 1:  # a step for each resume
            progress.has_ended = True
            return self._complete_reference()
        advice = "Pass an earlier --check-at STEP, or let it train longer"
        if not self._step:
            advice = (
                "If it has found its finished training, give it a new output directory. Otherwise "
                "it uses no torch.optim.Optimizer, which the check needs"
            )
        return verdicts.no_verdict(
            f"the program has ended after {counted(self._step, 'step')}, too soon for two resumes "
            f"after step {self._save_step:,}. {advice}"
        )

    def _has_trained_to_end(self) -> bool:
        """Return whether a program that has got the signal has ended for its last step instead."""
        if self._is_resumed:
            return self._comparison.step == len(self._earlier)
        return not self._exit_code and self._step >= self._save_step + self._compared_steps

    def _after_stop(self) -> Verdict:
        """Return the end of a start whose program has exited on the signal."""
        progress = self._progress
        self._files.discard(progress.kept)
        progress.kept = self._files.keep()
        progress.saved_step = self._training_step
        if self._is_resumed:
            return self._after_first_resume(self._exit_code)
        # The verdict waits for the reference, which tells whether the training had steps left.
        progress.why_not_requeued = self._why_not_requeued(self._exit_code)
        progress.start = "reference"
        return verdicts.run_again(
            f"the program has exited after the signal, at step {self._step:,}",
            "note the steps of a run without a signal",
        )

    def _after_first_resume(self, code: int) -> Verdict:
        """Return the end of a first resume that was exact, and has stopped with this exit code."""
        if reason := self._why_not_requeued(code):
            return verdicts.not_requeued(reason, self._signal_name)
        self._progress.first_resume = self._comparison.resumed_step or 0
        return verdicts.run_again(
            f"it resumed after step {self._progress.first_resume:,}, and was preempted again at "
            f"step {self._progress.saved_step:,}",
            "resume a second time",
        )

    def _has_pattern(self) -> bool:
        """Return whether the real job has --checkpoints, which the other two options need.

        A check by hand also takes it for granted if the program can only have regular checkpoints.
        """
        options = self._options
        is_implied = self._progress.ignored_signal and not self._is_submitted
        return bool(
            options.checkpoints or options.save_signal or options.restart_args or is_implied
        )

    def _why_not_requeued(self, code: int) -> str:
        """Return the queue's reason if this stop would end the real job, and else ""."""
        from hpcai.submit.decision import JobEnd, decide  # of a higher tier

        record = job_record.read(self._job_file)
        pattern = self._options.checkpoints
        done_when = self._options.done_when
        is_pattern_wrong = self._is_resumed and pattern and not self._found
        facts = JobEnd(
            kind="checkpoints" if self._has_pattern() else "program",
            code=code,
            is_signaled=True,
            done_when=done_when,
            is_done=self._is_kept(done_when),
            client=record.client,
            can_resume=record.can_resume,
            idle_time_limits=int(bool(is_pattern_wrong) and not record.has_progressed),
            no_progress=f"expected a checkpoint that matches {pattern!r}, got none",
        )
        decision = decide(facts)
        return "" if decision.action == "requeue" else decision.reason

    def _of_whole_check(self, verdict: Verdict) -> Verdict:
        """Return what the verdict on this start means for both resumes."""
        if self._is_second_resume:
            signal_name = self._signal_name if self._has_pattern() else ""
            return self._comparison.as_second(verdict, self._progress.first_resume, signal_name)
        if verdict.code == verdicts.EXACT:  # it has trained on, until a real job would kill it
            return self._after_first_resume(128 + signal.SIGTERM)
        return verdict

    def _conclude(self, verdict: Verdict | None) -> int:
        """Leave the progress or clean up, and return the exit code. Only the first caller does."""
        self._judging.acquire()
        if not self._files.stop_all_ranks():
            time.sleep(ELECTED_RANK_S)
        if self._error is not None:
            traceback.print_exception(self._error)
        try:
            verdict = self._of_whole_check(verdict or self._at_program_end())
            if verdict.code == signals.REQUEUE:
                self._delete_own()
                np.save(self._folder / "sketches.npy", self._sketches or self._earlier)
                progress = json.dumps(dataclasses.asdict(self._progress))
                files.write_durably(self._folder / "progress.json", progress)
        except (OSError, UsageError) as error:
            verdict = verdicts.no_verdict(f"{one_line(error)}. Mend that, and check again")
        if verdict.code != signals.REQUEUE:
            self._clean_up(self._progress.kept)
        flush()
        backends.say(f"--check-resume: {verdict.text} (exit code {verdict.code})")
        return verdict.code

    def _after_all_ranks(self) -> None:
        """Conclude on rank 0, after MPI's end, when no rank writes any more."""
        if os.getpid() == self._pid:
            rank_exit.exit_after_finalize(self._conclude(self._verdict))

    def _clean_up(self, kept: Sequence[KeptPath]) -> None:
        self._delete_own()
        self._files.discard(kept)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _delete_own(self) -> None:
        self._files.delete_own()
        if left := self._files.left_over():
            backends.say(LEFT_OVER_WARNING.format(files=counted(len(left), "file"), first=left[0]))

    def _refuse(self, path: str) -> NoReturn:
        reason = (
            f"the program is about to change {path}, which the check has not created and which "
            f"may belong to a real run. {OTHER_DIRECTORY_ADVICE}"
        )
        if os.getpid() != self._pid:
            raise PermissionError(reason)
        # An exception would not do: programs catch them, and then change the next file.
        self._end_job(verdicts.no_verdict(reason))

    def _end_job(self, verdict: Verdict | None) -> NoReturn:
        """Conclude, and end all ranks, which may know nothing of the cause."""
        code = self._conclude(verdict)
        if self._comm.size == 1:
            ending.exit_alone(code)
        ending.abort(code, "this start of the check has ended")


def _is_inner_step() -> bool:
    """Return whether the calling hook's step lies within another, as in a wrapped optimizer.

    A counter would not do: no hook follows a step that raises, and programs catch such errors.
    """
    step = sys._getframe(2)
    return sum(frame.f_code is step.f_code for frame, _ in traceback.walk_stack(step)) > 1


def _folder_of(options: TorchOptions, ranks: int) -> Path:
    """Return the directory of this command's check. After an edit, a command begins another."""
    name = options.program[0]
    script = Path(name).read_bytes() if os.path.isfile(name) else b""
    digest = checksum(ascii((options, ranks, sys.executable)).encode() + script)
    return Path(os.path.realpath(FOLDER_PREFIX + digest[:8]))
