"""Asynchronous checkpoints: each rank copies its arrays, a thread writes its shard, and training continues.

The votes of a step tell all ranks when every shard is written. The ranks then exchange the manifest entries of their shards, and
rank 0's thread commits the checkpoint. At most one checkpoint is in progress. The threads make no collective calls and hold
neither replica nor communicator, so that both are freed after a failure.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from hpcai.checkpoint import naming
from hpcai.checkpoint.format import FlatLayout
from hpcai.checkpoint.retention import PendingCheckpoint, Retention, attempt
from hpcai.checkpoint.shards import ShardBuffer
from hpcai.checkpoint.storage import Store
from hpcai.checkpoint.worker import WriterThread, WriteTask
from hpcai.comm.communicator import Communicator
from hpcai.core.xp import Array
from hpcai.errors import CheckpointError
from hpcai.train import signals
from hpcai.train.replica import Replica
from hpcai.train.state import arrays

MAX_PAUSE_S = 0.05
"""The longest pause between two checks of whether all ranks' threads are done."""

WARN_AFTER_S = 60.0
"""A warning is printed if threads take longer than this."""

NOT_ON_DISK = "checkpoints are still not on disk"


class Saver:
    """Writes a run's checkpoints into a store. Every rank makes the same calls."""

    def __init__(self, replica: Replica, comm: Communicator, place: Store, keep: int):
        self.replica, self.comm, self.retention = replica, comm, Retention(place, keep)
        self._layouts: list[FlatLayout] = []
        self._before: list[WriteTask] | None = None
        self._image, self._thread = ShardBuffer(), WriterThread()
        self._step, self._meta = 0, dict[str, Any]()
        self._writing: WriteTask | None = None
        self._committing: WriteTask | None = None
        self._tidying: WriteTask | None = None
        self._failure = ""
        self.durable = 0
        """The step of the last complete checkpoint, as far as this rank knows."""

    @property
    def store(self) -> Store:
        """The store of the checkpoints."""
        return self.retention.store

    @property
    def under_way(self) -> bool:
        """Whether a checkpoint is not durable yet, as far as this rank knows."""
        return self._writing is not None or self._committing is not None

    def save(self, step: int, meta: dict[str, Any]) -> None:
        """Copy this rank's state and start to write it. Before the arrays change, call `snapshot.wait_before_change`.
        Collective. Waits for a checkpoint that is still under way. meta: JSON, the same on all ranks.

        After a recovery, a checkpoint of this step that is already complete is not written again: its contents are the same.
        """
        self.finish()
        if not self._layouts and self._begin(naming.name_of(step)):
            return
        self._step, self._meta = step, meta | {"mesh": self.replica.mesh.sizes._asdict(), "ranks": self.comm.size}
        if self.replica.role.servers:
            self._meta["servers"] = self.replica.role.servers
        runs, snapshot = arrays.runs(self.replica), self.replica.snapshot
        with snapshot.copying() as copy:
            self._image.fill(runs, copy, snapshot.allocate)
        counters = arrays.counters(self.replica) if self.replica.mesh.dp.rank == 0 else None
        entry = {"rank": self.comm.rank, "layout": arrays.layout_index(self.replica), "counters": counters}
        self.replica.votes[signals.CHECKPOINT_VOTES] = 0
        image, prunes = self._image, any(array.name == "pruned" and array.counter for array in self.replica.persistent())
        write = functools.partial(
            _write, self.store, naming.name_of(step), image, prunes, snapshot.waiter(), entry, self.comm.size
        )
        self._writing = self._thread.begin(WriteTask(write, functools.partial(_vote, self.replica.votes, signals.WRITTEN)))

    def process_votes(self, votes: Array) -> None:
        """Process a step's votes. If all ranks have finished writing, the checkpoint is committed. Later votes tell that the
        commit is done; a failed commit is reported by `finish`. Collective.
        """
        if self._writing is not None and votes[signals.WRITTEN] + votes[signals.FAILED] == self.comm.size:
            self._commit()
        elif self._committing is not None and votes[signals.COMMITTED]:
            self._committing, self._failure, self.durable = None, "", self._step

    def finish(self) -> str:
        """Wait until a checkpoint under way is durable. Return the reason on all ranks if that failed, else "". Collective."""
        if self._writing is not None:
            _all_done(self.comm, [self._writing])
            self._commit()
        if self._committing is not None:
            _all_done(self.comm, [self._committing])
            self._failure = self.comm.on_root(self._committing.wait)
            self.durable = self.durable if self._failure else self._step
            self._committing = None
        return self._failure

    def close(self) -> None:
        """Wait as in `finish`, and remove incomplete files. Collective.

        Raises: CheckpointError, on all ranks, if the last checkpoint could not be written.
        """
        failure = self.finish()
        if self._layouts:
            on_root_in_thread(self.comm, lambda: attempt(self.store.discard))
        if failure:
            raise CheckpointError(self._failure)

    def for_new_group(self, replica: Replica, comm: Communicator) -> Saver:
        """Return a saver for the new group of ranks after a failure. Not collective.

        Only the next save waits for a checkpoint in progress, and may remove it.
        """
        fresh = Saver(replica, comm, self.store, self.retention.keep)
        fresh.retention = self.retention
        tasks = (*(self._before or []), self._writing, self._committing, self._tidying)
        fresh._before = [task for task in tasks if task is not None]
        return fresh

    def _begin(self, name: str) -> bool:
        """Prepare the first checkpoint: gather the manifest's layouts, and remove incomplete files, also of failed ranks. Return,
        on all ranks, whether this checkpoint already exists after a recovery. Collective.
        """
        number, first = arrays.layout_index(self.replica), self.replica.mesh.dp.rank == 0
        _all_done(self.comm, self._before or [])  # threads of the former saver may still be writing
        numbered = [
            pair
            for pair in self.comm.allgather_object((number, arrays.flat_layout(self.replica)) if first else None)
            if pair is not None
        ]
        self._layouts = [layout for _, layout in sorted(numbered, key=lambda pair: pair[0])]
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

    def _commit(self) -> None:
        """Exchange the entries of all shards after the threads have written. Rank 0's thread then commits the checkpoint, or
        removes it after a failure. Collective.
        """
        assert self._writing is not None
        reason = self._writing.wait()
        outcomes = self.comm.allgather_object((self._writing.result, reason))
        self._writing = None
        self.replica.votes[signals.CHECKPOINT_VOTES] = 0
        failed = [(rank, why) for rank, (_, why) in enumerate(outcomes) if why]
        entries = [entry for entry, _ in outcomes if entry is not None]
        pending = PendingCheckpoint(self._step, self._meta, self._layouts)
        conclude = functools.partial(self.retention.commit_and_prune, pending, entries, failed)
        commit = WriteTask(conclude, functools.partial(_vote, self.replica.votes, signals.COMMITTED))
        self._committing = self._thread.begin(commit) if self.comm.rank == 0 else WriteTask.none()


