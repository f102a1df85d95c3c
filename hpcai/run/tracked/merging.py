"""The rules by which per-rank state goes to another number of ranks.

A *rule* is the `merge=` of `hpcai.per_rank`. A merge has three stages: `_begin_merge` wraps each
number in a PartialMerge, `_merge_nodes` combines trees in pairs, and `_finish_merge` restores the
types. So a merge can be an all-reduce, in which no rank holds all trees, and it rounds only once.

Merged trees have numpy's arrays and no sources (the program's objects), since they are pickled.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.common.text import short_repr
from hpcai.errors import CheckpointError
from hpcai.run.tracked import arrays
from hpcai.run.tracked.generators import NewSeed
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.kinds import DICTS, KINDS, LOADER, parameters_of
from hpcai.run.tracked.tree import (
    ARRAY,
    PLAIN,
    StateNode,
    describe_array,
    digest_of_all,
    digest_of_text,
    digests,
    on_host,
    path_of,
    with_nodes,
)

UNCHANGED = StateNode("unchanged", members={})
"""Stands for a member that is not merged, so that it does not travel."""

_SEED_DIGITS = 15
"""A seed takes this many hexadecimal digits of a digest: 60 bits, so it fits an int64."""


class PartialMerge(NamedTuple):
    """A number or an array, merged over some of the ranks.

    Attributes:
        values: the merged values; floats have 64 bits.
        ranks: the number of ranks merged so far, which is this value's weight in a mean.
        like: a value of the result's type.
    """

    values: Any
    ranks: int
    like: Any


def _mean(a: PartialMerge, b: PartialMerge) -> Any:
    """Return the mean of two partial means, weighted by their numbers of ranks."""
    if np.array_equal(a.values, b.values):  # also long integers stay exact
        return a.values
    ranks = a.ranks + b.ranks
    # Infinities of both signs give NaN, which needs no warning from numpy.
    with np.errstate(invalid="ignore"):
        mean = a.values * (a.ranks / ranks) + b.values * (b.ranks / ranks)
    # The weighted sum rounds, and must not change elements on which the ranks agree.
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
    """Return whether a tree has nothing but generators and keys, for which no rule is needed.

    The sum or the mean of generators means nothing, so they get new seeds under every rule.
    """
    if is_random(tree):
        return True
    # A list as content holds plain values (see kinds.py), which need a rule as any number does.
    has_values = tree.kind in (ARRAY, PLAIN) or isinstance(tree.content, list)
    return not has_values and all(map(is_only_random, tree.members.values()))


def reseed(tree: StateNode, path: str, occasion: str, rank: int) -> StateNode:
    """Return a tree whose generators begin new streams.

    No rank keeps its stream: if the job shrank and grew again, the ranks that come back would
    repeat theirs. The seeds depend on the saved state, the path and `occasion`, which differs
    between the resumes of a run, so a resume is deterministic.
    """

    def reseeded(path: str, node: StateNode) -> StateNode:
        if not is_random(node):
            return node
        digest = digest_of_text(f"{digest_of_all(digests(node, path))} {occasion}")
        seed = int(digest[:_SEED_DIGITS], 16)
        # Adding the rank changes the low bits, which all generators use.
        return node._replace(content=NewSeed(seed + rank))

    return with_nodes(tree, path, reseeded)


def sum_trees(trees: Sequence[StateNode], like: StateNode, name: str) -> StateNode:
    """Return the sum of some trees; zeros in the form of `like` if there are none.

    Each rank sums only the saved trees that it takes over, so the total over all ranks stays. With
    more ranks than before, some take over none.

    Raises: CheckpointError.
    """
    total = _merge_all([_begin_merge(tree, name, ()) for tree in trees], "sum", name)
    if total is None:
        total = with_nodes(_begin_merge(like, name, ()), name, _zeroed)
    # Members that are not summed, such as a loader, come from a tree that this rank takes over.
    form = trees[0] if trees else like
    return _finish_merge(total, form)


def allreduce_trees(
    ranks: StateRanks,
    rule: str,
    trees: Sequence[StateNode],
    like: StateNode,
    name: str,
    common: Collection[str],
) -> StateNode:
    """Return the mean, max or min of all ranks' trees. Collective.

    `like` gives the members that are not merged: generators, and the arrays at the paths `common`.

    Raises: CheckpointError, on all ranks.
    """

    def merge_local() -> StateNode | None:
        return _merge_all([_begin_merge(tree, name, common) for tree in trees], rule, name)

    def merge_pair(a: StateNode | None, b: StateNode | None) -> StateNode | None:
        return _merge_all([tree for tree in (a, b) if tree is not None], rule, name)

    # A rank that raised alone would leave the others waiting in the all-reduce.
    local = ranks.on_all(merge_local)
    total = ranks.comm.allreduce_object(local, merge_pair)
    assert total is not None
    return _finish_merge(total, like)


def broadcast_first(ranks: StateRanks, tree: StateNode) -> StateNode:
    """Return rank 0's tree, but with this rank's generators. Collective.

    With rank 0's generators, all survivors of a failure would draw the same numbers.
    """
    root_tree = ranks.comm.broadcast_object(_without_sources(tree) if ranks.rank == 0 else None)
    assert root_tree is not None
    return ranks.on_all(lambda: _finish_merge(root_tree, tree))


def _without_sources(tree: StateNode) -> StateNode:
    """Return a tree that can be sent: with numpy arrays, without generators and source objects."""

    def sendable(path: str, node: StateNode) -> StateNode:
        return UNCHANGED if is_random(node) else node._replace(source=None)

    return with_nodes(on_host(tree), "", sendable)


def _merge_all(trees: Sequence[StateNode], rule: str, name: str) -> StateNode | None:
    """Merge trees of PartialMerges from first to last; None if there are none."""
    if not trees:
        return None
    return functools.reduce(lambda a, b: _merge_nodes(a, b, rule, name), trees)


def _begin_merge(node: StateNode, path: str, common: Collection[str]) -> StateNode:
    """Return a tree with a PartialMerge for each number and each array of numbers.

    `common` has the paths of arrays that are equal on all ranks. Their mean, max or min is that
    same array, so they need not travel. A sum changes them, and so passes no paths.
    """
    # A generator's state and a loader's position are no quantities to add or average. `common` may
    # also list containers, whose digests say nothing of their members.
    if is_random(node) or node.kind == LOADER or (node.kind == ARRAY and path in common):
        return UNCHANGED
    content = node.content
    if node.kind in ("list", "tuple") and content is not None:
        # Each item of a list of plain values is merged by itself.
        items = [StateNode(PLAIN, item) for item in content]
        node = StateNode(node.kind, None, dict(enumerate(items)))
        content = None
    elif node.kind == ARRAY:
        content = _to_partial_merge(arrays.host(content))
    elif node.kind == PLAIN and isinstance(content, (int, float, complex, np.generic)):
        content = _to_partial_merge(content)
    members = {
        key: _begin_merge(member, path_of(path, key), common)
        for key, member in node.members.items()
    }
    return StateNode(node.kind, content, members, traits=node.traits)


def _to_partial_merge(value: Any) -> Any:
    """Return one rank's number or array as a PartialMerge; short floats are widened to float64.

    In 16 bits a sum would lose small terms: 2048 + 1 is 2048 in float16. Arrays of strings or times
    are returned as they are.
    """
    if not isinstance(value, (np.ndarray, np.generic)):
        # A Python number is not widened: floats have 64 bits, and integers cannot overflow.
        return PartialMerge(value, 1, type(value)())
    if value.dtype.kind in "SUMm":  # strings and times are not merged, but must be equal
        return value
    is_short_float = value.dtype.kind not in "biuc" and value.itemsize < 8  # bf16's kind is not "f"
    zero = np.zeros((), value.dtype)
    widened = value.astype(np.float64) if is_short_float else value
    like = zero if isinstance(value, np.ndarray) else zero[()]  # [()] makes a numpy scalar
    return PartialMerge(widened, 1, like)


def _merge_nodes(a: StateNode, b: StateNode, rule: str, path: str) -> StateNode:
    """Merge two trees of PartialMerges member by member, by the rule "sum", "mean", "max" or "min".

    Dicts may have different keys, as the ranks' Counters do, and the result has all of them. A mean
    refuses that, since a missing key could count as zero or not at all.
    Raises: CheckpointError if the trees differ in another way.
    """
    may_lack_keys = a.kind in DICTS and rule != "mean"
    if a.kind != b.kind or (a.members.keys() != b.members.keys() and not may_lack_keys):
        raise _merge_error(
            path, rule, f"{a.kind} of {len(a.members)}", f"{b.kind} with other members"
        )
    members = {**a.members, **b.members}
    for key in a.members.keys() & b.members.keys():
        members[key] = _merge_nodes(a.members[key], b.members[key], rule, path_of(path, key))
    return a._replace(content=_merge_content(a.content, b.content, rule, path), members=members)


def _merge_content(a: Any, b: Any, rule: str, path: str) -> Any:
    """Merge two nodes' contents: PartialMerges of one shape by the rule; all else must be equal.

    Raises: CheckpointError.
    """
    if not (isinstance(a, PartialMerge) and isinstance(b, PartialMerge)):
        if not _are_equal(a, b):
            raise _merge_error(path, rule, _describe(a), _describe(b))
        return a
    if np.shape(a.values) != np.shape(b.values):
        raise _merge_error(path, rule, _describe(a), _describe(b))
    # A sum that began as the integer 0 may have become a float on some ranks only.
    like = b.like if type(a.like) in (bool, int) else a.like
    return PartialMerge(_OPERATIONS[rule](a, b), a.ranks + b.ranks, like)


def _are_equal(a: Any, b: Any) -> bool:
    """Return whether two contents are equal. `==` alone would compare arrays by element."""
    # One rank may have a number or an array where another has None or a string.
    if type(a) is not type(b):
        return False
    return bool(np.array_equal(a, b) if isinstance(a, np.ndarray) else a == b)


def _describe(content: Any) -> str:
    if isinstance(content, PartialMerge):
        return f"numbers of shape {np.shape(content.values)}"
    return describe_array(content) if isinstance(content, np.ndarray) else short_repr(content)


def _merge_error(path: str, rule: str, a: str, b: str) -> CheckpointError:
    return CheckpointError(
        f"{path}: merge={rule!r} expected numbers of the same shape or equal values on all ranks, "
        f"got {a} and {b}; take as many ranks as before, or merge='first' or 'reset'"
    )


def _zeroed(path: str, node: StateNode) -> StateNode:
    """Return a node with the values of its PartialMerge set to zero."""
    if not isinstance(node.content, PartialMerge):
        return node
    return node._replace(content=node.content._replace(values=np.zeros_like(node.content.values)))


def _finish_merge(node: StateNode, like: StateNode | None) -> StateNode:
    """Return the tree of a finished merge, with the former types.

    `like` gives the members that were not merged. It is None below a key that only other ranks'
    dicts have, and a generator there has no state to take.
    """
    # By kind, since a node that came from another rank is a copy of UNCHANGED.
    if node.kind == UNCHANGED.kind:
        if like is None:
            raise CheckpointError(
                "expected the same generators and loaders on all ranks of per-rank state, got "
                "others"
            )
        return like
    content = (
        _to_original_type(node.content) if isinstance(node.content, PartialMerge) else node.content
    )
    like_members = {} if like is None else like.members
    members = {
        key: _finish_merge(member, like_members.get(key)) for key, member in node.members.items()
    }
    return node._replace(content=content, members=members)


def _to_original_type(merge: PartialMerge) -> Any:
    """Return the merged values in their original type, rounded if that is an integer."""
    values = np.asarray(merge.values)
    if np.asarray(merge.like).dtype.kind in "biu" and values.dtype.kind == "f":
        # The cast alone would truncate the mean of integers. Values that are still integers skip
        # `rint`, which would round long ones to floats.
        values = np.rint(values)
    if isinstance(merge.like, np.ndarray):
        return np.asarray(values, merge.like.dtype)
    return type(merge.like)(values.item())


def repartition(
    ranks: StateRanks, trees: Sequence[StateNode], like: StateNode, optimizer: Any
) -> StateNode:
    """Return the tree of a ZeroRedundancyOptimizer with the state of this rank's parameters.

    The optimizer gives whole parameters to ranks, and assigns them anew on another number of ranks.
    So their state moves, and is not merged. `trees` are those of the former ranks that this rank
    has read. `like` gives all but the state, such as the learning rates. Collective.
    """
    own = [optimizer._param_to_index[x] for x in parameters_of(optimizer.optim)]
    read = {
        index: _without_sources(node)
        for tree in trees
        for index, node in tree.members["state_dict"].members["state"].members.items()
    }
    found: dict[Any, StateNode] = {}
    for root in range(ranks.size):  # in turns, so that no rank holds all the state
        share: Any = ranks.comm.broadcast_object(read if root == ranks.rank else None, root)
        found |= {index: share[index] for index in own if index in share}
    state_dict = like.members["state_dict"]
    members = {**state_dict.members, "state": StateNode("dict", members=found)}
    return like._replace(
        members={**like.members, "state_dict": state_dict._replace(members=members)}
    )
