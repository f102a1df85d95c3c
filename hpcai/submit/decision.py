"""What becomes of a batch job when its ranks have ended: finish, retry or requeue.

`decide` reads nothing but its facts, which supervise.py gathers. The first of RULES that applies
gives the answer, and for a requeue the first of OBSTACLES overrides it. The manual's tables come
from these rows.

Lost work is the costliest failure. Next comes a job that is called complete and is not, and only
then a wasted allocation. So after any interruption exit code 0 needs the program's own *word*: the
file of --done-when, or else a training's record that it has finished.

To *finish* is to end the job, to *retry* is to launch the ranks again in this allocation, and to
*requeue* is to ask for another allocation. A *client* is a training that writes the job's record:
one of hpcai, Lightning or Trainer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

REQUEUE = 85
"""The exit code by which a program asks for a requeue, and of a job that could not get one."""

UNKNOWN = 86
"""The exit code of a job whose program has ended with 0, but may not have finished."""

Action = Literal["finish", "retry", "requeue"]

WORK = {"training": "training", "server": "the server", "benchmark": "the benchmark"}
"""The name of each kind of job in the log. The kinds program and checkpoints run "the program"."""


class JobEnd(NamedTuple):
    """The facts at the end of a launch.

    Attributes:
        kind: training, program, checkpoints (a program with its own), server or benchmark.
        code: the launcher's exit code; None before a launch.
        problem: what has kept the ranks from starting. `code` is then the exit code for it.

    From the batch script:
        is_signaled: whether it or the ranks got a signal to stop.
        may_hide_loss: whether ranks may have been lost although the launcher ends with this code.
        has_lost_node: whether a node does not answer.
        done_when, is_done: the file of --done-when, and whether this job has written it.
        stop_file: one that --save-command makes, if it lay there during the whole launch.

    From the scheduler:
        scheduler: its name; "" outside a job.
        is_preempted: whether it has begun to preempt the job, and grants it a grace time.
        is_ending: whether it is ending the job anyway. Any requeue is then the scheduler's own.
        is_unanswered: whether it has not answered, so that the last two facts are unknown.
        may_be_cancelled: whether it has not answered after TERM, with which a cancellation begins.
        restarts, max_restarts: how often the job was requeued, and may be.

    From the record (common/job_record.py):
        client: what the last training of hpcai, Lightning or Trainer did: "stopped" for a signal,
            "finished", or just "began"; "" if there was none.
        can_resume: False if that training never resumes, or only if the user asks.
        has_own_handler: whether the program itself may have answered a signal after that training.
        is_resumable: whether the job has had a training before, or has ended with 85.
        idle_time_limits, max_idle: the time limits reached since the last progress, this one
            included; and how many end the job.
        no_progress: what to tell the user then.

    Of a program with its own checkpoints, which has failed soon after a restart without saving:
        checkpoint: the one that it was given; "" for any other end.
        failures: how often the program had failed with that checkpoint before.
        why_no_fallback: "" if the program may go back to the previous checkpoint.
    """

    kind: str = "program"
    code: int | None = 0
    problem: str = ""
    is_signaled: bool = False
    may_hide_loss: bool = False
    has_lost_node: bool = False
    done_when: str = ""
    is_done: bool = False
    stop_file: str = ""
    scheduler: str = "Slurm"
    is_preempted: bool = False
    is_ending: bool = False
    is_unanswered: bool = False
    may_be_cancelled: bool = False
    restarts: int = 0
    max_restarts: int = 100
    client: str = ""
    can_resume: bool = True
    has_own_handler: bool = False
    is_resumable: bool = False
    idle_time_limits: int = 0
    max_idle: int = 1
    no_progress: str = ""
    checkpoint: str = ""
    failures: int = 0
    why_no_fallback: str = ""

    @property
    def is_told_to_stop(self) -> bool:
        """Whether anybody has told the job to stop.

        Both facts are needed: by default Slurm's preemption signals the ranks, but not the script.
        """
        return self.is_signaled or self.is_preempted

    @property
    def doubt(self) -> str:
        """Why the exit code does not tell whether the program has finished; "" if it does."""
        is_zero = self.code == 0
        doubts = {
            "after a signal": self.is_signaled or self.is_ending,
            "during a preemption": self.is_preempted,
            "after a node was lost": self.has_lost_node,
            "but ranks or a node may have been lost": self.may_hide_loss,
            "and the scheduler does not answer": self.is_unanswered,
            "but its training has not finished": is_zero and self.client == "began",
            f"without writing {self.done_when!r}": is_zero and self.done_when,
        }
        return next((words for words, applies in doubts.items() if applies), "")

    @property
    def has_word(self) -> bool:
        """Whether the program has said that it has finished."""
        if self.done_when:
            return self.is_done
        # A program with its own checkpoints may end its training early, in order to save.
        if self.kind == "checkpoints":
            return False
        # A handler of its own may exit with 0 between two trainings.
        return self.client == "finished" and not (self.has_own_handler and self.doubt)

    @property
    def forbids_requeue(self) -> bool:
        """With --checkpoints the user has said that restarts resume, whatever a start was told."""
        return not self.can_resume and self.kind != "checkpoints"

    @property
    def resumes(self) -> bool:
        """Whether another start is known to continue the work."""
        is_known = self.kind != "program" or self.client or self.is_resumable
        return bool(is_known) and not self.forbids_requeue


class Decision(NamedTuple):
    """The answer. For a requeue, `code` is the job's exit code if the scheduler refuses it."""

    action: Action
    code: int
    reason: str


