"""`python -m hpcai.submit.supervise FACTS -- RESTART-ARGS`: what job.sh asks around a launch.

It adds the job's record and a program's checkpoints to what job.sh reports, lets decision.py
decide, and keeps the record. The answer (answer.py) sets `action` to launch, retry, requeue,
resubmit or finish. stdin has the environment with which the job began.
"""

# The *report* is what job.sh knows (request.LaunchReport), and the *record* what the job keeps
# between allocations (common/job_record.py). An allocation is *idle* if it reaches its time limit
# without progress. `first_job` is set if each allocation is a new job: PBS, or --resubmit.

from __future__ import annotations

import contextlib
import os
import re
import stat
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from hpcai.common import job_record, job_record_migration
from hpcai.common.arguments import split_at_dashes
from hpcai.common.job_record import JobRecord
from hpcai.errors import UsageError
from hpcai.submit import allocation, answer, globbing
from hpcai.submit.allocation import count
from hpcai.submit.answer import AnswerLine
from hpcai.submit.decision import REQUEUE, Decision, JobEnd, decide
from hpcai.submit.request import LaunchReport
from hpcai.submit.restart import Restarts
from hpcai.submit.schedulers import SCHEDULERS

AT_ONCE_S = 600
"""A program that fails later than this after its restart has read its checkpoint well."""

RETRY_PAUSE_S = 10
"""The wait before a retry, for a temporary cause such as a GPU that the previous job holds."""

SIGNAL_JITTER_S = 60
"""Slurm's signal may come so much earlier than it was asked for."""

DEFAULT_SIGNAL_S = 120
"""The default of --signal-seconds, for a script that does not tell its own value."""

MAX_SITE_LEAD_S = 3600
"""Some sites send a signal of their own, up to so long before the time limit."""

SEARCH_S = (5, 1800)
"""The least and the most time for a search of checkpoints.

The search gets half of the allocation's remaining time, so that the requeue has the other half.
"""

ABSENT = "absent"
"""The version of a file that is not there."""

RAN_IN_VAIN = (
    "expected the job to get further, got {count} allocations without progress, so it is not "
    "requeued. Give it more time than its start takes, and check that its checkpoints are written "
    "and resumed"
)
BEGAN_ANEW = (
    "expected the program to resume, but it began anew and has reached its time limit, so the job "
    "is not requeued; see the warning above"
)

_STOP_FILE = re.compile(r"""\b(?:touch|(?:echo|printf) [^>;&|]*>) *["']?([^\s"'>;&|]+)""")
"""The file that a line of --save-command makes."""


def begin(report: LaunchReport, arguments: Sequence[str]) -> Iterator[AnswerLine]:
    """Prepare an allocation's first launch. Raises: UsageError, OSError."""
    # In a first allocation, a file of this name cannot be this job's record.
    record = job_record.read(report.job_file) if count(report.restarts) else JobRecord()
    # Slurm has requeued a job that had ended (see `end`). A launch would repeat finished work.
    if record.final_code >= 0:
        yield answer.say(
            f"this job had ended with exit code {record.final_code} when it was requeued, so "
            "nothing is started. To run it again, submit it again"
        )
        # Slurm's own requeue has used up the mark, so the record need not stay for another start.
        yield from _finish(report, record, record.final_code, is_final=False)
        return
    # These files are the user's, so they are only noted. The first may be an earlier job's.
    record = record._replace(
        stale_done=record.stale_done or _version_of(report.done_when),
        stale_stop=_version_of(_stop_file(report)),
    )
    # A record that cannot be written does not stop the job: the exit code alone then decides.
    with contextlib.suppress(OSError):
        # A server trains nothing, so it has no progress to record.
        if report.kind != "server":
            job_record.write(report.job_file, record.for_new_allocation())
        # --follow would take an old status for this job's result. In a chain of jobs the file names
        # the newest job, and must stay.
        if report.log and not report.first_job:
            _status_file(report).unlink(missing_ok=True)
    if report.kind == "checkpoints":
        yield from _restarts(report, arguments).start()
    yield from answer.assign(action="launch")


