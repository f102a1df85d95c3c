"""Resolve options into a plan.

`draft` resolves them against the device and the data, and `finalize`, in the locked folder, against
the checkpoints. Rank 0 makes each decision that needs files, and sends only the chosen values, so
every rank keeps its users' objects.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np

from hpcai.comm import Communicator, WorkGroup
from hpcai.core import log
from hpcai.data.dataset import Dataset
from hpcai.data.sparse import SparseRows
from hpcai.errors import UsageError
from hpcai.parallel import mesh
from hpcai.strategies import named as strategies
from hpcai.train import guard
from hpcai.train.builders import class_weights, device, parts
from hpcai.train.checkpoints import source_model
from hpcai.train.checkpoints.origins import Origins
from hpcai.train.options import compatibility
from hpcai.train.options.options import Options
from hpcai.train.plan import TrainingPlan
from hpcai.train.planning import (
    checks,
    field_defaults,
    fine_tuning,
    from_options,
    kept_zeros,
    small_table,
)
from hpcai.train.private import budget
from hpcai.train.reporting import curve, outputs, provenance
from hpcai.train.setup import auto_compress, data, data_files, memory_check


def draft(options: Options, comm: Communicator, ranks: int) -> tuple[TrainingPlan, Dataset]:
    """Load the data, and return a plan that lacks only the decisions of `finalize`.

    Writes nothing. Collective.

    Args:
        options: the completed options (see files.py).
        ranks: how many ranks train.
    Raises: UsageError, DataError, CheckpointError, on all ranks.
    """
    origins = from_options.origins(options)
    if device.library(from_options.compute(options), comm) is np:
        options = _override(options, {"device": "cpu"})
    if options.guard:
        guard.require_equal_arithmetic(comm)

    options, dataset = _with_data(options, origins, comm, ranks)
    if options.device == "auto":
        chosen = comm.on_root(lambda: _device_for_own_objects(options, dataset, ranks))
        options = _override(options, chosen)
    if options.private:
        private = options.private
        model = from_options.model(options)
        comm.on_root(
            lambda: budget.require(
                dict(private), dataset, parts.build_model(model, dataset), options.dtype
            )
        )
    dataset = class_weights.resolve(options.class_weights, dataset, comm)

    # the data may have changed the batch
    compatibility.check_mesh(options, *mesh.sizes(options.mesh, ranks))
    return from_options.plan_of(options, dataset, ranks, origins), dataset


def finalize(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> TrainingPlan:
    """Return the final plan, once the run's folder is locked.

    Collective among the ranks that train.
    """
    comm.on_root(plan.origins.refresh)
    comm.on_root(lambda: outputs.require_writable(plan.outputs, plan.origins))
    plan = with_kept_zeros(plan, dataset, comm)
    memory_check.require(plan, dataset, comm)
    source_model.download(plan.origins.weights, comm)
    plan = with_codec(plan, dataset, comm)
    # The first call is slow, and should not fall into a step.
    comm.on_root(lambda: provenance.for_options(plan.record))
    return plan


def with_kept_zeros(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> TrainingPlan:
    """Return the plan with --prune keep if it resumes a pruned run. Collective."""
    chosen = kept_zeros.choose(plan.record.options, plan.origins, comm)
    return _replan(plan, chosen, dataset, comm.size)


def with_codec(plan: TrainingPlan, dataset: Dataset, comm: Communicator) -> TrainingPlan:
    """Return the plan with a codec in place of --compress auto. Collective."""
    if plan.compression.codec != "auto":
        return plan
    compression = plan.compression.with_codec(auto_compress.choose(plan, dataset, comm))
    chosen = {"compress": compression.codec, "compress_layers": compression.exceptions}
    return _replan(plan, chosen, dataset, comm.size)


def with_synchronous_steps(plan: TrainingPlan, dataset: Dataset) -> TrainingPlan:
    """Return the plan of a trial run, whose ranks must be synchronous to have one step time."""
    strategy = strategies.synchronous_equivalent(plan.strategy.name)
    options = _override(plan.record.options, {"strategy": strategy, "pulls": "exact"})
    return from_options.plan_of(options, dataset, math.prod(plan.parallelism.axes), plan.origins)


def load_local(
    options: Options, origins: Origins | None = None, fits_scales: bool = True
) -> Dataset:
    """Return the data set on this rank only, split as in the runs that the options build on."""
    origins = origins or from_options.origins(options)
    options = _override(options, small_table.inherited(options, origins))
    return data.load_local(from_options.data(options), origins, fits_scales)


def _override(options: Options, chosen: Mapping[str, Any]) -> Options:
    return dataclasses.replace(options, **chosen) if chosen else options


def _replan(
    plan: TrainingPlan, chosen: Mapping[str, Any], dataset: Dataset, ranks: int
) -> TrainingPlan:
    """Return the plan with these options changed.

    Raises: UsageError if the others do not work with them.
    """
    if not chosen:
        return plan
    options = _override(plan.record.options, chosen)
    compatibility.check(options)
    compatibility.check_mesh(options, *plan.parallelism.axes)
    return from_options.plan_of(options, dataset, ranks, plan.origins)


def _with_data(
    options: Options, origins: Origins, comm: Communicator, ranks: int
) -> tuple[Options, Dataset]:
    """Return the options with the defaults for their data, and the data set. Collective."""
    provisional: dict[str, Any] = {}
    if options.weights:
        provisional = comm.on_root(lambda: fine_tuning.defaults(options, origins, ranks))
    if not provisional:  # the run does not fine-tune
        dataset, chosen = _load(options, origins, comm, ranks)
        return _override(options, chosen), dataset

    def choose_context() -> dict[str, Any]:
        return fine_tuning.choose_context(
            _override(options, provisional), origins, lambda tried: load_local(tried, origins)
        )

    # The context decides the windows, and their number then decides the final defaults.
    context = WorkGroup(comm).on_root(choose_context)
    dataset, _ = _load(_override(options, provisional | context), origins, comm, ranks)
    shortened = _override(options, context)
    defaults = comm.on_root(lambda: fine_tuning.defaults(shortened, origins, ranks, dataset))
    final = _override(shortened, defaults)
    if comm.rank == 0:
        log.notice(f"for fine-tuning the defaults are {fine_tuning.chosen_flags(final)}")
    return _override(final, {"auto_options": ()}), dataset


def _load(
    options: Options, origins: Origins, comm: Communicator, ranks: int
) -> tuple[Dataset, dict[str, Any]]:
    """Return the checked data set, and the defaults that it gets for fields or a small table.

    Collective.
    """
    settings = from_options.data(options)
    if data_files.is_read_together(settings):
        compatibility.require_for_loaders(options)
        dataset = data.load(settings, origins, comm)
        # The call is made for its checks and notes. All ranks have the data set, so return only
        # its name, which on_root broadcasts.
        WorkGroup(comm).on_root(lambda: prepare(options, origins, ranks, dataset).name)
        chosen = comm.on_root(lambda: field_defaults.choose(options, origins, dataset, ranks))
        return dataset, chosen or {"auto_options": ()}
    dataset = data.broadcast_dataset(
        comm,
        lambda: prepare(options, origins, ranks),
        lambda: load_local(options, origins, fits_scales=False),
        function=data.function_of(settings),
    )
    chosen = WorkGroup(comm).on_root(lambda: _defaults(options, origins, dataset, ranks))
    return dataset, chosen


def _defaults(options: Options, origins: Origins, dataset: Dataset, ranks: int) -> dict[str, Any]:
    for_fields = field_defaults.choose(options, origins, dataset, ranks)
    return for_fields or small_table.choose(options, origins, dataset)


def prepare(
    options: Options, origins: Origins, ranks: int, opened: Dataset | None = None
) -> Dataset:
    """Check the options, load the data unless `opened` is given, and print their notes. On rank 0.

    Raises: UsageError, DataError.
    """
    checks.require_ranks(options, ranks)
    if options.plot:
        curve.require_matplotlib()
    dataset = opened or load_local(options, origins)
    options = _override(options, _defaults(options, origins, dataset, ranks))
    checks.require_data(options, dataset, ranks)
    train_source = dataset.samples[0] if dataset.samples else None
    if options.strategy == "hogwild" and isinstance(train_source, SparseRows):
        # The first access reorders the cells. After the broadcast each rank would need a copy.
        _ = train_source.frequent
    for note in filter(None, (*dataset.notes, small_table.note(options, dataset))):
        print(note if note.startswith(" ") else f"hpcai: {note}", file=sys.stderr)
    for warning in dataset.warnings:
        log.warn(warning)
    return dataset


def _device_for_own_objects(options: Options, dataset: Dataset, ranks: int) -> dict[str, str]:
    """Choose the device for --device auto on GPUs: the CPU if a user's object needs it."""
    try:
        checks.require_own_objects(options, dataset, ranks, "cuda")
    except UsageError as error:
        checks.require_own_objects(options, dataset, ranks, "cpu")
        log.notice(f"--device auto takes the CPU: {error}")
        return {"device": "cpu"}
    return {"device": "cuda"}
