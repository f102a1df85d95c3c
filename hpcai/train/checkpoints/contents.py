"""What a training checkpoint holds: the replica's arrays, and the manifest's metadata."""

from __future__ import annotations

import functools
from typing import Any, TypeVar

import numpy as np

from hpcai.checkpoint.contents import FlatLayout, Manifest
from hpcai.checkpoint.shards import ArrayRun
from hpcai.common import cells
from hpcai.common.xp import namespace
from hpcai.run.state import Capture
from hpcai.train.checkpoints import changed_inputs, identity
from hpcai.train.history import Progress
from hpcai.train.options import remarks
from hpcai.train.replica import Replica
from hpcai.train.reporting import provenance
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import arrays

T = TypeVar("T")


class ReplicaState:
    """The RunState of training.

    Before the arrays change after a capture, call `replica.snapshot.wait_before_change`.
    """

    def __init__(self, settings: TrainingSettings, replica: Replica, progress: Progress):
        self._settings = settings
        self._replica = replica
        self._progress = progress
        self._layouts: list[FlatLayout] = []
        # A forward pass may leave private samples in the model.
        is_sketched = settings.own_model and not settings.private and replica.mesh.world.rank == 0
        self._first_sketches = changed_inputs.sketches(replica.full_model) if is_sketched else {}

    @functools.cached_property
    def _provenance(self) -> dict[str, Any]:
        return provenance.for_options(self._settings)

    def capture(self, step: int) -> Capture:
        """Return this rank's part of a checkpoint. Collective."""
        replica = self._replica
        world = replica.mesh.world
        if not self._layouts:
            self._layouts = self._gather_by_layout(arrays.flat_layout(replica))
        meta = _meta(self._settings, replica, self._progress, world.rank)
        meta["mesh"] = replica.mesh.sizes._asdict()
        meta["ranks"] = world.size
        meta["counters"] = self._gather_by_layout(arrays.counters(replica))
        if self._first_sketches:
            meta["constants"] = {
                name: sketch
                for name, sketch in changed_inputs.sketches(replica.full_model).items()
                if sketch == self._first_sketches.get(name)
            }
        if replica.role.servers:
            meta["servers"] = replica.role.servers
        is_pruned = any(entry.name == "pruned" and entry.counter for entry in replica.persistent())
        runs = arrays.runs(replica) + replica.generators.runs(replica.mesh)
        if world.rank == 0:
            meta["provenance"] = self._provenance
            of_cells = cells.arrays(replica.dataset.encoding)
            runs += [ArrayRun(name, 0, array) for name, array in of_cells.items()]
        return Capture(
            Manifest("training", step, meta, self._layouts),
            runs,
            arrays.layout_index(replica),
            sparse=is_pruned,
            copier=None if namespace(replica.params) is np else replica.snapshot,
        )

    def _gather_by_layout(self, value: T) -> list[T]:
        """Gather on rank 0 the value of each layout's first rank. Collective.

        Other ranks get a list of their own value.
        """
        mesh = self._replica.mesh
        if mesh.dp.size == mesh.world.size:
            return [value]
        entry = (arrays.layout_index(self._replica), value) if mesh.dp.rank == 0 else None
        numbered = mesh.world.gather_object(entry)
        if numbered is None:
            return [value]
        by_index = dict(filter(None, numbered))
        return [by_index[index] for index in sorted(by_index)]


def _meta(
    settings: TrainingSettings, replica: Replica, progress: Progress, rank: int
) -> dict[str, Any]:
    """Return what a checkpoint's manifest says about the run."""
    meta: dict[str, Any] = {
        "identity": identity.of(settings, replica),
        "progress": progress.fields(),
        "compress": settings.compress,
        "cut": replica.cut,
        "options": remarks.recorded(settings),
        "data": replica.dataset.contents,
        "reading": replica.dataset.reading or {},
    }
    meta["buckets"] = {"bytes": replica.bucket_bytes, "layout": str(replica.mesh.world.layout)}
    counters = arrays.named_counters(replica)
    meta["loss_scale"] = counters.pop("loss_scale", None)
    meta["strategy"] = counters
    if settings.keep_best is not None:
        meta["keeps_best"] = True
    if replica.base is not None:
        meta["base"] = replica.base.places
    if replica.dataset.encoding is not None:
        meta["encoding"] = replica.dataset.encoding
    meta["inputs"] = replica.inputs | {"own_model": settings.own_model}
    if rank == 0:  # rank 0 writes the manifest
        meta["parents"] = progress.parents
        # A forward pass may leave private samples in the model.
        if meta["inputs"]["own_model"] and progress.privacy is None:
            from hpcai.run.tracked import unsaved

            meta["unsaved"] = unsaved.digests(unsaved.in_code(replica.full_model, "model", set()))
        if progress.privacy is not None:
            from hpcai.train.optional.private import ledger

            meta["privacy"] = ledger.statement(progress.privacy)
    return meta
