"""Whole units leave a model, the least important ones, and what is left is a smaller dense model: a really faster one."""

from __future__ import annotations

from math import ceil
from types import SimpleNamespace
from typing import Any

import numpy as np

from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import models, table
from hpcai.shrink.importance import importance
from hpcai.shrink.refit import refitted
from hpcai.shrink.shrunken import Setting, Shrunken
from hpcai.shrink.units import Units, blocks, chosen, units


def structured(model: Shrunken, fraction: float, setting: Setting) -> Shrunken:
    """Return the model without that fraction of the units of each layer, or without that fraction of a gpt's blocks.

    Without data it computes what the model would if these units, or blocks, had the output 0. With data the layers after units
    that go are refitted, and compute nearly what they did. Raises: UsageError.
    """
    found = units(model)
    if setting.options["remove"] == "blocks":
        return _without_blocks(model, fraction, found, importance(model, found, setting))
    found = chosen(found, setting.options["structured_layers"])
    multiple = setting.options["multiple_of"]
    _require_multiples(found, multiple)
    scores = importance(model, found, setting)
    kept = [np.sort(np.argsort(-score, kind="stable")[: _left(len(score), fraction, multiple)]) for score in scores]
    return without_units(refitted(model, found, kept, setting) if setting.data else model, found, kept)


def without_units(model: Shrunken, found: list[Units], kept: list[Array]) -> Shrunken:
    """Return the model that has of the units `found` only those that are `kept`: an array of their numbers for each layer."""
    arrays = dict(model.arrays)
    for one, some in zip(found, kept, strict=True):
        for place in (*one.made, one.read):
            arrays[place.name] = np.ascontiguousarray(place.seen(arrays[place.name], one.size)[:, some])
    return _rebuilt(model, arrays, _resized(model, {one.kind: len(some) for one, some in zip(found, kept, strict=True)}))


def _left(count: int, fraction: float, multiple: int = 1) -> int:
    """Return how many of `count` are left: a multiple of `multiple`, which is not above `count`.

    >>> _left(6, 0.5), _left(6, 0.5, 2), _left(6, 0.1, 4)
    (3, 4, 4)
    """
    return min(count // multiple, max(1, ceil(round((1 - fraction) * count) / multiple))) * multiple


def _require_multiples(found: list[Units], multiple: int) -> None:
    """Raise UsageError if a layer has fewer units than --multiple-of says."""
    least = min(found, key=lambda one: one.size)
    if least.size < multiple:
        raise UsageError(
            f"--multiple-of {multiple}: {least.name} has {counted(least.size, 'unit')}, so no multiple of {multiple} can be "
            f"left; take {least.size} or a divisor of it, or name larger layers by --structured-layers"
        )


def _without_blocks(model: Shrunken, fraction: float, found: list[Units], scores: list[Array]) -> Shrunken:
    """Return the model without the blocks whose units are the least important together."""
    names = blocks(model.arrays)
    if not names:
        raise UsageError(f"--remove blocks is for gpts, which have blocks; {model.path} has model {model.identity['model']}")
    total = dict.fromkeys(names, 0.0)
    for one, score in zip(found, scores, strict=True):
        total[one.name.partition("/")[0]] += float(score.sum())
    best = sorted(names, key=lambda name: -total[name])[: _left(len(names), fraction)]
    renamed = {name: f"block{i}" for i, name in enumerate(sorted(best, key=names.index), 1)}
    parted = {name: name.partition("/") for name in model.arrays}
    arrays = {
        f"{renamed.get(block, block)}{slash}{rest}": model.arrays[name]
        for name, (block, slash, rest) in parted.items()
        if block in renamed or block not in names
    }
    made = _rebuilt(model, arrays, model.identity | {"layers": len(best)})
    return made._replace(said=(*made.said, f"gone: {', '.join(name for name in names if name not in renamed)}"))


def _resized(model: Shrunken, sizes: dict[tuple[str, int | None], int]) -> dict[str, Any]:
    """Return the options that make the model with so many units of each kind."""
    found = {name: [*value] if isinstance(value, list) else value for name, value in model.identity.items()}
    for (name, i), size in sizes.items():
        if i is None:
            found[name] = size
        else:
            found[name][i] = size
    if ("heads", None) in sizes:
        found["head_width"] = model.arrays["block1/attention/qkv.weight"].shape[2]
    return found


def _rebuilt(model: Shrunken, arrays: dict[str, Array], identity: dict[str, Any]) -> Shrunken:
    """Return the model with these arrays, in the shapes in which its options make them.

    Raises: UsageError if they cannot, or if nothing is gone.
    """
    inputs = model.inputs
    made = table.build(SimpleNamespace(**identity), tuple(inputs["shape"]), inputs["classes"])
    shapes = {name: one.whole or one.shape for name, one in models.parameters(made).items()}
    if wrong := next((name for name, shape in shapes.items() if arrays[name].size != np.prod(shape)), None):
        raise UsageError(f"all blocks of a gpt have equally many units, but {wrong} would differ; name layers as in */hidden")
    before, after = (sum(array.size for array in some.values()) for some in (model.arrays, arrays))
    if before == after:
        raise UsageError("--structured would remove nothing; take a larger fraction, or a smaller --multiple-of")
    said = f"{after:,} of {before:,} parameters are left, in smaller matrices: {_command_line(_options(identity))}"
    arrays = {name: arrays[name].reshape(shape) for name, shape in shapes.items()}
    return model._replace(arrays=arrays, identity=identity, said=(said,))


SIZES = ("hidden", "channels", "layers", "heads", "head_width", "hidden_width")
"""The options that say how many units and blocks a model has."""


def sizes_of(identity: dict[str, Any]) -> dict[str, Any]:
    """Return the options with which training makes a model of these sizes."""
    row = table.MODELS[identity["model"]].options
    return {name: identity[name] for name in SIZES if name in row and identity.get(name) is not None}


def _options(identity: dict[str, Any]) -> dict[str, Any]:
    """Return the options with which training goes on with a model, but for those that have their defaults."""
    name, sizes = identity["model"], sizes_of(identity)
    if name == "mlp":
        return sizes
    return {"model": name} | {one: identity[one] for one in ("width", "context") if one in table.MODELS[name].options} | sizes


def _command_line(sizes: dict[str, Any]) -> str:
    texts = {name: ",".join(map(str, value)) if isinstance(value, list) else value for name, value in sizes.items()}
    return " ".join(f"--{name.replace('_', '-')} {text}" for name, text in texts.items())
