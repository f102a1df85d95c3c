"""Fits the names of a checkpoint to the present ranks, and checks them against the program's state.

Nothing is changed here.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.core.text import counted, name_list
from hpcai.errors import CheckpointError
from hpcai.run.tracked import kinds, merging, reducers
from hpcai.run.tracked.declarations import Declaration
from hpcai.run.tracked.encoding import ArrayAddress
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.reading import SavedState, SavedTree
from hpcai.run.tracked.structure import RestoreCheck, other_state, require_fitting, structure_of
from hpcai.run.tracked.tree import (
    ARRAY,
    StateNode,
    array_form,
    array_leaves,
    is_cut,
    nodes,
    with_arrays,
)


class Restoration(NamedTuple):
    """apply(): restores a name, and returns its value. beginnings: see structure.py."""

    apply: Callable[[], Any]
    beginnings: list[str]


class Resumption:
    """The resume from one checkpoint. All methods are collective, and raise on all ranks."""

    def __init__(self, saved: SavedState, ranks: StateRanks):
        self.saved = saved
        self._ranks = ranks
        self._check = RestoreCheck(saved.path)

    def prepare(
        self, name: str, declaration: Declaration, value: Any, own: StateNode
    ) -> Restoration:
        """Return how a name is restored. own: the tree of the program's value.

        Raises: CheckpointError, DataError.
        """
        self._require_declared_alike(name, declaration)
        if declaration.spread == "a reducer":
            return self._of_reducer(name, value)
        if declaration.spread == "per rank":
            fitted = self._of_ranks(name, declaration, own)
        elif declaration.axis is not None:
            fitted = self._of_parts(name, declaration.axis, own)
        else:
            fitted = self.saved.tree(name)
            self._require_fitting(name, own, fitted)
        # A program that makes a new pytree in each step may still use its first one, as a reference
        # model.
        in_place = not (self.was_rebound(name) and _is_of_jax(own, name))
        target = self._ranks.on_all(lambda: self._check.target(own, fitted.tree, name, in_place))
        return Restoration(partial(kinds.restore, target, fitted.tree, in_place), fitted.beginnings)

    def was_rebound(self, name: str) -> bool:
        """Return whether the run has given a name another object. Not collective."""
        return bool(self.saved.index[name].get("rebound"))

    def require_all_tracked(self, names: Collection[str]) -> None:
        """Raise CheckpointError if the checkpoint has a name that is not among these."""
        if untracked := [name for name in self.saved.index if name not in names]:
            raise CheckpointError(
                f"expected all state of checkpoint {self.saved.path} to be tracked before the "
                f"steps, got no {name_list(untracked)}; track what that run tracked, or start "
                "afresh with --resume never"
            )

    def _require_declared_alike(self, name: str, declaration: Declaration) -> None:
        entry = self.saved.index.get(name)
        if entry is None:
            names = name_list(list(self.saved.index)) or "none"
            raise other_state(
                name, f"one of the saved names ({names})", "a new name", self.saved.path
            )
        saved = Declaration(entry["spread"], entry["axis"])
        may_now_differ = saved.spread == "replicated" and declaration.spread == "per rank"
        if saved != declaration._replace(merge=None) and not may_now_differ:
            raise other_state(name, _in_words(saved), _in_words(declaration), self.saved.path)

    def _require_fitting(
        self, name: str, own: StateNode, saved: SavedTree, axis: int | None = None
    ) -> None:
        def check() -> None:
            require_fitting(
                structure_of(own, name, axis),
                structure_of(saved.tree, name, axis),
                saved.beginnings,
                self.saved.path,
            )

        self._ranks.on_all(check)

    def _of_reducer(self, name: str, reducer: Any) -> Restoration:
        first, records = self.saved.records(name)
        loaded = self._ranks.on_all(
            lambda: reducers.read(
                reducer, self._ranks, first.tree, [record.tree for record in records]
            )
        )

        def apply() -> Any:
            reducer.restore(loaded)
            return reducer

        return Restoration(apply, [])

    def _of_parts(self, name: str, axis: int, own: StateNode) -> SavedTree:
        """Return the saved tree with the parts that this rank's arrays ask for."""
        saved = self.saved.tree(name)
        addresses = {
            path: x
            for path, x in array_leaves(saved.tree, name).items()
            if isinstance(x, ArrayAddress)
        }
        whole = with_arrays(
            saved.tree, name, lambda path, x: _without_values(x) if path in addresses else x
        )
        self._require_fitting(name, own, saved._replace(tree=whole), axis)
        given = array_leaves(own, name)

        def lengths_of_parts() -> list[int]:
            for path, address in addresses.items():
                expected = array_form(_without_values(address), axis)
                got = (
                    array_form(given[path], axis)
                    if path in given and is_cut(given[path], axis)
                    else "no such array"
                )
                if got != expected:
                    raise other_state(path, f"an array of {expected}", got, self.saved.path)
            return [given[path].shape[axis] for path in addresses]

        lengths = self._ranks.on_all(lengths_of_parts)
        starts, totals = self._ranks.offsets(lengths)
        ranges = []
        for (path, address), start, length, total in zip(
            addresses.items(), starts, lengths, totals, strict=True
        ):
            if total != address.shape[axis]:
                expected = (
                    f"a length of {address.shape[axis]:,} along axis {axis} on all ranks together"
                )
                raise other_state(path, expected, f"{total:,}", self.saved.path)
            row_bytes = math.prod(_row_shape(address, axis)) * np.dtype(address.dtype).itemsize
            ranges.append(
                (address.at + start * row_bytes, address.at + (start + length) * row_bytes)
            )
        parts = {}
        for (path, address), length, content in zip(
            addresses.items(), lengths, self.saved.parts(ranges), strict=True
        ):
            rows = np.ndarray((length, *_row_shape(address, axis)), address.dtype, content.data)
            parts[path] = np.moveaxis(rows, 0, axis)
        return saved._replace(tree=with_arrays(saved.tree, name, parts.get))

    def _of_ranks(self, name: str, declaration: Declaration, own: StateNode) -> SavedTree:
        """Return this rank's saved tree; on another number of ranks, what the rule makes of all."""
        ranks = self._ranks
        rule = declaration.merge
        if self.saved.index[name]["spread"] == "replicated":
            first = self.saved.tree(name)
            records = [first] * len(range(ranks.rank, self.saved.ranks, ranks.size))
            rule = rule if rule in ("sum", "reset") else "first"
        else:
            first, records = self.saved.records(name)
        if self.saved.ranks == ranks.size:
            self._require_fitting(name, own, first)
            return first

        if rule != "reset":
            self._require_fitting(name, own, first)
        trees = [record.tree for record in records]
        if rule == "reset":
            merged = own
        elif rule == "first" or (rule is None and merging.is_only_random(first.tree)):
            merged = first.tree
        elif rule == "sum":
            merged = ranks.on_all(lambda: merging.summed(trees, first.tree, name))
        elif rule is not None:
            stored_once = set(map(id, first.common))
            common = {
                path for path, x in array_leaves(first.tree, name).items() if id(x) in stored_once
            }
            merged = merging.reduced(ranks, rule, trees, first.tree, name, common)
        else:
            raise CheckpointError(
                f"{name}: expected {counted(self.saved.ranks, 'rank')}, as in checkpoint "
                f"{self.saved.path}, got {ranks.size:,}; give hpcai.per_rank a rule, such as "
                "merge='mean'"
            )
        occasion = f"step {self.saved.step} on {ranks.size}"
        return SavedTree(merging.reseeded(merged, name, occasion, ranks.rank), first.beginnings)


def _is_of_jax(tree: StateNode, name: str) -> bool:
    return {node.traits[0] for _, node in nodes(tree, name) if node.kind == ARRAY} == {"jax"}


def _in_words(declaration: Declaration) -> str:
    along = "" if declaration.axis is None else f" along axis {declaration.axis}"
    return f"state that is {declaration.spread}{along}"


def _without_values(address: ArrayAddress) -> Any:
    """Return an array of the saved dtype and shape that takes no memory."""
    return np.broadcast_to(np.zeros((), address.dtype), address.shape)


def _row_shape(address: ArrayAddress, axis: int) -> list[int]:
    shape = list(address.shape)
    del shape[axis]
    return shape
