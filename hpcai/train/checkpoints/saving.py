"""Asynchronous checkpoints: each rank copies its arrays, a thread on each node writes the node's shard, and training continues.

The votes of a step tell all ranks when every shard is written. Rank 0 then gathers the shards' entries for the manifest, and its
thread commits the checkpoint. At most one checkpoint is in progress. The threads make no collective calls and hold neither
replica nor communicator, so that both are freed after a failure.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import numpy as np

from hpcai.checkpoint import naming
from hpcai.checkpoint.contents import FlatLayout, Manifest, Shard
from hpcai.checkpoint.image import ShardImage
from hpcai.checkpoint.retention import Retention, attempt
from hpcai.checkpoint.shards import ArrayRun
from hpcai.checkpoint.storage import Store
from hpcai.checkpoint.worker import WriterThread, WriteTask
from hpcai.checkpoint.writer import CheckpointWriter
from hpcai.comm.communicator import Communicator
from hpcai.comm.votes import any_true
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError
from hpcai.train import signals
from hpcai.train.replica import Replica
from hpcai.train.state import arrays

T = TypeVar("T")

MAX_PAUSE_S = 0.05
"""The longest pause between two checks of whether all ranks' threads are done."""

WARN_AFTER_S = 60.0
"""A warning is printed if threads take longer than this."""

NOT_ON_DISK = "checkpoints are still not on disk"


