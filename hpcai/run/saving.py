"""Asynchronous checkpoints.

A *shard* is one node's file, and its *image* is the copy in memory. To *commit* is to write the
manifest, which lists the shards and makes the checkpoint *durable*. *Votes* are flags that every
step sums over the ranks (queue/signals.py), so progress costs no extra collective.

Each rank copies its arrays, a thread on each node writes the node's shard, and training continues.
Where that copy does not fit into memory, the steps wait until the shards are written.

The votes of a step tell all ranks when every shard is written. Rank 0 then gathers the shards'
entries for the manifest, and its thread commits the checkpoint. If the step is long, that thread
finds the shards in the store, and does not wait for the votes.

If the store was full and that thread has made room, all nodes write their copies again.

At most one checkpoint is in progress. The threads make no collective calls and hold neither state
nor communicator, so that both are freed after a failure.
"""

from __future__ import annotations

import functools
import operator
import threading
from collections.abc import Callable, Sequence
from typing import Any

from hpcai.checkpoint import naming
from hpcai.checkpoint.contents import Manifest, Shard
from hpcai.checkpoint.image import ShardImage, written_shards
from hpcai.checkpoint.retention import KEEP, Retention, try_or_warn
from hpcai.checkpoint.storage import Store
from hpcai.checkpoint.worker import WriterThread, WriteTask
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm import Communicator, any_true, heartbeat
from hpcai.common.xp import Array
from hpcai.errors import CheckpointError
from hpcai.run.queue import signals
from hpcai.run.state import Capture, RunState

NOT_ON_DISK = "checkpoints are still not on disk"

ROOM_WAS_MADE = "the store was full, and room was made"
"""The failure of a commit after which the checkpoint is written again."""

ABANDON_S = 2.0
"""How long a run that ends with an error waits for its thread, before it releases its folder.

The wait is limited because the disk may hang.
"""

FIRST_LOOK_S = 0.25
LONGEST_LOOK_S = 8.0
"""The pauses after which rank 0's thread looks for other nodes' shards.

They double, so that a fast checkpoint is committed soon and a slow store is not polled often.
"""


