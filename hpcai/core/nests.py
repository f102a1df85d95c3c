"""Nests: dicts, lists and tuples to any depth, whose other members are the leaves.

JAX calls them pytrees.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterator, Mapping
from typing import Any

from hpcai.errors import UsageError

KeyPath = tuple[Hashable, ...]
"""The keys and indices that lead from a nest to one of its leaves."""

MAX_DEPTH = 64


def leaves(nest: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each leaf with its path, in the nest's own order.

    Raises: UsageError for a nest that contains itself.

    >>> list(leaves({"w": [1, 2], "b": 3}))
    [(('w', 0), 1), (('w', 1), 2), (('b',), 3)]
    """
    if len(path) > MAX_DEPTH:
        raise UsageError(
            f"expected at most {MAX_DEPTH} levels of dicts, lists and tuples, got more; does one "
            "contain itself?"
        )
    if isinstance(nest, Mapping):
        for key, member in nest.items():
            yield from leaves(member, (*path, key))
    elif isinstance(nest, (list, tuple)):
        for index, member in enumerate(nest):
            yield from leaves(member, (*path, index))
    else:
        yield path, nest


def with_leaves(nest: Any, replacements: Mapping[KeyPath, Any], path: KeyPath = ()) -> Any:
    """Return a new nest of the same types, in which the leaves at these paths are replaced.

    >>> with_leaves({"w": (1, 2)}, {("w", 1): 5})
    {'w': (1, 5)}
    """
    if isinstance(nest, Mapping):
        members = {
            key: with_leaves(member, replacements, (*path, key)) for key, member in nest.items()
        }
        if not isinstance(nest, dict):
            return type(nest)(members)  # type: ignore[call-arg]
        # keeps a defaultdict's factory, and the attributes of PyTorch's state dicts
        rebuilt = copy.copy(nest)
        rebuilt.update(members)
        return rebuilt
    if isinstance(nest, (list, tuple)):
        items = [
            with_leaves(member, replacements, (*path, index)) for index, member in enumerate(nest)
        ]
        return type(nest)(*items) if hasattr(nest, "_fields") else type(nest)(items)
    return replacements.get(path, nest)


def format_path(name: str, path: KeyPath) -> str:
    """Return the Python expression for the leaf at this path, for messages.

    >>> format_path("params", ("w", 0))
    "params['w'][0]"
    """
    return name + "".join(f"[{key!r}]" for key in path)
