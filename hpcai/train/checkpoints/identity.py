"""The identity of a run: its data, and the options that decide its model and order of samples.

Each checkpoint stores the identity, and only a run with the same identity may resume from the
checkpoint.
"""

from __future__ import annotations

from typing import Any

from hpcai.checkpoint.format import CheckpointReader
from hpcai.common import log
from hpcai.common.text import short_repr
from hpcai.data.encoding.spec import DataSpec
from hpcai.data.fingerprint import describe_change as changed_data
from hpcai.errors import CheckpointError
from hpcai.nn.table import MODELS
from hpcai.train.replica import Replica
from hpcai.train.settings import TrainingSettings
from hpcai.train.state import arrays

IDENTITY = (
    "model",
    "hidden",
    "channels",
    "image_channels",
    "activation",
    "batch",
    "optimizer",
    "loss_reduction",
    "seed",
    "dtype",
    "validation",
    "quantize",
)
"""The options that must be equal in a run and in the checkpoint from which it resumes."""

IDENTITY_OF = {
    model: tuple(name for name in row.options if name not in IDENTITY)
    for model, row in MODELS.items()
}
"""Further options that must be equal for some models."""

_DIFFERENCES = {
    "parameters": "other parameters",
    "teacher": "another --teacher, or with none",
    "base": "other --weights",
}
"""What follows "was made with" for the entries of an identity that are not options."""


def of(settings: TrainingSettings, replica: Replica) -> dict[str, Any]:
    """Return the identity of a run, as JSON values."""
    names = (*IDENTITY, *IDENTITY_OF.get(settings.model, ()))
    values = {name: getattr(settings, name) for name in names}
    values = {
        name: list(value) if isinstance(value, tuple) else value for name, value in values.items()
    }
    values["reduction"] = values.pop("loss_reduction")  # its key in a manifest
    if settings.own_model:  # its function may have moved to another module
        values["model"] = replica.full_model.name
    # These are optional: a checkpoint states them only if they are used.
    if settings.architecture is None:
        values.pop("architecture", None)
    if settings.augment:
        values["augment"] = list(settings.augment)
    if settings.test_fraction:
        values["test_fraction"] = settings.test_fraction
    if replica.base is not None:
        values |= replica.base.identity
    return values | {
        "optimizer": replica.optimizer_name,
        "teacher": replica.teacher_record and replica.teacher_record["digest"],
        "parameters": [
            [slot.name, list(slot.shape)] for slot in arrays.full_layout(replica.full_model).slots
        ],
    }


def check(checkpoint: CheckpointReader, settings: TrainingSettings, replica: Replica) -> None:
    """Raise CheckpointError if the checkpoint is of a run with another identity."""
    from hpcai.checkpoint import adapters, weights

    weights.require_unquantized(checkpoint.path, checkpoint.meta, "trained further")
    weights.require_run(checkpoint)
    _check_privacy(checkpoint, bool(settings.private))

    optional = dict.fromkeys(("augment", "architecture", "test_fraction", *adapters.IDENTITY))
    new = optional | of(settings, replica)
    # An option that is not stated has its default, and an empty digest fits any teacher.
    model = settings.model
    old = {name: MODELS[model].options[name] for name in IDENTITY_OF.get(model, ())}
    old |= checkpoint.meta.get("identity", {})
    if old.get("teacher") == "" and new["teacher"]:
        old["teacher"] = new["teacher"]
    if all(old.get(name) == new.get(name) for name in ("validation", "test_fraction", "context")):
        # Otherwise the message should be about that option, the cause of other data.
        _check_data(checkpoint, replica)
    for name in new:
        if old.get(name) != new[name]:
            difference = _DIFFERENCES.get(name) or (
                f"{_as_option(name, old.get(name))}, but this run has {_as_option(name, new[name])}"
            )
            raise CheckpointError(
                f"checkpoint {checkpoint.path} was made with {difference}; give the same options, "
                "or start afresh without --resume"
            )

    data = DataSpec.parse(replica.inputs | (replica.dataset.encoding or {}))
    from hpcai.train.checkpoints import source_model

    source_model.require_data(f"checkpoint {checkpoint.path}", checkpoint.meta, data, transfer=True)
    _check_arrays(checkpoint, replica)


def _check_privacy(checkpoint: CheckpointReader, is_private: bool) -> None:
    """Raise CheckpointError if only one of the checkpoint and the run is private."""
    was_private = "privacy" in checkpoint.meta["progress"]
    if was_private and not is_private:
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made with --private; give --private as before"
        )
    if is_private and not was_private:
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made without --private; its steps had no noise; "
            "start afresh without --resume"
        )


def _check_arrays(checkpoint: CheckpointReader, replica: Replica) -> None:
    """Raise CheckpointError unless the checkpoint has parameters and optimizer state that fit."""
    from hpcai.train.state import restoring

    for entry in replica.persistent():
        if entry.placement not in ("replicated", "shard") or entry.array is None:
            continue
        stored_dtype = checkpoint.dtypes.get(restoring.stored_name(checkpoint, entry))
        is_required = entry.name.startswith(("params", "optimizer."))
        if is_required and (stored_dtype is None or stored_dtype != entry.array.dtype):
            raise CheckpointError(
                f"checkpoint {checkpoint.path} has no array {entry.name} of {entry.array.dtype}"
            )


def _as_option(name: str, value: Any) -> str:
    """Return an option as it is written on the command line."""
    if value is None or (name == "lora_targets" and not value):
        return f"no --{name.replace('_', '-')}"
    flag = "loss-reduction" if name == "reduction" else name.replace("_", "-")
    text = ",".join(map(str, value)) if isinstance(value, list) else value
    return short_repr(f"--{flag} {text}").strip("'")


def _check_data(checkpoint: CheckpointReader, replica: Replica) -> None:
    """Raise CheckpointError if the contents of the data have changed; their location may change."""
    stored_data = checkpoint.meta.get("data")
    current_data = replica.dataset.contents
    if not isinstance(stored_data, dict) or current_data is None:
        log.warn(
            f"{checkpoint.path} does not describe its data, so data are not compared: the run "
            "resumes even if the dataset has changed. Check that --data is the same as in the "
            "original run."
        )
        return
    difference = changed_data(stored_data, current_data)
    if difference:
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made with other data: {difference}; "
            "give the same data, or start afresh without --resume"
        )
