"""Pytrees: dicts, lists and tuples to any depth, whose other members are the leaves.

JAX calls them pytrees.
"""

from __future__ import annotations

import copy
from collections.abc import Hashable, Iterator, Mapping
from typing import Any

from hpcai.errors import UsageError

KeyPath = tuple[Hashable, ...]
"""The keys and indices that lead from a pytree to one of its leaves."""

MAX_DEPTH = 64


def leaves(pytree: Any, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield each leaf with its path, in the pytree's own order.

    Raises: UsageError for a pytree that contains itself.

    >>> list(leaves({"w": [1, 2], "b": 3}))
    [(('w', 0), 1), (('w', 1), 2), (('b',), 3)]
    """
    if len(path) > MAX_DEPTH:
        raise UsageError(
            f"expected at most {MAX_DEPTH} levels of dicts, lists and tuples, got more; does one "
            "contain itself?"
        )
    if isinstance(pytree, Mapping):
        for key, member in pytree.items():
            yield from leaves(member, (*path, key))
    elif isinstance(pytree, (list, tuple)):
        for index, member in enumerate(pytree):
            yield from leaves(member, (*path, index))
    else:
        yield path, pytree


def with_leaves(pytree: Any, replacements: Mapping[KeyPath, Any], path: KeyPath = ()) -> Any:
    """Return a new pytree of the same types, in which the leaves at these paths are replaced.

    >>> with_leaves({"w": (1, 2)}, {("w", 1): 5})
    {'w': (1, 5)}
    """
    if isinstance(pytree, Mapping):
        members = {
            key: with_leaves(member, replacements, (*path, key)) for key, member in pytree.items()
        }
        if not isinstance(pytree, dict):
            return type(pytree)(members)  # type: ignore[call-arg]
        # keeps a defaultdict's factory, and the attributes of PyTorch's state dicts
        rebuilt = copy.copy(pytree)
        rebuilt.update(members)
        return rebuilt
    if isinstance(pytree, (list, tuple)):
        items = [
            with_leaves(member, replacements, (*path, index)) for index, member in enumerate(pytree)
        ]
        return type(pytree)(*items) if hasattr(pytree, "_fields") else type(pytree)(items)
    return replacements.get(path, pytree)


def format_path(name: str, path: KeyPath) -> str:
    """Return the Python expression for the leaf at this path, for messages.

    >>> format_path("params", ("w", 0))
    "params['w'][0]"
    """
    return name + "".join(f"[{key!r}]" for key in path)
