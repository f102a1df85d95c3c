"""Check options against the number of ranks and against the data, before a run writes any file.

All run on one rank.
"""

from __future__ import annotations

import dataclasses

import numpy as np

from hpcai.data import augment
from hpcai.data.dataset import Dataset
from hpcai.data.spec import DataSpec
from hpcai.errors import UsageError
from hpcai.nn.split import UNSPLIT
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.parallel import mesh, schedules, stages
from hpcai.train import early_stopping
from hpcai.train.builders import base_model, device, own_codec, parts, teacher, user_objects
from hpcai.train.checkpoints import source_model
from hpcai.train.options import compatibility, own_name, rank_limits
from hpcai.train.options.options import Options
from hpcai.train.planning import from_options


def require_ranks(options: Options, ranks: int) -> None:
    """Raise UsageError for options that cannot work on these ranks.

    Only a resumed run may have a batch that does not fit.
    """
    require_mesh(options, ranks)
    if options.resume == "auto" and not from_options.origins(options).has_checkpoints():
        require_mesh(dataclasses.replace(options, resume="never"), ranks)


def require_mesh(options: Options, ranks: int) -> None:
    """Raise UsageError for options that cannot work on this many ranks. Reads no file."""
    axes = mesh.sizes(options.mesh, ranks)
    compatibility.check_mesh(options, *axes)
    compatibility.check_start(options, axes.dp)
    rank_limits.check(options, axes.dp)
    if options.model in LANGUAGE:
        ModelSpec.from_options(options).transformer().check(axes.tp)
    if axes.pp > 1:
        chunks = options.pipeline_chunks or 1
        # These calls are made only for the errors that they raise.
        if options.model in LANGUAGE:
            max_stages = ModelSpec.from_options(options).transformer().max_stages
            stages.balanced_cut([1.0] * max_stages, axes.pp * chunks)
        schedules.plan(options.pipeline_schedule, axes.pp, options.micro_batches, chunks)


def require_data(options: Options, dataset: Dataset, ranks: int) -> None:
    """Raise UsageError or CheckpointError for options that cannot work with these data."""
    model = from_options.model(options)
    if options.dtype == "f16":
        _require_f16_range(dataset)
    if options.augment:
        augment.check(options.augment, dataset, options.image_channels)
    early_stopping.require(from_options.early_stopping(options), dataset)
    if options.optimizer == "muon":
        parts.require_matrices(parts.build_model(model, dataset))
    if (tp := mesh.sizes(options.mesh, ranks).tp) > 1 and options.model not in LANGUAGE:
        parts.build_model(model, dataset, UNSPLIT._replace(parts=tp))  # only for its errors
    if options.device != "auto":
        require_own_objects(options, dataset, ranks, options.device)
    origins = from_options.origins(options)
    if options.weights and not dataset.context and not origins.readable_resumed_meta():
        # a resumed run has its own parameters
        source_model.require_data(
            f"--weights {options.weights}",
            origins.readable_parent_meta(),
            DataSpec.of(dataset),
            transfer=True,
        )
    lora = from_options.lora(options)
    if lora:
        base_model.require(lora, origins, parts.build_model(model, dataset))
    if options.teacher:
        resumes = bool(origins.readable_resumed_meta())
        teacher.require(
            options.teacher,
            dataset,
            parts.build_model(model, dataset),
            model.has_class_weights,
            resumes,
        )


def require_own_objects(options: Options, dataset: Dataset, ranks: int, on_device: str) -> None:
    """Raise UsageError if the user's model, optimizer or codec fails on this data or device."""
    for name in filter(own_name.is_own_codec, from_options.compression(options).all_codecs):
        own_codec.check(name, device.library_of(on_device))
    settings = from_options.model(options)
    optimizer = from_options.optimizer(options)
    if not settings.is_own and not optimizer.is_own:
        return
    model = parts.build_model(settings, dataset)
    user_objects.require_supported(model, options.recompute, options.dtype, on_device)
    early_stopping.require_accuracy(from_options.early_stopping(options), model)
    if settings.is_own:
        is_divided = ranks * options.micro_batches > 1
        user_objects.check_forward(
            settings.name, model, dataset, is_divided, device.library_of(on_device)
        )
    parts.build_optimizer(optimizer, model, device.library_of(on_device))


def _require_f16_range(dataset: Dataset) -> None:
    """Raise UsageError for features that are too large for --dtype f16."""
    if dataset.context or dataset.samples is not None:
        return
    splits = [x for x in (dataset.x_train, dataset.x_test, dataset.x_validation) if x is not None]
    extremes = [float(extreme) for x in splits for extreme in (x.min(), x.max())]
    worst = max((extreme * dataset.scale + dataset.shift for extreme in extremes), key=abs)
    limit = float(np.finfo(np.float16).max)
    if abs(worst) > limit:
        raise UsageError(
            f"--dtype f16 holds numbers up to {limit:,.0f}, but the data have {worst:.6g}; take "
            "bf16 or f32"
        )
