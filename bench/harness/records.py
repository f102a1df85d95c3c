"""Files with one JSON line per run, from which a long benchmark resumes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from hpcai.common import strict_json


def read_records(path: Path) -> list[dict[str, Any]]:
    """Return the records of a file; none if the file does not exist."""
    if not path.exists():
        return []
    return [json.loads(line) for line in path.read_text().splitlines()]


def append_record(path: Path, record: dict[str, Any]) -> None:
    """Add a record at the end of a file."""
    with path.open("a") as file:
        file.write(strict_json.dumps(record) + "\n")
