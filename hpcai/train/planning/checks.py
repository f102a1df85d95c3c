"""Check options against the number of ranks and against the data, before a run writes any file.

All run on one rank.
"""

from __future__ import annotations

import numpy as np

from hpcai.common import log
from hpcai.data import augment
from hpcai.data.dataset import Dataset
from hpcai.data.encoding.spec import DataSpec
from hpcai.errors import UsageError
from hpcai.nn.split import UNSPLIT
from hpcai.nn.table import LANGUAGE, ModelSpec
from hpcai.parallel import schedules, stages
from hpcai.train.builders import decay, device, own_codec, parts, user_objects
from hpcai.train.options import compatibility, own_name, rank_limits, remarks
from hpcai.train.settings import TrainingSettings


def require_ranks(settings: TrainingSettings) -> None:
    """Raise UsageError for options that cannot work on these ranks.

    Only a resumed run may have a batch that does not fit.
    """
    require_mesh(settings)
    if settings.resume == "auto" and not settings.origins.has_checkpoints():
        require_mesh(settings.replace(resume="never"))


def require_mesh(settings: TrainingSettings) -> None:
    """Raise UsageError for options that cannot work on this many ranks. Reads no file."""
    axes = settings.axes
    compatibility.check_mesh(settings, *axes)
    compatibility.check_start(settings, axes.dp)
    rank_limits.check(settings, axes.dp)
    if settings.model in LANGUAGE:
        ModelSpec.from_options(settings).transformer().check(axes.tp)
    if axes.pp > 1:
        chunks = settings.pipeline_chunks
        # These calls are made only for the errors that they raise.
        if settings.model in LANGUAGE:
            max_stages = ModelSpec.from_options(settings).transformer().max_stages
            stages.balanced_cut([1.0] * max_stages, axes.pp * chunks)
        schedules.plan(settings.pipeline_schedule, axes.pp, settings.micro_batches, chunks)


def require_public_test_text(settings: TrainingSettings) -> None:
    """Raise UsageError unless the user of a new private run has said which text is public."""
    is_private_text = settings.private and settings.data.startswith("text:")
    if is_private_text and not (settings.test_fraction or settings.origins.readable_resumed_meta()):
        raise UsageError(
            "--private: expected --test-fraction for a text, since the end of the file is for "
            "testing and is not protected. End the file with public text, and pass that text's "
            "share of the bytes or less, such as --test-fraction 0.1"
        )


def require_whole_conversations(settings: TrainingSettings, dataset: Dataset) -> None:
    """Raise UsageError if the default context of a new run cuts conversations."""
    if "context" not in (settings.auto_options or ()):
        return
    from hpcai.data.language import conversations

    cuts = [warning for warning in dataset.warnings if conversations.TOO_LONG in warning]
    if cuts and not settings.origins.readable_resumed_meta():
        raise UsageError(
            f"with the default context, {cuts[0]}; pass a larger --context, or to accept the loss, "
            f"--context {settings.context}"
        )


def require_data(settings: TrainingSettings, dataset: Dataset) -> None:
    """Raise UsageError or CheckpointError for options that cannot work with these data."""
    if settings.dtype == "f16":
        _require_f16_range(dataset)
    is_own_data = own_name.is_own(settings.data)
    if settings.test_fraction and is_own_data and "test_fraction" not in (dataset.encoding or {}):
        raise UsageError(
            "--test-fraction: expected a table or files as data, got arrays or samples; split them "
            "yourself, as (x, y, x_test, y_test)"
        )
    if settings.augment:
        augment.check(settings.augment, dataset, settings.image_channels)
    if settings.optimizer == "muon":
        parts.require_matrices(parts.build_model(settings, dataset))
    if (tp := settings.axes.tp) > 1 and settings.model not in LANGUAGE:
        parts.build_model(settings, dataset, UNSPLIT._replace(parts=tp))  # only for its errors
    if settings.device != "auto":
        require_own_objects(settings, dataset, settings.device)
    resumes = bool(settings.origins.readable_resumed_meta())
    if not resumes:
        remarks.require_effect(settings)
    if settings.weights and not dataset.context and not resumes:  # else it has its own parameters
        from hpcai.train.checkpoints import source_model

        where = f"--weights {settings.weights}"
        meta = settings.origins.readable_parent_meta()
        for warning in source_model.require_data(where, meta, DataSpec.of(dataset), transfer=True):
            log.warn(warning)
    if settings.lora_rank:
        from hpcai.train.builders import base_model

        base_model.require(settings, parts.build_model(settings, dataset))
    if settings.no_decay:  # only for its errors
        trained = parts.describe_trained(settings, parts.build_model(settings, dataset))
        decay.spared_names(settings, trained)
    if settings.teacher:
        from hpcai.train.builders import teacher

        teacher.require(settings, dataset, parts.build_model(settings, dataset))


def require_own_objects(settings: TrainingSettings, dataset: Dataset, on_device: str) -> None:
    """Raise UsageError if the user's model, optimizer or codec fails on this data or device."""
    for name in filter(own_name.is_own_codec, settings.codecs):
        own_codec.check(name, device.library_of(on_device))
    if not settings.own_model and not settings.own_optimizer:
        return
    xp = device.library_of(on_device)
    model = parts.build_model(settings, dataset)
    if settings.own_model:
        user_objects.require_supported(model, settings.recompute, settings.dtype, on_device)
        is_divided = settings.ranks * settings.micro_batches > 1
        user_objects.check_forward(settings.model, model, dataset, is_divided, xp)
    parts.build_optimizer(settings, model, xp)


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
