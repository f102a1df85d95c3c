"""The names of checkpoints and their files."""

from __future__ import annotations

import re
from collections.abc import Iterable

MANIFEST = "manifest.json"

CHECKPOINT_NAME = re.compile(r"step-([0-9]{9}|[1-9][0-9]{9,15})")
"""The name of a checkpoint's folder, as `name_of` makes it.

It has 16 digits at most, so that every JSON parser reads the same step.
"""

PREVIOUS = re.compile(r"previous-[0-9]{1,15}")

OWN_FILES = re.compile(r"shard-[0-9]{5,16}-of-[0-9]{5,16}\.safetensors|manifest\.json")
"""The names of a checkpoint's files.

Folders may be shared with others, so no other file is deleted.
"""


def split(where: str) -> tuple[str, str]:
    """Return the store's path or URL, and the checkpoint's name, which is the last part.

    >>> split("s3://bucket/run/step-000000020/")
    ('s3://bucket/run', 'step-000000020')
    """
    head, _, tail = where.rstrip("/").rpartition("/")
    if not head:
        head = "/" if where.startswith("/") else "."
    return head, tail


def name_of(step: int) -> str:
    """Return the name of a checkpoint's folder."""
    return f"step-{step:09d}"


def shard(writer: int, writers: int) -> str:
    """Return the name of the shard of one of several nodes, or of ranks that share no memory."""
    return f"shard-{writer:05d}-of-{writers:05d}.safetensors"


def in_order(names: Iterable[str]) -> list[str]:
    """Return the names of checkpoints among `names`, sorted by step.

    >>> in_order(["step-000000020", "step-000000003", "step-1000", ".writing-step-000000030"])
    ['step-000000003', 'step-000000020']
    """
    return sorted((name for name in names if CHECKPOINT_NAME.fullmatch(name)), key=step_of)


def step_of(name: str) -> int:
    """Return the step of a checkpoint from its name."""
    return int(name.removeprefix("step-"))


def next_previous(names: Iterable[str]) -> str:
    """Return the next unused name previous-N, for checkpoints that are set aside.

    >>> next_previous(["previous-2", "previous-one", "step-000000003"])
    'previous-3'
    """
    numbers = [int(name.removeprefix("previous-")) for name in names if PREVIOUS.fullmatch(name)]
    return f"previous-{max(numbers, default=0) + 1}"
