"""A tracked value as a tree of plain values and arrays, whose members are matched by key.

With one form for all kinds of values (kinds.py), saving, comparing and merging need no case for
each. A *plain* value is a number, a string, bytes or None. A *path* names a node as Python would,
as in params['w'][0], so it serves both as a key and in messages. A *digest* is a short hash, by
which ranks and starts compare values without sending or storing them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from hpcai.checkpoint.shards import checksum
from hpcai.run.tracked import arrays

ARRAY = "array"
PLAIN = "plain"
"""The two kinds of leaves. kinds.py has all others."""

NO_MEMBERS: Mapping[Hashable, StateNode] = MappingProxyType({})
"""Read-only, since all leaves share it."""


class StateNode(NamedTuple):
    """A value, or a member of one.

    Attributes:
        kind: ARRAY, PLAIN, or a key of kinds.KINDS.
        content: an array of any library; a plain value; or a list of plain values, for a container
            that has nothing else.
        members: the children, by key.
        source: the program's object; None in a tree from a checkpoint.
        traits: for an array, its library's name and then ArrayLibrary.traits.
    """

    kind: str
    content: Any = None
    members: Mapping[Hashable, StateNode] = NO_MEMBERS
    source: Any = None
    traits: tuple[str, ...] = ()

    @property
    def library_name(self) -> str:
        """For an array, the name of its library: a key of arrays.LIBRARIES."""
        return self.traits[0]


def path_of(parent: str, key: Hashable) -> str:
    """Return a member's path, as in params['w'][0]."""
    return f"{parent}[{key!r}]"


def bare_path(path: Any) -> str:
    """Return a path without the names that DDP and torch.compile add to those of their module.

    A program may add or remove these wrappers between two starts, and must still resume.

    >>> bare_path("model['state_dict']['module.head.weight']"), bare_path("model.module")
    ("model['state_dict']['head.weight']", 'model')
    """
    # A wrapper's name at the end, as in "model.module", leaves the dot before it.
    return re.sub(r"\b(module|_orig_mod)(\.|$)", "", str(path)).rstrip(".")


def unwrapped(by_path: Mapping[Any, Any]) -> dict[str, Any]:
    """Return a dict with the `bare_path` of each key."""
    return {bare_path(path): value for path, value in by_path.items()}


def nodes(tree: StateNode, path: str) -> Iterator[tuple[str, StateNode]]:
    """Yield a tree's nodes with their paths, parents first."""
    yield path, tree
    for key, member in tree.members.items():
        yield from nodes(member, path_of(path, key))


def array_leaves(tree: StateNode, path: str) -> dict[str, Any]:
    """Return a tree's arrays, sorted by path so that the order of a rank's dicts is irrelevant.

    All ranks must compute the same offsets in a checkpoint from this order.
    """
    found = {node_path: node.content for node_path, node in nodes(tree, path) if node.kind == ARRAY}
    return {node_path: found[node_path] for node_path in sorted(found)}


def with_nodes(
    tree: StateNode, path: str, change: Callable[[str, StateNode], StateNode]
) -> StateNode:
    """Return a tree with change(path, node) in place of each node, parents first.

    All its members are real dicts, since pickle refuses the read-only NO_MEMBERS.
    """
    node = change(path, tree)
    members = {
        key: with_nodes(member, path_of(path, key), change) for key, member in node.members.items()
    }
    return node._replace(members=members)


def with_arrays(tree: StateNode, path: str, change: Callable[[str, Any], Any]) -> StateNode:
    """Return a tree with change(path, array) in place of each array."""

    def changed(path: str, node: StateNode) -> StateNode:
        return node._replace(content=change(path, node.content)) if node.kind == ARRAY else node

    return with_nodes(tree, path, changed)


def with_traits(tree: StateNode, path: str, trait: Callable[[str, StateNode], str]) -> StateNode:
    """Return a tree in which each array also has trait(path, node), unless that is empty."""

    def changed(path: str, node: StateNode) -> StateNode:
        added = node.kind == ARRAY and trait(path, node)
        return node._replace(traits=(*node.traits, added)) if added else node

    return with_nodes(tree, path, changed)


def on_host(tree: StateNode) -> StateNode:
    """Return a tree with numpy arrays."""
    return with_arrays(tree, "", lambda _, x: arrays.host(x))


def is_shard(array: Any, axis: int | None) -> bool:
    """Return whether an array is a rank's part. `axis` is None unless the state is sharded.

    An array without dimensions, such as a step count, cannot be split, and is replicated.
    """
    return axis is not None and len(array.shape) > 0


def describe_array(array: Any, axis: int | None = None) -> str:
    """Return an array's dtype and shape as text, with * for the length of a sharded axis.

    These strings are compared, and the length of a part may differ between ranks and starts.

    >>> import numpy as np
    >>> describe_array(np.zeros((2, 3)), axis=0)
    'float64 (*, 3)'
    """
    dtype, shape = arrays.dtype_and_shape(array)
    lengths = [str(length) for length in shape]
    # Sharded state may also have arrays without dimensions, which are replicated (`is_shard`).
    if axis is not None and -len(shape) <= axis < len(shape):
        lengths[axis] = "*"
    return f"{arrays.dtype_name(dtype)} ({', '.join(lengths)})"


def digest_of_text(text: str) -> str:
    """Return the checksum of a string, even one with surrogates, as a file name may have."""
    return checksum(text.encode(errors="backslashreplace"))


def digests(tree: StateNode, path: str, axis: int | None = None) -> dict[str, str]:
    """Return a digest of each node by path.

    One for each node lets an error name the member that differs. For a rank's part of a sharded
    array, the digest covers only what all parts must share: the dtype and the other axes' lengths.
    """
    found = {}
    for node_path, node in nodes(tree, path):
        if node.kind != ARRAY:
            found[node_path] = digest_of_text(f"{node.kind} {node.content!r}")
        elif is_shard(node.content, axis):
            found[node_path] = describe_array(node.content, axis)
        else:
            values_checksum = checksum(arrays.as_bytes(arrays.host(node.content)))
            found[node_path] = f"{describe_array(node.content)} {values_checksum}"
    return found


def digest_of_all(by_path: Mapping[str, str]) -> str:
    """Return one digest of many, whatever their order, in which the ranks' dicts may differ."""
    return digest_of_text(repr(sorted(by_path.items())))


def digest_of_tree(tree: StateNode) -> str:
    """Return one digest of all nodes of a tree, which does not depend on the tree's name."""
    return digest_of_all(digests(tree, ""))