class Saver:
    """Writes a run's checkpoints into a store. Every rank makes the same calls.

    A checkpoint passes through up to three background tasks: copying from the GPUs, writing, and
    committing. When one ends, it sets a vote in `votes`, this rank's array.
    """

    def __init__(self, comm: Communicator, store: Store, keep: int | None, votes: Array):
        self.comm = comm
        self._votes = votes
        self._writer = CheckpointWriter(comm, Retention(store, keep))
        self._thread = WriterThread()
        self._has_begun = False
        # Whether writing waits for a vote that all GPUs have copied; None until `_prepare`.
        self._votes_on_copies: bool | None = None
        # The tasks of the saver before a recovery; None if there was none.
        self._inherited_tasks: list[WriteTask] | None = None
        self._manifest = Manifest("training", 0, {}, [])
        self._is_sparse = False
        self._copying: WriteTask | None = None
        self._writing: WriteTask | None = None
        self._committing: WriteTask | None = None
        self._cleaning: WriteTask | None = None
        self._looking = WriteTask.none()  # commits without the votes
        self._stop_looking = threading.Event()
        self._failure = ""
        self.durable = 0
        """The step of the last complete checkpoint, as far as this rank knows."""

    @property
    def retention(self) -> Retention:
        """Completes and removes the checkpoints, on rank 0."""
        return self._writer.retention

    @property
    def store(self) -> Store:
        """The store of the checkpoints."""
        return self.retention.store

    @property
    def image_bytes(self) -> int:
        """The memory for this node's shard, or for a piece of it.

        The trainer counts it in its account of memory.
        """
        return 0 if self._writer.memory is None else self._writer.memory.nbytes

    @property
    def in_flight(self) -> bool:
        """Whether a checkpoint is not durable yet, as far as this rank knows."""
        return not (self._copying is None and self._writing is None and self._committing is None)

    def checkpoints_to_fit(self, step: int, keeps_best: bool = False) -> int:
        """Return for how many more checkpoints a run needs room after this step. Collective."""
        names = self.comm.on_root(self.store.names)
        stored = sum(naming.step_of(name) <= step for name in names)  # the others are set aside
        # One more than are kept, since an old checkpoint is deleted after the new one is complete.
        # With `keeps_best` the checkpoint of the best validation result stays besides the newest.
        # Even a complete series needs room for the next one. If all are kept (None), their number
        # is not known, so only the next one is checked.
        return max(1, (self.retention.keep or 0) + keeps_best + 1 - stored)

    def require_possible(self, state: RunState, step: int, count: int) -> None:
        """Check that the store can take `count` checkpoints of the present state. Collective.

        Called before the first step, so that a lack of room or memory costs no training.

        Raises: CheckpointError, on all ranks.
        """
        capture = state.capture(step)
        # A trial allocates little, since only the steps show how much memory they leave free.
        self._prepare(capture, is_trial=True)
        self._writer.require_possible(capture.manifest, count)

    def save(self, state: RunState, step: int, mark: str = "") -> None:
        """Copy this rank's state and start to write it.

        Collective. Waits for a checkpoint that is still under way.

        After a recovery, a checkpoint of this step that is already complete is not written again:
        its contents are the same.

        mark: retention.TIMED or retention.SIGNALED, if the program has not asked for it.
        """
        # There is only one image, which the last checkpoint may still be writing from.
        self.finish()
        if not self._has_begun:
            already_exists = self._begin(naming.name_of(step))
            if already_exists:
                return
        # `note_begin` logs a line, which must appear once.
        if self.comm.rank == 0:
            self.retention.note_begin(step)
        capture = state.capture(step)
        meta = capture.manifest.meta | {KEEP: self.retention.keep}
        if mark:
            meta[mark] = True
        self._manifest = capture.manifest._replace(meta=meta)
        self._is_sparse = capture.sparse
        self._prepare(capture)
        if self._writer.in_pieces:
            self._save_in_pieces(capture)
            return
        wait_for_copies = self._copy(capture)
        if self._votes_on_copies:
            self._copying = self._begin_task(wait_for_copies)
        else:
            self._write_and_look(wait_for_copies)

    def unmark(self, step: int) -> None:
        """Remove the TIMED or SIGNALED mark of this step's checkpoint, if it has one. Collective.

        A marked checkpoint is the first to be deleted, which is wrong once it turns out to end an
        epoch or the run.
        """
        # The mark is in the manifest, which must be committed before it can be changed.
        self.finish()
        unmark = functools.partial(self.retention.unmark, naming.name_of(step))
        # A failure only warns: the checkpoint is intact, and is merely deleted sooner.
        self.comm.on_root(lambda: try_or_warn(unmark), slow=True)

    def process_votes(self, votes: Sequence[float] | Array) -> None:
        """Process a step's votes.

        If all ranks have finished writing, the checkpoint is committed. Later votes tell that the
        commit is done; a failed commit is reported by `finish`. Collective.
        """
        # Failed ranks count as done, or one failed write would keep the checkpoint open for ever.
        all_are_done = votes[signals.WRITTEN] + votes[signals.FAILED] == self.comm.size
        if self._copying is not None and all_are_done:
            # A node's shard is written even if another of its ranks has failed to copy. The look
            # would find that shard, and commit it.
            self._write_copies(self._write if votes[signals.FAILED] else self._write_and_look)
        elif self._writing is not None and all_are_done:
            self._commit()
        elif self._committing is not None and votes[signals.COMMITTED]:
            self._committing = None
            self._votes[signals.COMMITTED] = 0
            # This checkpoint makes up for an earlier one that failed, so `close` must not raise.
            self._failure = ""
            self.durable = self._manifest.step
        elif self._committing is not None and votes[signals.FAILED] and self._end_commit():
            # The store was full, and room was made. The image is intact, so nothing is copied.
            self._write_and_look(lambda: None)

    def finish(self) -> str:
        """Wait until a checkpoint under way is durable.

        Return the reason on all ranks if that failed, else "". Collective.
        """
        # The commit is queued behind the look on rank 0's thread, so the look must end.
        self._stop_looking.set()
        if self._copying is not None:
            _wait_for_tasks(self.comm, [self._copying])
            self._write_copies(self._write)
        # Each further round follows a full store in which room was made.
        while self.in_flight and self._end_commit():
            # No look is needed: this loop itself waits for the shards, and commits.
            self._write(lambda: None)
        return self._failure

    def close(self) -> None:
        """Wait as in `finish`, and remove incomplete files. Collective.

        Raises: CheckpointError, on all ranks, if the last checkpoint could not be written. Earlier
            failures only warn, but no later checkpoint makes up for this one.
        """
        failure = self.finish()
        # A saver that has begun no checkpoint has left no incomplete files.
        if self._has_begun:
            # Files that stay only take room, which is no reason to fail a finished run.
            self.comm.on_root(lambda: try_or_warn(self.store.discard), slow=True)
        if failure:
            raise CheckpointError(self._failure)

    def abandon(self) -> None:
        """Wait briefly for this rank's thread, so that it does not write after the lock is gone.

        Not collective, since it follows an error that other ranks may not have.
        """
        # `_copying` is left out, since that task writes only to memory.
        for task in (self._writing, self._looking, self._committing):
            if task is not None:
                task.ends_within(ABANDON_S)
        # Only after the wait, so that a checkpoint whose shards are all written is still committed.
        self._stop_looking.set()

    def release(self) -> None:
        """End the thread and free the copy of the state, after the run. Not collective.

        A program may keep an ended run, which must not keep a whole image alive.
        """
        self._thread.close()
        self._writer.release()

    def for_new_group(self, comm: Communicator) -> Saver:
        """Return a saver for the new group of ranks after a failure. Not collective.

        The new saver inherits only the tasks, so that the old image and communicator are freed.
        Only the next save waits for a checkpoint in progress, and may remove it, so that a slow
        disk does not delay the recovery.
        """
        self._stop_looking.set()
        saver = Saver(comm, self.store, self.retention.keep, self._votes)
        # The old thread may still commit through this object, which also knows the run's origin.
        saver._writer.retention = self.retention
        tasks = (
            *(self._inherited_tasks or []),
            self._copying,
            self._writing,
            self._looking,
            self._committing,
            self._cleaning,
        )
        saver._inherited_tasks = [task for task in tasks if task is not None]
        return saver

    def _begin(self, name: str) -> bool:
        """Prepare the first checkpoint: remove incomplete files, also of failed ranks.

        Return, on all ranks, whether this checkpoint already exists after a recovery. Collective.
        """
        # Threads of the former saver may still be writing.
        _wait_for_tasks(self.comm, self._inherited_tasks or [])
        self._has_begun = True
        recovered = self._inherited_tasks is not None
        self._inherited_tasks = None
        store = self.store
        retention = self.retention

        def clean_up() -> bool:
            try_or_warn(store.discard)
            # The scan finds the last good and the best checkpoint. `has` reads the store itself.
            try_or_warn(retention.scan)
            # Only after a recovery is a checkpoint of this name known to hold the present state.
            return recovered and retention.has(name)

        # On the thread, since the store may be slower than the timeout of collectives. The task is
        # kept so that the next saver waits for it, if a rank fails meanwhile.
        task = self._cleaning = self._begin_on_root(WriteTask(clean_up))
        _wait_for_tasks(self.comm, [task])
        self._cleaning = None
        return bool(self.comm.on_root(lambda: task.result))

    def _prepare(self, capture: Capture, is_trial: bool = False) -> None:
        """Let the writer allocate memory for the captured runs. Collective.

        `is_trial`: the capture is only checked by `require_possible`, and will not be written.
        """
        self._writer.prepare(capture.runs, capture.layout, is_trial)
        if capture.copier is not None:
            capture.copier.pin(self._writer.memory)
        if self._votes_on_copies is None:
            # A node's shard is written only after all its GPUs have copied, which a step's votes
            # tell without a wait.
            has_shared_shards = self.comm.layout.largest > 1
            self._votes_on_copies = has_shared_shards and any_true(self.comm, capture.copier)

    def _copy(self, capture: Capture) -> Callable[[], None]:
        """Copy the captured runs into the shard; return a function that waits for the copies.

        The next step changes the arrays, so the thread can write only from a copy.
        """
        if capture.copier is None:
            self._writer.copy(capture.runs)
            return lambda: None
        with capture.copier.copying() as copy:
            self._writer.copy(capture.runs, copy)
        return capture.copier.waiter()

    def _begin_task(self, work: Callable[[], Any]) -> WriteTask:
        """Let the thread do this rank's part of the checkpoint, and then cast this rank's vote."""
        # Copying and writing both vote WRITTEN, so the last task's vote must not count again.
        self._votes[signals.CHECKPOINT_VOTES] = 0
        vote = functools.partial(_vote, self._votes, signals.WRITTEN)
        return self._thread.begin(WriteTask(work, then=vote))

    def _begin_on_root(self, task: WriteTask) -> WriteTask:
        """Start a task in rank 0's thread.

        Other ranks get a task that is already done, so that all ranks can wait in the same way.
        """
        return self._thread.begin(task) if self.comm.rank == 0 else WriteTask.none()

    def _write(self, wait_for_copies: Callable[[], None]) -> None:
        """Let the thread write this rank's file, if it has one, after `wait_for_copies`.

        Ranks without a file run the task too, since `process_votes` counts a vote from every rank.
        """
        name = naming.name_of(self._manifest.step)
        image = self._writer.image
        write = functools.partial(
            _write_shard, self.store, name, image, self._is_sparse, wait_for_copies
        )
        self._writing = self._begin_task(write)

    def _write_and_look(self, wait_for_copies: Callable[[], None]) -> None:
        """As `_write`, and let rank 0's thread commit once it finds all files. Collective.

        Votes come only at the end of a step. Without the look, a kill during a long step would lose
        a checkpoint whose shards are all written.
        """
        # This is also a barrier: a node's file may be written only after all its ranks have copied.
        files = self.comm.allreduce_object(int(self._writer.image is not None), operator.add)
        self._write(wait_for_copies)
        # A new event, since clearing the old one could revive an earlier look.
        self._stop_looking = threading.Event()
        arguments = (self.retention, self._manifest, files, self._stop_looking)
        look = functools.partial(_commit_when_written, *arguments)
        self._looking = self._begin_on_root(WriteTask(look))

    def _save_in_pieces(self, capture: Capture) -> None:
        """Write and commit a checkpoint while the steps wait. Collective.

        This is for a state whose image does not fit into memory. Without a copy, no step may change
        the state until the commit has succeeded.
        """
        name = naming.name_of(self._manifest.step)
        while True:
            shard, failure = self._writer.write_in_pieces(name, capture.runs)
            # The shard is written already. A task presents the outcome as `_commit` expects it.
            self._writing = self._begin_task(functools.partial(_written, shard, failure))
            # Another round follows only if the store was full and the commit has made room.
            if not self._end_commit():
                return

    def _end_commit(self) -> bool:
        """Wait for the shards and the commit. Return whether to write them again. Collective.

        The shards are written again if the store was full and the commit has made room.
        """
        if self._writing is not None:
            _wait_for_tasks(self.comm, [self._writing])
            self._commit()
        assert self._committing is not None
        _wait_for_tasks(self.comm, [self._committing])
        # Only rank 0 has committed, and all ranks need its outcome to take the same branch.
        self._failure = self.comm.on_root(self._committing.wait)
        self._committing = None
        self._votes[signals.CHECKPOINT_VOTES] = 0
        if not self._failure:
            self.durable = self._manifest.step
        return self._failure == ROOM_WAS_MADE

    def _write_copies(self, write: Callable[[Callable[[], None]], None]) -> None:
        """Begin to write, by `_write` or `_write_and_look`, after all ranks' GPUs have copied."""
        assert self._copying is not None
        failure = self._copying.wait()
        self._copying = None
        # A failed copy becomes a failed write, which the commit then reports on all ranks.
        write(functools.partial(_raise_if, failure))

    def _commit(self) -> None:
        """Gather the entries of all shards after the threads have written.

        Rank 0's thread then commits the checkpoint, or removes it after a failure. Collective.
        """
        assert self._writing is not None
        # The commit is queued behind the look on rank 0's thread, so the look must end.
        self._stop_looking.set()
        failure = self._writing.wait()
        outcome = self._writer.gather(self._writing.result, failure)
        self._writing = None
        self._votes[signals.CHECKPOINT_VOTES] = 0
        # `commit` uses local names and not `self`, so that the thread holds no communicator.
        manifest = self._manifest._replace(shards=outcome.shards)
        retention = self.retention
        looking = self._looking
        self._looking = WriteTask.none()

        def commit() -> None:
            # The look ran earlier on this thread, and may have made or tried the commit already.
            _raise_if(looking.failure)
            if not looking.result:
                _commit_or_raise(retention, manifest, outcome.failed)

        vote = functools.partial(_vote, self._votes, signals.COMMITTED)
        self._committing = self._begin_on_root(WriteTask(commit, then=vote))


