"""The options that a run takes from the language model of --weights, so that nobody has to repeat
its shape.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from hpcai.checkpoint import finding
from hpcai.checkpoint.described import RunMetadata
from hpcai.checkpoint.pretrained import hub
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import table
from hpcai.nn.transformer import Architecture, merged_architecture
from hpcai.train.options.options import FINE_TUNING, Options, flag

FREE = ("context", "gelu", "norm", "tied", "architecture")
"""The options of a model that a run may set differently from --weights, as far as the parameters
keep their shapes.
"""


def shape_of_weights(
    options: Options, given: Collection[str], longest: int | None = None
) -> dict[str, Any]:
    """Return by name the model and the sizes of --weights, if that is a language model.

    given: the user's options.

    longest: limits the context. With a shorter --context the model keeps its positions.
    Raises: UsageError, CheckpointError.
    """
    if options.weights is None or options.model not in (None, *table.LANGUAGE):
        return {}
    weights = _resumed_base(options, options.weights)
    try:
        model = finding.newest(weights).described
    except (CheckpointError, OSError):
        if continued := _without_weights(options, given):
            return continued
        if hub.is_name(weights) or hub.folder_of(weights):
            raise
        # the start of the run reports the error, unless the run resumes without --weights
        return {"weights": weights}
    if not model.is_language:
        return {"weights": weights}
    is_pretrained = model.inputs.config is not None
    inherited = [name for name in ("model", *model.spec.settings) if name != "dropout"]
    stored = {name: model.identity[name] for name in inherited if name in model.identity}
    if not is_pretrained:  # as in runs of earlier versions
        stored.pop("gelu", None)
    chosen = {
        name: getattr(options, name)
        for name in stored
        if name in given and getattr(options, name) is not None
    }
    for name, value in chosen.items():
        if name not in FREE and stored[name] not in (None, value):
            raise UsageError(
                f"--weights {weights} has {flag(name)} {stored[name]}, got {value}; leave the "
                "option out"
            )
    values = stored | chosen
    positions = model.transformer.max_positions
    if "architecture" in chosen:
        values["architecture"] = merged_architecture(
            stored.get("architecture"), chosen["architecture"]
        )
    values["context"] = min(values["context"], longest or values["context"])
    if values["context"] > positions and is_pretrained:
        raise UsageError(
            f"expected a --context of at most {positions}, as --weights {weights} has, got "
            f"{options.context}"
        )
    architecture = values.get("architecture") or options.architecture
    if values["context"] < positions and not Architecture.from_json(architecture).positions:
        values["architecture"] = merged_architecture(
            architecture, json.dumps({"positions": positions})
        )
    return values | {"weights": weights}


def _resumed_meta(options: Options) -> dict[str, Any]:
    """Return the metadata of the checkpoint that the options resume; empty if there is none, or if
    they name no folder.
    """
    place = options.resume
    if place == "auto":
        place = options.checkpoint_dir or options.run_dir or "never"
    if place == "never" or hub.is_name(place):
        return {}
    try:
        return finding.newest(place).meta
    except (CheckpointError, OSError):
        return {}


def _resumed_base(options: Options, weights: str) -> str:
    """Return the place of a resumed LoRA run's base model, if --weights means that model; else
    `weights`.

    A relative path depends on the working folder, and a name on the hub on the day.
    """
    places = RunMetadata.parse(_resumed_meta(options)).base_places if options.lora_rank else None
    if not places:
        return weights
    is_same_name = places[0].startswith(f"{weights}@")
    is_elsewhere = not os.path.exists(weights) and "://" not in weights and os.path.isabs(places[0])
    if is_same_name or (
        is_elsewhere and Path(weights).name in Path(places[0]).parts and os.path.exists(places[0])
    ):
        return places[0]
    return weights


def _without_weights(options: Options, given: Collection[str]) -> dict[str, Any]:
    """Return all that a resumed run once took from --weights that are gone now.

    Empty if there is no checkpoint of a language model to resume, or if it holds only adapters.
    """
    meta = {} if options.lora_rank else _resumed_meta(options)
    earlier = RunMetadata.parse(meta).options
    if not earlier or (model := meta["identity"]["model"]) not in table.LANGUAGE:
        return {}
    names = {"model", *table.MODELS[model].options, *FINE_TUNING} - {"dropout", *given}
    if "steps" in given:
        names.discard("epochs")
    values = {name: earlier[name] for name in names if name in earlier}
    return values | {"weights": None, "auto_options": ()}
