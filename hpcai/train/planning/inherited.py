"""The options that a run inherits from the language model of --weights, such as its shape."""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from hpcai.checkpoint import finding
from hpcai.checkpoint.described import RunMetadata, StoredModel
from hpcai.checkpoint.pretrained import hub, llama
from hpcai.common import log
from hpcai.common.options import flag
from hpcai.data import sources
from hpcai.errors import CheckpointError, UsageError
from hpcai.nn import table
from hpcai.nn.rotary import SCALINGS
from hpcai.nn.transformer import Architecture, Transformer, merged_architecture
from hpcai.train.options.defaults import may_accumulate
from hpcai.train.options.options import FINE_TUNING, Options

FREE = ("context", "gelu", "norm", "tied", "architecture")
"""The options that may differ from those of --weights, as long as parameters keep their shapes."""

UNSCALED_ROPE = ("rope_theta", "partial_rotary_factor")
"""The settings of rotary positions that belong to no scaling."""

_BLENDED = ("factor", "original_max_position_embeddings")
_OF_YARN = ("beta_fast", "beta_slow", "truncate", "mscale", "mscale_all_dim", "attention_factor")
SCALED_ROPE = {
    "linear": ("factor",),
    "llama3": (*_BLENDED, "low_freq_factor", "high_freq_factor"),
    "yarn": (*_BLENDED, *_OF_YARN),
}
"""The further settings of each scaling that can lengthen a context."""


def shape_of_weights(
    options: Options, given: Collection[str], max_context: int | None = None
) -> dict[str, Any]:
    """Return by name the model and the sizes of --weights, if that is a language model.

    Args:
        given: the names of the options that the user gave.
        max_context: limits the context. With a shorter --context the model keeps its positions.
    Raises: UsageError, CheckpointError.
    """
    if options.weights is None or options.model not in (None, *table.LANGUAGE):
        return {}
    weights = _resumed_base(options, options.weights)
    try:
        model = finding.newest(weights).described
    except (CheckpointError, OSError):
        resumed_options = _without_weights(options, given)
        if resumed_options:
            log.notice(
                f"--weights {weights} was not found and is ignored, since the run needs only its "
                "checkpoint. To start anew with other weights, give another --run-dir."
            )
            return resumed_options
        if hub.is_name(weights) or hub.folder_of(weights):
            raise
        # the start of the run reports the error, unless the run resumes without --weights
        return {"weights": weights}
    if not model.is_language:
        return {"weights": weights}
    is_pretrained = model.inputs.config is not None
    inherited = [name for name in ("model", *model.spec.settings) if name != "dropout"]
    stored = {name: model.identity[name] for name in inherited if name in model.identity}
    if not is_pretrained:  # only a pretrained model's variant of GELU is inherited
        stored.pop("gelu", None)
    overrides = {
        name: getattr(options, name)
        for name in stored
        if name in given and getattr(options, name) is not None
    }
    for name, value in overrides.items():
        if name not in FREE and stored[name] not in (None, value):
            raise UsageError(
                f"--weights {weights} has {flag(name)} {stored[name]}, got {value}; leave the "
                "option out"
            )
    values = stored | overrides
    positions = model.transformer.max_positions
    if "architecture" in overrides:
        values["architecture"] = _architecture(options, stored.get("architecture"), positions)
    if max_context:
        values["context"] = min(values["context"], max_context)
    architecture = values.get("architecture") or options.architecture
    if is_pretrained:
        _require_positions(weights, model.transformer, architecture, values["context"])
        _warn_of_export(weights, model, architecture)
    if values["context"] < positions and not Architecture.from_json(architecture).positions:
        values["architecture"] = merged_architecture(
            architecture, json.dumps({"positions": positions})
        )
    return values | {"weights": weights}


def _architecture(options: Options, stored: str | None, positions: int) -> str | None:
    """Return the stored architecture with the settings of --architecture.

    Its `rope` keeps the stored settings that it does not name, except those of another scaling.
    """
    assert options.architecture is not None
    merged = merged_architecture(stored, options.architecture)
    given = Architecture.from_json(options.architecture).rope
    if not given or _resumed_meta(options).get("identity", {}).get("architecture") == merged:
        return merged  # a resumed run whose rope is exactly the given one keeps it
    rope = {"rope_type" if name == "type" else name: value for name, value in given.items()}
    kept = Architecture.from_json(stored).rope
    if rope.get("rope_type") not in (None, kept.get("rope_type")):
        kept = {name: kept[name] for name in UNSCALED_ROPE if name in kept}
        if rope["rope_type"] in ("llama3", "yarn"):
            kept["original_max_position_embeddings"] = positions
    return merged_architecture(merged, json.dumps({"rope": {**kept, **rope}}))


