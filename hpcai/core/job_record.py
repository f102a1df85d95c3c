"""The record of a batch job, which outlives its allocations. Its path is $HPCAI_JOB_FILE.

It tells the queue whether a stop was a preemption, where the newest checkpoint is, and whether the
job has got further. hpcai's clients write it through run/requeue.py. For any other program
`hpcai submit` fills it from the user's pattern of checkpoints. That record has the suffix .pattern,
since such a program may contain a client too.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import NamedTuple

from hpcai.core import files


class JobRecord(NamedTuple):
    """What a job knows of the training that saved last.

    Attributes:
        is_preempted: whether it has stopped for a signal, and asks for another allocation.
        is_refused: whether it has stopped, but must get none. job.sh reads these two as text.
        directory, checkpoint: where it saves, and its newest checkpoint.
        began, saved: its step when it began in that allocation, and that of the checkpoint.
        idle_allocations: how many allocations in a row have got no further.
        seen, starts, rejected: for a pattern, versions of checkpoints: all at the last start,
            the one from which each allocation began, and those with which the program died.
        fallbacks: how many this allocation has rejected.
    """

    is_preempted: bool = False
    is_refused: bool = False
    directory: str = ""
    checkpoint: str = ""
    began: int = 0
    saved: int = 0
    idle_allocations: int = 0
    seen: tuple[str, ...] = ()
    starts: tuple[str, ...] = ()
    rejected: tuple[str, ...] = ()
    fallbacks: int = 0


def read(path: str) -> JobRecord:
    """Return the record in a file; an empty one if there is none, or it is damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        text = os.fsdecode(Path(path).read_bytes())
        if not text.startswith("{"):  # of version 0.6
            step, _, directory = text.partition(" ")
            return JobRecord(directory=directory, began=int(step), saved=int(step) + 1)
        fields = JobRecord(**json.loads(text))
        record = JobRecord._make(tuple(one) if isinstance(one, list) else one for one in fields)
        if list(map(type, record)) == list(map(type, JobRecord())):
            return record
    return JobRecord()


def write(path: str, record: JobRecord) -> None:
    """Replace the record. Raises: OSError."""
    with files.atomic_write(Path(path)) as temporary:
        temporary.write_text(json.dumps(record._asdict()))
