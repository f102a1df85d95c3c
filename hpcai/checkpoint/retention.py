"""The series of a run's checkpoints in one store: commits the next one, and removes older ones."""

from __future__ import annotations

import errno
import functools
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from hpcai.checkpoint import format, naming
from hpcai.checkpoint import manifest as manifests
from hpcai.checkpoint.contents import Manifest, Shard
from hpcai.checkpoint.format import BrokenCheckpoint
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.storage import Store
from hpcai.core import log
from hpcai.core.text import counted, format_bytes
from hpcai.errors import CheckpointError

T = TypeVar("T")

LOGGER = "hpcai.checkpoint"


class Retention:
    """Completes and removes checkpoints on rank 0, mostly in a thread.

    It has no communicator, so it outlives lost ranks.

    Attributes:
        keep: how many checkpoints stay, besides the best; None: all.
        warns: whether a checkpoint that fails is also logged as a warning, for a run that goes on.
        last: a message that names the last good checkpoint.
        origin: the path or URL that `resume` names, which is not removed to make room.
    """

    def __init__(self, store: Store, keep: int | None, warns: bool = True):
        self.store = store
        self.keep = keep
        self.warns = warns
        self.last = "no checkpoint was written yet"
        self.origin = ""
        self._has_spare_files = False
        self._complete: set[str] = set()
        self._best = ""
        self._began_at = time.monotonic()

    @property
    def best(self) -> str:
        """The path or URL of the checkpoint that is kept as the best; empty if there is none."""
        return self.store.path(self._best) if self._best else ""

    def scan(self) -> None:
        """Find the last good checkpoint in the store, and the best one that its manifest names."""
        complete = [name for name in self.store.names() if self.has(name)]
        if complete:
            self._mark_good(complete[-1])
            self._best = self._best or self._best_named_in(complete[-1])

    def note_begin(self, step: int) -> None:
        """Log that the checkpoint of this step begins, and start its clock."""
        self._began_at = time.monotonic()
        _log("writing checkpoint %s", self.store.path(naming.name_of(step)))

    def commit_and_prune(self, manifest: Manifest, failed: Sequence[tuple[int, str]] = ()) -> bool:
        """Write the manifest if all its shards are there, and remove superseded checkpoints.

        `failed` has (rank, reason) for each rank that could not write.
        Returns: False if the store was full and room was made: write all shards again.
        Raises: CheckpointError, after a warning if `self.warns`.
        """
        name = naming.name_of(manifest.step)
        meta = manifest.meta
        try:
            _require_no_failure(failed)
            require_visible(self.store, name, manifest.shards)
            best = try_or_warn(lambda: self._best_after(name, meta)) or ""
            if best not in ("", name) and "privacy" in meta:
                self._update_guarantee(best, meta)
            if meta.get("keeps_best"):
                best_step = naming.step_of(best) if best else None
                manifest = manifest._replace(meta=meta | {"best_kept": best_step})
            raw = manifests.encode(manifest)
            superseded = try_or_warn(lambda: self._superseded({name, best}, meta)) or []
            # A crash may keep these removals and lose the commit. So they must leave the previous
            # best and at least one other checkpoint.
            remove_with_commit = []
            if self.keep != 1:
                remove_with_commit = [old for old in superseded if old != self._best]
            removed = self.store.commit(name, raw, remove_with_commit)
        except BaseException as error:
            try_or_warn(lambda: self.store.discard(name))
            path = self.store.path(name)
            reason = " ".join(str(error).split())
            reasons = [text for _, text in failed] or [reason]
            if all(map(lacks_room, reasons)) and try_or_warn(lambda: self._make_room(manifest)):
                return False
            message = f"checkpoint {path} could not be written: {reason}"
            if self.warns:
                log.warn(f"{message}; the run goes on; {self.last}")
            raise CheckpointError(message) from None
        self._mark_good(name)
        _log(
            "committed checkpoint %s: %s in %s, %.2f s after it began",
            self.store.path(name),
            format_bytes(sum(shard.nbytes for shard in manifest.shards)),
            counted(len(manifest.shards), "shard"),
            time.monotonic() - self._began_at,
        )
        self._best = best
        self._complete.difference_update(superseded)
        for old in superseded:
            try_or_warn(functools.partial(self._prune, old, is_removed=old in removed))
        self._has_spare_files = bool(superseded)
        return True

    def removable_bytes(self, step: int) -> int:
        """Return how much room a run that starts after this step can make."""
        # This object must not remember checkpoints that the run is about to set aside.
        trial = Retention(self.store, self.keep)
        trial.origin = self.origin
        names = trial._removable(step, {trial._best_named_in(naming.name_of(step))})
        return sum(sum(self.store.files(name).values()) for name in names)

    def _make_room(self, pending: Manifest) -> bool:
        """Delete the spare files, or else the oldest checkpoint that may go; False if none may."""
        if self._has_spare_files:
            self._has_spare_files = False
            self.store.discard()
            return True
        name = naming.name_of(pending.step)
        spared = {name, self._best, self._best_after(name, pending.meta)}
        removable = self._removable(pending.step, spared)
        if not removable:
            return False
        oldest = removable[0]
        self._complete.discard(oldest)
        self.store.remove(oldest)
        self.store.discard()  # `remove` keeps the files for reuse
        self.scan()
        log.warn(
            f"The disk or its quota is full, so checkpoint {self.store.path(oldest)} was removed "
            f"to make room for {name}. Free some space, or keep fewer checkpoints."
        )
        return True

    def _removable(self, step: int, spared: set[str]) -> list[str]:
        """List the checkpoints up to a step that may go to make room, oldest first.

        The newest intact one stays, and so does the newest intact one without a NaN.
        """
        names = [old for old in self.store.names() if naming.step_of(old) <= step and self.has(old)]
        if self.keep is None or len(names) < 2:
            return []
        newest = next(filter(self._is_intact, reversed(names)), None)
        if newest is None:
            return []
        without_nan = filter(self._is_without_nan, reversed(names))
        usable = next((old for old in without_nan if old == newest or self._is_intact(old)), newest)
        spared = spared | {newest, usable}
        return [old for old in names if old not in spared and not self._is_origin(old)]

    def _is_origin(self, name: str) -> bool:
        return os.path.realpath(self.store.path(name)) == os.path.realpath(self.origin)

    def _is_intact(self, name: str) -> bool:
        """Read a whole checkpoint, and return whether it agrees with its checksums."""
        try:
            format.open_checkpoint(self.store, name).check()
        except BrokenCheckpoint:
            return False
        return True

    def _prune(self, name: str, is_removed: bool) -> None:
        if not is_removed:
            self.store.remove(name)
        _log("pruned checkpoint %s, to keep %s", self.store.path(name), self.keep)

    def has(self, name: str) -> bool:
        """Return whether that checkpoint has a readable manifest and shards of the right length."""
        if name not in self._complete and format.is_complete(self.store, name):
            self._complete.add(name)
        return name in self._complete

    def _mark_good(self, name: str) -> None:
        self.last = f"the last good checkpoint is {self.store.path(name)}"
        self._complete.add(name)

    def _best_after(self, pending: str, meta: dict[str, Any]) -> str:
        """Return the name of the best checkpoint once `pending` is complete; "" if none is kept.

        `pending` is the checkpoint being committed, and `meta` that of its manifest.
        If the best epoch's checkpoint could not be written, the one that was kept before stays.
        """
        best = meta["progress"].get("best") if meta.get("keeps_best") else None
        if best is None:
            return ""
        name = naming.name_of(best["step"])
        return name if name == pending or self.has(name) else self._best

    def amend(self, name: str, change: Callable[[dict[str, Any]], None]) -> None:
        """Let `change` edit the `meta` of a complete checkpoint, which is replaced atomically."""
        fields = manifests.read(self.store.read(name, naming.MANIFEST, 0, manifests.MAX_BYTES + 1))
        fields.pop("checksum", None)
        change(fields["meta"])
        self.store.replace_manifest(name, manifests.write(fields))

    def _update_guarantee(self, best: str, latest: dict[str, Any]) -> None:
        """Give the best checkpoint of a private run the ledger and the guarantee of the latest one.

        That it is still the best depends on all later steps, so it reveals something of them. A
        failure is a warning; the next checkpoint tries again.
        """

        def update(meta: dict[str, Any]) -> None:
            meta["privacy"] = latest["privacy"]
            meta["progress"]["privacy"] = latest["progress"]["privacy"]

        try:
            self.amend(best, update)
        except (OSError, SchemaError, CheckpointError) as error:
            log.warn(
                f"the best checkpoint {self.store.path(best)} states too small an epsilon, since "
                f"it could not be updated: {error}"
            )

    def _best_named_in(self, name: str) -> str:
        """Return the best checkpoint's name according to this one's manifest; "" if it is gone."""
        try:
            step = format.open_checkpoint(self.store, name).meta.get("best_kept")
        except BrokenCheckpoint:
            return ""
        if step is None:
            return ""
        best = naming.name_of(step)
        return best if self.has(best) else ""

    def _superseded(self, spared: set[str], meta: dict[str, Any]) -> list[str]:
        """List the checkpoints beyond `keep` once the next one, which has this `meta`, is complete.

        Broken and `spared` checkpoints are not counted, and stay. If the next one has a NaN, the
        newest without one stays too, lest a run that diverges remove all its usable checkpoints.
        """
        if self.keep is None:
            return []
        others = [name for name in self.store.names() if name not in spared and self.has(name)]
        if _has_nan(meta) and (usable := list(filter(self._is_without_nan, others))):
            others.remove(usable[-1])
        return others[: max(0, len(others) - (self.keep - 1))]

    def _is_without_nan(self, name: str) -> bool:
        try:
            return not _has_nan(format.open_checkpoint(self.store, name).meta)
        except CheckpointError:
            return False


