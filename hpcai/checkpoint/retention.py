"""The series of a run's checkpoints in one store: commits the next one, and removes older ones."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar

from hpcai.checkpoint import format, naming
from hpcai.checkpoint import manifest as manifests
from hpcai.checkpoint.contents import Manifest, Shard
from hpcai.checkpoint.format import BrokenCheckpoint, UnreadableCheckpoint
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.storage import Store
from hpcai.common import log
from hpcai.common.text import counted, format_bytes
from hpcai.errors import CheckpointError

T = TypeVar("T")

LOGGER = "hpcai.checkpoint"

MAX_TRIAL_BYTES = 64 << 20
"""The longest trial write for room. It lies in the memory of rank 0, beside the checkpoint."""

TIMED = "timed"
"""The key in a manifest's `meta` that marks a checkpoint which only the default clock asked for.

The user did not ask for it, so it must not displace the checkpoints that the user keeps. Releases
that do not know the key read such a checkpoint as any other.
"""

SIGNALED = "signaled"
"""The same for one that only a signal asked for. It counts as kept, but is the first to go, or each
requeue would cost one of the user's milestones.
"""

KEEP = "keep"
"""The key in a manifest's `meta` for how many checkpoints the run keeps. A resume inherits it."""

EARLIER_STEPS = "earlier_steps"
"""The key in a manifest's `meta.state` for the steps of other checkpoints that a resume reads."""


class _Marks(NamedTuple):
    """What a complete checkpoint's manifest says about which checkpoints stay."""

    is_timed: bool
    is_signaled: bool
    has_nan: bool
    best_step: int | None

    @classmethod
    def of(cls, meta: dict[str, Any]) -> _Marks:
        has_nan = bool(meta.get("state", {}).get("has_nan"))
        return cls(bool(meta.get(TIMED)), bool(meta.get(SIGNALED)), has_nan, meta.get("best_kept"))


