"""Fits the names of a checkpoint to the present ranks, and checks them against the program's state.

Nothing of the program is changed here. `prepare` returns a Restoration to apply later, so that
`track` can refuse a checkpoint before it has restored any of its arguments.

`current` is the tree of the program's value. A name is *rebound* if the run has given it another
object, as a JAX loop does in each step. *Settings* are plain values, such as a learning rate.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.comm import votes
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.text import counted, name_list
from hpcai.errors import CheckpointError
from hpcai.run.tracked import dtensors, implicit, kinds, merging, reducers, structure
from hpcai.run.tracked.declarations import Declaration
from hpcai.run.tracked.encoding import ArrayAddress
from hpcai.run.tracked.gpus import RankGpus
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.reading import SavedState, SavedTree
from hpcai.run.tracked.structure import RestoreCheck, mismatch_error, require_matching, structure_of
from hpcai.run.tracked.tree import (
    ARRAY,
    StateNode,
    array_leaves,
    bare_path,
    describe_array,
    is_shard,
    nodes,
    unwrapped,
    with_arrays,
)

MAX_NAMED = 8
"""How many overwritten settings of a name a warning lists."""


class Restoration(NamedTuple):
    """How one name is restored.

    Attributes:
        apply: restores the name, and returns its value.
        initial_digests: those of the structures with which the run began (see structure.py).
    """

    apply: Callable[[], Any]
    initial_digests: list[str]


class Resumption:
    """The resume from one checkpoint. All methods are collective, and raise on all ranks."""

    def __init__(self, saved: SavedState, ranks: StateRanks, gpus: RankGpus, fits: bool = False):
        """`fits`: the program's state is known to be of the checkpoint's run, at another step."""
        self.saved = saved
        self._fits = fits
        self._ranks = ranks
        self._gpus = gpus
        self._check = RestoreCheck(saved.path)
        self._compared: set[str] = set()
        self._dtensors: dict[str, Any] = {}  # of all names, by path
        self._unplaced: set[str] = set()  # the names that were restored while there were none

    def note_dtensors(self, trees: Mapping[str, StateNode]) -> None:
        """Note the program's DTensors, as templates for saved ones that the program lacks."""
        for name, tree in trees.items():
            self._dtensors |= dtensors.within(tree, name)

    def take_placeable(self) -> list[str]:
        """Return the names to restore again, since their DTensors have templates. Not collective.

        A program may track a copy of its best model before the model that shows how to distribute
        it.
        """
        names = sorted(self._unplaced) if self._dtensors else []
        self._unplaced.difference_update(names)
        return names

    def prepare(
        self, name: str, declaration: Declaration, value: Any, current: StateNode
    ) -> Restoration:
        """Return how a name is restored. `current` is the tree of the program's value.

        Raises: CheckpointError, DataError.
        """
        saved_spread = self.saved.index.get(name, {}).get("spread")
        has_own_buffers = (declaration.spread, saved_spread) == ("replicated", "per rank")
        # A model that is tracked as replicated is saved per rank if its buffers, such as
        # BatchNorm's, differ between the ranks. That is no change of its declaration. Without
        # buffers, the program must have dropped a `per_rank`.
        if not (has_own_buffers and structure.buffer_paths(current, name)):
            self._require_declared_alike(name, declaration)
        if declaration.spread == "a reducer":
            return self._prepare_reducer(name, value)
        if declaration.spread == "per rank" or has_own_buffers:
            fitted = self._read_per_rank(name, declaration, current)
        elif declaration.axis is not None:
            fitted = self._read_sharded(name, declaration.axis, current)
        else:
            fitted = self._placed(name, current, self.saved.tree(name))
            self._require_fitting(name, current, fitted)
        # The first start's settings in the index are rank 0's, and speak for all ranks only if the
        # state is replicated.
        if declaration.spread == "replicated" and self._ranks.rank == 0 and not self._fits:
            self._warn_of_new_settings(name, current, fitted.tree)
        # A program that makes a new pytree in each step may still use its first one, say as a
        # reference model, so that first pytree must not be overwritten.
        in_place = not (self.was_rebound(name) and _is_of_jax(current, name))
        target = self._ranks.on_all(
            lambda: self._check.target(current, fitted.tree, name, in_place)
        )
        placed = self._gpus.placed(fitted.tree, name, current)
        return Restoration(partial(kinds.restore, target, placed, in_place), fitted.initial_digests)

    def was_rebound(self, name: str) -> bool:
        """Return whether the run has given a name another object. Not collective."""
        return bool(self.saved.index[name].get("rebound"))

    def is_of_later_object(self, name: str, current: StateNode) -> bool:
        """Return whether a later phase gave the name, say, another optimizer. Not collective.

        The saved state then does not fit the first phase's object, and waits for a later `track`.
        """
        entry = self.saved.index.get(name, {})
        objects = structure.objects_of(current)
        # `objects` names the classes and sizes of optimizers and the like. If the name was never
        # rebound, other objects mean another program, which `prepare` must check. The field is
        # optional.
        return bool(entry.get("rebound")) and entry.get("objects", objects) != objects

    def require_all_tracked(self, names: Collection[str]) -> None:
        """Raise CheckpointError if the checkpoint has a name that is not among these.

        Training would otherwise go on without that state, and the next checkpoint would drop it.
        """
        if untracked := [name for name in self.saved.index if name not in (*names, implicit.NAME)]:
            raise CheckpointError(
                f"expected all state of checkpoint {self.saved.path} to be tracked before the "
                f"steps, got no {name_list(untracked)}; track what that run tracked, or start "
                "afresh with --resume never"
            )

    @advisory()
    def _warn_of_new_settings(self, name: str, current: StateNode, saved: StateNode) -> None:
        """Warn of settings that the user has edited, and that the checkpoint overwrites.

        A value counts as edited only if it differs from the first start's too. Otherwise every
        learning rate that a scheduler has lowered would be named.
        """
        first = self.saved.index[name].get("settings")
        # A checkpoint may have no settings. Those of a rebound name may be of another phase's
        # object. A name that is restored a second time has the checkpoint's values already.
        if first is None or self.was_rebound(name) or name in self._compared:
            return
        self._compared.add(name)
        stored = structure.settings_of(saved, name)
        changes = [
            f"{path} = {stored.get(path, 'nothing')} (not {value})"
            for path, value in structure.settings_of(current, name).items()
            if value not in (first.get(path), stored.get(path))
        ]
        if changes:
            log.warn(
                "The resume uses the checkpoint's settings instead of your new ones: "
                f"{', '.join(changes[:MAX_NAMED])}. To use your new values, set them after "
                "run.track()."
            )

    def _require_declared_alike(self, name: str, declaration: Declaration) -> None:
        """Raise CheckpointError unless the checkpoint has this name, spread in the same way.

        State that was saved as replicated may now be per rank, and the merge rule may change.
        """
        entry = self.saved.index.get(name)
        if entry is None:
            names = (
                name_list([name for name in self.saved.index if name != implicit.NAME]) or "none"
            )
            raise mismatch_error(
                name, f"one of the saved names ({names})", "a new name", self.saved.path
            )
        saved = Declaration(entry["spread"], entry["axis"])
        may_now_differ = saved.spread == "replicated" and declaration.spread == "per rank"
        # The index stores no merge rule.
        if saved != declaration._replace(merge=None) and not may_now_differ:
            raise mismatch_error(name, _describe(saved), _describe(declaration), self.saved.path)

    def _require_fitting(
        self, name: str, current: StateNode, saved: SavedTree, axis: int | None = None
    ) -> None:
        """Raise CheckpointError unless the program's tree has the saved or an initial structure.

        The length along `axis`, the axis of sharded state, is not compared.
        """

        def check() -> None:
            current_structure = structure_of(current, name, axis)
            saved_structure = structure_of(saved.tree, name, axis)
            require_matching(
                current_structure, saved_structure, saved.initial_digests, self.saved.path
            )

        if not self._fits:
            self._ranks.on_all(check)

    def _placed(self, name: str, current: StateNode, saved: SavedTree) -> SavedTree:
        """Return a saved tree whose DTensors are read, and distributed as the program's are."""
        likes = dtensors.templates(current, name)
        known = unwrapped(array_leaves(current, name) | likes)
        for path, stored in array_leaves(saved.tree, name).items():
            # An optimizer's moment is not added in this sense: its parent path is a parameter's.
            is_added = bare_path(path) not in known and path.rpartition("[")[0] not in known
            # The steps have added this DTensor, so its template has to be guessed.
            if is_added and isinstance(stored, ArrayAddress):
                likes[path] = dtensors.most_like(path, tuple(stored.shape), self._dtensors)
                # A later `track` may bring the templates (see `take_placeable`).
                if not self._dtensors:
                    self._unplaced.add(name)
        return saved._replace(tree=dtensors.placed(saved.tree, name, likes, self.saved))

    def _prepare_reducer(self, name: str, reducer: Any) -> Restoration:
        """Read a GradientReducer's saved state, and return how to load it into `reducer`."""
        reference, records = self.saved.records(name)
        trees = [record.tree for record in records]
        loaded = self._ranks.on_all(
            lambda: reducers.dealt(self._ranks, reducers.opened(reference.tree), trees)
        )

        def apply() -> Any:
            reducer.restore(loaded)
            return reducer

        # No initial digests: `reducers.dealt` checks the fit, in place of structure.py.
        return Restoration(apply, [])

    def _read_sharded(self, name: str, axis: int, current: StateNode) -> SavedTree:
        """Return the saved tree with the parts that this rank's arrays ask for."""
        saved = self.saved.tree(name)
        addresses = {
            path: x
            for path, x in array_leaves(saved.tree, name).items()
            if isinstance(x, ArrayAddress)
        }
        # Check the structure before any part is fetched. That needs only dtypes and shapes.
        without_values = with_arrays(
            saved.tree, name, lambda path, x: _without_values(x) if path in addresses else x
        )
        self._require_fitting(name, current, saved._replace(tree=without_values), axis)
        current_arrays = array_leaves(current, name)
        lengths = self._ranks.on_all(lambda: self._shard_lengths(addresses, current_arrays, axis))
        contents = self.saved.parts(self._shard_byte_ranges(addresses, lengths, axis))

        parts = {}
        for path, length, content in zip(addresses, lengths, contents, strict=True):
            address = addresses[path]
            rows = np.ndarray((length, *_row_shape(address, axis)), address.dtype, content.data)
            parts[path] = np.moveaxis(rows, 0, axis)
        return saved._replace(tree=with_arrays(saved.tree, name, parts.get))

    def _shard_lengths(
        self, addresses: dict[str, ArrayAddress], current_arrays: dict[str, Any], axis: int
    ) -> list[int]:
        """Return the length along `axis` of this rank's part of each array. Not collective.

        The program's arrays say how to split the saved ones, so each must exist. `_require_fitting`
        does not ensure that, since it also accepts the structure with which the run began.
        """
        for path, address in addresses.items():
            expected = describe_array(_without_values(address), axis)
            got = "no such array"
            if path in current_arrays and is_shard(current_arrays[path], axis):
                got = describe_array(current_arrays[path], axis)
            if got != expected:
                raise mismatch_error(path, f"an array of {expected}", got, self.saved.path)
        return [current_arrays[path].shape[axis] for path in addresses]

    def _shard_byte_ranges(
        self, addresses: dict[str, ArrayAddress], lengths: list[int], axis: int
    ) -> list[tuple[int, int]]:
        """Return where this rank's parts of these lengths lie in the checkpoint."""
        starts, totals = self._ranks.offsets(lengths)
        ranges = []
        for path, start, length, total in zip(addresses, starts, lengths, totals, strict=True):
            address = addresses[path]
            saved_length = address.shape[axis]
            # Otherwise rows would be dropped, or read from the next array.
            if total != saved_length:
                expected = f"a length of {saved_length:,} along axis {axis} on all ranks together"
                raise mismatch_error(path, expected, f"{total:,}", self.saved.path)
            row_bytes = math.prod(_row_shape(address, axis)) * np.dtype(address.dtype).itemsize
            first_byte = address.at + start * row_bytes
            ranges.append((first_byte, first_byte + length * row_bytes))
        return ranges

    def _read_per_rank(self, name: str, declaration: Declaration, current: StateNode) -> SavedTree:
        """Return this rank's saved tree; on another number of ranks, what the rule makes of all."""
        ranks = self._ranks
        # Replicated state comes here only for its buffers, which are statistics, and are averaged.
        rule = declaration.merge if declaration.is_own else "mean"
        if self.saved.index[name]["spread"] == "replicated":
            # The name has become per-rank since the checkpoint. Every saved rank had the same
            # value, so its mean, max and min are that value, and no rule is needed. A sum counts
            # the value once for each saved rank.
            reference = self._placed(name, current, self.saved.tree(name))
            saved_ranks = range(ranks.rank, self.saved.ranks, ranks.size)
            records = [reference for _ in saved_ranks]
            if rule not in ("sum", "reset"):
                rule = "first"
        else:
            reference, records = self.saved.records(name)
            # Arrays that were equal on all ranks need no merge. They are known by identity, so find
            # them before `_placed` replaces any.
            stored_once = set(map(id, reference.common))
            leaves = array_leaves(reference.tree, name)
            common = {path for path, x in leaves.items() if id(x) in stored_once}
            reference = self._placed(name, current, reference)
        if self.saved.ranks == ranks.size:
            self._require_fitting(name, current, reference)
            return reference

        # State that is reset may have a shape that depends on the number of ranks.
        if rule != "reset":
            self._require_fitting(name, current, reference)
        trees = [record.tree for record in records]
        if rule == "reset":
            merged = current
        # A ZeroRedundancyOptimizer's state moves with its parameters, if it has PyTorch's format.
        # The ranks vote, since each has read other trees, and the move is collective.
        elif kinds.is_zero_optimizer(current.source) and votes.all_true(
            ranks.comm, all(map(kinds.lists_all_parameters, (current, *trees)))
        ):
            merged = merging.repartition(ranks, trees, reference.tree, current.source)
        # The reference is the saved rank 0's tree. Its generators get new seeds below.
        elif rule == "first" or (rule is None and merging.is_only_random(reference.tree)):
            merged = reference.tree
        elif rule == "sum":
            merged = ranks.on_all(lambda: merging.sum_trees(trees, reference.tree, name))
        elif rule is not None:
            merged = merging.allreduce_trees(ranks, rule, trees, reference.tree, name, common)
        else:
            raise CheckpointError(
                f"{name}: expected {counted(self.saved.ranks, 'rank')}, as in checkpoint "
                f"{self.saved.path}, got {ranks.size:,}; give hpcai.per_rank a rule, such as "
                "merge='mean' for statistics; a raw PRNGKey or a shard of an optimizer needs the "
                "same number of ranks"
            )
        # Generators within replicated state must stay equal on all ranks.
        if declaration.is_own:
            occasion = f"step {self.saved.step} on {ranks.size}"
            merged = merging.reseed(merged, name, occasion, ranks.rank)
        return SavedTree(merged, reference.initial_digests)


def _is_of_jax(tree: StateNode, name: str) -> bool:
    """Return whether a tree has arrays, and all of them are JAX's.

    Such arrays are never restored in place, so the program takes the result of `track` anyway.
    """
    return {node.library_name for _, node in nodes(tree, name) if node.kind == ARRAY} == {"jax"}


def _describe(declaration: Declaration) -> str:
    along = "" if declaration.axis is None else f" along axis {declaration.axis}"
    return f"state that is {declaration.spread}{along}"


def _without_values(address: ArrayAddress) -> Any:
    """Return an array of the saved dtype and shape that takes no memory.

    The full array of a sharded name may not fit into one rank's memory.
    """
    return np.broadcast_to(np.zeros((), address.dtype), address.shape)


def _row_shape(address: ArrayAddress, axis: int) -> list[int]:
    """Return the shape of one row. A checkpoint stores a sharded array with that axis first."""
    shape = list(address.shape)
    del shape[axis]
    return shape