def _log(message: str, *arguments: object) -> None:
    # Only a run's rank 0 comes here, which need not be the job's.
    log.info(message, *arguments, program=LOGGER, speaks=True)


def _has_nan(meta: dict[str, Any]) -> bool:
    """Return whether a checkpoint has tracked state with a NaN."""
    return bool(meta.get("state", {}).get("has_nan"))


def lacks_room(failure: object) -> bool:
    """Return whether an error, or its text from another rank, tells of a full disk or quota."""
    return any(f"[Errno {number}]" in str(failure) for number in (errno.ENOSPC, errno.EDQUOT))


def _require_no_failure(failed: Sequence[tuple[int, str]]) -> None:
    """Raise CheckpointError with the first reason if any rank could not write."""
    if not failed:
        return
    rank, reason = failed[0]
    message = f"rank {rank}: {reason}"
    if len(failed) > 1:
        message += f" (and {counted(len(failed) - 1, 'more rank')})"
    raise CheckpointError(message)


def require_visible(store: Store, name: str, shards: Sequence[Shard]) -> None:
    """Raise CheckpointError unless this process sees the shards that other nodes have written."""
    sizes = store.files(store.staged(name))
    for shard in shards:
        if sizes.get(shard.file) != shard.nbytes:
            raise CheckpointError(
                f"rank 0 does not find {shard.file}, which another node has written; the folder "
                "must be on a file system that all nodes share, see --checkpoint-dir"
            )


def try_or_warn(work: Callable[[], T]) -> T | None:
    """Return work(), or None with a warning after an OSError. The next checkpoint tries again."""
    try:
        return work()
    except OSError as error:
        log.warn(str(error))
        return None
