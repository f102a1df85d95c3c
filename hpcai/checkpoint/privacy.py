"""The private (DP-SGD) steps that a model's weights have seen, and how checkpoints record them.

A private run's checkpoints hold its ledger (see train/optional/private/ledger.py). Any other
checkpoint that descends from them has the ledger's starts in the record of its parent. A folder of
another library has them in the file privacy.json.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from hpcai.checkpoint import finding
from hpcai.checkpoint.format import CheckpointReader
from hpcai.errors import CheckpointError

FILE = "privacy.json"

MAX_BYTES = 1 << 24

MAX_STEPS = 2**53
"""A start has fewer steps than this, so that a float holds their number exactly."""

MIN_NOISE_MULTIPLIER = 0.3
MAX_NOISE_MULTIPLIER = 1000.0

Start = dict[str, Any]
"""One start of a private run: its id, number of steps, sample rate and noise multiplier."""


def read(path: Path | None) -> list[Start]:
    """Return the starts in a ledger's file; none if there is no file.

    Raises: CheckpointError if it is damaged.
    """
    if path is None or not path.exists():
        return []
    ledger = None
    with path.open("rb") as file, contextlib.suppress(ValueError, RecursionError):
        ledger = json.loads(file.read(MAX_BYTES))
    return starts_of(ledger, str(path))


def starts_of(ledger: Any, path: str) -> list[Start]:
    """Return the starts of a ledger that was read from this path.

    Raises: CheckpointError if it is not a ledger.
    """
    try:
        is_valid = all(map(_is_valid_start, ledger["starts"]))
    except (KeyError, TypeError):
        is_valid = False
    if not is_valid or not ledger["starts"]:
        raise CheckpointError(
            f"{path} has a damaged ledger, so the privacy that its run has spent is unknown; "
            "restore it"
        )
    return list(ledger["starts"])


def _is_valid_start(start: Any) -> bool:
    """Return whether a ledger's record of one start of a private run has plausible fields.

    Raises: KeyError or TypeError if a field is missing or of another type.
    """
    return (
        isinstance(start["id"], str)
        and type(start["steps"]) is int
        and 0 <= start["steps"] < MAX_STEPS
        and 0 < start["sample_rate"] <= 1
        and MIN_NOISE_MULTIPLIER <= start["noise_multiplier"] <= MAX_NOISE_MULTIPLIER
        and "plan" in start
    )


def merge_starts(*lists: Sequence[Start]) -> list[Start]:
    """Return every start of these lists once, in the version with the most steps."""
    by_id: dict[str, Start] = {}
    for starts in lists:
        for start in starts:
            known = by_id.get(start["id"])
            if known is None or start["steps"] >= known["steps"]:
                by_id[start["id"]] = start
    return list(by_id.values())


def spent(checkpoint: CheckpointReader) -> list[Start]:
    """Return the starts of all private runs from which a model has learned.

    Raises: CheckpointError for a damaged ledger.
    """
    from hpcai.checkpoint.pretrained.reader import PretrainedReader

    progress = checkpoint.meta.get("progress", {})
    records = [*checkpoint.record.parents, progress]
    lists = [
        starts_of(record["privacy"], checkpoint.path) for record in records if "privacy" in record
    ]
    if "privacy" in progress or isinstance(checkpoint, PretrainedReader):
        lists.append(read(finding.find_file(checkpoint.path, FILE)))
    return merge_starts(*lists)


def parent(relation: str, checkpoint: CheckpointReader) -> dict[str, Any]:
    """Return the record that a model keeps of a checkpoint from which it was made.

    Raises: CheckpointError.
    """
    record: dict[str, Any] = {
        "relation": relation,
        "digest": checkpoint.digest,
        "path": checkpoint.path,
    }
    if starts := spent(checkpoint):
        record["privacy"] = {"starts": starts}
    return record