class Retention:
    """Completes and removes checkpoints on rank 0, mostly in a thread.

    It has no communicator, so it outlives lost ranks.

    Attributes:
        keep: how many checkpoints stay, besides the best and a timed one; None: all.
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
        self._complete: dict[str, _Marks] = {}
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
            plan = try_or_warn(lambda: self._plan(manifest.step, meta))
            best, superseded = plan or (self._best, [])
            if best not in ("", name) and "privacy" in meta:
                self._update_guarantee(best, meta)
            if meta.get("keeps_best"):
                best_step = naming.step_of(best) if best else None
                manifest = manifest._replace(meta=meta | {"best_kept": best_step})
            raw = manifests.encode(manifest)
            # A crash may keep these removals and lose the commit. So they must leave the previous
            # best and the newest checkpoint, which may be a marked one.
            remove_with_commit = []
            if self.keep != 1:
                remove_with_commit = [
                    old for old in superseded if old != self._best and not self._is_marked(old)
                ]
            removed = self.store.commit(name, raw, remove_with_commit)
        except BaseException as error:
            try_or_warn(lambda: self.store.discard(name))
            path = self.store.path(name)
            reason = " ".join(str(error).split())
            reasons = [text for _, text in failed] or [reason]
            is_full = all(map(lacks_room, reasons))
            if is_full and try_or_warn(lambda: self._make_room(manifest)):
                return False
            message = f"checkpoint {path} could not be written: {reason}"
            if self.warns:
                advice = ". Free some space, or keep fewer checkpoints." if is_full else ""
                log.warn(f"{message}; the run goes on; {self.last}{advice}")
            raise CheckpointError(message) from None
        self._complete[name] = _Marks.of(manifest.meta)
        self._mark_good(name)
        _log(
            "committed checkpoint %s: %s in %s, %.2f s after it began",
            self.store.path(name),
            format_bytes(sum(shard.nbytes for shard in manifest.shards)),
            counted(len(manifest.shards), "shard"),
            time.monotonic() - self._began_at,
        )
        self._best = best
        for old in superseded:
            del self._complete[old]
            try_or_warn(functools.partial(self._prune, old, is_removed=old in removed))
        self._has_spare_files = bool(superseded)
        return True

    def removable_bytes(self, step: int) -> int:
        """Return how much room a run that starts after this step can make."""
        # This object must not remember checkpoints that the run is about to set aside.
        trial = Retention(self.store, self.keep)
        trial.origin = self.origin
        best = trial._best_named_in(naming.name_of(step))
        superseded = trial._superseded(step, {best}, {}, is_for_room=True)
        names = trial._removable(step, superseded) or trial._timed_in_the_way(superseded)
        return sum(sum(self.store.files(name).values()) for name in names)

    def _make_room(self, pending: Manifest) -> bool:
        """Delete the spare files, or else one checkpoint that may go; False if none may."""
        if self._has_spare_files:
            self._has_spare_files = False
            self.store.discard()
            return True
        name = naming.name_of(pending.step)
        _, superseded = self._plan(pending.step, pending.meta, is_for_room=True)
        removable = self._removable(pending.step, superseded)
        # After a signal the job may be killed while it writes, and so lose the newest one.
        if not (removable or pending.meta.get(TIMED) or pending.meta.get(SIGNALED)):
            timed = self._timed_in_the_way(superseded)
            removable = [old for old in timed if self._would_fit(pending, old)]
        if not removable:
            return False
        oldest = removable[0]
        del self._complete[oldest]
        self.store.remove(oldest)
        self.store.discard()  # `remove` keeps the files for reuse
        self.scan()
        log.warn(
            f"The disk or its quota is full, so checkpoint {self.store.path(oldest)} was removed "
            f"to make room for {name}. Free some space, or keep fewer checkpoints."
        )
        return True

    def _removable(self, step: int, superseded: Sequence[str]) -> list[str]:
        """List those of the `superseded` checkpoints that may go before the new one is complete.

        No other checkpoint goes to make room. Other jobs may have filled a shared quota, and then
        no removal helps. After one in vain, the next checkpoint finds a free place in the series
        and supersedes nothing, so repeated failures cost no more.

        The newest intact one up to `step` stays, and so does the newest intact one without a NaN.
        """
        if not superseded:
            return []
        names = self._complete_until(step)[::-1]
        newest = next(filter(self._is_intact, names), None)
        if newest is None:
            return []
        without_nan = (old for old in names if not self._complete[old].has_nan)
        usable = next((old for old in without_nan if old == newest or self._is_intact(old)), newest)
        spared = {newest, usable, self._best}
        # Those that failed their checksums go in place of the intact one that has to stay.
        candidates = dict.fromkeys([*names[: names.index(newest)], *superseded])
        return [old for old in candidates if old not in spared and not self._is_origin(old)]

    def _timed_in_the_way(self, superseded: Sequence[str]) -> list[str]:
        """List the timed one among the `superseded`, if an older checkpoint can take its place.

        Though it is the newest, it must give up the last room on a disk. Nobody asked for it, and
        no checkpoint that the user keeps could ever be written again, nor the final one.
        """
        timed = [old for old in superseded if self._complete[old].is_timed and old != self._best]
        if not timed:
            return []
        earlier = self._complete_until(naming.step_of(timed[0]) - 1)[::-1]
        usable = (not self._complete[old].has_nan and self._is_intact(old) for old in earlier)
        return timed[:1] if any(usable) else []

    def _would_fit(self, pending: Manifest, old: str) -> bool:
        """Return whether the removal of `old` is sure to leave room for the pending checkpoint.

        Free space says nothing of a quota, so a trial writes what the new one needs beyond the old
        one. It writes at least a byte, since a removal frees nothing beyond a quota's limit.
        """
        name = naming.name_of(pending.step)
        old_shards = format.open_checkpoint(self.store, old).shards
        growth = sum(one.nbytes for one in pending.shards) - sum(one.nbytes for one in old_shards)
        if growth > MAX_TRIAL_BYTES:
            return False
        try:
            self.store.write(name, naming.shard(0, 1), memoryview(bytes(max(growth, 1))))
        except OSError:
            return False
        finally:
            self.store.discard(name)
        return True

    def _complete_until(self, step: int) -> list[str]:
        return [old for old in self.store.names() if naming.step_of(old) <= step and self.has(old)]

    def _is_origin(self, name: str) -> bool:
        return os.path.realpath(self.store.path(name)) == os.path.realpath(self.origin)

    def _is_intact(self, name: str) -> bool:
        """Read a whole checkpoint, and return whether it agrees with its checksums.

        Raises: UnreadableCheckpoint, and then nothing is removed to make room.
        """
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
        """Return whether that checkpoint has a readable manifest and shards of the right length.

        One that cannot be read now is left out of the series, so it neither counts nor goes.
        """
        with contextlib.suppress(BrokenCheckpoint, UnreadableCheckpoint):
            self._read_marks(name)
        return name in self._complete

    def _read_marks(self, name: str) -> None:
        if name not in self._complete:
            self._complete[name] = _Marks.of(format.open_checkpoint(self.store, name).meta)

    def _mark_good(self, name: str) -> None:
        self.last = f"the last good checkpoint is {self.store.path(name)}"

    def _plan(
        self, step: int, meta: dict[str, Any], is_for_room: bool = False
    ) -> tuple[str, list[str]]:
        """Return the best checkpoint and the superseded ones, once that of `step` is complete.

        `meta` is that of its manifest. The best is "" if none is kept. If the best epoch's
        checkpoint could not be written, the one that was kept before stays.
        """
        pending = naming.name_of(step)
        record = meta["progress"].get("best") if meta.get("keeps_best") else None
        best = named = "" if record is None else naming.name_of(record["step"])
        if named not in ("", pending) and not self.has(named):
            self.scan()  # the first scan may have met an I/O error
            best = self._best
        return best, self._superseded(step, {pending, best, named}, meta, is_for_room)

    def amend(self, name: str, change: Callable[[dict[str, Any]], object]) -> None:
        """Let `change` edit the `meta` of a complete checkpoint, which is replaced atomically."""
        fields = manifests.read(self.store.read(name, naming.MANIFEST, 0, manifests.MAX_BYTES + 1))
        fields.pop("checksum", None)
        change(fields["meta"])
        self.store.replace_manifest(name, manifests.write(fields))

    def unmark(self, name: str) -> None:
        """Let a timed or signaled checkpoint stay as any other, if it is in the store."""
        if self.has(name) and self._is_marked(name):
            self._complete[name] = self._complete[name]._replace(is_timed=False, is_signaled=False)
            self.amend(name, lambda meta: [meta.pop(mark, None) for mark in (TIMED, SIGNALED)])

    def _is_marked(self, name: str) -> bool:
        return self._complete[name].is_timed or self._complete[name].is_signaled

    def _update_guarantee(self, best: str, latest: dict[str, Any]) -> None:
        """Give the best checkpoint of a private run the ledger and the guarantee of the latest one.

        That it is still the best depends on all later steps, so it reveals something of them.

        Raises: OSError. The latest is then not committed, or the best would understate epsilon.
        """

        def update(meta: dict[str, Any]) -> None:
            meta["privacy"] = latest["privacy"]
            meta["progress"]["privacy"] = latest["progress"]["privacy"]

        # A checkpoint that is gone or broken cannot be read, and so states nothing.
        with contextlib.suppress(FileNotFoundError, SchemaError, BrokenCheckpoint):
            self.amend(best, update)

    def _best_named_in(self, name: str) -> str:
        """Return the best checkpoint's name according to this one's manifest; "" if it is gone."""
        step = self._complete[name].best_step if self.has(name) else None
        if step is None:
            return ""
        best = naming.name_of(step)
        try:
            self._read_marks(best)
        except BrokenCheckpoint:
            return ""
        except UnreadableCheckpoint:
            pass  # it must still be spared once it can be read again
        return best

    def _superseded(
        self, step: int, spared: set[str], meta: dict[str, Any], is_for_room: bool
    ) -> list[str]:
        """List the checkpoints up to `step` that go once a new one with this `meta` is complete.

        Any checkpoint supersedes the timed ones, and a timed one supersedes no others.
        Broken and `spared` checkpoints are not counted, and stay. If the new one has a NaN, the
        newest without one stays too, lest a run that diverges remove all its usable checkpoints.
        """
        if self.keep is None:
            return []
        new = _Marks.of(meta)
        others = [old for old in self._complete_until(step) if old not in spared]
        if new.has_nan and (usable := [old for old in others if not self._complete[old].has_nan]):
            others.remove(usable[-1])
        counted_ones = [old for old in others if not self._complete[old].is_timed]
        # The newest cannot go before the new one is complete, so room must come from another.
        newest = others[-1:] if is_for_room else []
        counted_ones.sort(key=lambda old: old in newest or not self._complete[old].is_signaled)
        excess = 0 if new.is_timed else max(0, len(counted_ones) - (self.keep - 1))
        timed = [old for old in others if self._complete[old].is_timed and not self._is_origin(old)]
        # A resume can do without these, so they yield to a new checkpoint on a full disk.
        needed = [] if is_for_room else meta.get("state", {}).get(EARLIER_STEPS, [])
        superseded = naming.in_order([*counted_ones[:excess], *timed])
        return [old for old in superseded if naming.step_of(old) not in needed]


def _log(message: str, *arguments: object) -> None:
    # Only a run's rank 0 comes here, which need not be the job's.
    log.info(message, *arguments, program=LOGGER, speaks=True)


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
    """Return work(), or None with a warning after an I/O error. The next checkpoint tries again."""
    try:
        return work()
    except (OSError, UnreadableCheckpoint) as error:
        log.warn(str(error))
        return None
