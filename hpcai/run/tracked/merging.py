"""The rules by which per-rank state goes to another number of ranks.

Merged trees have numpy's arrays, and no sources.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import short_repr
from hpcai.errors import CheckpointError
from hpcai.run.tracked import arrays
from hpcai.run.tracked.generators import NewSeed
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.kinds import DICTS, KINDS, LOADER
from hpcai.run.tracked.tree import (
    ARRAY,
    PLAIN,
    StateNode,
    array_form,
    digest_of_all,
    digest_of_text,
    digests,
    path_of,
)

UNCHANGED = StateNode("unchanged", members={})
"""Stands for a member that is not merged, so that it does not travel."""


class PartialMerge(NamedTuple):
    """The merge of a number or an array over so many `ranks`.

    values: floats have 64 bits. like: a value of the result's type.
    """

    values: Any
    ranks: int
    like: Any


def _mean(a: PartialMerge, b: PartialMerge) -> Any:
    if np.array_equal(a.values, b.values):  # also long integers stay exact
        return a.values
    with np.errstate(invalid="ignore"):
        mean = a.values * (a.ranks / (a.ranks + b.ranks)) + b.values * (
            b.ranks / (a.ranks + b.ranks)
        )
    return np.where(a.values == b.values, a.values, mean)


_OPERATIONS: dict[str, Callable[[PartialMerge, PartialMerge], Any]] = {
    "sum": lambda a, b: a.values + b.values,
    "mean": _mean,
    "max": lambda a, b: np.maximum(a.values, b.values),
    "min": lambda a, b: np.minimum(a.values, b.values),
}


def is_random(node: StateNode) -> bool:
    """Return whether a node is a random generator or a key."""
    return node.kind in KINDS and KINDS[node.kind].is_random


def is_only_random(tree: StateNode) -> bool:
    """Return whether a tree has nothing but generators and keys, for which no rule is needed."""
    if is_random(tree):
        return True
    return (
        tree.kind not in (ARRAY, PLAIN)
        and not isinstance(tree.content, list)
        and all(map(is_only_random, tree.members.values()))
    )


def reseeded(tree: StateNode, path: str, occasion: str, rank: int) -> StateNode:
    """Return a tree whose generators begin new streams.

    occasion: differs between the resumes of a run.
    """
    if is_random(tree):
        digest = digest_of_text(f"{digest_of_all(digests(tree, path))} {occasion}")
        # the low bits, which all generators use, differ
        return tree._replace(content=NewSeed(int(digest[:15], 16) + rank))
    members = {
        key: reseeded(member, path_of(path, key), occasion, rank)
        for key, member in tree.members.items()
    }
    return tree._replace(members=members)


def summed(trees: Sequence[StateNode], like: StateNode, name: str) -> StateNode:
    """Return the sum of some trees; zeros in the form of `like` if there are none.

    Raises: CheckpointError.
    """
    total = _folded([_opened(tree, name, ()) for tree in trees], "sum", name)
    if total is None:
        total = _zeroed(_opened(like, name, ()))
    form = trees[0] if trees else like
    return _closed(total, form)


def reduced(
    ranks: StateRanks,
    rule: str,
    trees: Sequence[StateNode],
    like: StateNode,
    name: str,
    common: Collection[str],
) -> StateNode:
    """Return the mean, max or min of all ranks' trees. Collective.

    Raises: CheckpointError, on all ranks.

    like: gives the members that are not merged: generators, and the arrays at the paths `common`.
    """
    own = ranks.on_all(lambda: _folded([_opened(tree, name, common) for tree in trees], rule, name))
    total = ranks.comm.allreduce_object(
        own, lambda a, b: _folded([tree for tree in (a, b) if tree is not None], rule, name)
    )
    assert total is not None
    return _closed(total, like)


def of_first(ranks: StateRanks, tree: StateNode) -> StateNode:
    """Return rank 0's tree, but with this rank's generators. Collective."""
    first = ranks.comm.broadcast_object(_without_sources(tree) if ranks.rank == 0 else None)
    assert first is not None
    return ranks.on_all(lambda: _closed(first, tree))


def _without_sources(node: StateNode) -> StateNode:
    if is_random(node):
        return UNCHANGED
    content = arrays.host(node.content) if node.kind == ARRAY else node.content
    return StateNode(
        node.kind,
        content,
        {key: _without_sources(member) for key, member in node.members.items()},
        None,
        node.traits,
    )


def _folded(trees: Sequence[StateNode], rule: str, name: str) -> StateNode | None:
    return (
        functools.reduce(functools.partial(_combined, rule=rule, path=name), trees)
        if trees
        else None
    )


def _opened(node: StateNode, path: str, common: Collection[str]) -> StateNode:
    """Return a tree with a PartialMerge for each number and each array of numbers."""
    if is_random(node) or node.kind == LOADER or (node.kind == ARRAY and path in common):
        return UNCHANGED
    content = node.content
    if node.kind in ("list", "tuple") and content is not None:
        node = StateNode(
            node.kind, None, {index: StateNode(PLAIN, item) for index, item in enumerate(content)}
        )
        content = None
    elif node.kind == ARRAY:
        content = _partial(arrays.host(content))
    elif node.kind == PLAIN and isinstance(content, (int, float, complex, np.generic)):
        content = _partial(content)
    members = {
        key: _opened(member, path_of(path, key), common) for key, member in node.members.items()
    }
    return StateNode(node.kind, content, members, traits=node.traits)


def _partial(value: Any) -> Any:
    if not isinstance(value, (np.ndarray, np.generic)):
        return PartialMerge(value, 1, type(value)())
    if value.dtype.kind in "SUMm":
        return value
    is_short_float = value.dtype.kind not in "biuc" and value.itemsize < 8
    like = np.zeros((), value.dtype)
    widened = value.astype(np.float64) if is_short_float else value
    form = like if isinstance(value, np.ndarray) else like[()]
    return PartialMerge(widened, 1, form)


def _combined(a: StateNode, b: StateNode, rule: str, path: str) -> StateNode:
    may_lack_keys = a.kind in DICTS and rule != "mean"
    if a.kind != b.kind or (a.members.keys() != b.members.keys() and not may_lack_keys):
        raise _unmergeable(
            path, rule, f"{a.kind} of {len(a.members)}", f"{b.kind} with other members"
        )
    members = {**a.members, **b.members}
    for key in a.members.keys() & b.members.keys():
        members[key] = _combined(a.members[key], b.members[key], rule, path_of(path, key))
    return a._replace(content=_combined_content(a.content, b.content, rule, path), members=members)


def _combined_content(a: Any, b: Any, rule: str, path: str) -> Any:
    if not (isinstance(a, PartialMerge) and isinstance(b, PartialMerge)):
        if type(a) is not type(b) or not (
            np.array_equal(a, b) if isinstance(a, np.ndarray) else a == b
        ):
            raise _unmergeable(path, rule, _shown(a), _shown(b))
        return a
    if np.shape(a.values) != np.shape(b.values):
        raise _unmergeable(path, rule, _shown(a), _shown(b))
    # as where a sum that began as 0 became a float on some ranks
    like = b.like if type(a.like) in (bool, int) else a.like
    return PartialMerge(_OPERATIONS[rule](a, b), a.ranks + b.ranks, like)


def _shown(content: Any) -> str:
    if isinstance(content, PartialMerge):
        return f"numbers of shape {np.shape(content.values)}"
    return array_form(content) if isinstance(content, np.ndarray) else short_repr(content)


def _unmergeable(path: str, rule: str, a: str, b: str) -> CheckpointError:
    return CheckpointError(
        f"{path}: merge={rule!r} expected numbers of the same shape or equal values on all ranks, "
        f"got {a} and {b}; take as many ranks as before, or merge='first' or 'reset'"
    )


def _zeroed(node: StateNode) -> StateNode:
    content = node.content
    if isinstance(content, PartialMerge):
        content = content._replace(values=np.zeros_like(content.values))
    return node._replace(
        content=content, members={key: _zeroed(member) for key, member in node.members.items()}
    )


def _closed(node: StateNode, like: StateNode | None) -> StateNode:
    """Return the tree of a finished merge, with the former types.

    like: gives the members that were not merged.
    """
    if node.kind == UNCHANGED.kind:
        if like is None:
            raise CheckpointError(
                "expected the same generators and loaders on all ranks of per-rank state, got "
                "others"
            )
        return like
    content = _narrowed(node.content) if isinstance(node.content, PartialMerge) else node.content
    members = {
        key: _closed(member, like and like.members.get(key)) for key, member in node.members.items()
    }
    return node._replace(content=content, members=members)


def _narrowed(merge: PartialMerge) -> Any:
    values = np.asarray(merge.values)
    if np.asarray(merge.like).dtype.kind in "biu" and values.dtype.kind == "f":
        values = np.rint(values)
    if isinstance(merge.like, np.ndarray):
        return np.asarray(values, merge.like.dtype)
    return type(merge.like)(values.item())
