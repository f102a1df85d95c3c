"""Finds a model's removable units (hidden units, channels, attention heads), and the arrays that
hold their weights.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import NamedTuple

from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.nn.table import MODELS, ModelSpec
from hpcai.shrink.shrunken import Shrunken


class UnitAxis(NamedTuple):
    """The axis along which an array holds the units' weights.

    name: of the array, which is viewed as (before, units, after). `before` may shrink when other
    units are removed.
    """

    name: str
    after: int

    def view(self, array: Array, count: int) -> Array:
        """Return a view of the array in which `count` units lie along dim 1."""
        return array.reshape(-1, count, self.after)


class UnitGroup(NamedTuple):
    """A group of units: the units of one kind in one layer.

    name: of the layer. kind: the option that sets their number, with the index if its value is a
    list. size: their number.
    incoming: the arrays that compute the units. outgoing: the next layer's matrix, whose rows read
    them.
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


def units(model: Shrunken) -> list[UnitGroup]:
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
    groups = (
        _of_blocks(shapes)
        if described.is_language
        else _of_layers(shapes, _size_options(described.spec))
    )
    if not groups:
        raise UsageError(f"{model.path} has no hidden layer, so it has no units to remove")
    return groups


def _size_options(spec: ModelSpec) -> Iterator[tuple[str, int | None]]:
    """Yield for each hidden layer the option that sets its size, with the index if the option's
    value is a list.
    """
    for option in MODELS[spec.name].sizes:
        sizes = spec.settings[option]
        yield from (
            [(option, i) for i in range(len(sizes))]
            if isinstance(sizes, tuple)
            else [(option, None)]
        )


def _of_layers(
    shapes: Mapping[str, tuple[int, ...]], kinds: Iterable[tuple[str, int | None]]
) -> list[UnitGroup]:
    """Return the columns of each matrix but the last.

    The next matrix's rows read them, after a convolution once per pixel.
    """
    names = [key.removesuffix(".weight") for key in shapes if key.endswith(".weight")]
    groups = []
    for (name, reader), kind in zip(pairwise(names), kinds, strict=True):
        incoming = (UnitAxis(f"{name}.weight", 1), UnitAxis(f"{name}.bias", 1))
        outgoing = UnitAxis(f"{reader}.weight", shapes[f"{reader}.weight"][1])
        groups.append(UnitGroup(name, kind, shapes[f"{name}.weight"][1], incoming, outgoing))
    return groups


def _of_blocks(shapes: Mapping[str, tuple[int, ...]]) -> list[UnitGroup]:
    groups = []
    for block in blocks(shapes):
        _, heads, head_width, width = shapes[f"{block}/attention/qkv.weight"]
        hidden = shapes[f"{block}/hidden/up.weight"][0]
        qkv = (
            UnitAxis(f"{block}/attention/qkv.weight", head_width * width),
            UnitAxis(f"{block}/attention/qkv.bias", head_width),
        )
        up = (UnitAxis(f"{block}/hidden/up.weight", width), UnitAxis(f"{block}/hidden/up.bias", 1))
        groups += [
            UnitGroup(
                f"{block}/attention",
                ("heads", None),
                heads,
                qkv,
                UnitAxis(f"{block}/attention/out.weight", head_width * width),
            ),
            UnitGroup(
                f"{block}/hidden",
                ("hidden_width", None),
                hidden,
                up,
                UnitAxis(f"{block}/hidden/down.weight", width),
            ),
        ]
    return groups


def blocks(names: Mapping[str, object]) -> list[str]:
    """Return the names of a gpt's blocks in order."""
    return sorted(
        {name.split("/")[0] for name in names if re.match(r"block\d+/", name)},
        key=lambda block: int(block[5:]),
    )


def matching(groups: Sequence[UnitGroup], patterns: Sequence[str]) -> list[UnitGroup]:
    """Return the groups whose layer matches a pattern, or all without patterns.

    Raises: UsageError if a pattern matches none.
    """
    names = [group.name for group in groups]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise UsageError(
                f"no layer with units is called {pattern}; there are {', '.join(names)}"[:900]
            )
    return [
        group
        for group in groups
        if not patterns or any(fnmatchcase(group.name, pattern) for pattern in patterns)
    ]
