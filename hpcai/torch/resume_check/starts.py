"""The starts of a check. Each ends with 85 as long as another must follow.

    save       gets the signal of a preemption, saves, and trains on: that gives the reference
    reference  only if the program has exited on the signal instead: it trains without a signal
    resume     gets the files as they were at the save, and is compared with the reference

A *step* is a call of an optimizer's `step`, counted from the beginning of a start. All ranks must
make the same ones, as under DDP and FSDP2. Rank 0 holds the sketches, and decides.
"""

from __future__ import annotations

import contextlib
import dataclasses
import glob
import json
import os
import shlex
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NoReturn

import numpy as np
import torch.distributed as dist
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from hpcai.checkpoint.shards import checksum
from hpcai.comm import Communicator, rank_exit
from hpcai.common import at_end, files
from hpcai.common.output import flush
from hpcai.common.text import counted, one_line
from hpcai.common.torch_options import PLACEHOLDER, TorchOptions
from hpcai.common.xp import Array
from hpcai.errors import Preempted, UsageError
from hpcai.run.queue import signals
from hpcai.torch.backend import backends
from hpcai.torch.backend.group import exclude_from_tracing, ready_for_call
from hpcai.torch.launcher import ending
from hpcai.torch.resume_check import sketches, verdicts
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
OTHER_CHECK_NOTICE = (
    "{} holds the unfinished check of another command, or of this program before an edit. Delete "
    "it unless you will finish that check"
)