class Saver:
    """Writes a run's checkpoints into a store. Every rank makes the same calls."""

    def __init__(self, replica: Replica, comm: Communicator, place: Store, keep: int | None):
        self.replica = replica
        self.comm = comm
        self._writer = CheckpointWriter(comm, Retention(place, keep))
        self._thread = WriterThread()
        self._has_begun = False
        self._layouts: list[FlatLayout] = []
        self._votes_on_copies = False
        self._before: list[WriteTask] | None = None
        self._manifest = Manifest("training", 0, {}, [])
        self._is_sparse = False
        self._copying: WriteTask | None = None
        self._writing: WriteTask | None = None
        self._committing: WriteTask | None = None
        self._tidying: WriteTask | None = None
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
    def under_way(self) -> bool:
        """Whether a checkpoint is not durable yet, as far as this rank knows."""
        return any(task is not None for task in (self._copying, self._writing, self._committing))

    def require_possible(self, step: int, meta: dict[str, Any], count: int) -> None:
        """Raise CheckpointError, on all ranks, unless a checkpoint of the present state can be written. Collective.

        count: for how many checkpoints the store must have room.
        """
        self._prepare()
        self._writer.require_possible(self._described(step, meta), count)

    def save(self, step: int, meta: dict[str, Any]) -> None:
        """Copy this rank's state and start to write it. Before the arrays change, call `snapshot.wait_before_change`.
        Collective. Waits for a checkpoint that is still under way. meta: JSON, the same on all ranks.

        After a recovery, a checkpoint of this step that is already complete is not written again: its contents are the same.
        """
        self.finish()
        if not self._has_begun and self._begin(naming.name_of(step)):
            return
        self._manifest = self._described(step, meta)
        self._is_sparse = any(entry.name == "pruned" and entry.counter for entry in self.replica.persistent())
        runs = self._prepare()
        snapshot = self.replica.snapshot
        with snapshot.copying() as copy:
            self._writer.copy(runs, copy)
        if self._votes_on_copies:
            self._copying = self._begin_task(snapshot.waiter())
        else:
            self.comm.barrier()
            self._write(snapshot.waiter())

    def process_votes(self, votes: Array) -> None:
        """Process a step's votes. If all ranks have finished writing, the checkpoint is committed. Later votes tell that the
        commit is done; a failed commit is reported by `finish`. Collective.
        """
        all_are_done = votes[signals.WRITTEN] + votes[signals.FAILED] == self.comm.size
        if self._copying is not None and all_are_done:
            self._write_copies()
        elif self._writing is not None and all_are_done:
            self._commit()
        elif self._committing is not None and votes[signals.COMMITTED]:
            self._committing = None
            self._failure = ""
            self.durable = self._manifest.step

    def finish(self) -> str:
        """Wait until a checkpoint under way is durable. Return the reason on all ranks if that failed, else "". Collective."""
        if self._copying is not None:
            _all_done(self.comm, [self._copying])
            self._write_copies()
        if self._writing is not None:
            _all_done(self.comm, [self._writing])
            self._commit()
        if self._committing is not None:
            _all_done(self.comm, [self._committing])
            self._failure = self.comm.on_root(self._committing.wait)
            self.durable = self.durable if self._failure else self._manifest.step
            self._committing = None
        return self._failure

    def close(self) -> None:
        """Wait as in `finish`, and remove incomplete files. Collective.

        Raises: CheckpointError, on all ranks, if the last checkpoint could not be written.
        """
        failure = self.finish()
        if self._has_begun:
            on_root_in_thread(self.comm, lambda: attempt(self.store.discard))
        if failure:
            raise CheckpointError(self._failure)

    def for_new_group(self, replica: Replica, comm: Communicator) -> Saver:
        """Return a saver for the new group of ranks after a failure. Not collective.

        Only the next save waits for a checkpoint in progress, and may remove it.
        """
        fresh = Saver(replica, comm, self.store, self.retention.keep)
        fresh._writer.retention = self.retention
        tasks = (*(self._before or []), self._copying, self._writing, self._committing, self._tidying)
        fresh._before = [task for task in tasks if task is not None]
        return fresh

    def _begin(self, name: str) -> bool:
        """Prepare the first checkpoint: remove incomplete files, also of failed ranks. Return, on all ranks, whether this
        checkpoint already exists after a recovery. Collective.
        """
        _all_done(self.comm, self._before or [])  # threads of the former saver may still be writing
        self._has_begun = True
        # A node's shard is written only after all its GPUs have copied, which a step's votes tell without a wait.
        self._votes_on_copies = self.comm.layout.largest > 1 and any_true(self.comm, self.replica.snapshot.is_asynchronous)
        recovered, self._before = self._before is not None, None
        store, retention = self.store, self.retention

        def tidied() -> bool:
            attempt(store.discard)
            attempt(retention.scan)
            return recovered and retention.has(name)

        task = self._tidying = self._thread.begin(WriteTask(tidied)) if self.comm.rank == 0 else WriteTask.none()
        _all_done(self.comm, [task])
        self._tidying = None
        return bool(self.comm.on_root(lambda: task.result))

    def _prepare(self) -> list[ArrayRun]:
        """Return this rank's runs, for which the writer then has memory. Collective."""
        runs = arrays.runs(self.replica)
        self._writer.prepare(runs, arrays.layout_index(self.replica))
        self.replica.snapshot.pin(self._writer.memory)
        return runs

    def _described(self, step: int, meta: dict[str, Any]) -> Manifest:
        """Return the manifest without its shards; only that of rank 0 is complete. Collective."""
        replica = self.replica
        if not self._layouts:
            self._layouts = self._of_each_layout(arrays.flat_layout(replica))
        counters = self._of_each_layout(arrays.counters(replica))
        meta = meta | {"mesh": replica.mesh.sizes._asdict(), "ranks": self.comm.size, "counters": counters}
        if replica.role.servers:
            meta["servers"] = replica.role.servers
        return Manifest("training", step, meta, self._layouts)

    def _of_each_layout(self, value: T) -> list[T]:
        """Return on rank 0 the value of each layout's first rank, and on other ranks their own value. Collective."""
        mesh = self.replica.mesh
        if mesh.dp.size == self.comm.size:
            return [value]
        numbered = self.comm.gather_object((arrays.layout_index(self.replica), value) if mesh.dp.rank == 0 else None)
        if numbered is None:
            return [value]
        by_index = dict(pair for pair in numbered if pair is not None)
        return [by_index[index] for index in sorted(by_index)]

    def _begin_task(self, work: Callable[[], Any]) -> WriteTask:
        """Let the thread do this rank's part of the checkpoint, and then cast this rank's vote."""
        self.replica.votes[signals.CHECKPOINT_VOTES] = 0
        return self._thread.begin(WriteTask(work, functools.partial(_vote, self.replica.votes, signals.WRITTEN)))

    def _write(self, copied: Callable[[], None]) -> None:
        """Let the thread write this rank's file, if it has one, once `copied` has returned."""
        name = naming.name_of(self._manifest.step)
        self._writing = self._begin_task(functools.partial(_write, self.store, name, self._writer.image, self._is_sparse, copied))

    def _write_copies(self) -> None:
        """Begin to write, after all ranks' GPUs have copied."""
        assert self._copying is not None
        failure = self._copying.wait()
        self._copying = None
        self._write(functools.partial(_raise_if, failure))

    def _commit(self) -> None:
        """Gather the entries of all shards after the threads have written. Rank 0's thread then commits the checkpoint, or
        removes it after a failure. Collective.
        """
        assert self._writing is not None
        failure = self._writing.wait()
        outcome = self._writer.gather(self._writing.result, failure)
        self._writing = None
        self.replica.votes[signals.CHECKPOINT_VOTES] = 0
        manifest = self._manifest._replace(shards=outcome.shards)
        conclude = functools.partial(self.retention.commit_and_prune, manifest, outcome.failed)
        commit = WriteTask(conclude, functools.partial(_vote, self.replica.votes, signals.COMMITTED))
        self._committing = self._thread.begin(commit) if self.comm.rank == 0 else WriteTask.none()


