"""The checkpoint that a path or URL means: a run's folder, a folder of checkpoints, or one checkpoint.

Where there is none, a message says what the place has instead.
"""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from hpcai.checkpoint import format, storage
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import Local
from hpcai.checkpoint.naming import MANIFEST, NAMED
from hpcai.checkpoint.schema import describe_json
from hpcai.checkpoint.storage import Store
from hpcai.errors import CheckpointError

MAX_LISTED = 5
"""How many names of a folder a message lists."""

ADVICE = "give a run's folder, its folder of checkpoints or one checkpoint (step-N)"


def resolve(path: str) -> tuple[Store, str]:
    """Return the place that a path or URL means, and the name of the checkpoint there; an empty name means any."""
    for one in (path.rstrip("/") + "/checkpoints", path):
        if (where := storage.open_store(one)).names():
            return where, ""
    return storage.locate(path)


def newest(path: str) -> CheckpointReader:
    """Open the checkpoint that a path or URL means; of several the newest complete one.

    Raises: CheckpointError if there is none, or if the one that is meant is damaged; of several the newest, if all are. Also if
    a newer version has written it, since an older one would not be what is meant.
    """
    place, name = resolve(path)
    if name and (said := why_absent(place, name)):
        raise CheckpointError(f"{path} {said}; {ADVICE}")
    failure = CheckpointError(f"{path} holds no complete checkpoint; {ADVICE}")
    for i, one in enumerate([name] if name else reversed(place.names())):
        try:
            return format.open_checkpoint(place, one)
        except format.NewerCheckpoint:
            raise
        except format.BrokenCheckpoint as error:
            failure = failure if i else error
    raise failure


def find_file(checkpoint: str, file: str) -> Path | None:
    """Return the file of that name which belongs to a checkpoint: the nearest in its folder, its run's folder or between. None if
    there is none, or for a URL.
    """
    if "://" in checkpoint:
        return None
    here = Path(checkpoint).absolute()
    return next((folder / file for folder in (here, here.parent, here.parent.parent) if (folder / file).is_file()), None)


def why_absent(place: Store, name: str) -> str:
    """Return why there is no checkpoint of that name; empty if there is a checkpoint, even an incomplete one."""
    try:
        if isinstance(place, Local):
            return _of_folder(place, place.folder / name)
        return "" if place.files(name) else f"has nothing{_others(place)}"
    except OSError:
        return ""  # the code that reads the checkpoint reports the error


def _of_folder(place: Local, folder: Path) -> str:
    if not os.path.lexists(folder):
        return f"does not exist{_others(place) or _nearest(folder)}"
    if not folder.is_dir():
        return f"is not a folder{_others(place)}"
    if (folder / MANIFEST).exists() or (NAMED.fullmatch(folder.name) and any(folder.iterdir())):
        return ""
    return f"holds no checkpoint: it has {_listed(folder)}"


def _others(place: Store) -> str:
    """Return a phrase about the checkpoints in the same place; empty if there are none."""
    names = place.names()
    several = (
        f"{len(names)} checkpoints, {names[0]} to {names[-1]}" if names[1:] else f"the checkpoint {names[0]}" if names else ""
    )
    return f", but beside it there {'are' if names[1:] else 'is'} {several}" if names else ""


def _nearest(folder: Path) -> str:
    """Return a phrase about the nearest existing parent of a path and its contents."""
    there = next((one for one in folder.absolute().parents if one.is_dir()), Path("/"))
    return f"; {there} has {_listed(there)}"


def _listed(folder: Path) -> str:
    names = sorted(itertools.islice((one.name for one in os.scandir(folder)), 1000))
    more = f" and {len(names) - MAX_LISTED} more" if len(names) > MAX_LISTED else ""
    return f"{', '.join(describe_json(name) for name in names[:MAX_LISTED])}{more}" if names else "nothing"
