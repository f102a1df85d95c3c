"""The structure of a pytree of gradients.

Leaves have names, such as grads['w'][0], and are numbered in their names' order.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Callable
from typing import Any

from hpcai.common import pytrees
from hpcai.errors import UsageError
from hpcai.ops import native

ROOT = "grads"

KEY_TYPES = (str, int, float, bytes, tuple, enum.Enum)
"""Keys of these types are spelled alike in all processes."""

MISSING_ADVICE = "set a missing gradient to zeros, as in p.grad = torch.zeros_like(p)"

UNCHANGED_ADVICE = f"{MISSING_ADVICE}, and take another reducer for other arrays"


class GradientPytree:
    """The structure of the first pytree that a reducer got.

    Attributes:
        names: the sorted names of its leaves that are not None.
    """

    def __init__(self, grads: Any, root: str = ROOT):
        """Record the structure of `grads`, whose own name is `root`. Raises: UsageError."""
        self._root = root
        self.names = sorted(named_leaves(grads, root))
        if not self.names:
            raise UsageError(
                f"{root}: expected at least one array, got none; compute the gradients first, and "
                "leave out layers that have none"
            )
        self._index_of = {name: index for index, name in enumerate(self.names)}
        self._skeleton = map_leaves(grads, root, lambda name, _: self._index_of[name])

    def leaves(self, grads: Any) -> list[Any]:
        """Return the leaves of a pytree in the order of `names`.

        Raises: UsageError if it has other leaves.
        """
        leaves: list[Any] = [None] * len(self.names)
        # The fast path in C++ fills `leaves`, and returns whether the structure is the same.
        match_nest = getattr(native.kernels(), "match_nest", None)
        if match_nest is not None and match_nest(self._skeleton, grads, leaves):
            return leaves
        by_name = named_leaves(grads, self._root)
        if by_name.keys() != self._index_of.keys():
            name = min(by_name.keys() ^ self._index_of.keys())
            if name in by_name:
                expected, got = "nothing", "a value"
            else:
                expected, got = "an array", "nothing"
            raise UsageError(
                f"{name}: expected {expected}, as in the first call, got {got}; {UNCHANGED_ADVICE}"
            )
        return [by_name[name] for name in self.names]

    def with_leaves(self, leaves: list[Any], like: Any = None) -> Any:
        """Return a new pytree of these leaves, with the containers of `like` or the first one."""
        template = self._skeleton if like is None else like
        return map_leaves(template, self._root, lambda name, _: leaves[self._index_of[name]])


def named_leaves(grads: Any, root: str = ROOT) -> dict[str, Any]:
    """Return the leaves that are not None, by name. Raises: UsageError.

    >>> named_leaves({"w": [1, None], "b": 2})
    {"grads['w'][0]": 1, "grads['b']": 2}
    """
    by_name: dict[str, Any] = {}
    for path, node in pytrees.leaves(grads):
        for key in path:
            if not isinstance(key, KEY_TYPES):
                raise UsageError(
                    f"{root}: expected strings or numbers as keys, got {type(key).__name__}; use "
                    "names"
                )
        name = pytrees.format_path(root, path)
        if _is_pytree(node):
            tree_util = sys.modules["jax"].tree_util
            for keys, leaf in tree_util.tree_leaves_with_path(node):
                by_name[name + tree_util.keystr(keys)] = leaf
        elif node is not None:
            by_name[name] = node
    return by_name


def map_leaves(grads: Any, root: str, function: Callable[[str, Any], Any]) -> Any:
    """Return a new pytree with function(name, leaf) in place of each leaf that is not None."""

    def map_node(name: str, node: Any) -> Any:
        if not _is_pytree(node):
            return function(name, node)
        tree_util = sys.modules["jax"].tree_util
        return tree_util.tree_map_with_path(
            lambda keys, leaf: function(name + tree_util.keystr(keys), leaf), node
        )

    nodes = {
        path: map_node(pytrees.format_path(root, path), node)
        for path, node in pytrees.leaves(grads)
        if node is not None
    }
    return pytrees.with_leaves(grads, nodes)


def _is_pytree(node: Any) -> bool:
    """Return whether `node` is a container that is registered with JAX, such as a dataclass."""
    jax = sys.modules.get("jax")
    return jax is not None and node is not None and not jax.tree_util.all_leaves([node])
