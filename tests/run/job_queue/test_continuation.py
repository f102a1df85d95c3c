"""May this start continue that work? The table of all five clients."""

import pytest

from hpcai.common.job_record import TrainingRecord
from hpcai.errors import UsageError
from hpcai.run.queue import continuation
from hpcai.run.queue.continuation import IN_REQUEUE, continued_work

WORK = TrainingRecord(job="7", job_file="/.slurm-7", process="a", lineage="a", stage="lr 1")
FINISHED = WORK._replace(is_finished=True)
NOT_WHOLE = WORK._replace(is_whole=False)
SECOND_STAGE = WORK._replace(stage="lr 2", number=1)
OF_JOB_8 = TrainingRecord(job="8", job_file="/.slurm-8", process="b", lineage="b", stage="lr 1")
STORED = TrainingRecord()

BY_HAND = TrainingRecord(process="z", lineage="z", stage="lr 1")
SAME_ALLOCATION = BY_HAND._replace(job="7", job_file="/.slurm-7")
REQUEUE = SAME_ALLOCATION._replace(restarts=1)
NEW_JOB = BY_HAND._replace(job="9", job_file="/.slurm-9")

VARIABLE = "the variable"

# fmt: off
TABLE = {
    "an empty place":                  (REQUEUE, [], VARIABLE, None),
    "a requeue":                       (REQUEUE, [WORK], IN_REQUEUE, 0),
    "a requeue by --resubmit":         (REQUEUE._replace(job="12"), [WORK], IN_REQUEUE, 0),
    "a requeue without hpcai submit":  (REQUEUE._replace(job_file=""), [WORK._replace(job_file="")], IN_REQUEUE, 0),
    "a requeue with other settings":   (REQUEUE._replace(stage="id 5"), [WORK], IN_REQUEUE, 0),
    "a requeue beside a later job":    (REQUEUE, [WORK, OF_JOB_8], IN_REQUEUE, 0),
    "a requeue with auto, beside one": (REQUEUE, [WORK, OF_JOB_8], "auto", 0),
    "a requeue with never":            (REQUEUE, [WORK], "never", None),
    "a requeue of another job":        (REQUEUE, [OF_JOB_8], IN_REQUEUE, None),
    "a requeue, work without owner":   (REQUEUE, [STORED], IN_REQUEUE, None),
    "the allocation's next command":   (SAME_ALLOCATION, [WORK], IN_REQUEUE, None),
    "the requeue's next command":      (REQUEUE, [WORK._replace(restarts=1)], IN_REQUEUE, None),
    "a new job":                       (NEW_JOB, [WORK], IN_REQUEUE, None),
    "by hand":                         (BY_HAND, [WORK], IN_REQUEUE, None),
    "by hand, with a stray count":     (BY_HAND._replace(restarts=1), [STORED], IN_REQUEUE, None),
    "auto takes the newest":           (BY_HAND, [WORK, OF_JOB_8], "auto", 1),
    "the variable":                    (NEW_JOB, [WORK], VARIABLE, 0),
    "the variable, a stored run":      (BY_HAND, [STORED], VARIABLE, 0),
    "the variable, more epochs":       (BY_HAND._replace(stage="more"), [FINISHED], VARIABLE, 0),
    "the variable, a finished other":  (BY_HAND, [FINISHED, OF_JOB_8], VARIABLE, 1),
    "the variable, two unfinished":    (BY_HAND, [WORK, OF_JOB_8], VARIABLE, "got 2: 0, 1"),
    "the variable, in a requeue":      (REQUEUE, [WORK, OF_JOB_8], VARIABLE, 0),
    "the variable, the next fold":     (BY_HAND, [FINISHED._replace(process="z")], VARIABLE, None),
    "the variable, a second attempt":  (BY_HAND, [WORK._replace(process="z")], VARIABLE, 0),
    "the variable, the first stage":   (BY_HAND, [FINISHED, SECOND_STAGE], VARIABLE, 0),
    "a finished stage stays":          (REQUEUE, [FINISHED, SECOND_STAGE], IN_REQUEUE, 0),
    "a finished stage is skipped":     (REQUEUE._replace(stage="lr 2"), [FINISHED, SECOND_STAGE], IN_REQUEUE, 1),
    "a stage that had not begun":      (REQUEUE._replace(stage="lr 2"), [FINISHED], IN_REQUEUE, None),
    "only a later stage has work":     (REQUEUE, [SECOND_STAGE], IN_REQUEUE, None),
    "a later stage's settings change": (REQUEUE._replace(stage="id 5", number=1), [FINISHED, SECOND_STAGE], IN_REQUEUE, 1),
    "equal stages go in order":        (REQUEUE, [FINISHED._replace(restarts=1), WORK], IN_REQUEUE, 1),
    "state would be lost":             (REQUEUE, [NOT_WHOLE], IN_REQUEUE, "HPCAI_RESUME=auto"),
    "state is lost on request":        (REQUEUE, [NOT_WHOLE], VARIABLE, 0),
}
# fmt: on


@pytest.mark.promise
@pytest.mark.parametrize("row", TABLE)
def test_the_table(row):
    start, works, word, expected = TABLE[row]
    is_asked = word == VARIABLE
    arguments = (start, dict(enumerate(works)), IN_REQUEUE if is_asked else word, is_asked)
    if isinstance(expected, str):
        with pytest.raises(UsageError, match=expected):
            continued_work(*arguments)
    else:
        assert continued_work(*arguments) == expected


def test_a_start_by_hand_leaves_the_work_to_its_job(monkeypatch):
    monkeypatch.setattr(continuation, "_lineage", "z")
    assert (
        continued_work(REQUEUE, {0: continuation.taken_over(BY_HAND, WORK)}, IN_REQUEUE, False) == 0
    )
    assert continuation.taken_over(NEW_JOB, WORK).job == "9"


def test_a_misspelled_variable_is_refused(monkeypatch):
    monkeypatch.setenv("HPCAI_RESUME", "yes")
    with pytest.raises(UsageError, match="HPCAI_RESUME: expected auto, got 'yes'"):
        continuation.is_asked_by_variable()
