"""Reads the job records that have no format number, so that a job goes on across an upgrade.

    written by   differs in this
    0.6          A JobRecord is the text "STEP DIRECTORY".
    0.7          A PatternRecord belongs to one job, and lies beside that job's record. Trainer has
                 no TrainingRecord: one file in output_dir has each job's step, and the marker of a
                 checkpoint that is being written names the job's record.
    0.8          Only the number is missing.

A field that a record lacks gets its default, and one that has gone is ignored.
"""

from __future__ import annotations

import contextlib
import json
import re
from pathlib import Path
from typing import Any

from hpcai.common import environment

_TRAINER_STEPS = "_hpcai-job.json"


def fields_in(text: str) -> Any:
    """Return the fields in a record's text, whose types are not checked. Raises: ValueError."""
    if match := re.fullmatch(r"(?s)(\d+) (.+)", text):
        step = int(match[1])
        return {"directory": match[2], "checkpoint": "", "began": step, "saved": step + 1}
    return json.loads(text)


def pattern_file(job_file: str) -> str:
    """Return the path of a PatternRecord that belongs to one job."""
    return f"{job_file}.pattern"


def trainer_step(output_dir: Path) -> int:
    """Return the step that this job has noted outside of a TrainingRecord; 0 if none."""
    absent = (FileNotFoundError, NotADirectoryError, ValueError, LookupError, TypeError)
    with contextlib.suppress(*absent):
        steps = json.loads((output_dir / _TRAINER_STEPS).read_bytes())
        return int(steps[environment.value_of("JOB_FILE")])
    return 0


def remove_trainer_step(output_dir: Path) -> None:
    """Remove the file of `trainer_step`, once a TrainingRecord has taken this job's step over."""
    with contextlib.suppress(OSError):
        if trainer_step(output_dir):
            (output_dir / _TRAINER_STEPS).unlink()


def marker_texts(record_name: str) -> set[str]:
    """Return what Trainer's markers may hold if they are those of this TrainingRecord."""
    return {record_name, environment.value_of("JOB_FILE") or record_name}
