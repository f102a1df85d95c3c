"""May this start continue that work? The one answer, for the trainer, fit, Run, Lightning, Trainer.

A *start* is one execution of a program, and *work* is a training that has left a checkpoint. A
start continues work only on evidence: it is a requeue of that work's job, or the user has asked. A
directory is no evidence, and nor is a command, since variables and files choose experiments too.

A program may have several *stages* in one place, such as the members of an ensemble. Evidence then
covers them all, and each stage gets the first work that the program describes in the same words.
"""

from __future__ import annotations

import hashlib
import os
import uuid
from collections.abc import Mapping
from typing import Any, TypeVar

from hpcai.common import environment
from hpcai.common.batch_job import batch_job
from hpcai.common.job_record import TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.queue.requeue import without_time

Key = TypeVar("Key")

IN_REQUEUE = "requeue"
"""The value of `resume` if the program says nothing. Its others are "auto" and "never"."""

VARIABLE = "HPCAI_RESUME"

_PROCESS = uuid.uuid4().hex
_lineage = _PROCESS


def this_start(stage: Any = None, number: int = 0) -> TrainingRecord:
    """Return the record of a training that this process begins.

    Args:
        stage: what tells it from the program's other stages, as a value with a stable `repr`. Only
            a digest is stored, since settings may hold a password.
        number: how many trainings of this process came before it in its place.
    """
    job_file = environment.value_of("JOB_FILE")
    return TrainingRecord(
        job=batch_job().name,
        job_file=os.path.abspath(job_file) if job_file else "",
        restarts=batch_job().restarts,
        process=_PROCESS,
        lineage=_lineage,
        stage=hashlib.sha256(without_time(ascii(stage)).encode()).hexdigest(),
        number=number,
    )


def is_asked_by_variable(is_strict: bool = True) -> bool:
    """Return whether HPCAI_RESUME asks this start to continue.

    Raises: UsageError if `is_strict`, for a value that only `hpcai train` takes as its option.
    """
    value = os.environ.get(VARIABLE, "")
    if is_strict and value not in ("", "auto", IN_REQUEUE):
        raise UsageError(f"{VARIABLE}: expected auto, got {value!r}; pass other values as resume=")
    return value == "auto"


def continued_work(
    start: TrainingRecord, works: Mapping[Key, TrainingRecord], resume: str, is_asked: bool
) -> Key | None:
    """Return the work that a start continues; None if it may take none, and must harm none.

    Args:
        works: those in the start's place, the oldest first. Messages name them by their keys.
        resume: the program's word: "auto", "never" or IN_REQUEUE.
        is_asked: `is_asked_by_variable`.
    Raises: UsageError if the start would have to guess, or would lose state unasked.
    """
    if resume == "never":
        return None
    own = {key: work for key, work in works.items() if is_requeue(start, work)}
    key = _same_stage(start, own, may_extend=False)
    if key is not None:
        if not (own[key].is_whole or is_asked or resume == "auto"):
            raise UsageError(
                f"expected a checkpoint with all of the training's state, got {key}, which lacks "
                f"some, as the job's first start has said. Set {VARIABLE}=auto to continue anyway"
            )
        return key
    if resume == "auto":
        return next(reversed(list(works)), None)
    # The variable holds for a whole program, whose second stage must not continue its first.
    earlier = {
        key: work
        for key, work in works.items()
        if not (work.is_finished and work.process == start.process)
    }
    if not (is_asked and earlier):
        return None
    unfinished = [key for key, work in earlier.items() if not work.is_finished]
    if len(unfinished) > 1:
        raise UsageError(
            f"{VARIABLE}=auto expected one unfinished training, got {len(unfinished)}: "
            f"{', '.join(map(str, unfinished))}. Unset it and name the checkpoint to continue in "
            "the program, or move the others away"
        )
    lineage = earlier[(unfinished or list(earlier))[-1]].lineage
    stages = {key: work for key, work in earlier.items() if work.lineage == lineage}
    return _same_stage(start, stages, may_extend=True)


def taken_over(start: TrainingRecord, work: TrainingRecord) -> TrainingRecord:
    """Return the record of a start that continues this work.

    The process's later stages join the work's lineage, so that a further start finds them all.
    """
    global _lineage
    _lineage = work.lineage or _lineage
    # A start by hand leaves the work to its job, which may be waiting for its next allocation.
    owner = start if start.job_file or start.job else work
    return start._replace(
        job=owner.job, job_file=owner.job_file, restarts=owner.restarts, lineage=_lineage
    )


def is_requeue(start: TrainingRecord, work: TrainingRecord) -> bool:
    """Return whether an earlier allocation of the start's job was the last to use the work."""
    # The job's file comes first, since a requeue by --resubmit keeps the file but not the id.
    job = start.job_file or start.job
    return bool(job) and job == (work.job_file or work.job) and start.restarts > work.restarts


def _same_stage(
    start: TrainingRecord, stages: Mapping[Key, TrainingRecord], may_extend: bool
) -> Key | None:
    """Return which of one program's stages the start is."""
    for key, work in stages.items():
        if work.stage == start.stage:
            return key
    # Settings may hold a start's own id, or the user has raised a limit. But a program may skip its
    # finished stages, so only the user's word gives a finished one to other settings.
    # Each command of a job counts from 0, so that number tells only the first of these works.
    for key, work in list(stages.items())[: None if start.number else 1]:
        # With a lower limit, the program loads its weights and counts the remaining steps itself.
        is_open = not work.is_finished and start.limit >= work.limit
        if work.number == start.number and (may_extend or is_open):
            return key
    return None
