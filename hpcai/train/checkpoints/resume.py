"""The checkpoints of a run: finding, checking, resuming."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from hpcai.checkpoint import format, naming
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained.hub import COMPANION_FILES
from hpcai.checkpoint.storage import Store
from hpcai.comm import Communicator
from hpcai.errors import CheckpointError
from hpcai.parallel.stages import Cut
from hpcai.run.folder import RUN_FILES
from hpcai.run.job import Job
from hpcai.run.tracked import unsaved
from hpcai.train.buckets import OVERLAPPED_BUCKET_BYTES
from hpcai.train.checkpoints import identity, initial_weights
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.groups import Parallelism
from hpcai.train.history import Progress
from hpcai.train.options.record import OptionsRecord
from hpcai.train.private import ledger
from hpcai.train.replica import Replica
from hpcai.train.state import arrays, restoring

WRITTEN = (*RUN_FILES, "loss.png", "field.png", *COMPANION_FILES, ledger.FILE)
"""The names of the files and folders that a run writes into its folder."""


def is_outdated(origins: Origins, store: Store, step: int) -> bool:
    """Return whether the resumed checkpoint is in an old format that lacks what predictions need.

    Such a checkpoint is written again, even if no step is left. Only a local folder can replace a
    checkpoint atomically, so in other stores the old checkpoint stays.
    """
    meta = origins.resumed_meta
    if not meta or "inputs" in meta:
        return False
    return isinstance(store, LocalStore) or naming.name_of(step) not in store.names()


def changed(origins: Origins, record: OptionsRecord, step: int) -> str:
    """Describe the options that differ from those of the resumed checkpoint, which has this step.

    On one rank.
    """
    with contextlib.suppress(CheckpointError, OSError):
        source = origins.resumed
        if source is not None and source.step != step:
            # its arrays were broken, so the run has taken an older one
            store, _ = origins.folder.resumed()
            source = format.open_checkpoint(store, naming.name_of(step))
        if source is not None:
            return record.changes_since(source.meta.get("options"))
    return ""


def cut(origins: Origins, parallelism: Parallelism, comm: Communicator) -> Cut:
    """Return the resumed checkpoint's pipeline cut, if it has as many stages. Collective."""
    ranks = parallelism.axes.pp

    def find() -> Cut:
        if origins.resumed is None:
            return None
        stored = origins.resumed.record
        fits = stored.mesh.pp == ranks and len(stored.cut) == ranks * parallelism.chunks
        return [list(stage) for stage in stored.cut] if fits else None

    return comm.on_root(find) if ranks > 1 else None


def bucket_bytes(origins: Origins, comm: Communicator) -> int | None:
    """Return the resumed checkpoint's bucket size, if it has this layout of nodes. Collective.

    Return None on one node. A checkpoint that records no size had buckets of a fixed size.
    """

    def find() -> int | None:
        meta = origins.resumed_meta
        buckets = meta.get("buckets")
        if buckets is None:
            return OVERLAPPED_BUCKET_BYTES if meta.get("ranks") == comm.size else None
        return buckets["bytes"] if buckets["layout"] == str(comm.layout) else None

    return comm.on_root(find) if len(comm.layout.nodes) > 1 else None


def start(origins: Origins, record: OptionsRecord, replica: Replica, job: Job) -> Progress:
    """Return the progress from which to begin.

    With a checkpoint, `replica` is filled from it. Without one, files of an earlier run in the
    folder are moved to previous-N, so that runs do not mix. Collective.

    Raises: CheckpointError, on all ranks, if no candidate can be read, or the checkpoint belongs to
        another run.
    """
    return restored(origins, record, replica, job.resume) or start_afresh(origins, replica)


def start_afresh(origins: Origins, replica: Replica, is_private: bool = False) -> Progress:
    """Give the replica the parameters of --weights, if any, and move an earlier run's files aside.

    Collective.
    """
    comm = replica.mesh.world
    folder = origins.folder
    comm.on_root(folder.require_free)
    parents = initial_weights.initialize(origins.weights, replica, comm)
    if replica.teacher:
        parents.append(replica.teacher)
    # A private run keeps its ledger, since steps before the first checkpoint count too.
    kept_file = ledger.FILE if is_private and folder.resume != "never" else ""

    def set_aside() -> None:
        if folder.set_aside(name for name in WRITTEN if name != kept_file):
            folder.announce_aside()

    comm.on_root(set_aside)
    return Progress(parents=parents)


def restored(
    origins: Origins, record: OptionsRecord, replica: Replica, search: Search | None = None
) -> Progress | None:
    """Fill `replica` from a checkpoint as in `start`; return None if there are no checkpoints.

    Writes nothing. Collective.

    search: `Run.resume`; None where no run is open.
    """
    comm = replica.mesh.world

    def read(source: CheckpointReader) -> _Loaded:
        comm.on_root(lambda: identity.check(source, record, replica))
        return source, restoring.read(replica, source)

    loaded = origins.folder.read(comm, read) if search is None else search(read)
    if loaded is None:
        return None

    source, state = loaded
    meta = source.meta
    initial_weights.keep_eos_tokens(replica, source)
    layout_index = arrays.layout_index(replica)
    counters = meta["counters"]
    named_counters = {"loss_scale": meta["loss_scale"]} | (meta.get("strategy") or {})
    layout_counters = counters[layout_index] if layout_index < len(counters) else counters[0]
    restoring.restore(replica, state, layout_counters, named_counters)
    if comm.rank == 0 and (saved := meta.get("unsaved")):
        unsaved.warn_of_changes(saved, unsaved.in_code(replica.full_model, "model", set()))

    progress = Progress.from_fields(meta["progress"])
    parents = [parent for parent in source.record.parents if parent["relation"] != "resume"]
    resumed = comm.on_root(lambda: initial_weights.parent("resume", source))
    progress.parents = [*parents, resumed]
    return progress


_Loaded = tuple[CheckpointReader, restoring.LoadedState]
"""A checkpoint, and the arrays that this rank has read from it."""

Search = Callable[[Callable[[CheckpointReader], _Loaded]], _Loaded | None]
"""search(read) tries `read` on the checkpoints, newest first, until one can be loaded."""


def newest(folder: Path) -> Path | None:
    """Return the newest checkpoint of a run's folder; None if there is none."""
    checkpoints = format.list_checkpoints(folder / "checkpoints")
    return checkpoints[-1] if checkpoints else None
