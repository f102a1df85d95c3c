"""The writer of all checkpoints.

The ranks of a node copy their arrays into one shard in shared memory, the node's first rank writes
that file, and rank 0 commits the checkpoint. Ranks that share no memory write a file each.
Where memory is short, the shard in memory is only a piece of the file (see pieces.py).

`CheckpointWriter.save` does all this at once. The trainer calls the parts, so that threads write
while steps go on.
"""

from __future__ import annotations

import functools
import itertools
import operator
import resource
from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcai.checkpoint import image, local, naming, pieces
from hpcai.checkpoint import manifest as manifests
from hpcai.checkpoint.contents import Manifest, Shard
from hpcai.checkpoint.image import Extent, ShardImage, ShardPlan
from hpcai.checkpoint.retention import Retention, lacks_room, require_visible
from hpcai.checkpoint.schema import SchemaError
from hpcai.checkpoint.shards import ArrayRun
from hpcai.comm import Communicator, votes
from hpcai.common import log, memory
from hpcai.common.integers import ceil_div
from hpcai.common.text import counted, format_bytes, one_line
from hpcai.common.xp import Array, copy_into
from hpcai.errors import CheckpointError

TRIAL = naming.name_of(10**15)
"""The name of a checkpoint that is never completed. Nodes write into it to test the store."""

FULL_DISK_WARNING = (
    "When a checkpoint finds no room, the run first removes the one that it would replace, unless "
    "that is the last intact one or the best one. If that does not help, new steps are not saved. "
    "Free some space, keep fewer checkpoints, or choose another checkpoint directory."
)


class Outcome(NamedTuple):
    """On rank 0: the shards, also those that failed, and (rank, reason) for each failure."""

    shards: list[Shard]
    failed: list[tuple[int, str]]


class NodePlan(NamedTuple):
    """A node's file, which only its first rank knows.

    `offsets` has, for each rank, the byte offset of each of its extents.
    """

    shard: ShardPlan
    offsets: list[list[int]]


