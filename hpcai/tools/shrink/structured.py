"""Structured pruning: removes the least important units or blocks, and leaves a dense model."""

from __future__ import annotations

from typing import Any

import numpy as np

from hpcai.checkpoint.described import StoredModel
from hpcai.checkpoint.weights import Weights
from hpcai.common.integers import ceil_div
from hpcai.common.options import flag
from hpcai.common.text import counted
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn import models, table
from hpcai.tools.shrink.importance import importance
from hpcai.tools.shrink.refit import refit_layers
from hpcai.tools.shrink.shrunken import ShrinkContext, Shrunken
from hpcai.tools.shrink.units import UnitGroup, blocks, matching, units


def prune_structured(model: Weights, fraction: float, ctx: ShrinkContext) -> Shrunken:
    """Return the model without that fraction of each layer's units, or of a gpt's blocks.

    Without data, the result computes as if the removed units or blocks had the output 0. With data,
    the layers that read removed units are refitted to give nearly their former outputs.
    Raises: UsageError.
    """
    groups = units(model)
    if ctx.options["remove"] == "blocks":
        return _without_blocks(model, fraction, groups, importance(model, groups, ctx))
    groups = matching(groups, ctx.options["structured_layers"])
    multiple = ctx.options["multiple_of"]
    smallest = min(groups, key=lambda group: group.size)
    if smallest.size < multiple:
        raise UsageError(
            f"--multiple-of {multiple}: {smallest.name} has {counted(smallest.size, 'unit')}, so "
            f"no multiple of {multiple} can be left; take {smallest.size} or a divisor of it, or "
            "name larger layers by --structured-layers"
        )
    kept = []
    for scores in importance(model, groups, ctx):
        most_important_first = np.argsort(-scores, kind="stable")
        kept.append(np.sort(most_important_first[: _remaining(len(scores), fraction, multiple)]))
    if ctx.data:
        model = refit_layers(model, groups, kept, ctx)
    return without_units(model, groups, kept)


def without_units(model: Weights, groups: list[UnitGroup], kept: list[Array]) -> Shrunken:
    """Return the model with only the `kept` units: an array of indices for each group."""
    arrays = dict(model.arrays)
    sizes = {}
    for group, indices in zip(groups, kept, strict=True):
        sizes[group.kind] = len(indices)
        for axis in (*group.incoming, group.outgoing):
            by_unit = axis.view(arrays[axis.name], group.size)
            arrays[axis.name] = np.ascontiguousarray(by_unit[:, indices])
    return _rebuild(model, arrays, _resize_identity(model, sizes))


def _remaining(count: int, fraction: float, multiple: int = 1) -> int:
    """Return how many of `count` units remain: a multiple of `multiple`, and at most `count`.

    >>> _remaining(6, 0.5), _remaining(6, 0.5, 2), _remaining(6, 0.1, 4)
    (3, 4, 4)
    """
    target = round((1 - fraction) * count)
    multiples = max(1, ceil_div(target, multiple))
    return min(multiples, count // multiple) * multiple


def _without_blocks(
    model: Weights, fraction: float, groups: list[UnitGroup], scores: list[Array]
) -> Shrunken:
    """Return the model without the blocks whose units are the least important together."""
    if not model.described.is_language:
        raise UsageError(
            f"--remove blocks is for gpts, which have blocks; {model.path} has model "
            f"{model.described.name}"
        )
    names = blocks(model.arrays)
    block_scores = dict.fromkeys(names, 0.0)
    for group, score in zip(groups, scores, strict=True):
        block_scores[group.name.partition("/")[0]] += float(score.sum())
    most_important_first = sorted(names, key=lambda name: -block_scores[name])
    best = most_important_first[: _remaining(len(names), fraction)]
    kept = [name for name in names if name in best]
    removed = [name for name in names if name not in best]

    # The remaining blocks are numbered anew.
    new_names = {name: f"block{i}" for i, name in enumerate(kept, 1)}
    arrays = {}
    for name, array in model.arrays.items():
        block, slash, rest = name.partition("/")
        if block not in removed:
            arrays[new_names.get(block, block) + slash + rest] = array
    shrunk = _rebuild(model, arrays, model.identity | {"layers": len(kept)})
    return shrunk._replace(notes=(*shrunk.notes, f"gone: {', '.join(removed)}"))


def _resize_identity(model: Weights, sizes: dict[tuple[str, int | None], int]) -> dict[str, Any]:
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


def _rebuild(model: Weights, arrays: dict[str, Array], identity: dict[str, Any]) -> Shrunken:
    """Return the model with these arrays, reshaped as the options in `identity` require.

    Raises: UsageError if the arrays do not fit the options, or if nothing was removed.
    """
    parameters = models.parameters(StoredModel.parse(identity, model.inputs).build())
    shapes = {
        name: parameter.full_shape or parameter.shape for name, parameter in parameters.items()
    }
    for name, shape in shapes.items():
        if arrays[name].size != np.prod(shape):
            raise UsageError(
                f"all blocks of a gpt have equally many units, but {name} would differ; name "
                "layers as in */hidden"
            )
    parameters_before = sum(array.size for array in model.arrays.values())
    parameters_after = sum(array.size for array in arrays.values())
    if parameters_before == parameters_after:
        raise UsageError(
            "--structured would remove nothing; take a larger fraction, or a smaller --multiple-of"
        )
    note = (
        f"{parameters_after:,} of {parameters_before:,} parameters are left, in smaller matrices: "
        f"{_command_line(_options(identity))}"
    )
    arrays = {name: arrays[name].reshape(shape) for name, shape in shapes.items()}
    return Shrunken(model._replace(arrays=arrays, identity=identity), (note,))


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
    options = {"model": name}
    for option in ("width", "context"):
        if option in table.MODELS[name].options:
            options[option] = identity[option]
    return options | sizes


def _command_line(options: dict[str, Any]) -> str:
    """Return options as flags, such as "--hidden 64,32 --width 128"."""
    words = []
    for name, value in options.items():
        text = ",".join(map(str, value)) if isinstance(value, list) else value
        words.append(f"{flag(name)} {text}")
    return " ".join(words)
