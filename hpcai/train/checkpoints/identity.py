"""What tells a run from others: the options that make its model, its order of samples, and its data. A checkpoint has it, and
only the same run resumes from there.
"""

from __future__ import annotations

import sys
from typing import Any

from hpcai.checkpoint import weights
from hpcai.checkpoint.format import CheckpointReader
from hpcai.core.text import short_repr
from hpcai.data.fingerprint import changed as changed_data
from hpcai.errors import CheckpointError
from hpcai.nn.table import MODELS
from hpcai.train.options import own_name
from hpcai.train.options.options import RENAMED, Options
from hpcai.train.replica import Replica
from hpcai.train.state import arrays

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

IDENTITY_OF = {"gpt": tuple(MODELS["gpt"].options), "cnn": ("hidden_width",), "fm": ("factors",)}
"""Further options that must be equal for some models."""


def of(options: Options, replica: Replica) -> dict[str, Any]:
    """Return what tells a run from others, JSON-able."""
    names = (*IDENTITY, *IDENTITY_OF.get(options.model or "", ()))
    values = {name: getattr(options, RENAMED.get(name, name)) for name in names}
    values = {name: list(value) if isinstance(value, tuple) else value for name, value in values.items()}
    if own_name.is_own(options.model or ""):  # its function may have moved to another module
        values["model"] = replica.whole.name
    return values | {
        "optimizer": replica.optimizer_name,
        "teacher": replica.teacher and replica.teacher["digest"],
        "parameters": [[s.name, list(s.shape)] for s in arrays.whole_layout(replica.whole).slots],
    }


def check(found: CheckpointReader, options: Options, replica: Replica) -> None:
    """Raise CheckpointError if the checkpoint is of another run: one with another model, order of samples, or data."""
    weights.require_unquantised(found.path, found.meta, "trained further")
    weights.require_run(found.path, found.meta)
    new = of(options, replica)
    old = {name: MODELS[model].options[name] for model, names in IDENTITY_OF.items() if model == options.model for name in names}
    old |= found.meta.get("identity", {})
    if old.get("validation") == new["validation"]:  # otherwise the message is about --validation, the cause of other data
        _check_data(found, replica)
    differing = [name for name in new if old.get(name) != new[name]]
    if differing:
        name = differing[0]
        said = {"parameters": "other parameters", "teacher": "another --teacher, or with none"}.get(name, "")
        if not said:
            said = f"{_as_option(name, old.get(name))}, but this run has {_as_option(name, new[name])}"
        raise CheckpointError(
            f"checkpoint {found.path} was made with {said}; give the same options, or start afresh without --resume"
        )
    for one in replica.persistent():
        if one.placement in ("replicated", "shard") and one.array is not None and one.name.startswith(("params", "optimizer.")):
            name = arrays.name_in(found, one)
            if found.dtypes.get(name, found.dtypes.get(f"{name}.0")) != one.array.dtype:
                raise CheckpointError(f"checkpoint {found.path} has no array {one.name} of {one.array.dtype}")


def _as_option(name: str, value: Any) -> str:
    """Return an option as it is written on the command line."""
    if value is None:
        return f"no --{name}"
    return short_repr(
        f"--{RENAMED.get(name, name).replace('_', '-')} {','.join(map(str, value)) if isinstance(value, list) else value}"
    ).strip("'")


def _check_data(found: CheckpointReader, replica: Replica) -> None:
    """Raise CheckpointError if the contents of the data have changed; their location may change."""
    then, now = found.meta.get("data"), replica.contents
    if not isinstance(then, dict) or now is None:
        print(f"hpcai: warning: {found.path} does not describe its data, so data are not compared", file=sys.stderr, flush=True)
    elif said := changed_data(then, now):
        raise CheckpointError(
            f"checkpoint {found.path} was made with other data: {said}; give the same data, or start afresh without --resume"
        )