class CheckpointWriter:
    """Writes the checkpoints of some ranks into one store. All methods are collective.

    Attributes:
        memory: this rank's view of its shard's file, which the next checkpoint reuses; None if the
            shard is empty.
        image: on a rank that writes a file, that file. It holds no communicator, so a thread may
            write it.
        in_pieces: whether `memory` holds only a piece of the file. It is equal on all ranks.
    """

    def __init__(self, comm: Communicator, retention: Retention):
        self.comm = comm
        self.retention = retention
        self.memory: Array | None = None
        self.image: ShardImage | None = None
        self.in_pieces = False
        self._extents: list[Extent] | None = None
        self._offsets: list[int] = []

    def save(self, manifest: Manifest, runs: Sequence[ArrayRun], sparse: bool = False) -> str:
        """Write a checkpoint of one layout, remove superseded ones, and return its path.

        Args:
            manifest: without shards; only that of rank 0 is used.
            runs: this rank's runs.
            sparse: whether runs that are mostly 0 get a bitmask.
        Raises: CheckpointError, on all ranks.
        """
        store = self.retention.store
        name = naming.name_of(manifest.step)
        if self.comm.rank == 0:
            self.retention.note_begin(manifest.step)
        self.prepare(runs)

        def write() -> tuple[Shard | None, str]:
            """Write this rank's file, if it has one; return its entry and the error's text."""
            if self.image is None:
                return None, ""
            try:
                shard_image = self.image.sparse() if sparse else self.image
                return shard_image.write(store, name), ""
            except (OSError, MemoryError) as error:
                return None, one_line(error)

        while True:
            if self.in_pieces:
                shard, failure = self.write_in_pieces(name, runs)
            else:
                self.copy(runs)
                self.comm.barrier()
                shard, failure = self.comm.on_all(write, slow=True)
            outcome = self.gather(shard, failure)
            complete = manifest._replace(shards=outcome.shards)
            commit = functools.partial(self.retention.commit_and_prune, complete, outcome.failed)
            if self.comm.on_root(commit, slow=True):
                return store.path(name)

    def prepare(self, runs: Sequence[ArrayRun], layout: int = 0, is_trial: bool = False) -> None:
        """Plan the shards and allocate their memory, unless all ranks have the same runs as before.

        Args:
            layout: the index of this rank's flat layout.
            is_trial: allocate at most a piece. Only after steps is it known what memory they leave.
        Raises: CheckpointError, on all ranks.
        """
        extents = [Extent.of(run, layout) for run in runs if run.values.size]
        if votes.any_true(self.comm, extents != self._extents):
            self.release()
            node = self.comm if len(self.comm.layout.nodes) == 1 else self.comm.split_by_node()
            nbytes = node.allreduce_object(sum(run.values.nbytes for run in runs), operator.add)
            fits = pieces.image_fits(nbytes, 0) or (
                not is_trial and pieces.image_fits(nbytes, memory.available())
            )
            self.in_pieces = votes.any_true(self.comm, not fits)
            self.comm.on_all(lambda: self._allocate(node, extents))
            self._extents = None if is_trial and self.in_pieces else extents

    def release(self) -> None:
        """Free the shard's memory, until the next `prepare`. Not collective."""
        self.memory = self.image = self._extents = None

    def copy(
        self,
        runs: Sequence[ArrayRun],
        copy: Callable[[Array, Array], None] = copy_into,
        start: int = 0,
    ) -> None:
        """Copy the prepared runs' values into the shard by copy(into, values). Not collective.

        The shard may be written once all ranks of the node have copied.

        start: the byte of the file at which `memory` begins.
        """
        arrays = [run.values for run in runs if run.values.size]
        for values, offset in zip(arrays, self._offsets, strict=True):
            assert self.memory is not None
            stop = start + (pieces.PIECE_BYTES if self.in_pieces else len(self.memory))
            begin = max(offset, start)
            end = min(offset + values.nbytes, stop)
            if begin < end:
                into = self.memory[begin - start : end - start].view(values.dtype)
                first = (begin - offset) // values.dtype.itemsize
                copy(into, values[first : first + into.size])

    def write_in_pieces(self, name: str, runs: Sequence[ArrayRun]) -> tuple[Shard | None, str]:
        """Write the prepared runs; return the entry of this rank's file, and an error's text."""

        def copy_piece(start: int) -> None:
            self.comm.on_all(lambda: self.copy(runs, start=start))

        try:
            return pieces.write(self.comm, self.retention.store, name, self.image, copy_piece), ""
        except OSError as error:
            return None, "" if self.image is None else one_line(error)

    def gather(self, shard: Shard | None, failure: str) -> Outcome:
        """Bring each rank's written shard, or the reason of its failure, to rank 0.

        Other ranks get an empty outcome.
        """
        if failure and self.image is not None:  # its size tells how much room is missing
            shard = self.image.plan.describe(self.image.file)
        local_report = (shard, failure) if shard or failure else None
        reports = self.comm.gather_object(local_report) or []
        outcome = Outcome([], [])
        for rank, report in enumerate(reports):
            if report is None:
                continue
            written, reason = report
            if written is not None:
                outcome.shards.append(written)
            if reason:
                outcome.failed.append((rank, reason))
        return outcome

    def require_possible(self, manifest: Manifest, count: int) -> None:
        """Check that the prepared checkpoint can be written and read again.

        Args:
            manifest: without shards; only that of rank 0 is used.
            count: for how many checkpoints the store should have room; 0 if of unknown size.
        Raises: CheckpointError, on all ranks.
        """
        store = self.retention.store
        planned = None if self.image is None else self.image.plan.describe(self.image.file)
        shards = self.gather(planned, "").shards

        def check() -> None:
            """Raise CheckpointError if the manifest would be invalid, or the store lacks room."""
            try:
                manifests.decode(manifests.encode(manifest._replace(shards=shards)), "")
            except (SchemaError, CheckpointError) as error:
                raise CheckpointError(f"this run could not save a checkpoint: {error}") from None
            checkpoint_bytes = sum(shard.nbytes for shard in shards)
            free = store.free_bytes()
            if free is not None and free < count * checkpoint_bytes:
                shortage = (
                    f"expected room for {counted(count, 'checkpoint')} of "
                    f"{format_bytes(checkpoint_bytes)} in {store.path('').rstrip('/')}, got "
                    f"{format_bytes(free)} free"
                )
                missing = checkpoint_bytes - free
                if missing > 0 and missing > self.retention.removable_bytes(manifest.step):
                    keep_advice = "lower --keep-checkpoints, " if count > 2 else ""
                    raise CheckpointError(
                        f"{shortage}; make room, {keep_advice}or give another --checkpoint-dir"
                    )
                log.warn(f"The disk may fill up: {shortage}. {FULL_DISK_WARNING}")

        self.comm.on_root(check, slow=True)
        if count and isinstance(store, local.LocalStore):
            self.comm.on_all(self._require_file_size)
        if len(self.comm.layout.nodes) > 1:
            self._try_store([shard._replace(nbytes=1) for shard in shards], manifest.step)

    def _require_file_size(self) -> None:
        """Raise CheckpointError if this rank's file would exceed the process's `ulimit -f`."""
        limit, _ = resource.getrlimit(resource.RLIMIT_FSIZE)
        if self.image is not None and 0 <= limit < self.image.plan.nbytes:
            raise CheckpointError(
                f"expected a limit of file size of at least {format_bytes(self.image.plan.nbytes)} "
                f"for a checkpoint's shard, got {format_bytes(limit)}; run `ulimit -f unlimited` "
                "before the launcher"
            )

    def _try_store(self, expected: Sequence[Shard], step: int) -> None:
        """Let each node write a file of 1 byte, which rank 0 must find.

        Raises: CheckpointError, on all ranks.
        """
        store = self.retention.store

        def write() -> None:
            if self.image is not None:
                store.write(TRIAL, self.image.file, memoryview(b"\n"))

        try:
            self.comm.on_all(write)
            self.comm.on_root(lambda: require_visible(store, TRIAL, expected))
        except (OSError, CheckpointError) as error:
            if self.image is not None:  # the folder may be this node's own
                store.discard(TRIAL)
            removable_bytes = functools.partial(self.retention.removable_bytes, step)
            is_full = not votes.any_true(self.comm, not lacks_room(error))
            if is_full and self.comm.on_root(removable_bytes, slow=True):
                return
            raise CheckpointError(
                f"checkpoints cannot be written to {store.path('').rstrip('/')}: {one_line(error)}"
            ) from None
        self.comm.on_root(lambda: store.discard(TRIAL))

    def _allocate(self, node: Communicator, extents: list[Extent]) -> None:
        """Make the shard of this node, or of this rank if there is no shared memory for it.

        Collective on the node.
        """
        extents_by_rank = node.gather_object(extents) or []
        node_plan = node.on_all(lambda: _plan_for_node(extents_by_rank))
        placement = (node_plan.shard.nbytes, node_plan.offsets) if node_plan else (0, [])
        nbytes, offsets = node.broadcast_object(placement)
        if not nbytes:
            self._offsets = []
            return
        self.memory = _node_memory(node, self._held_bytes(nbytes))
        if self.memory is None:
            self._allocate_alone(extents)
            return
        self._offsets = offsets[node.rank]
        if node_plan is not None:
            layout = self.comm.layout
            file = naming.shard(layout.node_of(self.comm.rank), len(layout.nodes))
            self.image = ShardImage(file, node_plan.shard, self.memory)

    def _held_bytes(self, file_bytes: int) -> int:
        return min(file_bytes, pieces.PIECE_BYTES) if self.in_pieces else file_bytes

    def _allocate_alone(self, extents: list[Extent]) -> None:
        """Make a shard in private memory that holds only this rank's extents."""
        self._offsets = []
        if extents:
            plan, self._offsets = image.plan(extents)
            self.memory = _private_memory(self._held_bytes(plan.nbytes))
            self.image = ShardImage(naming.shard(self.comm.rank, self.comm.size), plan, self.memory)


def _plan_for_node(by_rank: Sequence[Sequence[Extent]]) -> NodePlan | None:
    """Return the plan of one file for these ranks' extents; None if there are none."""
    if not any(by_rank):
        return None
    shard, offsets = image.plan(list(itertools.chain.from_iterable(by_rank)))
    remaining = iter(offsets)
    offsets_by_rank = [list(itertools.islice(remaining, len(extents))) for extents in by_rank]
    return NodePlan(shard, offsets_by_rank)


def _node_memory(node: Communicator, nbytes: int) -> Array | None:
    """Return page-aligned memory that all ranks of a node share; None on all if there is none."""
    if node.size == 1:
        return _private_memory(nbytes)
    if not node.shares_memory:
        return None
    pages = ceil_div(nbytes, node.size * local.PAGE_BYTES)
    return node.transport.shared(pages * local.PAGE_BYTES)


def _private_memory(nbytes: int) -> Array:
    try:
        return local.buffer(nbytes)
    except (OSError, MemoryError):
        raise CheckpointError(
            f"a checkpoint needs {format_bytes(nbytes)} for a copy of this rank's state, which is "
            "not free"
        ) from None
