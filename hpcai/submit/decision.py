"""What becomes of a batch job when its ranks have ended: finish, retry or requeue.

`decide` reads nothing but its facts, which supervise.py gathers. The first of RULES that applies
gives the answer, and for a requeue the first of OBSTACLES overrides it. The manual's tables come
from these rows.

Lost work is the costliest failure. Next comes a job that is called complete and is not, and only
then a wasted allocation. So a job is requeued when in doubt.

To *finish* is to end the job, to *retry* is to launch the ranks again in this allocation, and to
*requeue* is to ask for another allocation. A *client* is a training that writes the job's record:
one of hpcai, Lightning or Trainer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal, NamedTuple

REQUEUE = 85
"""The exit code by which a program asks for a requeue, and of a job that could not get one."""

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
        is_signaled: whether it got a signal to stop.
        was_stopped: whether it has asked a program with its own checkpoints to save, or ended it.
        may_hide_loss: whether this launcher ends with this code also when ranks are lost.
        has_lost_node: whether a node does not answer.
        is_finished: whether the trainer's files show all its steps; None if that is not known.

    From the scheduler:
        scheduler: its name; "" outside a job.
        is_preempted: whether it has begun to preempt the job, and grants it a grace time.
        is_ending: whether it is ending the job anyway. Any requeue is then the scheduler's own.
        restarts, max_restarts: how often the job was requeued, and may be.

    From the record (common/job_record.py):
        client: what the last training of hpcai, Lightning or Trainer did: "stopped" for a signal,
            "finished", or just "began"; "" if there was none.
        can_resume: False if the stopped training was told never to resume.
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
    was_stopped: bool = False
    may_hide_loss: bool = False
    has_lost_node: bool = False
    is_finished: bool | None = None
    scheduler: str = "Slurm"
    is_preempted: bool = False
    is_ending: bool = False
    restarts: int = 0
    max_restarts: int = 100
    client: str = ""
    can_resume: bool = True
    idle_time_limits: int = 0
    max_idle: int = 1
    no_progress: str = ""
    checkpoint: str = ""
    failures: int = 0
    why_no_fallback: str = ""

    @property
    def is_interrupted(self) -> bool:
        """Whether anybody has told the job to stop.

        Both facts are needed: by default Slurm's preemption signals the ranks, but not the script.
        """
        return self.is_signaled or self.is_preempted


class Decision(NamedTuple):
    """The answer. For a requeue, `code` is the job's exit code if the scheduler refuses it."""

    action: Action
    code: int
    reason: str


class RequeueRule(NamedTuple):
    """A row of the table.

    Attributes:
        when: the manual's words for `applies`.
        reason: for the log. It may name the facts, `work`, and for an obstacle the rule's `reason`.
        code: the job's exit code; None keeps the program's.
    """

    when: str
    applies: Callable[[JobEnd], object]
    action: Action
    reason: str
    code: int | None = None


_ENDED = "{work} ended with exit code {code}"
_DIED = "the program failed soon after its restart from {checkpoint!r}"
_AGAIN = "the same command goes on from the newest checkpoint"