def end(report: LaunchReport, arguments: Sequence[str]) -> Iterator[AnswerLine]:
    """Decide on the job, and do what Python can do of it. Raises: UsageError, OSError."""
    # With a problem, `code` is job.sh's own code for it, and no launcher's.
    has_launched = bool(report.code) and not report.problem
    record = job_record.read(report.job_file)
    if not has_launched:  # the record's flags may still be those of the previous allocation
        record = record.for_new_allocation()
    restarts = None
    if has_launched and report.kind == "checkpoints":
        try:
            restarts = _restarts(report, arguments)
        except OSError as error:  # no reason to end a job that may have got further
            yield answer.say(f"warning: the checkpoints could not be listed: {error}")
    facts = facts_of(report, record, restarts)
    decision = decide(facts)
    if decision.action == "retry" and restarts:
        yield answer.say(decision.reason)
        yield from restarts.retry()
        # Only the retry of the same checkpoint waits for a temporary cause; a fallback need not.
        pause_s = 0 if facts.failures else RETRY_PAUSE_S
        if report.seconds_left:  # a short allocation has none to spare
            pause_s = min(pause_s, count(report.seconds_left) // 20)
        yield from answer.assign(action="retry", pause_s=pause_s)
        return
    if restarts:
        yield from restarts.end(is_finished=decision.code == 0)
    # Remembered for the job's end, where Slurm's mark of a preemption matters.
    if facts.is_preempted:
        record = record._replace(was_preempted=True)
    if decision.action == "finish":
        yield answer.say(decision.reason)
        # From Slurm 24.05 on, a job keeps the mark of a preemption through its own requeue. At its
        # end Slurm then calls it PREEMPTED, or requeues it once more.
        is_final = record.was_preempted
        # A job that the scheduler is ending has work left, which its next allocation may do.
        if facts.is_ending or facts.may_be_cancelled:
            is_final = facts.forbids_requeue
        yield from _finish(report, record, decision.code, is_final)
        return
    record = record._replace(
        # idle_time_limits is 0 for an allocation that `facts_of` has not judged, which must not
        # reset the count. A client resets the count itself when it gets further.
        idle_allocations=max(record.idle_allocations, facts.idle_time_limits),
        is_resumable=facts.resumes or facts.code == REQUEUE,
    )
    with contextlib.suppress(OSError):
        job_record.write(report.job_file, record)
    yield from _requeue(report, decision)


def facts_of(report: LaunchReport, record: JobRecord, restarts: Restarts | None) -> JobEnd:
    """Return the facts for `decide`.

    `restarts` is None unless the job has --checkpoints, has launched, and could list them.
    """
    scheduler = SCHEDULERS[report.scheduler]
    code = int(report.code) if report.code else None
    is_preempted = scheduler.is_preempted(report)
    # After an error the launcher itself signals the other ranks.
    is_signaled = bool(report.signals or (report.rank_signals and code == 0))
    is_unanswered = bool(report.is_unanswered)
    # Without a noted version, the file could be that of an earlier job.
    is_done = record.stale_done and _version_of(report.done_when) not in (ABSENT, record.stale_done)
    stop_file = _stop_file(report)
    is_left = _version_of(stop_file) == record.stale_stop != ABSENT
    facts = JobEnd(
        kind=report.kind,
        code=code,
        problem=report.problem,
        is_signaled=is_signaled,
        may_hide_loss=_may_hide_loss(report),
        has_lost_node=bool(report.has_lost_node),
        done_when=report.done_when,
        is_done=bool(is_done),
        stop_file=stop_file if is_left else "",
        scheduler=scheduler.title if report.job else "",
        is_preempted=is_preempted,
        is_ending=bool(report.job) and scheduler.is_ending(report),
        is_unanswered=is_unanswered,
        may_be_cancelled=is_unanswered and "TERM" in report.signals + report.rank_signals,
        restarts=count(report.restarts),
        max_restarts=count(report.max_restarts),
        client=record.client,
        can_resume=record.can_resume,
        has_own_handler=record.has_own_handler,
        is_resumable=record.is_resumable,
    )
    # Only a failure soon after a restart may be the checkpoint's fault.
    if restarts and code and count(report.seconds_run) < AT_ONCE_S:
        checkpoint, failures, why_no_fallback = restarts.failure()
        facts = facts._replace(checkpoint=checkpoint, failures=failures)
        facts = facts._replace(why_no_fallback=why_no_fallback)

    # A program that stops by its own clock has had its time, and so has one that ends with 0 in
    # doubt. Otherwise a doubt that comes again in each allocation would never end the job.
    has_left = code == 0 and not (facts.is_told_to_stop or facts.has_lost_node)
    # Progress is known only from --checkpoints, or from a client's record. Any other program that
    # was stopped gets the benefit of the doubt, up to --max-restarts.
    if report.kind == "server" or not (restarts or record.client or has_left):
        return facts
    # A training that began at step 0 again also writes new files, which are no progress.
    has_new_file = restarts is not None and restarts.has_progressed and not record.has_repeated
    if record.has_progressed or has_new_file:
        return facts
    # An allocation that was cut short had no fair chance to get further, so it does not count.
    is_time_limit = has_left or (not is_preempted and _is_time_limit(report, record))
    idle = record.idle_allocations + is_time_limit
    if record.has_repeated:
        no_progress = BEGAN_ANEW
    else:
        no_progress = restarts.no_progress() if restarts else RAN_IN_VAIN.format(count=idle)
    # With --checkpoints, a whole allocation without a new one suggests a wrong pattern or too rare
    # saves, which another would repeat. A client gets more, since a long start may fill a cache.
    # So does a job that may have been preempted, for all that is known.
    max_idle = 1 if restarts and not is_unanswered else record.max_idle_allocations
    return facts._replace(
        idle_time_limits=idle,
        # idle + 1 is out of reach: only a time limit may end the job for lack of progress.
        max_idle=max_idle if is_time_limit else idle + 1,
        no_progress=no_progress,
    )


def _is_time_limit(report: LaunchReport, record: JobRecord) -> bool:
    """Return whether the allocation has had its time, and was not cut short.

    A user's signal and the time limit's are both USR1, so only the remaining time tells them apart.
    """
    if not report.seconds_left:  # the scheduler has not told; steps that repeat then count
        return record.has_repeated
    # A script for Slurm sets signal_seconds only with --checkpoints; else its directive tells.
    lead = re.search(r"--signal=\S*@(\d+)", report.directives)
    lead_s = count(report.signal_seconds) or (int(lead[1]) if lead else DEFAULT_SIGNAL_S)
    # A quarter of the used time is the allocation's last fifth. Without this bound, any signal in a
    # job of an hour would pass for the site's warning.
    site_lead_s = min(count(report.seconds_used) / 4, MAX_SITE_LEAD_S)
    return int(report.seconds_left) <= max(lead_s + SIGNAL_JITTER_S, site_lead_s)


def _may_hide_loss(report: LaunchReport) -> bool:
    """Return whether the exit code could be that of a launch that has lost ranks.

    mpirun ends with 0 also when a node is lost, and with ULFM when all ranks are. If it cannot
    recover from a loss, it is killed or crashes.
    """
    # The exit code 0 after a loss is known of Open MPI. The trainer is doubted under any MPI, since
    # its record settles the question.
    is_trainer = report.kind == "training"
    if report.launcher != "mpirun" or not (is_trainer or "Open MPI" in report.library):
        return False
    if report.elastic != "never":
        # 128 plus SIGABRT, SIGKILL and SIGSEGV.
        return report.code in ("0", "134", "137", "139")
    # A job on one node cannot lose a node and still run this script. For other programs, which may
    # have no word to give, job.sh's probe of the nodes tells.
    return is_trainer and report.code == "0" and report.nodes != "1"


def _version_of(file: str) -> str:
    """Return a text that changes when a file is written or replaced, whatever the clocks say."""
    with contextlib.suppress(OSError):
        status = os.stat(os.path.expanduser(file))
        if not stat.S_ISDIR(status.st_mode):  # a directory changes with each checkpoint in it
            return f"{status.st_mtime_ns} {status.st_size}"
    return ABSENT


def _stop_file(report: LaunchReport) -> str:
    """Return the file that --save-command makes, such as VASP's STOPCAR; "" if it names none."""
    match = _STOP_FILE.search(report.save_command)
    return match[1] if match else ""


def _restarts(report: LaunchReport, arguments: Sequence[str]) -> Restarts:
    """Search for the program's checkpoints, within a time limit (see SEARCH_S).

    A slow search must not use up the allocation, or the job would be killed before its requeue.
    """
    least_s, most_s = SEARCH_S
    # If the remaining time is unknown, the search gets the most.
    left_s = int(report.seconds_left) if report.seconds_left else 2 * most_s
    with globbing.within(min(max(left_s / 2, least_s), most_s)):
        has_ended = report.event == "end"
        return Restarts(
            report.job_file,
            report.checkpoints,
            arguments,
            has_ended,
            trusts_times=report.checkpoint_order == "time",
        )


def _status_file(report: LaunchReport) -> Path:
    """Return the file beside the log from which --follow reads the result (logs.status_of)."""
    return Path(report.log).with_suffix(".status")


def _finish(
    report: LaunchReport, record: JobRecord, code: int, is_final: bool
) -> Iterator[AnswerLine]:
    """End the job. Its record stays only if a later start needs it.

    is_final: whether the scheduler may requeue the job, although nothing must be launched again.
    """
    with contextlib.suppress(OSError):
        # --follow cannot trust Slurm's state then, nor find the last of a chain of jobs by itself.
        # Under PBS, schedulers.sh writes this file.
        if report.scheduler == "slurm" and report.log and (is_final or report.first_job):
            _status_file(report).write_text(f"{report.job} {code}\n")
        if code == 0:
            job_record.remove_finished_trainings(report.job_file)
        if is_final:
            job_record.write(report.job_file, record._replace(final_code=code))
        # After a failure a used record stays, since the scheduler may still requeue the job.
        elif code == 0 or not record.is_used:
            for path in (report.job_file, job_record_migration.pattern_file(report.job_file)):
                Path(path).unlink(missing_ok=True)
    yield from answer.assign(action="finish", code=code)


def _requeue(report: LaunchReport, decision: Decision) -> Iterator[AnswerLine]:
    """Tell job.sh to requeue the job, with the command that submits a new one if that is needed.

    job.sh runs the command, since this Python may be in a container without sbatch or qsub.
    """
    scheduler = SCHEDULERS[report.scheduler]
    if report.first_job:
        # job.sh gives /proc/PID/environ as stdin: NAME=VALUE, separated by NUL.
        entries = (
            entry.partition("=") for entry in os.fsdecode(sys.stdin.buffer.read()).split("\0")
        )
        # The new job gets the environment from before site.sh, which it sources again. Otherwise
        # site.sh would act twice. os.environ stands in if a wrapper around Python passes no stdin.
        began_with = {name: value for name, _, value in entries if name} or dict(os.environ)
        variables = allocation.variables_for_new_job(began_with) | {
            "HPCAI_FIRST_JOB": report.first_job,
            "HPCAI_SWEEP_INDEX": report.task,
            "HPCAI_RESTARTS": str(count(report.restarts) + 1),
        }
        if report.scheduler == "pbs":  # PBS makes a new TMPDIR for each job
            variables.pop("TMPDIR", None)
        settings = (f"{name}={value}" for name, value in variables.items())
        flags = scheduler.resubmit_flags(report, began_with)
        # env -i, so that the submitter gets these variables and none of the running script's.
        yield from answer.add("words", ["env", "-i", *settings, report.submitter, *flags])
    full_time = scheduler.full_time(report)
    action = "resubmit" if report.first_job else "requeue"
    yield from answer.assign(
        action=action, code=decision.code, reason=decision.reason, full_time=full_time
    )


def statements(report: LaunchReport, arguments: Sequence[str] = ()) -> list[AnswerLine]:
    """Return the answer to a report. `arguments` are those of --restart-args."""
    # extend() keeps the lines from before an error, so that the log still gets them.
    lines: list[AnswerLine] = []
    try:
        lines.extend((begin if report.event == "begin" else end)(report, arguments))
        return lines
    except UsageError as error:
        problem = str(error)
    except OSError as error:
        problem = f"{error}; the checkpoints are untouched. When that is mended, submit again"
    # The job ends rather than launches: without its record or its checkpoints, a program could
    # repeat or overwrite finished work.
    return [*lines, answer.say(f"error: {problem}"), *answer.assign(action="finish", code=2)]


if __name__ == "__main__":
    facts, words = split_at_dashes(sys.argv[1:])
    answer.send(statements(LaunchReport(**answer.read_facts(facts)), words))