def on_root_in_thread(comm: Communicator, work: Callable[[], Any], late: str = NOT_ON_DISK) -> Any:
    """Run `work` on a thread of rank 0 and return its result on all ranks. Collective.

    Unlike with `comm.on_root`, the work may take longer than ranks wait for each other. late: the warning to print after a while.
    Raises: CheckpointError if the work fails.
    """
    task = WriterThread().begin(WriteTask(work)) if comm.rank == 0 else WriteTask.none()
    _all_done(comm, [task], late)
    result, failure = comm.allgather_object((task.result, task.wait()))[0]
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


def _write(
    store: Store, name: str, image: ShardBuffer, prunes: bool, copied: Callable[[], None], entry: dict[str, Any], ranks: int
) -> dict[str, Any]:
    """Write this rank's shard once its arrays are copied; return its entry for the manifest. Runs in the rank's thread."""
    copied()
    image = image.sparse() if prunes else image
    file, description = naming.shard(entry["rank"], ranks), image.describe()
    if description["runs"]:
        store.write(name, file, image.content)
    return {"file": file, **entry, **description}


def _vote(votes: Array, success: int, task: WriteTask) -> None:
    """Cast this rank's vote on a finished task: `success`, or FAILED."""
    votes[signals.FAILED if task.failure else success] = 1