RULES = (
    # First, since the signal may itself have caused the problem, by killing a helper command.
    # Without a problem, the code is None if job.sh has skipped the launch for the signal.
    RequeueRule(
        "the signal to stop comes before the ranks start",
        lambda end: end.is_interrupted and (end.code is None or end.problem),
        "requeue",
        "the signal to stop came before {work} had begun",
    ),
    RequeueRule("the ranks cannot start", lambda end: end.problem, "finish", "error: {problem}"),
    # The program uses the signal as a time budget. A requeue would train from step 0 again. Only 0
    # shows that: a program that lets the stop through may load the checkpoint itself. With
    # --checkpoints the user has said that a restart resumes, whatever the first start was told.
    RequeueRule(
        'a training with `resume="never"` was stopped, and a program without `--checkpoints` ends '
        "with 0",
        lambda end: (
            end.kind != "checkpoints"
            and end.client == "stopped"
            and not end.can_resume
            and end.code == 0
        ),
        "finish",
        f"{_ENDED}; warning: its stopped run has steps left, but does not resume, so the job is "
        'not requeued. For a requeue, pass resume="auto", or exit with 85',
    ),
    # The record counts, since frameworks change the exit code: Hydra turns 85 into 1, and a sweep
    # may swallow the stop and end with 0. The trainer ends with 85 only after a save, so that code
    # is proof even if the record could not be written.
    RequeueRule(
        "a training has saved for a signal, whatever the program's exit code",
        lambda end: end.client == "stopped" or (end.kind == "training" and end.code == REQUEUE),
        "requeue",
        "a checkpoint is written",
    ),
    # Such a program may end with 0 after saving, so 0 does not prove that it is complete. The
    # scheduler may have signaled only the ranks (is_preempted, is_ending), and their death must not
    # be blamed on the checkpoint by the retries below.
    RequeueRule(
        "a program with `--checkpoints` was stopped or preempted",
        lambda end: (
            end.kind == "checkpoints" and (end.was_stopped or end.is_preempted or end.is_ending)
        ),
        "requeue",
        "the program was stopped (exit code {code})",
    ),
    # A server's work is never complete, so even its exit code 0 leads to a requeue.
    RequeueRule(
        "a server ends after a signal",
        lambda end: end.kind == "server" and end.is_interrupted,
        "requeue",
        "the server has answered its open requests",
    ),
    RequeueRule(
        "a server ends in another way, but not with 1 or 2, with which it would fail again",
        lambda end: end.kind == "server" and end.code not in (1, 2),
        "requeue",
        "a rank or a node was lost",
    ),
    RequeueRule(
        "the program ends with 85",
        lambda end: end.code == REQUEUE,
        "requeue",
        "the program ended with 85",
    ),
    # The trainer had no handler yet. A code above 128 is a shell's report of a fatal signal.
    RequeueRule(
        "the signal kills the trainer while it starts",
        lambda end: end.kind == "training" and end.is_interrupted and (end.code or 0) > 128,
        "requeue",
        "the signal to stop came before training had begun",
    ),
    # Any exit code may be the effect of Slurm's TERM, even 0. A finished training ends the job only
    # with 0, since TERM may have killed what comes after it, such as an evaluation.
    RequeueRule(
        "Slurm is preempting the job, and no training has finished it",
        lambda end: end.is_preempted and (end.code or end.client != "finished"),
        "requeue",
        "the job is being preempted, and {work} ended with exit code {code}",
    ),
    # The next rule's advice to handle USR1 would mislead here, since a client handles it.
    RequeueRule(
        "a training fails after the signal",
        lambda end: end.kind == "program" and end.is_signaled and end.code and end.client,
        "finish",
        f"not requeued: the program has not asked for another allocation; see its error. {_ENDED}",
    ),
    RequeueRule(
        "the signal kills a program without `--checkpoints`, which would repeat its work for ever",
        lambda end: end.kind == "program" and end.is_signaled and end.code,
        "finish",
        "not requeued: expected exit code 85 after USR1, got {code}; handle USR1, write a "
        "checkpoint and exit with 85, or name the program's own checkpoints by --checkpoints. "
        f"{_ENDED}",
    ),
    # Here and in the next rule, the trainer's files overrule an exit code that proves nothing.
    RequeueRule(
        "`mpirun` fails after the trainer's last step",
        lambda end: end.may_hide_loss and end.is_finished,
        "finish",
        "training ended with exit code 0",
        code=0,
    ),
    RequeueRule(
        "`mpirun` ends, but the trainer has steps left",
        lambda end: end.may_hide_loss and end.is_finished is False,
        "requeue",
        "ranks or a node were lost",
    ),
    # Before the retries, since a lost node is not the checkpoint's fault. Any other program that
    # fails is not requeued, since it is not known to resume.
    RequeueRule(
        "a node is lost, and `mpirun` hides that or a program with `--checkpoints` has failed",
        lambda end: (
            end.has_lost_node and (end.may_hide_loss or (end.kind == "checkpoints" and end.code))
        ),
        "requeue",
        "a node was lost",
    ),
    # Falling back costs work, so one failure is not enough: a GPU may just have been busy.
    RequeueRule(
        "a restart from `--checkpoints` fails within 10 minutes, before it has saved",
        lambda end: end.checkpoint and not end.failures,
        "retry",
        f"warning: {_DIED}; trying the same again, since the error may pass",
    ),
    RequeueRule(
        "it fails again, and may fall back to the checkpoint before",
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
    RequeueRule("the program ends or fails by itself", lambda end: True, "finish", _ENDED),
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
        "the scheduler is ending the job, as after `scancel`. A preempted job it requeues itself",
        lambda end: end.is_ending,
        "finish",
        f"{{reason}}; {{scheduler}} is ending the job; {_AGAIN}",
        code=REQUEUE,
    ),
    # Each further allocation would be spent in the same way.
    RequeueRule(
        "the job has reached its time limit without getting further",
        lambda end: end.idle_time_limits >= end.max_idle,
        "finish",
        "error: {no_progress}",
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
    words = end._asdict() | {"work": WORK.get(end.kind, "the program")}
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