class RequeueRule(NamedTuple):
    """A row of the table.

    Attributes:
        when: the manual's words for `applies`.
        reason: for the log. It may name the facts, `work`, `doubt`, and in an obstacle `reason`.
        code: the job's exit code; None keeps the program's.
    """

    when: str
    applies: Callable[[JobEnd], object]
    action: Action
    reason: str
    code: int | None = None


_ENDED = "{work} ended with exit code {code}"
_DIED = "the program failed soon after its restart from {checkpoint!r}"
_AGAIN = "to continue, submit it again with HPCAI_RESUME=auto"

RULES = (
    # First, since the signal may itself have caused the problem, by killing a helper command.
    # Without a problem, the code is None if job.sh has skipped the launch for the signal.
    RequeueRule(
        "the signal to stop comes before the ranks start",
        lambda end: end.is_told_to_stop and (end.code is None or end.problem),
        "requeue",
        "the signal to stop came before {work} had begun",
    ),
    RequeueRule("the ranks cannot start", lambda end: end.problem, "finish", "error: {problem}"),
    # A code above 128 is a shell's report of a fatal signal, which has come after the program's
    # last work. A finished training is not enough then, since an evaluation may have been killed.
    RequeueRule(
        "the program has given its word, and ends with 0",
        lambda end: (
            end.has_word
            and (
                end.code == 0
                or (end.is_done and end.is_told_to_stop and (end.code or 0) > 128)
                or (end.kind == "training" and end.may_hide_loss)
            )
        ),
        "finish",
        "{work} ended with exit code 0",
        code=0,
    ),
    # The record counts, since frameworks change the exit code: Hydra turns 85 into 1, and a sweep
    # may swallow the stop and end with 0. The trainer ends with 85 only after a save, so that code
    # is proof even if the record could not be written.
    RequeueRule(
        "a training has saved for a signal",
        lambda end: end.client == "stopped" or (end.kind == "training" and end.code == REQUEUE),
        "requeue",
        "a checkpoint is written",
    ),
    RequeueRule(
        "the program ends with 85",
        lambda end: end.code == REQUEUE,
        "requeue",
        "the program ended with 85",
    ),
    # A server's work is never complete. With 1 or 2 it would fail again.
    RequeueRule(
        "a server ends, but not with 1 or 2",
        lambda end: end.kind == "server" and end.code not in (1, 2),
        "requeue",
        _ENDED,
    ),
    # Any exit code may be the interruption's effect, so the retries below must not blame it on the
    # checkpoint. A program's own error comes again in the next allocation, and ends the job there.
    RequeueRule(
        "the program's end is in doubt, and it can resume",
        lambda end: end.doubt and end.resumes,
        "requeue",
        f"{_ENDED} {{doubt}}",
    ),
    # Slurm would requeue it too, at the end of the grace time.
    RequeueRule(
        "a preemption kills it",
        lambda end: end.is_preempted and end.code,
        "requeue",
        f"{_ENDED} {{doubt}}",
    ),
    # Another start might repeat all of its work, and overwrite its results.
    RequeueRule(
        "it ends with 0, but that is in doubt",
        lambda end: end.doubt and end.code == 0,
        "finish",
        f"error: {_ENDED} {{doubt}}, so it is unknown whether it has finished. Name a file that it "
        "writes last by --done-when. For a requeue, name its checkpoints by --checkpoints",
        code=UNKNOWN,
    ),
    RequeueRule(
        "it ends with 0, but has left the file of `--save-command`",
        lambda end: end.stop_file and end.code == 0,
        "finish",
        f"error: {_ENDED}, but {{stop_file!r}} may have stopped it, so it is unknown whether it "
        "has finished. Let the program delete that file at its start, or give --done-when",
        code=UNKNOWN,
    ),
    # It would repeat its work for ever.
    RequeueRule(
        "the signal kills it",
        lambda end: end.is_signaled,
        "finish",
        "not requeued: expected exit code 85 after USR1, got {code}; see its error, if any. Handle "
        "USR1, write a checkpoint and exit with 85, or name the program's own checkpoints by "
        f"--checkpoints. {_ENDED}",
    ),
    # Falling back costs work, so one failure is not enough: a GPU may just have been busy.
    RequeueRule(
        "a restart from `--checkpoints` fails within 10 minutes, before a save",
        lambda end: end.checkpoint and not end.failures,
        "retry",
        f"warning: {_DIED}; trying the same again, since the error may pass",
    ),
    RequeueRule(
        "it fails again, and may fall back",
        lambda end: end.checkpoint and not end.why_no_fallback,
        "retry",
        f"warning: {_DIED} twice, so it may be truncated; trying the one before",
    ),
    RequeueRule(
        "it fails again, and may not",
        lambda end: end.checkpoint,
        "finish",
        f"{_DIED}, and {{why_no_fallback}}. {_ENDED}",
    ),
    RequeueRule("otherwise", lambda end: True, "finish", _ENDED),
)

