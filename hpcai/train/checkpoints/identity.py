"""The identity of a run: the options that determine its model and its order of samples, and its
data.

Each checkpoint stores the identity, and only a run with the same identity may resume from the
checkpoint.
"""

from __future__ import annotations

from typing import Any

from hpcai.checkpoint import adapters, weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.core import log
from hpcai.core.text import short_repr
from hpcai.data.fingerprint import Contents
from hpcai.data.fingerprint import changed as changed_data
from hpcai.data.spec import DataSpec
from hpcai.errors import CheckpointError
from hpcai.nn.table import MODELS
from hpcai.train.checkpoints import source_model
from hpcai.train.options import own_name
from hpcai.train.options.options import RENAMED
from hpcai.train.options.record import OptionsRecord
from hpcai.train.replica import Replica
from hpcai.train.state import arrays, restoring

IDENTITY = (
    "model",
    "hidden",
    "channels",
    "image_channels",
    "activation",
    "batch",
    "optimizer",
    "reduction",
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

TEMPLATE_TIME = "template_time"
"""The time that a chat template writes: a key of a data set's `contents`, and of a checkpoint's
metadata.
"""


def data_of(replica: Replica) -> Contents | None:
    """Return the fingerprint of the run's data."""
    return replica.contents and {
        name: value for name, value in replica.contents.items() if name != TEMPLATE_TIME
    }


def of(record: OptionsRecord, replica: Replica) -> dict[str, Any]:
    """Return the identity of a run, as JSON values."""
    names = (*IDENTITY, *IDENTITY_OF.get(record.value("model"), ()))
    values = {name: record.value(name) for name in names}
    values = {
        name: list(value) if isinstance(value, tuple) else value for name, value in values.items()
    }
    if own_name.is_own(record.value("model")):  # its function may have moved to another module
        values["model"] = replica.whole.name
    if record.value("architecture") is None:
        # the identity of a gpt stays as earlier versions wrote it
        values.pop("architecture", None)
    if record.value("augment"):  # the identity of other runs stays as earlier versions wrote it
        values["augment"] = list(record.value("augment"))
    if replica.base is not None:
        values |= replica.base.identity
    return values | {
        "optimizer": replica.optimizer_name,
        "teacher": replica.teacher and replica.teacher["digest"],
        "parameters": [
            [slot.name, list(slot.shape)] for slot in arrays.whole_layout(replica.whole).slots
        ],
    }


def check(checkpoint: CheckpointReader, record: OptionsRecord, replica: Replica) -> None:
    """Raise CheckpointError if the checkpoint belongs to a run with another model, order of
    samples, or data.
    """
    weights.require_unquantised(checkpoint.path, checkpoint.meta, "trained further")
    weights.require_run(checkpoint)
    if (was_private := "privacy" in checkpoint.meta["progress"]) != bool(record.value("private")):
        advice = (
            "give --private as before"
            if was_private
            else "its steps had no noise; start afresh without --resume"
        )
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made with{'' if was_private else 'out'} --private; "
            f"{advice}"
        )
    new = dict.fromkeys(("augment", "architecture", *adapters.IDENTITY)) | of(record, replica)
    old = {
        name: MODELS[model].options[name]
        for model, names in IDENTITY_OF.items()
        if model == record.value("model")
        for name in names
    }
    old |= checkpoint.meta.get("identity", {})
    if old.get("teacher") == "" and new["teacher"]:
        # earlier versions stored no digest of a pretrained teacher
        old["teacher"] = new["teacher"]
    if old.get("validation") == new["validation"]:
        # otherwise the message is about --validation, the cause of other data
        _check_data(checkpoint, replica)
    differing = [name for name in new if old.get(name) != new[name]]
    if differing:
        name = differing[0]
        words = {
            "parameters": "other parameters",
            "teacher": "another --teacher, or with none",
            "base": "other --weights",
        }
        difference = words.get(name, "")
        if not difference:
            difference = (
                f"{_as_option(name, old.get(name))}, but this run has {_as_option(name, new[name])}"
            )
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made with {difference}; give the same options, or "
            "start afresh without --resume"
        )
    data = DataSpec.parse(replica.inputs | (replica.encoding or {}))
    source_model.require_data(f"checkpoint {checkpoint.path}", checkpoint.meta, data, transfer=True)
    for entry in replica.persistent():
        if entry.placement not in ("replicated", "shard") or entry.array is None:
            continue
        stored = checkpoint.dtypes.get(restoring.stored_name(checkpoint, entry))
        if entry.name.startswith(("params", "optimizer.")) and (
            stored is None or stored != entry.array.dtype
        ):
            raise CheckpointError(
                f"checkpoint {checkpoint.path} has no array {entry.name} of {entry.array.dtype}"
            )


def _as_option(name: str, value: Any) -> str:
    """Return an option as it is written on the command line."""
    if value is None or (name == "lora_targets" and not value):
        return f"no --{name.replace('lora_', 'lora-')}"
    return short_repr(
        f"--{RENAMED.get(name, name).replace('_', '-')} "
        f"{','.join(map(str, value)) if isinstance(value, list) else value}"
    ).strip("'")


def _check_data(checkpoint: CheckpointReader, replica: Replica) -> None:
    """Raise CheckpointError if the contents of the data have changed; their location may change."""
    before = checkpoint.meta.get("data")
    now = data_of(replica)
    if not isinstance(before, dict) or now is None:
        log.warn(f"{checkpoint.path} does not describe its data, so data are not compared")
    elif difference := changed_data(before, now):
        raise CheckpointError(
            f"checkpoint {checkpoint.path} was made with other data: {difference}; "
            "give the same data, or start afresh without --resume"
        )
