"""The units of a model that can go as a whole, and where its arrays have them: hidden units, channels, attention heads."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from typing import NamedTuple

from hpcai.core.xp import Array
from hpcai.errors import UsageError
from hpcai.shrink.shrunken import Shrunken


class Place(NamedTuple):
    """An array that has a part for each unit. It is seen as (before, units, after); `before` may shrink when other units go."""

    name: str
    after: int

    def seen(self, array: Array, count: int) -> Array:
        """Return a view of the array in which `count` units lie along dim 1."""
        return array.reshape(-1, count, self.after)


class Units(NamedTuple):
    """Units of one kind in one layer.

    name: of the layer; kind: the option that says how many there are, with its index if that is a list; size: how many.
    made: arrays that compute the units; read: the matrix of the next layer, whose rows read them.
    """

    name: str
    kind: tuple[str, int | None]
    size: int
    made: tuple[Place, ...]
    read: Place

    @property
    def reader(self) -> str:
        """The name of the next layer."""
        return self.read.name.removesuffix(".weight")


def units(model: Shrunken) -> list[Units]:
    """Return all units of the model, from its first layer to its last. Raises: UsageError for a model that has none."""
    name = model.identity["model"]
    if model.inputs["own_model"] or name not in _FOUND:
        raise UsageError(f"{model.path} has model {name}, which has no units to remove; wanted is {', '.join(_FOUND)}")
    found = _FOUND[name]({key: array.shape for key, array in model.arrays.items()})
    if not found:
        raise UsageError(f"{model.path} has no hidden layer, so it has no units to remove")
    return found


def _of_layers(shapes: Mapping[str, tuple[int, ...]]) -> list[Units]:
    """Return the columns of all matrices but the last; the rows of the next one read them, maybe at several pixels each."""
    names, found = [key.removesuffix(".weight") for key in shapes if key.endswith(".weight")], []
    for i, (name, after) in enumerate(pairwise(names)):
        count = shapes[f"{name}.weight"][1]
        kind = ("channels", i) if name.startswith("conv") else ("hidden_width", None) if "conv1" in names else ("hidden", i)
        made = (Place(f"{name}.weight", 1), Place(f"{name}.bias", 1))
        found.append(Units(name, kind, count, made, Place(f"{after}.weight", shapes[f"{after}.weight"][1])))
    return found


def _of_blocks(shapes: Mapping[str, tuple[int, ...]]) -> list[Units]:
    found = []
    for block in blocks(shapes):
        _, heads, each, width = shapes[f"{block}/attention/qkv.weight"]
        hidden = shapes[f"{block}/hidden/up.weight"][0]
        qkv = (Place(f"{block}/attention/qkv.weight", each * width), Place(f"{block}/attention/qkv.bias", each))
        up = (Place(f"{block}/hidden/up.weight", width), Place(f"{block}/hidden/up.bias", 1))
        found += [
            Units(f"{block}/attention", ("heads", None), heads, qkv, Place(f"{block}/attention/out.weight", each * width)),
            Units(f"{block}/hidden", ("hidden_width", None), hidden, up, Place(f"{block}/hidden/down.weight", width)),
        ]
    return found


def blocks(names: Mapping[str, object]) -> list[str]:
    """Return the names of a gpt's blocks in order."""
    return sorted({name.split("/")[0] for name in names if re.match(r"block\d+/", name)}, key=lambda one: int(one[5:]))


def chosen(found: Sequence[Units], patterns: Sequence[str]) -> list[Units]:
    """Return the units of the layers that patterns name; all without patterns. Raises: UsageError if a pattern names none."""
    names = [one.name for one in found]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise UsageError(f"no layer with units is called {pattern}; there are {', '.join(names)}"[:900])
    return [one for one in found if not patterns or any(fnmatchcase(one.name, pattern) for pattern in patterns)]


_FOUND = {"mlp": _of_layers, "cnn": _of_layers, "gpt": _of_blocks}
