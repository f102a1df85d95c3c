"""Structured pruning: removes the least important units or blocks, which leaves a smaller and
faster dense model.
"""

from __future__ import annotations

from math import ceil
from typing import Any

import numpy as np

from hpcai.checkpoint.described import StoredModel
from hpcai.core.text import counted
from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import models, table
from hpcai.shrink.importance import importance
from hpcai.shrink.refit import refitted
from hpcai.shrink.shrunken import ShrinkContext, Shrunken
from hpcai.shrink.units import UnitGroup, blocks, matching, units


def structured(model: Shrunken, fraction: float, setting: ShrinkContext) -> Shrunken:
    """Return the model without that fraction of each layer's units, or of a gpt's blocks.

    Without data, the result computes as if the removed units or blocks had the output 0. With data,
    the layers that read removed units are refitted to give nearly their former outputs.
    Raises: UsageError.
    """
    groups = units(model)
    if setting.options["remove"] == "blocks":
        return _without_blocks(model, fraction, groups, importance(model, groups, setting))
    groups = matching(groups, setting.options["structured_layers"])
    multiple = setting.options["multiple_of"]
    _require_multiples(groups, multiple)
    scores = importance(model, groups, setting)
    kept = [
        np.sort(np.argsort(-score, kind="stable")[: _remaining(len(score), fraction, multiple)])
        for score in scores
    ]
    return without_units(
        refitted(model, groups, kept, setting) if setting.data else model, groups, kept
    )


def without_units(model: Shrunken, groups: list[UnitGroup], kept: list[Array]) -> Shrunken:
    """Return the model with only the `kept` units: an array of indices for each group."""
    arrays = dict(model.arrays)
    for group, indices in zip(groups, kept, strict=True):
        for axis in (*group.incoming, group.outgoing):
            arrays[axis.name] = np.ascontiguousarray(
                axis.view(arrays[axis.name], group.size)[:, indices]
            )
    return _rebuild(
        model,
        arrays,
        _resized(
            model, {group.kind: len(indices) for group, indices in zip(groups, kept, strict=True)}
        ),
    )


def _remaining(count: int, fraction: float, multiple: int = 1) -> int:
    """Return how many of `count` units remain: a multiple of `multiple`, and at most `count`.

    >>> _remaining(6, 0.5), _remaining(6, 0.5, 2), _remaining(6, 0.1, 4)
    (3, 4, 4)
    """
    return min(count // multiple, max(1, ceil(round((1 - fraction) * count) / multiple))) * multiple


def _require_multiples(groups: list[UnitGroup], multiple: int) -> None:
    """Raise UsageError if a layer has fewer units than --multiple-of."""
    smallest = min(groups, key=lambda group: group.size)
    if smallest.size < multiple:
        raise UsageError(
            f"--multiple-of {multiple}: {smallest.name} has {counted(smallest.size, 'unit')}, so "
            f"no multiple of {multiple} can be left; take {smallest.size} or a divisor of it, or "
            "name larger layers by --structured-layers"
        )


def _without_blocks(
    model: Shrunken, fraction: float, groups: list[UnitGroup], scores: list[Array]
) -> Shrunken:
    """Return the model without the blocks whose units are the least important together."""
    if not model.described.is_language:
        raise UsageError(
            f"--remove blocks is for gpts, which have blocks; {model.path} has model "
            f"{model.described.name}"
        )
    names = blocks(model.arrays)
    total = dict.fromkeys(names, 0.0)
    for group, score in zip(groups, scores, strict=True):
        total[group.name.partition("/")[0]] += float(score.sum())
    best = sorted(names, key=lambda name: -total[name])[: _remaining(len(names), fraction)]
    renamed = {name: f"block{i}" for i, name in enumerate(sorted(best, key=names.index), 1)}
    split_names = {name: name.partition("/") for name in model.arrays}
    arrays = {
        f"{renamed.get(block, block)}{slash}{rest}": model.arrays[name]
        for name, (block, slash, rest) in split_names.items()
        if block in renamed or block not in names
    }
    shrunk = _rebuild(model, arrays, model.identity | {"layers": len(best)})
    return shrunk._replace(
        notes=(*shrunk.notes, f"gone: {', '.join(name for name in names if name not in renamed)}")
    )


def _resized(model: Shrunken, sizes: dict[tuple[str, int | None], int]) -> dict[str, Any]:
    """Return the options that build the model with these numbers of units."""
    identity = {
        name: [*value] if isinstance(value, list) else value
        for name, value in model.identity.items()
    }
    for (name, i), size in sizes.items():
        if i is None:
            identity[name] = size
        else:
            identity[name][i] = size
    if ("heads", None) in sizes:
        identity["head_width"] = model.described.transformer.head_width
    return identity


def _rebuild(model: Shrunken, arrays: dict[str, Array], identity: dict[str, Any]) -> Shrunken:
    """Return the model with these arrays, reshaped as the options in `identity` require.

    Raises: UsageError if the arrays do not fit the options, or if nothing was removed.
    """
    parameters = models.parameters(StoredModel.parse(identity, model.inputs).build())
    shapes = {name: parameter.whole or parameter.shape for name, parameter in parameters.items()}
    if wrong := next(
        (name for name, shape in shapes.items() if arrays[name].size != np.prod(shape)), None
    ):
        raise UsageError(
            f"all blocks of a gpt have equally many units, but {wrong} would differ; name layers "
            "as in */hidden"
        )
    before, after = (
        sum(array.size for array in named.values()) for named in (model.arrays, arrays)
    )
    if before == after:
        raise UsageError(
            "--structured would remove nothing; take a larger fraction, or a smaller --multiple-of"
        )
    note = (
        f"{after:,} of {before:,} parameters are left, in smaller matrices: "
        f"{_command_line(_options(identity))}"
    )
    arrays = {name: arrays[name].reshape(shape) for name, shape in shapes.items()}
    return model._replace(arrays=arrays, identity=identity, notes=(note,))


def sizes_of(identity: dict[str, Any]) -> dict[str, Any]:
    """Return the values of the options that set the model's numbers of units and blocks."""
    return {
        name: identity[name]
        for name in table.MODELS[identity["model"]].sizes
        if identity.get(name) is not None
    }


def _options(identity: dict[str, Any]) -> dict[str, Any]:
    """Return the options that you need to train the shrunken model further."""
    name = identity["model"]
    sizes = sizes_of(identity)
    if name == "mlp":  # the default model
        return sizes
    return (
        {"model": name}
        | {
            option: identity[option]
            for option in ("width", "context")
            if option in table.MODELS[name].options
        }
        | sizes
    )


def _command_line(sizes: dict[str, Any]) -> str:
    texts = {
        name: ",".join(map(str, value)) if isinstance(value, list) else value
        for name, value in sizes.items()
    }
    return " ".join(f"--{name.replace('_', '-')} {text}" for name, text in texts.items())
