"""Reads the job records that have no format number, so that a job goes on across an upgrade.

    written by   differs in this
    0.6          A JobRecord is the text "STEP DIRECTORY".
    0.7          A PatternRecord belongs to one job, and lies beside that job's record. Trainer has
                 no TrainingRecord: one file in output_dir has each job's step, and the marker of a
                 checkpoint that is being written names the job's record.
    0.8          The number is missing. A TrainingRecord names no stage, but may name a directory.

A field that a record lacks gets its default, and one that has gone is ignored.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from pathlib import Path
from typing import Any

from hpcai.common import files

_TRAINER_STEPS = "_hpcai-job.json"


def fields_in(text: str) -> Any:
    """Return the fields in a record's text, whose types are not checked. Raises: ValueError."""
    if match := re.fullmatch(r"(?s)(\d+) (.+)", text):
        step = int(match[1])
        return {"directory": match[2], "checkpoint": "", "began": step, "saved": step + 1}
    fields = json.loads(text)
    if isinstance(fields, dict) and "inputs" in fields and fields.get("directory"):
        fields.setdefault("stage", stage_in(fields["directory"]))
    return fields


def stage_in(directory: str) -> str:
    """Return the stage of a TrainingRecord that is known only by its checkpoints' directory."""
    return f"directory {directory}"


def pattern_file(job_file: str) -> str:
    """Return the path of a PatternRecord that belongs to one job."""
    return f"{job_file}.pattern"


def convert_trainer_steps(output_dir: Path) -> None:
    """Give each job whose step is noted outside of a TrainingRecord such a record."""
    unusable = (FileNotFoundError, NotADirectoryError, ValueError, AttributeError, TypeError)
    with contextlib.suppress(*unusable):
        for job_file, step in json.loads((output_dir / _TRAINER_STEPS).read_bytes()).items():
            # With -1, any start of that job counts as a later allocation.
            fields = {"job_file": os.path.abspath(job_file), "restarts": -1}
            fields |= {"checkpoint": f"checkpoint-{step}", "step": int(step)}
            name = hashlib.sha256(os.fsencode(job_file)).hexdigest()[:12]
            files.write_durably(output_dir / f"_hpcai-training-{name}.json", json.dumps(fields))
        (output_dir / _TRAINER_STEPS).unlink()


def marker_texts(record_name: str, job_file: str) -> set[str]:
    """Return what Trainer's markers may hold if they are those of this TrainingRecord."""
    return {record_name, job_file or record_name}