OBSTACLES = (
    RequeueRule(
        "the script runs outside a job",
        lambda end: not end.scheduler,
        "finish",
        f"{{reason}}; not requeued outside Slurm or PBS; {_AGAIN}",
        code=REQUEUE,
    ),
    # After scancel the ranks also save and end with 85. A requeue would undo the cancellation.
    RequeueRule(
        "the scheduler is ending the job, as after `scancel`",
        lambda end: end.is_ending,
        "finish",
        f"{{reason}}; {{scheduler}} is ending the job; {_AGAIN}",
        code=REQUEUE,
    ),
    RequeueRule(
        "it does not answer after SIGTERM",
        lambda end: end.may_be_cancelled,
        "finish",
        f"{{reason}}; not requeued, since the job may have been cancelled; {_AGAIN}",
        code=REQUEUE,
    ),
    RequeueRule(
        'the training has `resume="never"`, or resumes only if asked; unless with `--checkpoints`',
        lambda end: end.forbids_requeue,
        "finish",
        "{reason}; not requeued, since its training does not resume by itself; "
        f'{_AGAIN}, and without resume="never"',
        code=REQUEUE,
    ),
    # Each further allocation would be spent in the same way.
    RequeueRule(
        "the job gets no further",
        lambda end: end.idle_time_limits >= end.max_idle,
        "finish",
        "{reason}; error: {no_progress}",
        code=2,
    ),
    RequeueRule(
        "the job was requeued `--max-restarts` times",
        lambda end: end.restarts >= end.max_restarts,
        "finish",
        f"{{reason}}, but it was restarted {{restarts}} times, which is the most allowed; {_AGAIN}",
        code=REQUEUE,
    ),
)


def decide(end: JobEnd) -> Decision:
    """Return what becomes of the job.

    >>> decide(JobEnd(code=85))
    Decision(action='requeue', code=85, reason='the program ended with 85')
    """
    words = end._asdict() | {"work": WORK.get(end.kind, "the program"), "doubt": end.doubt}
    # The last rule always applies.
    rule = next(rule for rule in RULES if rule.applies(end))
    reason = rule.reason.format(**words)
    # Obstacles concern only another allocation, so they never block a retry or a finish.
    if rule.action == "requeue":
        obstacle = next((rule for rule in OBSTACLES if rule.applies(end)), None)
        if obstacle is None:
            return Decision("requeue", REQUEUE, reason)
        rule = obstacle
        reason = obstacle.reason.format(reason=reason, **words)
    return Decision(rule.action, (end.code or 0) if rule.code is None else rule.code, reason)
