"""Finds the checkpoint that a path or URL refers to.

The path may be a run's folder, a folder of checkpoints, one checkpoint, or a pretrained model. If
there is no checkpoint, the error says what the folder contains instead.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from hpcai.checkpoint import format, storage
from hpcai.checkpoint.format import BrokenCheckpoint, CheckpointReader, NewerCheckpoint
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.naming import CHECKPOINT_NAME, MANIFEST
from hpcai.checkpoint.pretrained import hub
from hpcai.checkpoint.retention import LOGGER
from hpcai.checkpoint.schema import describe_json
from hpcai.checkpoint.storage import Store
from hpcai.comm import Communicator
from hpcai.common import log
from hpcai.common.urls import local_path
from hpcai.errors import CheckpointError

T = TypeVar("T")
R = TypeVar("R")

MAX_LISTED = 5
"""How many names of a folder a message lists."""

MAX_SCANNED = 1000
"""How many names of a folder are read for such a message."""

ADVICE = "give a run's folder, its folder of checkpoints or one checkpoint (step-N)"


def resolve(path: str) -> tuple[Store, str]:
    """Return the store that a path or URL refers to, and the checkpoint's name, or "" for any."""
    for candidate in (path.rstrip("/") + "/checkpoints", path):
        store = storage.open_store(candidate)
        if store.names():
            return store, ""
    return storage.locate(path)


def newest(path: str) -> CheckpointReader:
    """Open the checkpoint that a path or URL means; of several, the newest.

    A folder of transformers, or the name of a model on the hub, opens as a checkpoint of step 0.

    Raises: CheckpointError if there is no checkpoint, or if it is the state of an hpcai.Run. Also
        if the newest is damaged or of a newer version of hpcai, since an older one differs.
    """
    if folder := hub.folder_of(path):
        from hpcai.checkpoint.pretrained.reader import PretrainedReader  # here, since it loads nn

        return PretrainedReader(path, folder)
    store, name = resolve(path)
    if name and (reason := why_absent(store, name)):
        raise CheckpointError(f"{path} {reason}; {ADVICE}")
    names = [name] if name else store.names()
    if not names:
        raise CheckpointError(f"{path} holds no complete checkpoint; {ADVICE}")
    try:
        reader = format.open_checkpoint(store, names[-1])
    except BrokenCheckpoint as error:
        if len(names) > 1:
            older = store.path(names[-2])
            error.args = (f"{error}. To take an older checkpoint, name it: {older}",)
        raise
    reader.require_model()
    return reader


def search(
    store: Store,
    name: str,
    use: Callable[[CheckpointReader], T],
    comm: Communicator | None = None,
    warns: bool = True,
) -> T | None:
    """Return the result of `use` for the newest intact checkpoint; None if the store has none.

    Args:
        store: where to search.
        name: the only checkpoint to try; empty to try all.
        use: reads what the caller needs. If it raises BrokenCheckpoint on any rank, the checkpoint
            before is tried.
        comm: the ranks that call, and all run `use`. Only rank 0 lists the store and reads
            manifests.
        warns: whether each checkpoint that is skipped is named on rank 0's stderr.
    Raises: BrokenCheckpoint if all are broken; NewerCheckpoint, since the user does not mean an
        older one; UnreadableCheckpoint, since the next start may read it. On all ranks.
    """

    def on_root(work: Callable[[], R]) -> R:
        return work() if comm is None else comm.on_root(work)

    def attempt(candidate: str) -> T:
        reader = on_root(lambda: format.open_checkpoint(store, candidate))
        if comm is None:
            return use(reader)
        reason = "the one that was named" if name else f"the newest of {len(candidates)}"
        if failures:
            reason += f" apart from {len(failures)} broken"
        path = store.path(candidate)
        log.info("resuming from %s, %s", path, reason, program=LOGGER, speaks=comm.rank == 0)
        return comm.on_all(lambda: use(reader))

    candidates = [name] if name else on_root(store.names)[::-1]
    failures: list[BrokenCheckpoint] = []
    for candidate in candidates:
        try:
            return attempt(candidate)
        except NewerCheckpoint:
            raise
        except BrokenCheckpoint as error:
            if len(candidates) == 1:
                raise
            failures.append(error)
            if warns and (comm is None or comm.rank == 0):
                log.warn(f"{error}; it is skipped")
    if failures:
        raise BrokenCheckpoint(
            f"all {len(failures)} checkpoints are broken; the newest: {failures[0]}"
        )
    if comm is not None:
        folder = store.path("").rstrip("/")
        log.info("no checkpoint to resume in %s", folder, program=LOGGER, speaks=comm.rank == 0)
    return None


