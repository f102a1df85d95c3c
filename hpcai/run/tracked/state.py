"""All state that a run tracks, by name."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import votes
from hpcai.comm.communicator import Communicator
from hpcai.core import log
from hpcai.core.text import counted, name_list, one_line
from hpcai.core.xp import Array, bfloat16
from hpcai.data.loading.loader import Loader
from hpcai.errors import CheckpointError, HpcaiError, UsageError
from hpcai.reduce.gradients import GradientReducer
from hpcai.run.state import Capture
from hpcai.run.tracked import arrays, kinds, reducers, structure
from hpcai.run.tracked.declarations import Declaration, Declared, ShardedObject, sharded
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.reading import SavedState
from hpcai.run.tracked.recovering import StateCopy, loader_within
from hpcai.run.tracked.resuming import Restoration, Resumption
from hpcai.run.tracked.tree import (
    ARRAY,
    PLAIN,
    StateNode,
    array_leaves,
    digest_of_all,
    digests,
    nodes,
    with_arrays,
)
from hpcai.run.tracked.writing import StateLayout

Resume = Callable[[Callable[[CheckpointReader], Any]], Any]
"""As `Run.resume`."""

_AT_TRACK = (
    "use the same seed on all ranks or comm.broadcast, or track it as hpcai.per_rank(...) or "
    "hpcai.sharded(...)"
)
_AT_CHECKPOINT = (
    "no checkpoint was written; reduce it in each step, or, if ranks may differ in it as in "
    "BatchNorm's buffers, track hpcai.per_rank({name}, merge='mean')"
)


class Beginning(NamedTuple):
    """The structure of a name at `track`, and the digests of those with which its run has begun
    (see structure.py).
    """

    structure: structure.Structure
    digests: list[str]


class TrackedState:
    """The RecoverableState of `Run.track`. values: the present value of each name."""

    def __init__(self, comm: Communicator, resume: Resume):
        self.values: dict[str, Any] = {}
        self._ranks = StateRanks(comm)
        self._resume = resume
        self._declarations: dict[str, Declaration] = {}
        self._beginnings: dict[str, Beginning] = {}
        self._has_looked = False
        self._resumption: Resumption | None = None
        self._copy: StateCopy | None = None
        self._replaced: set[str] = set()
        # the names that have got another object, in earlier starts too
        self._rebound: set[str] = set()
        self._first_step: int | None = None
        self._first_digests: dict[str, str] = {}
        self._restored_digests: dict[str, str] | None = None
        self._had_nan: bool | None = None

    def add(self, values: dict[str, Any]) -> set[str]:
        """Track new names, and restore them from the checkpoint that the run resumes. Collective.

        Raises: on all ranks.
        Returns: the names whose restored value is another object than the given one.
        """
        ranks = self._ranks
        given = {name: _declared(values[name]) for name in sorted(values)}
        declarations = {name: declared.declaration for name, declared in given.items()}
        ranks.comm.require_same("all ranks must declare state in the same way", **declarations)
        trees = ranks.on_all(
            lambda: {
                name: self._describe(name, new.value, new.declaration)
                for name, new in given.items()
            }
        )
        resumption = self._resumed()
        restorations: dict[str, Restoration] = {}
        if resumption is None:
            compared = [name for name in given if not declarations[name].is_own]
            found = {name: digests(trees[name], name, declarations[name].axis) for name in compared}
            self._require_replicated(found, declarations, _AT_TRACK)
            self._require_same_start(given)
        else:
            restorations = {
                name: resumption.prepare(name, new.declaration, new.value, trees[name])
                for name, new in given.items()
            }
        for name, declared in given.items():
            own = structure.structure_of(trees[name], name, declared.declaration.axis)
            earlier = restorations[name].beginnings[:1] if restorations else []
            self._beginnings[name] = Beginning(
                own, list(dict.fromkeys([*earlier, digest_of_all(own)]))
            )
        restored = ranks.comm.on_all(
            lambda: {
                name: _applied(name, restoration) for name, restoration in restorations.items()
            }
        )
        self.values.update({name: declared.value for name, declared in given.items()} | restored)
        self._declarations.update(declarations)
        return {name for name, value in restored.items() if value is not given[name].value}

    def replace(self, name: str, value: Any) -> None:
        """Give a tracked name its new value. Not collective; loops call it in every step."""
        if type(value) is Declared:
            if value.declaration != self._declarations[name]:
                raise UsageError(
                    f"{name}: expected the declaration that track got first, got another; give "
                    "the value alone"
                )
            value = value.value
        if value is not self.values[name]:
            self._rebound.add(name)
        self.values[name] = value
        self._replaced.add(name)

    def seal(self) -> None:
        """Before the first step, check that all of the resumed checkpoint is tracked. Collective.

        Raises: on all ranks.
        """
        if (resumption := self._resumed()) is not None:
            resumption.require_all_tracked(self.values)
            self._rebound.update(filter(resumption.was_rebound, self.values))
        self._resumption = None
        self._replaced.clear()

    def require_savable(self) -> None:
        """Raise UsageError, on all ranks, if `capture` would. Collective."""
        self._checked()

    def loader_positions(self) -> dict[str, Any]:
        """Return the position of each name that is a loader, or wraps one. Not collective."""
        loaders = {
            name: value if isinstance(value, Loader) else loader_within(value)
            for name, value in self.values.items()
        }
        return {name: loader.state() for name, loader in loaders.items() if loader is not None}

    def watch_past_steps(self, is_past: bool) -> None:
        """Warn of state that changes while a resumed program passes the epochs that are done.

        Collective.

        is_past: whether this call of `steps` ends before the checkpoint's step.
        """
        restored = self._restored_digests
        if is_past and restored is None:
            self._restored_digests = self._digests_by_name()
        elif not is_past and restored is not None:
            self._restored_digests = None
            own = {
                name for name, digest in self._digests_by_name().items() if digest != restored[name]
            }
            changed = sorted(self._ranks.comm.allreduce_object(own, operator.or_))
            if changed and self._ranks.rank == 0:
                log.warn(
                    f"{name_list(changed)} changed between calls of steps that the checkpoint has "
                    "behind it, so the resumed run has made these changes twice; change tracked "
                    "state only within a step, as in the last one of an epoch"
                )

    def capture(self, step: int) -> Capture:
        """As RunState.capture."""
        ranks = self._ranks
        names = sorted(self.values)
        declarations = self._declarations
        trees, found = self._checked()
        self._warn_of_stale(step, trees, found)
        layout = StateLayout(ranks)
        for name in names:
            beginnings = self._beginnings[name].digests
            if not declarations[name].is_own:
                layout.add_tree(name, declarations[name], trees[name], beginnings)
            else:
                layout.add_records(
                    name, declarations[name], trees[name], beginnings, ranks.common(found[name])
                )
        return layout.capture(step, self._rebound, self._find_nan(step, trees))

    def remember(self) -> None:
        """As RecoverableState.remember."""
        self._copy = StateCopy(self.values, self._declarations, self._ranks.size, self._copy)

    def recover(self, comm: Communicator, survivors: Sequence[int]) -> None:
        """As RecoverableState.recover."""
        assert self._copy is not None
        self._ranks = StateRanks(comm)
        if votes.any_true(comm, not self._first_digests):
            # the failure came while the ranks compared them
            self._first_digests = {}
        self.values.update(self._copy.restore(self._ranks))

    def _checked(self) -> tuple[dict[str, StateNode], dict[str, dict[str, str]]]:
        """Return each name's present value on the host, and its digests, once the replicated ones
        are found equal. Collective.
        """
        names = sorted(self.values)
        declarations = self._declarations
        trees = self._ranks.on_all(lambda: {name: self._on_host(name) for name in names})
        found = {name: digests(trees[name], name, declarations[name].axis) for name in names}
        compared = [name for name in names if not declarations[name].is_own]
        self._require_replicated(
            {name: found[name] for name in compared}, declarations, _AT_CHECKPOINT
        )
        return trees, found

    def _require_same_start(self, given: dict[str, Declared]) -> None:
        """Raise UsageError if modules that a resume would average begin with other parameters on
        other ranks.

        Collective.
        """
        for name, declared in given.items():
            if declared.declaration.merge == "mean":
                named = (
                    declared.value.named_parameters()
                    if hasattr(declared.value, "named_parameters")
                    else ()
                )
                parameters = {f"{name}.{key}": parameter for key, parameter in named}
                self._ranks.comm.require_same(
                    "use the same seed on all ranks, or comm.broadcast", **parameters
                )

    def _resumed(self) -> Resumption | None:
        """Return the resume of this run; None if it starts afresh.

        The first call reads the checkpoint. Collective.
        """
        if not self._has_looked:
            saved = self._resume(lambda reader: SavedState(reader, self._ranks))
            self._resumption = None if saved is None else Resumption(saved, self._ranks)
            self._has_looked = True
        return self._resumption

    def _describe(self, name: str, value: Any, declaration: Declaration) -> StateNode:
        if declaration.spread == "a reducer":
            comm = self._ranks.comm
            if not isinstance(value, GradientReducer):
                raise UsageError(
                    f"{name}: expected a GradientReducer, as track got first, got "
                    f"{type(value).__name__}"
                )
            if (value.comm.rank, value.comm.size) != (comm.rank, comm.size):
                raise UsageError(
                    f"{name}: expected a reducer of the run's {counted(comm.size, 'rank')}, got "
                    "one of other ranks; give both the same comm"
                )
            return reducers.describe(value, name)
        if isinstance(value, ShardedObject) and (value.comm.rank, value.comm.size) != (
            self._ranks.rank,
            self._ranks.size,
        ):
            raise UsageError(
                f"{name}: expected state of the run's ranks, got state of other ranks; give both "
                "the same comm"
            )
        tree = kinds.describe(value, name)
        if declaration.axis is not None:
            structure.require_cuttable(tree, name, declaration.axis)
        return tree

    def _on_host(self, name: str) -> StateNode:
        tree = self._describe(name, self.values[name], self._declarations[name])
        structure.require_restorable(tree, name, self._beginnings[name].structure)
        return with_arrays(tree, name, lambda _, x: arrays.host(x))

    def _digests_by_name(self) -> dict[str, str]:
        """Return a digest of this rank's value of each name. Collective."""
        return self._ranks.on_all(
            lambda: {
                name: digest_of_all(digests(self._on_host(name), name)) for name in self.values
            }
        )

    def _find_nan(self, step: int, trees: dict[str, StateNode]) -> bool:
        """Return whether an array has a NaN on any rank, and warn if that is new. Collective."""
        comm = self._ranks.comm
        own = ""
        for name, tree in trees.items():
            is_replicated = self._declarations[name].spread == "replicated"
            for path, x in array_leaves(tree, name).items():
                if not own and _has_nan(x.reshape(-1)[comm.chunk(x.size)] if is_replicated else x):
                    own = path
        found = votes.first(comm, own)
        if found and self._had_nan is False and comm.rank == 0:
            log.warn(
                f"{found} has a NaN after step {step:,}; the newest checkpoint without one, if "
                "there is any, is kept too"
            )
        self._had_nan = bool(found)
        return self._had_nan

    def _require_replicated(
        self, by_name: dict[str, dict[str, str]], declarations: dict[str, Declaration], advice: str
    ) -> None:
        """Raise UsageError, on all ranks, if one of these digests differs between ranks.

        Collective.
        """
        if difference := self._ranks.difference(
            {path: digest for found in by_name.values() for path, digest in found.items()}
        ):
            name = next(
                (name for name in by_name if difference.startswith((f"{name}[", f"{name}:"))), "..."
            )
            if declarations.get(name, Declaration()).spread == "sharded":
                advice = (
                    "the parts of sharded state may differ only in their values, and in their "
                    "length along its axis"
                )
            raise UsageError(f"{difference}; {advice.format(name=name)}")

    def _warn_of_stale(
        self, step: int, trees: dict[str, StateNode], found: dict[str, dict[str, str]]
    ) -> None:
        """Warn of names that have neither changed nor been replaced between the first step and the
        first checkpoint after it.

        The first call is the run's trial before the first step. Collective.
        """
        if self._first_step is not None and not (self._first_digests and step > self._first_step):
            return
        present = {}
        for name, tree in trees.items():
            declaration = self._declarations[name]
            with_values = digests(tree, name) if declaration.spread == "sharded" else found[name]
            watched = [] if declaration.spread == "a reducer" else _watched(tree, name)
            present[name] = (
                digest_of_all({path: with_values[path] for path in watched}) if watched else ""
            )
        if self._first_step is None:
            self._first_step = step
            self._first_digests = present
            return
        unchanged = {
            name
            for name, digest in present.items()
            if digest and digest == self._first_digests[name]
        }
        stale = sorted(self._ranks.comm.allreduce_object(unchanged - self._replaced, operator.and_))
        self._first_digests = {}
        if stale and self._ranks.rank == 0:
            log.warn(
                f"{name_list(stale)} did not change in "
                f"{counted(step - self._first_step, 'step')}, so checkpoints hold the first "
                "value; if the loop makes a new value, as by x = x + 1, call "
                f"run.track({stale[0]}=...) with it in each step"
            )


