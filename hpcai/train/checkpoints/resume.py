"""The checkpoints of a run: finding, checking, resuming."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcai.checkpoint import format, naming, privacy
from hpcai.checkpoint.format import CheckpointReader
from hpcai.checkpoint.local import LocalStore
from hpcai.checkpoint.pretrained.hub import COMPANION_FILES
from hpcai.checkpoint.storage import Store
from hpcai.comm import Communicator, WorkGroup
from hpcai.common.log import advisory
from hpcai.data.dataset import Dataset
from hpcai.parallel.stages import Cut
from hpcai.run.folder import RUN_FILES
from hpcai.run.job import Job
from hpcai.train.buckets import OVERLAPPED_BUCKET_BYTES
from hpcai.train.checkpoints import changed_inputs, identity, initial_weights
from hpcai.train.history import Progress
from hpcai.train.options import remarks
from hpcai.train.replica import Replica, new_replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import arrays

if TYPE_CHECKING:
    from hpcai.train.state import restoring

WRITTEN = (*RUN_FILES, "loss.png", "field.png", *COMPANION_FILES, privacy.FILE)
"""The names of the files and folders that a run writes into its folder."""


def is_outdated(settings: TrainingSettings, store: Store, step: int) -> bool:
    """Return whether the resumed checkpoint lacks the `inputs` that predictions need.

    Such a checkpoint is written again, even if no step is left. Only a local folder can replace a
    checkpoint atomically, so in other stores it stays as it is.
    """
    meta = settings.origins.resumed_meta
    if not meta or "inputs" in meta:
        return False
    return isinstance(store, LocalStore) or naming.name_of(step) not in store.names()


@advisory(str)
def changed(settings: TrainingSettings, step: int) -> str:
    """Describe the options that differ from those of the resumed checkpoint, which has this step.

    On one rank.
    """
    source = settings.origins.resumed
    if source is not None and source.step != step:
        # its arrays were broken, so the run has taken an older one
        store, _ = settings.origins.folder.resumed()
        source = format.open_checkpoint(store, naming.name_of(step))
    return "" if source is None else remarks.changed(source.meta.get("options"), settings)


def replica_for(settings: TrainingSettings, dataset: Dataset, comm: Communicator) -> Replica:
    """Return a replica for `restored` or `initial_weights.initialize` to fill. Collective.

    It has the resumed checkpoint's cut and buckets.
    """
    return new_replica(
        settings,
        dataset,
        comm,
        cut(settings, comm),
        bucket_bytes=bucket_bytes(settings, comm),
        is_filled_later=True,
    )


def cut(settings: TrainingSettings, comm: Communicator) -> Cut:
    """Return the resumed checkpoint's pipeline cut, if it has as many stages. Collective."""
    ranks = settings.axes.pp

    def find() -> Cut:
        if settings.origins.resumed is None:
            return None
        stored = settings.origins.resumed.record
        fits = stored.mesh.pp == ranks and len(stored.cut) == ranks * settings.pipeline_chunks
        return [list(stage) for stage in stored.cut] if fits else None

    return comm.on_root(find) if ranks > 1 else None


def bucket_bytes(settings: TrainingSettings, comm: Communicator) -> int | None:
    """Return the resumed checkpoint's bucket size, if it has this layout of nodes. Collective.

    Return None on one node. A checkpoint that records no size had buckets of a fixed size.
    """

    def find() -> int | None:
        meta = settings.origins.resumed_meta
        buckets = meta.get("buckets")
        if buckets is None:
            return OVERLAPPED_BUCKET_BYTES if meta.get("ranks") == comm.size else None
        return buckets["bytes"] if buckets["layout"] == str(comm.layout) else None

    return comm.on_root(find) if len(comm.layout.nodes) > 1 else None


def start_afresh(replica: Replica) -> list[dict[str, str]]:
    """Give the replica the parameters of --weights, if any, and move an earlier run's files aside.

    Returns the parents of the run. Collective.
    """
    settings = replica.settings
    comm = replica.mesh.world
    comm.on_root(settings.origins.folder.require_free)
    parents = initial_weights.initialize(settings.weights, replica, comm)
    if replica.teacher_record:
        parents.append(replica.teacher_record)
    set_aside_earlier_run(settings, comm)
    return parents


def set_aside_earlier_run(settings: TrainingSettings, comm: Communicator) -> None:
    """Move the files of the folder's run away, for a fresh run or a branch. Collective."""
    folder = settings.origins.folder
    # A private run keeps its ledger, since steps before the first checkpoint count too.
    kept_file = privacy.FILE if settings.private and folder.resume != "never" else ""

    def set_aside() -> None:
        if folder.set_aside(name for name in WRITTEN if name != kept_file):
            folder.announce_aside()

    WorkGroup(comm).on_root(set_aside, "moving an earlier run aside")


def restored(replica: Replica, job: Job | None = None) -> Progress | None:
    """Fill `replica` from a checkpoint; return None if there are no checkpoints.

    Writes nothing. Collective.

    job: None where no run is open.
    """
    settings = replica.settings
    comm = replica.mesh.world

    def read(source: CheckpointReader) -> tuple[CheckpointReader, restoring.LoadedState]:
        from hpcai.train.state import restoring

        comm.on_root(lambda: identity.check(source, settings, replica))
        return source, restoring.read(replica, source)

    loaded = settings.origins.folder.read(comm, read) if job is None else job.resume(read)
    if loaded is None:
        return None

    from hpcai.run.tracked import unsaved
    from hpcai.train.state import restoring

    source, state = loaded
    meta = source.meta
    initial_weights.keep_eos_tokens(replica, source)
    layout_index = arrays.layout_index(replica)
    counters = meta["counters"]
    named_counters = {"loss_scale": meta["loss_scale"]} | (meta.get("strategy") or {})
    layout_counters = counters[layout_index] if layout_index < len(counters) else counters[0]
    restoring.restore(replica, state, layout_counters, named_counters)
    is_branch = comm.on_root(settings.origins.folder.is_branch)
    replica.generators.restore(source, replica.mesh, layout_index, is_branch)
    if constants := meta.get("constants"):
        comm.on_root(lambda: changed_inputs.require_constants(constants, replica.full_model))
    if comm.rank == 0 and (saved := meta.get("unsaved")):
        unsaved.warn_of_changes(saved, unsaved.in_code(replica.full_model, "model", set()))

    progress = Progress.from_fields(meta["progress"])
    parents = [parent for parent in source.record.parents if parent["relation"] != "resume"]
    resumed = comm.on_root(lambda: initial_weights.parent("resume", source))
    progress.parents = [*parents, resumed]
    return progress