def find_file(checkpoint: str, file: str) -> Path | None:
    """Return the nearest file of that name in a checkpoint's folder or its two parents.

    For a pretrained model only its own folder counts. Returns None if there is none, or for a URL.
    """
    if "://" in checkpoint:
        return None
    if pretrained_folder := hub.folder_of(checkpoint):
        folders = [pretrained_folder]
    else:
        path = Path(checkpoint).absolute()
        folders = [path, path.parent, path.parent.parent]
    for folder in folders:
        if (folder / file).is_file():
            return folder / file
    return None


def local_files(path: str) -> list[Path]:
    """Return the files that belong to the models at a path as for `newest`; none if remote.

    No output of a command that reads these models may replace one.
    """
    folder = storage.local(local_path(path))
    if folder is None:
        return []
    if folder.is_file():  # an archive
        return [folder]
    checkpoints = [folder, *folder.glob("step-*"), *folder.glob("checkpoints/step-*")]
    found = [file for place in checkpoints for file in place.glob("shard-*.safetensors")]
    found += [place / MANIFEST for place in checkpoints]
    if hub.folder_of(path):
        found += [folder / hub.CONFIG, folder / hub.INDEX, *folder.glob("*.safetensors")]
    if (folder / "events.jsonl").exists():  # a run's folder
        records = ("events.jsonl", "metrics.jsonl", "summary.json", "privacy.json")
        found += [folder / name for name in records]
    places = [folder, *folder.absolute().parents[:2]] if (folder / MANIFEST).exists() else [folder]
    found += [place / name for place in places for name in hub.COMPANION_FILES]
    return [file for file in found if file.exists()]


def why_absent(store: Store, name: str) -> str:
    """Return why there is no checkpoint of that name; "" if there is one, even incomplete."""
    try:
        if isinstance(store, LocalStore):
            return _why_absent_locally(store, store.folder / name)
        return "" if store.files(name) else f"has nothing{_describe_siblings(store)}"
    except OSError:
        return ""  # the code that reads the checkpoint reports the error


def _why_absent_locally(store: LocalStore, folder: Path) -> str:
    """Return why `folder` is not a checkpoint, as a phrase to follow its path; "" if it is one."""
    if not os.path.lexists(folder):
        return f"does not exist{_describe_siblings(store) or _describe_parent(folder)}"
    if not folder.is_dir():
        return f"is not a folder{_describe_siblings(store)}"
    if (folder / MANIFEST).exists() or (
        CHECKPOINT_NAME.fullmatch(folder.name) and any(folder.iterdir())
    ):
        return ""
    return f"holds no checkpoint: it has {_list_entries(folder)}"


def _describe_siblings(store: Store) -> str:
    """Return a phrase about the other checkpoints in the store; empty if there are none."""
    names = store.names()
    if not names:
        return ""
    if len(names) == 1:
        return f", but beside it there is the checkpoint {names[0]}"
    return f", but beside it there are {len(names)} checkpoints, {names[0]} to {names[-1]}"


def _describe_parent(folder: Path) -> str:
    """Return a phrase about the nearest existing parent of a path and its contents."""
    parent = next((path for path in folder.absolute().parents if path.is_dir()), Path("/"))
    return f"; {parent} has {_list_entries(parent)}"


def _list_entries(folder: Path) -> str:
    """Return the first few names in a folder as a phrase, with the number of the others."""
    names = sorted(itertools.islice((entry.name for entry in os.scandir(folder)), MAX_SCANNED))
    if not names:
        return "nothing"
    text = ", ".join(describe_json(name) for name in names[:MAX_LISTED])
    if len(names) > MAX_LISTED:
        text += f" and {len(names) - MAX_LISTED} more"
    return text
