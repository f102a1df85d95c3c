"""Finds a model's removable units (hidden units, channels, attention heads) and their weights."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import NamedTuple

from hpcai.checkpoint.weights import Weights
from hpcai.common.xp import Array
from hpcai.errors import UsageError
from hpcai.nn.table import MODELS, ModelSpec


class UnitAxis(NamedTuple):
    """The axis along which an array holds the units' weights.

    The array is viewed as (before, units, after). `before` is not stored, since it may shrink when
    other units are removed.

    Attributes:
        name: of the array.
        after: the number of consecutive elements that belong to one unit.
    """

    name: str
    after: int

    def view(self, array: Array, count: int) -> Array:
        """Return a view of the array in which `count` units lie along dim 1."""
        return array.reshape(-1, count, self.after)


class UnitGroup(NamedTuple):
    """The units of one kind in one layer.

    Attributes:
        name: of the layer.
        kind: the option that sets their number, with the index if its value is a list.
        size: their number.
        incoming: the arrays that compute the units.
        outgoing: the next layer's matrix, whose rows read them.
    """

    name: str
    kind: tuple[str, int | None]
    size: int
    incoming: tuple[UnitAxis, ...]
    outgoing: UnitAxis

    @property
    def reader(self) -> str:
        """The name of the next layer."""
        return self.outgoing.name.removesuffix(".weight")


def units(model: Weights) -> list[UnitGroup]:
    """Return all groups of units, from the model's first layer to its last.

    Raises: UsageError for a model that has none.
    """
    described = model.described
    supported = [name for name, row in MODELS.items() if row.sizes]
    if not described.is_builtin or described.name not in supported:
        raise UsageError(
            f"{model.path} has model {described.label}, which has no units to remove; expected "
            f"{', '.join(supported)}"
        )
    shapes = {key: array.shape for key, array in model.arrays.items()}
    if described.is_language:
        groups = _block_groups(shapes)
    else:
        groups = _layer_groups(shapes, _size_options(described.spec))
    if not groups:
        raise UsageError(f"{model.path} has no hidden layer, so it has no units to remove")
    return groups


def _size_options(spec: ModelSpec) -> Iterator[tuple[str, int | None]]:
    """Yield the `UnitGroup.kind` of each hidden layer."""
    for option in MODELS[spec.name].sizes:
        sizes = spec.settings[option]
        if isinstance(sizes, tuple):
            for i in range(len(sizes)):
                yield option, i
        else:
            yield option, None


def _layer_groups(
    shapes: Mapping[str, tuple[int, ...]], kinds: Iterable[tuple[str, int | None]]
) -> list[UnitGroup]:
    """Return the groups of a sequential model: the columns of each matrix but the last.

    The next matrix's rows read them, after a convolution once per pixel.
    """
    names = [key.removesuffix(".weight") for key in shapes if key.endswith(".weight")]
    groups = []
    for (name, reader), kind in zip(pairwise(names), kinds, strict=True):
        incoming = (UnitAxis(f"{name}.weight", 1), UnitAxis(f"{name}.bias", 1))
        outgoing = UnitAxis(f"{reader}.weight", shapes[f"{reader}.weight"][1])
        groups.append(UnitGroup(name, kind, shapes[f"{name}.weight"][1], incoming, outgoing))
    return groups


def _block_groups(shapes: Mapping[str, tuple[int, ...]]) -> list[UnitGroup]:
    """Return the groups of a gpt: the heads and the hidden units of each block."""
    groups = []
    for block in blocks(shapes):
        attention = f"{block}/attention"
        _, heads, head_width, width = shapes[f"{attention}/qkv.weight"]
        qkv_weight = UnitAxis(f"{attention}/qkv.weight", head_width * width)
        qkv_bias = UnitAxis(f"{attention}/qkv.bias", head_width)
        out = UnitAxis(f"{attention}/out.weight", head_width * width)
        groups.append(UnitGroup(attention, ("heads", None), heads, (qkv_weight, qkv_bias), out))

        mlp = f"{block}/hidden"
        hidden = shapes[f"{mlp}/up.weight"][0]
        up_weight = UnitAxis(f"{mlp}/up.weight", width)
        up_bias = UnitAxis(f"{mlp}/up.bias", 1)
        down = UnitAxis(f"{mlp}/down.weight", width)
        groups.append(UnitGroup(mlp, ("hidden_width", None), hidden, (up_weight, up_bias), down))
    return groups


def blocks(names: Mapping[str, object]) -> list[str]:
    """Return the names of a gpt's blocks in order."""
    block_names = {name.split("/")[0] for name in names if re.match(r"block\d+/", name)}
    return sorted(block_names, key=lambda block: int(block.removeprefix("block")))


def matching(groups: Sequence[UnitGroup], patterns: Sequence[str]) -> list[UnitGroup]:
    """Return the groups whose layer matches a pattern, or all without patterns.

    Raises: UsageError if a pattern matches none.
    """
    if not patterns:
        return list(groups)
    names = [group.name for group in groups]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise UsageError(
                f"no layer with units is called {pattern}; there are {', '.join(names)}"[:900]
            )
    return [
        group for group in groups if any(fnmatchcase(group.name, pattern) for pattern in patterns)
    ]