def _wait_for_tasks(comm: Communicator, tasks: Sequence[WriteTask]) -> None:
    """Wait for all ranks' threads, however slow the disk is. Collective.

    A plain collective would time out on the ranks that finish first, so they exchange heartbeats.
    """
    heartbeat.wait(
        comm, lambda seconds: all(task.ends_within(seconds) for task in tasks), NOT_ON_DISK
    )


def _write_shard(
    store: Store,
    name: str,
    image: ShardImage | None,
    is_sparse: bool,
    wait_for_copies: Callable[[], None],
) -> Shard | None:
    """Write a shard once its arrays are copied, and return its entry for the manifest.

    Runs in the rank's thread.
    """
    wait_for_copies()
    if image is None:
        return None
    return (image.sparse() if is_sparse else image).write(store, name)


def _written(shard: Shard | None, failure: str) -> Shard | None:
    """Return a shard that is written already, or raise its failure, as `_write_shard` would."""
    _raise_if(failure)
    return shard


def _commit_when_written(
    retention: Retention, manifest: Manifest, files: int, stop: threading.Event
) -> bool:
    """Commit a checkpoint once the store has all its files; return False if `stop` comes first.

    `files` is the number of shards. They are read from the store, since the thread that runs this
    must make no collective call.
    """
    # Look at once for a single file: this thread has just written it.
    pause_s = FIRST_LOOK_S if files > 1 else 0.0
    while not stop.wait(pause_s):
        if shards := written_shards(retention.store, naming.name_of(manifest.step), files):
            _commit_or_raise(retention, manifest._replace(shards=shards), [])
            return True
        # `max`, since a first pause of 0 would stay 0 and poll the store without rest.
        pause_s = min(max(2 * pause_s, FIRST_LOOK_S), LONGEST_LOOK_S)
    return False


def _commit_or_raise(
    retention: Retention, manifest: Manifest, failed: Sequence[tuple[int, str]]
) -> None:
    """Commit a checkpoint, or raise, since only a task's failure reaches the other ranks.

    `failed` has the rank and the reason of each write that failed.
    """
    if not retention.commit_and_prune(manifest, failed):
        raise CheckpointError(ROOM_WAS_MADE)


def _raise_if(failure: str) -> None:
    """Fail the present task with an earlier task's failure, so that this rank votes FAILED."""
    if failure:
        raise CheckpointError(failure)


def _vote(votes: Array, success_position: int, task: WriteTask) -> None:
    """Cast this rank's vote on a finished task: at `success_position`, or at FAILED."""
    votes[signals.FAILED if task.failure else success_position] = 1