def _has_nan(x: Array) -> bool:
    if not x.size or not (x.dtype.kind in "fc" or x.dtype == bfloat16):
        return False
    with np.errstate(invalid="ignore"):
        return bool(np.isnan(x).any())


def _declared(value: Any) -> Declared:
    if isinstance(value, Declared):
        return value
    if isinstance(value, ShardedObject):
        return sharded(value, value.sharded_axis)
    return Declared(
        value, Declaration("a reducer" if isinstance(value, GradientReducer) else "replicated")
    )


def _applied(name: str, restoration: Restoration) -> Any:
    try:
        return restoration.apply()
    except HpcaiError:
        raise
    except Exception as error:  # of the program's load_state_dict
        raise CheckpointError(
            f"{name} does not take its state from the checkpoint: {one_line(error)}"
        ) from error


def _watched(tree: StateNode, name: str) -> list[str]:
    """Return the paths of which one should change in a loop: the arrays, and the members of a value
    that is immutable.
    """
    if tree.kind in (PLAIN, "tuple", "namedtuple"):
        return [path for path, _ in nodes(tree, name)]
    if tree.kind not in (ARRAY, kinds.KEY) and kinds.KINDS[tree.kind].is_random:
        return []
    return [path for path, node in nodes(tree, name) if node.kind == ARRAY]