@dataclasses.dataclass
class CheckProgress:
    """What a start leaves for the next, beside the sketches.

    Attributes:
        start: the kind of the next start.
        saved_step: the steps that were done at the save; 0 before it.
        has_ended: whether the program has ended within the reference.
        ignored_signal: the name of the signal, if neither hpcai nor the program handles it.
        kept: the files as they were at the save.
    """

    start: Literal["save", "reference", "resume"] = "save"
    saved_step: int = 0
    has_ended: bool = False
    ignored_signal: str = ""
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
        self._save_step = options.check_at or DEFAULT_SAVE_STEP
        self._folder = comm.on_root(lambda: _folder_of(options, comm.size))
        node, _ = world.layout.locate(world.rank)
        self._files = CheckFiles(self._folder, node, len(world.layout.nodes), self._refuse)
        self._step = 0
        self._is_empty_step = False
        self._before = np.zeros(sketches.LENGTH)
        self._sketches: list[Array] = []
        self._earlier = np.zeros((0, 2, sketches.LENGTH))  # those of the start before
        self._keeps_before_next_step = False
        self._has_own_handler = False
        self._verdict: Verdict | None = None
        self._progress = comm.on_root(self._take_progress, slow=True)
        self.restart_arguments = comm.on_root(self._restart_arguments)
        self._comparison = verdicts.Comparison(
            self._earlier,
            self._progress.saved_step,
            self._progress.has_ended,
            self._progress.ignored_signal,
        )
        self._files.watch()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the program. The process then ends with the code of this start's verdict."""
        for hook in (self._before_step, self._after_step):
            exclude_from_tracing(hook.__func__)  # type: ignore[attr-defined]
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)
        if self._comm.rank == 0:
            at_end.functions.append(self._conclude)  # when all ranks have stopped writing
        try:
            with ending.in_worker():  # so that os._exit arrives here too
                yield
        except BaseException as error:
            if os.getpid() != self._pid:
                raise
            if not self._is_orderly(error):
                self._fail(error)

    def _take_progress(self) -> CheckProgress:
        """Read the progress, and delete it: after a start that is killed, the check begins anew."""
        progress = CheckProgress()
        path = self._folder / "progress.json"
        try:
            self._folder.mkdir(exist_ok=True)
            left = self._files.clear_journals()
            if left and not path.exists():
                backends.say(KILLED_WARNING.format(files=counted(len(left), "file"), first=left[0]))
            if path.exists():
                progress = CheckProgress(**json.loads(path.read_text()))
                progress.kept = [KeptPath(*fields) for fields in progress.kept]
                self._earlier = np.load(self._folder / "sketches.npy")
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
        return progress

    def _restart_arguments(self) -> list[str]:
        if self._progress.start != "resume":
            return []
        words = shlex.split(self._options.restart_args)
        if not self._options.checkpoints:
            return words
        own = {one.path for one in self._progress.kept}
        matches = glob.glob(self._options.checkpoints, recursive=True)
        found = [path for path in matches if os.path.realpath(path) in own]
        if not found:
            return []
        newest = max(found, key=lambda path: (_written_at(path), len(path), path))
        return [word.replace(PLACEHOLDER, newest) for word in words]

    def _before_step(self, optimizer: Any, *_: Any) -> None:
        if _is_inner_step() or os.getpid() != self._pid:
            return
        self._is_empty_step = sketches.is_empty_step(optimizer, ready_for_call(self._comm))
        if self._is_empty_step:
            return
        if self._keeps_before_next_step:  # only now the code after the last step has run
            self._keep_files()
        self._before = sketches.of_optimizer(optimizer, ready_for_call(self._comm))

    def _after_step(self, optimizer: Any, *_: Any) -> None:
        if _is_inner_step() or self._is_empty_step or os.getpid() != self._pid:
            return
        after = sketches.of_optimizer(optimizer, ready_for_call(self._comm))
        self._step += 1
        self._verdict = self._comm.on_root(lambda: self._judge(self._before, after))
        if self._verdict:
            ending.set_release(None)  # all ranks are here, also those of a spawn
            ending.skip_rest_of_program()
        if self._progress.start == "save" and self._step == self._save_step:
            self._preempt()

    def _judge(self, before: Array, after: Array) -> Verdict | None:
        """Note or compare a step. Return the end of this start, if it has come."""
        progress = self._progress
        if progress.start == "resume":
            return self._comparison.add(before, after)
        self._sketches.append(np.stack([before, after]))
        is_repeated = self._step <= len(self._earlier)
        if is_repeated and not sketches.are_equal(self._earlier[self._step - 1, 1], after):
            return verdicts.no_verdict(
                f"two starts without a resume differ from step {self._step:,}. Seed the program, "
                "and check again"
            )
        steps = self._options.check_steps or DEFAULT_STEPS
        if progress.saved_step and self._step >= progress.saved_step + steps:
            return self._complete_reference()
        return None

    def _complete_reference(self) -> Verdict:
        saved_step = self._progress.saved_step
        self._progress.start = "resume"
        return verdicts.run_again(
            f"noted the {counted(self._step - saved_step, 'step')} after a preemption at step "
            f"{saved_step:,}",
            "resume there and compare",
        )

    def _preempt(self) -> None:
        """Send this rank the scheduler's signal, if anything handles it. Collective."""
        number = signal.Signals[f"SIG{self._options.save_signal or 'USR1'}"]
        handler = signal.getsignal(number)
        is_of_hpcai = getattr(handler, "__module__", "") == signals.__name__
        is_handled = callable(handler) and handler is not signal.default_int_handler
        is_handled = is_handled and not signals.is_only_recorded(number)
        handlers = self._comm.allreduce(
            np.array([is_handled, is_handled and is_of_hpcai], int), out="new"
        )
        self._progress.ignored_signal = "" if handlers[0] else number.name
        if handlers[1] == self._comm.size:
            signals.rehearsals.append(self._keep_files)
            signal.raise_signal(number)
            return
        self._has_own_handler = bool(handlers[0])
        self._keeps_before_next_step = True
        had_group = dist.is_initialized()
        changes = self._files.changes
        stop = None
        try:
            if is_handled:
                signal.raise_signal(number)
        except (SystemExit, ending.ImmediateExit) as error:
            stop = error
        lost_group = had_group and not dist.is_initialized()
        has_saved = self._files.changes > changes
        facts = np.array([stop is not None, lost_group, has_saved], int)
        exits, lost_groups, saves = ready_for_call(self._comm).allreduce(facts, out=facts)
        # A handler that only exits leaves the save to a `finally` or an exit function.
        if exits and (lost_groups or not saves):
            raise stop or SystemExit(0)
        if exits:  # the handler has saved, and the program goes on in place of that exit
            self._has_own_handler = False
            self._keep_files()

    def _keep_files(self) -> None:
        """Note the moment of the preemption. Collective."""
        self._keeps_before_next_step = False
        ready_for_call(self._comm).barrier()
        self._progress.kept = self._comm.on_root(self._files.keep, slow=True)
        self._progress.saved_step = self._step

    def _is_orderly(self, error: BaseException) -> bool:
        """Return whether the program has chosen to end, and all ranks will."""
        if isinstance(error, SystemExit | ending.ImmediateExit):
            return self._has_own_handler or error.code in (0, None)
        return self._has_own_handler and ending.requested_code(error) == signals.REQUEUE

    def _at_program_end(self) -> Verdict:
        """Return the end of a start whose program has ended by itself."""
        progress = self._progress
        if progress.start == "resume":
            return self._comparison.at_end()
        if self._has_own_handler:  # it may have only set a flag, and then saved and left
            self._files.discard(progress.kept)
            progress.kept = self._files.keep()
            progress.saved_step = self._step
            progress.start = "reference"
            return verdicts.run_again(
                f"the program has exited after the signal, at step {self._step:,}",
                "note the steps of a run without a signal",
            )
        if 0 < progress.saved_step < self._step:
            progress.has_ended = True
            return self._complete_reference()
        advice = "Pass an earlier --check-at STEP, or let it train longer"
        if not self._step:
            advice = (
                "If it has found its finished training, give it a new output directory. Otherwise "
                "it uses no torch.optim.Optimizer, which the check needs"
            )
        return verdicts.no_verdict(
            f"the program has ended after {counted(self._step, 'step')}, so none follows a "
            f"preemption at step {self._save_step:,}. {advice}"
        )

    def _conclude(self) -> None:
        """Leave the progress or clean up, and exit. On rank 0, after MPI's end."""
        if os.getpid() != self._pid:
            return
        try:
            verdict = self._verdict or self._at_program_end()
            if verdict.code == signals.REQUEUE:
                self._delete_own()
                np.save(self._folder / "sketches.npy", np.stack(self._sketches))
                progress = json.dumps(dataclasses.asdict(self._progress))
                files.write_durably(self._folder / "progress.json", progress)
        except OSError as error:
            verdict = verdicts.no_verdict(f"{one_line(error)}. Make room, and check again")
        if verdict.code != signals.REQUEUE:
            self._clean_up(self._progress.kept)
            if others := sorted(self._folder.parent.glob(f"{FOLDER_PREFIX}*")):
                backends.say(OTHER_CHECK_NOTICE.format(others[0]))
        _announce(verdict)
        rank_exit.exit_after_finalize(verdict.code)

    def _clean_up(self, kept: Sequence[KeptPath]) -> None:
        self._delete_own()
        self._files.discard(kept)
        shutil.rmtree(self._folder, ignore_errors=True)

    def _delete_own(self) -> None:
        self._files.delete_own()
        if left := self._files.left_over():
            backends.say(LEFT_OVER_WARNING.format(files=counted(len(left), "file"), first=left[0]))

    def _fail(self, error: BaseException) -> NoReturn:
        """End the check after an error of the program, which other ranks may not have."""
        what_happened = f"failed with the error above, after {counted(self._step, 'step')}"
        code = getattr(error, "code", None)
        if isinstance(error, SystemExit | ending.ImmediateExit):
            what_happened = f"exited with {code!r} after {counted(self._step, 'step')}"
        if isinstance(error, KeyboardInterrupt | Preempted) or code == signals.REQUEUE:
            self._end_job(verdicts.no_verdict("a signal has stopped the check. Begin it again"))
        if self._progress.start == "resume":
            self._end_job(verdicts.cannot_load(what_happened), error)
        self._end_job(verdicts.no_verdict(f"the program {what_happened}, before any resume"), error)

    def _refuse(self, path: str) -> NoReturn:
        reason = (
            f"the program is about to change {path}, which the check has not created and which "
            f"may belong to a real run. {OTHER_DIRECTORY_ADVICE}"
        )
        if os.getpid() != self._pid:
            raise PermissionError(reason)
        # An exception would not do: programs catch them, and then change the next file.
        self._end_job(verdicts.no_verdict(reason))

    def _end_job(self, verdict: Verdict, error: BaseException | None = None) -> NoReturn:
        """End all ranks. Of several that call this, one cleans up and prints."""
        if not self._files.stop_all_ranks():
            time.sleep(ELECTED_RANK_S)
        if isinstance(error, Exception):
            traceback.print_exception(error)
        self._clean_up(self._progress.kept)
        _announce(verdict)
        if self._comm.size == 1:
            ending.exit_alone(verdict.code)
        ending.abort(verdict.code, "the check has ended")


def _is_inner_step() -> bool:
    """Return whether the calling hook's step lies within another, as in a wrapped optimizer.

    A counter would not do: no hook follows a step that raises, and programs catch such errors.
    """
    step = sys._getframe(2)
    return sum(frame.f_code is step.f_code for frame, _ in traceback.walk_stack(step)) > 1


def _announce(verdict: Verdict) -> None:
    flush()
    backends.say(f"--check-resume: {verdict.text} (exit code {verdict.code})")


def _folder_of(options: TorchOptions, ranks: int) -> Path:
    """Return the directory of this command's check. After an edit, a command begins another."""
    name = options.program[0]
    script = Path(name).read_bytes() if os.path.isfile(name) else b""
    # Only the resumed start uses these two, so the user may add them after the first.
    command = dataclasses.replace(options, restart_args="", checkpoints="")
    digest = checksum(ascii((command, ranks, sys.executable)).encode() + script)
    return Path(os.path.realpath(FOLDER_PREFIX + digest[:8]))


def _written_at(path: str) -> int:
    """Return when a checkpoint was last written. A directory's own time misses an overwrite."""
    inner = [one for one in Path(path).glob("**/*") if one.is_file()] or [Path(path)]
    return max(one.stat().st_mtime_ns for one in inner)