def on_root_in_thread(comm: Communicator, work: Callable[[], Any], late: str = NOT_ON_DISK) -> Any:
    """Run `work` on a thread of rank 0 and return its result on all ranks. Collective.

    Unlike with `comm.on_root`, the work may take longer than ranks wait for each other. late: the warning to print after a while.
    Raises: CheckpointError if the work fails.
    """
    task = WriterThread().begin(WriteTask(work)) if comm.rank == 0 else WriteTask.none()
    _all_done(comm, [task], late)
    result, failure = comm.broadcast_object((task.result, task.wait()))
    if failure:
        raise CheckpointError(failure)
    return result


def _all_done(comm: Communicator, tasks: Iterable[WriteTask], late: str = NOT_ON_DISK) -> None:
    """Wait for all ranks' threads. Ranks poll in short calls, so that no call waits long, even for a slow disk. Collective."""
    pause, began, warned, done = 0.0005, time.monotonic(), False, np.zeros(1, np.int32)
    while True:
        done[0] = all(task.done for task in tasks)
        if comm.allreduce(done, "min")[0]:
            return
        if comm.rank == 0 and not warned and time.monotonic() - began > WARN_AFTER_S:
            warned = True
            print(f"hpcai: warning: {late}, {WARN_AFTER_S:.0f} s later", file=sys.stderr, flush=True)
        time.sleep(pause)
        pause = min(2 * pause, MAX_PAUSE_S)


def _write(store: Store, name: str, image: ShardImage | None, is_sparse: bool, copied: Callable[[], None]) -> Shard | None:
    """Write a shard once its arrays are copied, and return its entry for the manifest. Runs in the rank's thread."""
    copied()
    if image is None:
        return None
    return (image.sparse() if is_sparse else image).write(store, name)


def _raise_if(failure: str) -> None:
    if failure:
        raise CheckpointError(failure)


def _vote(votes: Array, success: int, task: WriteTask) -> None:
    """Cast this rank's vote on a finished task: `success`, or FAILED."""
    votes[signals.FAILED if task.failure else success] = 1