def _require_positions(
    weights: str, stored: Transformer, architecture: str | None, context: int
) -> None:
    """Raise UsageError unless a pretrained model has, or is given, positions for this context."""
    chosen = Architecture.from_json(architecture)
    rope_type = chosen.rope.get("rope_type", "default")
    limit = stored.max_positions
    if stored.family == "gpt":
        advice = "a gpt has learned each of its positions"
    elif rope_type in ("longrope", "dynamic"):
        advice = f"hpcai lacks the angles of the rope_type {rope_type} for longer sequences"
    else:
        if context > limit:
            _require_used(rope_type, chosen.rope.keys() - stored.architecture.rope.keys())
        limit = max(limit, chosen.positions)
        advice = (
            f"""to lengthen it, add --architecture '{{"positions": {context}}}', usually with """
            'a larger "rope": {"rope_theta": N}'
        )
    if context > limit:
        raise UsageError(
            f"expected a --context of at most {limit}, as --weights {weights} has, got {context}; "
            f"{advice}"
        )


def _warn_of_export(weights: str, model: StoredModel, architecture: str | None) -> None:
    """Warn before the training if transformers cannot describe the model that it will give."""
    chosen = Architecture.from_json(architecture)
    if llama.can_have_rope(model.inputs.config or {}, chosen):
        return
    try:  # the export then writes a Llama
        llama.config_of(dataclasses.replace(model.transformer, architecture=chosen), (), weights)
    except UsageError:
        log.warn(
            f"transformers has no Phi-3 with the rope_type {chosen.rope['rope_type']}, so `hpcai "
            "export --to hf` will refuse this run's model. To lengthen it and export it, raise "
            'only its "rope_theta".'
        )


def _require_used(rope_type: Any, names: Collection[str]) -> None:
    """Raise UsageError for a setting that this type of rotary positions would ignore."""
    used = ("rope_type", *UNSCALED_ROPE, *SCALED_ROPE.get(str(rope_type), ()))
    unused = sorted(set(names) - set(used))
    if unused and str(rope_type) in SCALINGS:  # another type is refused later
        raise UsageError(
            f"--architecture: expected settings of the rope_type {rope_type}, which are "
            f"{', '.join(used)}; got {unused[0]}"
        )


def _resumed_meta(options: Options) -> dict[str, Any]:
    """Return the metadata of the checkpoint that the options resume; empty if there is none."""
    place = options.resume
    if place == "auto":
        place = options.checkpoint_dir or options.run_dir or "never"
    if place in ("requeue", "never") or hub.is_name(place):
        return {}
    try:
        return finding.newest(place).meta
    except (CheckpointError, OSError):
        return {}


def _resumed_base(options: Options, weights: str) -> str:
    """Return where a resumed LoRA run's base model is, if --weights means it; else `weights`.

    A relative path depends on the working folder, and a name on the hub on the day.
    """
    places = RunMetadata.parse(_resumed_meta(options)).base_places if options.lora_rank else None
    if not places:
        return weights
    base = places[0]
    if base.startswith(f"{weights}@"):  # a name on the hub, with its revision
        return base
    is_missing_here = not os.path.exists(weights) and "://" not in weights
    has_same_name = os.path.isabs(base) and Path(weights).name in Path(base).parts
    if is_missing_here and has_same_name and os.path.exists(base):
        return base
    return weights


def _without_weights(options: Options, given: Collection[str]) -> dict[str, Any]:
    """Return the options that a resumed run inherited from --weights, if those are gone now.

    Empty if there is no checkpoint of a language model to resume, or if it holds only adapters.
    """
    meta = {} if options.lora_rank else _resumed_meta(options)
    stored_options = RunMetadata.parse(meta).options
    if not stored_options:
        return {}
    model = meta["identity"]["model"]
    if model not in table.LANGUAGE:
        return {}
    names = {"model", *table.MODELS[model].options, *FINE_TUNING} - {"dropout", *given}
    if "steps" in given:
        names.discard("epochs")
    values = {name: stored_options[name] for name in names if name in stored_options}
    is_fine_tuned = meta.get("inputs", {}).get("config") or sources.is_chat(options.data)
    sizes_micro_batches = is_fine_tuned and "micro_batches" in names and may_accumulate(options)
    auto_options = ("micro_batches",) if sizes_micro_batches else ()
    return values | {"weights": None, "auto_options": auto_options}
