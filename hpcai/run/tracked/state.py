"""All state that a run tracks, by name.

A *start* is one launch of the program. A resumed start runs the program from its top: `add`
restores each name when it is tracked, finished loops are skipped, and the code between them runs
again. At the loop that wrote the checkpoint, `seal` undoes what that code has changed a second
time, and ends the resume.

A name is *rebound* if it gets another object, as in each step of a JAX loop.

A declaration *is own* if each rank has a full value of its own: per-rank state, or a reducer. A
*branch* is a new run that begins at another run's checkpoint. `is_in_epoch` says that a loop lies
within `Run.epochs`, where a resume runs the code before the epoch's inner loop a second time.

Names are handled in sorted order wherever collectives follow, since ranks may pass them in
different orders.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence, Sized
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from hpcai.checkpoint.format import CheckpointReader
from hpcai.comm import Communicator, votes
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.common.text import name_list, one_line
from hpcai.common.xp import Array, bfloat16
from hpcai.errors import CheckpointError, HpcaiError, UsageError
from hpcai.reduce import GradientReducer
from hpcai.run.state import Capture
from hpcai.run.tracked import dtensors, implicit, kinds, merging, reducers, structure, unsaved
from hpcai.run.tracked.declarations import Declaration, Declared, is_sharded_object, sharded
from hpcai.run.tracked.gpus import RankGpus
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.reading import SavedState
from hpcai.run.tracked.recovering import StateCopy, loader_within
from hpcai.run.tracked.resuming import Restoration, Resumption
from hpcai.run.tracked.tree import (
    StateNode,
    array_leaves,
    describe_array,
    digest_of_all,
    digest_of_tree,
    digests,
    nodes,
    on_host,
    unwrapped,
)
from hpcai.run.tracked.writing import StateLayout

Resume = Callable[[Callable[[CheckpointReader], Any]], Any]
"""As `Job.resume`."""

_ADVICE_AT_TRACK = (
    "use the same seed on all ranks or comm.broadcast, or track it as hpcai.per_rank(...) or "
    "hpcai.sharded(...)"
)
_ADVICE_AT_CHECKPOINT = (
    "no checkpoint was written; average all that changes it over the ranks, such as gradients or "
    "a scheduler's metric, or, if ranks may differ in it, track hpcai.per_rank({name}, "
    "merge='mean')"
)
_CHANGED_TWICE_WARNING = (
    "{} changed between loops or before them. A resume runs that code again and cannot undo it, "
    "so the change is applied twice. Make the change only `if not run.is_catching_up`."
)


class InitialStructure(NamedTuple):
    """A name's structure at `track`, and the digests of those with which its run began.

    It also has the objects at `track`, and the settings of the first start. See structure.py.
    """

    structure: structure.Structure
    digests: list[str]
    objects: str
    settings: dict[str, str]


class _Restored(NamedTuple):
    """What `seal` needs to find and undo changes to a restored name.

    `tree` is the program's tree before the resume. `digests` has the value's digest after the
    resume, and then at the next loop.
    """

    tree: StateNode
    digests: list[str]


class TrackedState:
    """The RecoverableState of `Run.track`. `values` has the present value of each name.

    `about_run` returns more fields for the manifest's `meta.state`. All ranks call `warn`.
    """

    def __init__(
        self,
        comm: Communicator,
        resume: Resume,
        about_run: Callable[[], dict[str, Any]] = dict,
        warn: Callable[[str], None] = log.warn,
    ):
        self.values: dict[str, Any] = {}
        self.ranks = StateRanks(comm)
        self._resume = resume
        self._about_run = about_run
        # Names of the checkpoint that need not be tracked: the program tracks them only within
        # epochs that a resume skips.
        self.optional: set[str] = set()
        self.gpus = RankGpus()
        self.implicit = implicit.ImplicitState(self.gpus, warn)
        self._declarations: dict[str, Declaration] = {}
        self._initial: dict[str, InitialStructure] = {}
        self._has_read_checkpoint = False
        self._resumption: Resumption | None = None
        self._copy: StateCopy | None = None
        self._rebound: set[str] = set()  # the names that got another object, in earlier starts too
        self._restored: dict[str, _Restored] = {}  # until the loop of the checkpoint
        self._warn = warn
        self._has_looped = False
        self._began_with_nan = False
        self._had_nan: bool | None = None  # at the latest capture; None before the first

    def add(self, values: dict[str, Any]) -> dict[str, bool]:
        """Track new names, and restore them from the checkpoint that the run resumes. Collective.

        Returns: the names whose restored value is another object than the given one, each with
            whether the given one lacks restored arrays. A program that drops the result of
            `track` loses these values, and the caller warns of those with arrays.
        Raises: on all ranks.
        """
        ranks = self.ranks
        known = self._declarations
        new_state = {name: _as_declared(values[name], known.get(name)) for name in sorted(values)}
        declarations = {name: declared.declaration for name, declared in new_state.items()}
        ranks.comm.require_same("all ranks must declare state in the same way", **declarations)

        def describe_all() -> dict[str, StateNode]:
            return {
                name: self._describe(name, declared.value, declared.declaration)
                for name, declared in new_state.items()
            }

        trees = ranks.on_all(describe_all)
        self.gpus.note(trees)

        # A fresh run must start with equal replicas; a resumed one must fit its checkpoint.
        resumption = self.resumption()
        restorations: dict[str, Restoration] = {}
        if resumption is None:
            compared = [name for name in new_state if not declarations[name].is_own]
            path_digests = {
                name: _compared(name, trees[name], declarations[name]) for name in compared
            }
            # After a loop, a model's buffers may rightly differ between the ranks.
            for name in compared if self._has_looped else ():
                path_digests[name] |= dict.fromkeys(structure.buffer_paths(trees[name], name), "")
            self._require_replicated(path_digests, declarations, _ADVICE_AT_TRACK)
            self._require_same_start(new_state)
        else:
            resumption.note_dtensors(trees)
            for name, declared in new_state.items():
                # A later phase's state waits for the `track` of that phase. `seal` raises if none
                # comes.
                if not votes.any_true(ranks.comm, resumption.is_of_later_object(name, trees[name])):
                    restorations[name] = resumption.prepare(
                        name, declared.declaration, declared.value, trees[name]
                    )

        # Checkpoints record the structures of the run's first start and of this one, and a resume
        # accepts either. This start may have tracked trained state, where a new process has the
        # first structure again. The settings stay those of the first start, to detect edits.
        for name, declaration in declarations.items():
            current = structure.structure_of(trees[name], name, declaration.axis)
            of_first_start = restorations[name].initial_digests[:1] if name in restorations else []
            distinct = dict.fromkeys([*of_first_start, digest_of_all(unwrapped(current))])
            settings = structure.settings_of(trees[name], name)
            if resumption is not None:
                # If the checkpoint has no settings, this start's become the first.
                settings = resumption.saved.index[name].get("settings", settings)
            objects = structure.objects_of(trees[name])
            self._initial[name] = InitialStructure(current, list(distinct), objects, settings)

        # Every name has passed its checks, so a checkpoint that does not fit has changed nothing.
        def restore_all() -> dict[str, Any]:
            return {name: _apply(name, restoration) for name, restoration in restorations.items()}

        # Not `ranks.on_all`: each failed rank keeps the traceback of its own `load_state_dict`.
        restored = ranks.comm.on_all(restore_all)
        # A known name comes here only with a new object (see `is_new`), so what `_restored` has for
        # that name is out of date too.
        self._rebound.update(self.values.keys() & values.keys())
        self.values.update(
            {name: declared.value for name, declared in new_state.items()} | restored
        )
        self._declarations.update(declarations)
        for name in values:
            self._restored.pop(name, None)
        # A scheduler's constructor sets the learning rate of its optimizer. If that optimizer was
        # restored by an earlier call, restore it again.
        scheduled = [getattr(value, "optimizer", None) for value in restored.values()]
        for name in sorted(self._restored):
            if any(self.values[name] is other for other in filter(kinds.is_optimizer, scheduled)):
                self._restore_again(name)
        # A copy of a model that was restored before the model can be distributed like it now.
        for name in resumption.take_placeable() if resumption is not None else ():
            self._restore_again(name)
            # Digests cover only a rank's shard, so `seal` would take the move for a change.
            self._restored[name].digests[:] = self._digests_of([name]).values()
        for name, digest in self._digests_of(restored).items():
            self._restored[name] = _Restored(trees[name], [digest])
        return {
            name: bool(array_leaves(trees[name], name))
            and digest_of_tree(trees[name]) != self._restored[name].digests[0]
            for name, value in restored.items()
            if value is not new_state[name].value
        }

    def is_new(self, name: str, value: Any) -> bool:
        """Return whether `add` takes this value: for a new name, or as an object to load.

        A new optimizer under a known name begins a phase, and a resume may have to load it. Other
        values only replace the old one, which needs no collective.
        """
        if name not in self.values:
            return True
        return hasattr(value, "load_state_dict") and value is not self.values[name]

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

    def note_restored(self) -> None:
        """Note each restored name's value, once, when it reaches its first loop. Collective.

        `seal` undoes later changes. Earlier ones stay, since they may be meant, as a new rate is.
        """
        unseen = [name for name, restored in self._restored.items() if len(restored.digests) == 1]
        for name, digest in self._digests_of(unseen).items():
            self._restored[name].digests.append(digest)

    def begin_loop(self, is_finished: bool, is_in_epoch: bool = False) -> list[Any]:
        """Note the state at the start of a loop, and return all objects within it. Collective.

        `is_finished`: a resume skips this loop. The result tells the caller which of the program's
        objects checkpoints hold, and so need no warning.
        """
        self._has_looped = True
        self.note_restored()
        # A reducer's tree is made of what it saves, and has no objects of the program to watch.
        names = [name for name in self.values if self._declarations[name].spread != "a reducer"]
        trees = self._trees(names)
        self.gpus.begin_loop(trees)
        self.implicit.watch(trees, is_in_epoch)
        # Within an epoch, the marks of implicit.py set the generators instead.
        if is_finished and not is_in_epoch and self._resumption is not None:
            self.implicit.pass_loop(self._resumption.saved)
        return [node.source for tree in trees.values() for _, node in nodes(tree, "")]

    def rewind(self, reader: CheckpointReader | None, is_branch: bool) -> None:
        """Load an earlier checkpoint into the tracked objects, or else the resumed. Collective."""
        assert self._resumption is not None
        resumed = self._resumption.saved
        saved = resumed if reader is None else SavedState(reader, self.ranks)
        other = Resumption(saved, self.ranks, self.gpus, fits=True)
        self.implicit.rewound = None if reader is None else saved
        self.note_restored()
        trees = self._trees(self.values)
        other.note_dtensors(trees)
        for name, tree in trees.items():
            stays = name not in saved.index or other.is_of_later_object(name, tree)
            if name in self._restored:
                # The program may hold a value that its steps replace, as one that never changes.
                is_held = self._resumption.was_rebound(name) and tree.kind != kinds.OBJECT
                stays |= is_held or self._has_new_setting(name, is_branch)
            if not votes.any_true(self.ranks.comm, stays):
                restoration = other.prepare(name, self._declarations[name], self.values[name], tree)
                self.ranks.comm.on_all(partial(_apply, name, restoration))

    def _has_new_setting(self, name: str, is_branch: bool) -> bool:
        """Return whether a name's change before its first loop is meant, as a new rate is.

        A run's checkpoint already includes what the program does to its weights there.
        """
        tree, (restored, at_first_loop) = self._restored[name]
        has_state = array_leaves(tree, name) or merging.is_random(tree)
        has_settings = is_branch or kinds.is_optimizer(self.values[name]) or not has_state
        return has_settings and at_first_loop != restored

    def seal(self, variables: Mapping[str, Any] = {}, is_branch: bool = False) -> None:
        """End the resume, if there is one, at the loop of its checkpoint. Collective.

        `variables` are those that must hold the restored values. `is_branch`: global generators
        that the program has seeded anew are not restored, so that an ensemble's members differ.

        Raises: on all ranks, unless all of the checkpoint is tracked.
        """
        resumption = self.resumption()
        if resumption is not None:
            resumption.require_all_tracked({*self.values, *self.optional})
            if left := self.optional & resumption.saved.index.keys() - self.values.keys():
                self._warn(
                    f"The resume does not restore {name_list(sorted(left))}, which you passed to "
                    "run.track() only inside epochs that are finished. If later code needs that "
                    "state, track it before run.epochs(). Otherwise no action is needed."
                )
            # `add` skipped these names for a later phase's object, which the program never tracked.
            for name in sorted(self.values.keys() - self._restored.keys()):
                raise structure.mismatch_error(
                    name,
                    resumption.saved.index[name]["objects"],
                    self._initial[name].objects,
                    resumption.saved.path,
                )
            self._undo_repeated_changes(variables, is_branch)
            self.implicit.restore(resumption.saved, self.ranks, is_branch)
            self.gpus.end_resume()
            for name in self.values if self.ranks.rank == 0 else ():
                if saved := resumption.saved.index[name].get("unsaved"):
                    # A new tree would call `state_dict`, which may be collective, on one rank.
                    unsaved.warn_of_changes(saved, unsaved.in_tree(self._restored[name].tree, name))
            # A name stays rebound in later checkpoints, even if this start never rebinds it.
            self._rebound.update(filter(resumption.was_rebound, self.values))
        self._resumption = None
        self._restored.clear()

    def after_early_step(self, made: int, is_saved: bool) -> None:
        """Check a loop's first or second step, which is number `made` of this start. Collective.

        Ranks that drift apart then fail after one step, and not minutes later at a checkpoint.
        `is_saved`: the run writes checkpoints, and only those require equal replicas.
        """
        self.implicit.after_early_step()
        for name in self.implicit.drawn_alike(self.ranks, made):
            self._warn(
                f"All ranks draw the same random numbers from {name}, so they all get the same "
                "noise and dropout masks. After creating the model, call "
                f"{implicit.SEEDING[name]}(seed + run.comm.rank). For numbers that must be equal "
                "on all ranks, pass a separate generator to run.track()."
            )
        # Only once, since the check hashes the whole state. Each checkpoint checks again.
        if made == 1 and is_saved:
            self._checked_trees()  # only its checks matter here

    def all_digests(self) -> set[str]:
        """Return a digest of each array that a checkpoint would hold now. Collective."""
        trees = self._trees(self.values).values()
        return {_digest(x) for tree in trees for x in array_leaves(tree, "").values()}

    def equals(self, name: str, value: Any) -> bool:
        """Return whether a value has the content of a name's present one. Not collective.

        While a resume catches up, an equal value may replace the restored one.
        """
        # The program may have wrapped the value in `per_rank` or `sharded` again.
        value = _as_declared(value, None).value
        return value is self.values[name] or _digest(value) == _digest(self.values[name])

    def loader_positions(self) -> dict[str, Any]:
        """Return the position of each name that is a loader, or wraps one. Not collective.

        `Run.steps` compares them to refuse a batch that is taken before its step: a checkpoint
        would count that batch as done, and a resume would skip it.
        """
        loaders = {name: loader_within(value) for name, value in self.values.items()}
        return {name: loader.state() for name, loader in loaders.items() if loader is not None}

    def loaders(self) -> dict[str, Any]:
        """Return the names that are loaders, with their values. Not collective."""
        return {
            name: value
            for name, value in self.values.items()
            # hpcai's loaders, also those for PyTorch, have `last_batch`. `hasattr` would trust
            # objects that answer every name. Callers take the length, which a wrapper may lack.
            if isinstance(value, Sized) and "last_batch" in dir(value)
        }

    def leave_finished_epochs(self) -> None:
        """Move loaders past their epoch's end, as the loop that took its last batch would have.

        An epoch ends only when a loop leaves its last batch, and a resume skips that loop. The next
        loop would otherwise find an empty epoch.
        """
        for loader in self.loaders().values():
            # `loaders` also returns a program's own class that happens to have `last_batch`.
            if hasattr(loader, "remaining") and not loader.remaining():
                loader.set_epoch(loader.epoch + 1)

    def _undo_repeated_changes(self, variables: Mapping[str, Any], is_branch: bool) -> None:
        """Restore the names again that the code between finished loops has changed. Collective.

        The checkpoint includes those changes, so they would apply twice. A new setting stays.
        """
        comm = self.ranks.comm
        for name, present in self._digests_of(self._restored).items():
            tree, (restored, at_first_loop) = self._restored[name]
            value = self.values[name]
            is_meant = present == restored or self._has_new_setting(name, is_branch)
            # The ranks vote, because restoring is collective and per-rank state may change on only
            # some of them.
            # A generator is not set back, or its next use would repeat the numbers just drawn.
            if not votes.any_true(comm, present != restored) or merging.is_random(tree):
                pass
            elif votes.any_true(comm, present != at_first_loop or not is_meant):
                self._restore_again(name)
                # A value that cannot be restored in place has kept the change.
                if self._digests_of([name])[name] != restored:
                    self._warn(_CHANGED_TWICE_WARNING.format(name))
                # The restore has also undone a change before the first loop, which may be meant.
                elif self._has_new_setting(name, is_branch):
                    self._warn(
                        f"{name} now has the checkpoint's value: the resume has undone the changes "
                        "that your code makes to it outside of the training loops. If that code "
                        "also ran before the checkpoint, no action is needed. If you have added "
                        "it since, move it into a step."
                    )
            # Setting an optimizer's rate after `track` is the documented way to change it.
            elif not kinds.is_optimizer(value):
                self._warn(
                    f"{name} changed between run.track and its first loop, so every resume applies "
                    "that change again, on top of the checkpoint's value. To apply it once, put "
                    "it under `if not run.is_catching_up`."
                )
            # A resume can undo changes to an object, but cannot assign the program's variables.
            if votes.any_true(comm, self._lacks_restored(name, variables.get(name, value))):
                raise UsageError(
                    f"{name}: expected the checkpoint's value in this variable, got one that the "
                    "code before the loop has computed again. Just before the loop, write "
                    f"`{name} = run.track({name}={name})`"
                )

    @advisory(bool)
    def _lacks_restored(self, name: str, variable: Any) -> bool:
        """Return whether a name's variable holds another value of the same structure."""
        value = self.values[name]
        # A model's `state_dict` may be collective. rebinding.py finds such objects a step later.
        if variable is value or hasattr(value, "state_dict"):
            return False
        trees = [kinds.describe(x, name) for x in (variable, value)]
        own, restored = (structure.structure_of(tree, name) for tree in trees)
        # A key of JAX that was split once more only gives other random numbers.
        is_key = merging.is_random(trees[1]) or restored == {name: "an array of uint32 (2)"}
        return own == restored and not is_key and not self.equals(name, variable)

    def _restore_again(self, name: str) -> None:
        """Restore a name once more, into the objects that `track` got. Collective."""
        assert self._resumption is not None
        arguments = (self._declarations[name], self.values[name], self._restored[name].tree)
        self.ranks.comm.on_all(partial(_apply, name, self._resumption.prepare(name, *arguments)))

    def capture(self, step: int) -> Capture:
        """Return this rank's part of the checkpoint after `step` steps. Collective.

        Raises: UsageError, on all ranks, if the state cannot be saved or its replicas differ.
        """
        ranks = self.ranks
        names = sorted(self.values)
        declarations = self._declarations
        trees, path_digests = self._checked_trees()
        layout = StateLayout(ranks)
        about_names = {}
        for name in names:
            tree = trees[name]
            declaration = declarations[name]
            initial = self._initial[name]
            # Only such names can have unequal digests here: `_checked_trees` has compared the rest.
            if declaration.is_own or structure.buffer_paths(tree, name):
                common = ranks.common(path_digests[name])
                self._warn_of_drift(name, tree, path_digests[name].keys() - common)
                # Buffers that differ, such as BatchNorm's, are saved for each rank, so that the
                # resume is exact. The equal weights are still stored once.
                if not declaration.is_own and len(common) < len(path_digests[name]):
                    declaration = Declaration("per rank")
            if declaration.is_own:
                layout.add_records(name, declaration, tree, initial.digests, common)
            else:
                layout.add_tree(name, declaration, tree, initial.digests)
            objects = structure.objects_of(tree)
            if objects != initial.objects:
                self._warn(
                    f"{name} was tracked as {initial.objects} and is now {objects}, so a resume "
                    "cannot restore it. Keep its structure fixed after run.track(). To unfreeze "
                    "layers later, give the optimizer all parameters from the start, and switch "
                    "them with requires_grad_()."
                )
            about_names[name] = {
                "rebound": name in self._rebound,
                "objects": objects,
                "settings": initial.settings,
                "unsaved": unsaved.digests(unsaved.in_tree(tree, name)),
            }
        if own := self.implicit.tree(ranks):
            common = ranks.common(digests(own, implicit.NAME))
            # No initial digests: a resume does not check the structure of implicit state.
            layout.add_records(implicit.NAME, Declaration("per rank"), own, [], common)
        # A resume compares these lengths, since a schedule that counts steps depends on them.
        lengths = {name: len(loader) for name, loader in self.loaders().items()}
        # Retention keeps the newest checkpoint without a NaN. A NaN that this start did not begin
        # with also lets a restart go back to the path in `resume=`.
        about = {"has_nan": self._find_nan(step, trees), "batches": lengths}
        about["has_new_nan"] = self._had_nan and not self._began_with_nan
        return layout.capture(step, about_names, about | self._about_run())

    def release(self) -> None:
        """Keep only `values`, after the run: no copy of them, and no callback of the program.

        The callbacks form reference cycles. Once PyTorch is imported, full garbage collections are
        rare, so a program that trains models in turn would keep them all in memory.
        """
        del self._resume, self._about_run
        self._copy = self._resumption = None
        self._restored.clear()

    def remember(self) -> None:
        """Keep a copy of the present values for `recover`. Not collective.

        It waits for the GPUs first, since a `state_dict` may read tensors that a stream still
        writes.
        """
        self.gpus.wait()
        self._copy = StateCopy(self.values, self._declarations, self.ranks.size, self._copy)

    def recover(self, comm: Communicator, survivors: Sequence[int]) -> None:
        """Return to the values that `remember` copied, on the ranks of `comm`. Collective.

        `survivors` belongs to the interface RecoverableState, and is not needed here.
        """
        assert self._copy is not None
        self.ranks = StateRanks(comm)
        self.values.update(self._copy.restore(self.ranks, self.gpus))

    def _checked_trees(self) -> tuple[dict[str, StateNode], dict[str, dict[str, str]]]:
        """Return each name's present tree on the host, and its digests. Collective.

        Raises: UsageError if replicated state, apart from buffers, differs between the ranks. Each
            rank writes a chunk of that state, so the checkpoint would be a mixture of replicas.
        """
        names = sorted(self.values)
        declarations = self._declarations
        trees = self.ranks.on_all(lambda: {name: self._on_host(name) for name in names})
        path_digests = {name: _compared(name, trees[name], declarations[name]) for name in names}
        compared = {
            name: path_digests[name] | dict.fromkeys(structure.buffer_paths(trees[name], name), "")
            for name in names
            if not declarations[name].is_own
        }
        self._require_replicated(compared, declarations, _ADVICE_AT_CHECKPOINT)
        return trees, path_digests

    @advisory()
    def _warn_of_drift(self, name: str, tree: StateNode, differing: set[str]) -> None:
        """Warn if the parameters of a module that a resume would average differ between ranks.

        `per_rank(model, merge="mean")` is meant for buffers, but it also turns off the check that
        would find gradients that are not averaged.
        """
        paths = differing & structure.module_paths(tree, name, "parameters")
        if paths and self._declarations[name].merge == "mean":
            self._warn(
                f"The parameter {min(paths)} differs between the ranks, so they train different "
                "models. Unless you meant that, average all gradients in each step, with DDP or "
                "GradientReducer.mean()."
            )

    def _require_same_start(self, new_state: dict[str, Declared]) -> None:
        """Raise UsageError if modules that a resume would average start unequal. Collective.

        Per-rank state is not compared otherwise, so ranks with different seeds would train
        different models unnoticed.
        """
        for name, declared in new_state.items():
            # `per_rank(model, merge="mean")` declares a model whose buffers differ, but whose
            # parameters are meant to be equal.
            if declared.declaration.merge != "mean":
                continue
            named: Any = getattr(declared.value, "named_parameters", list)()
            parameters = {f"{name}.{key}": parameter for key, parameter in named}
            self.ranks.comm.require_same(
                "use the same seed on all ranks, or comm.broadcast", **parameters
            )

    def resumption(self) -> Resumption | None:
        """Return the resume of this run; None if it starts afresh, or has caught up.

        The first call reads the checkpoint. Collective.
        """
        if not self._has_read_checkpoint:
            saved = self._resume(lambda reader: SavedState(reader, self.ranks))
            if saved is not None:
                self._resumption = Resumption(saved, self.ranks, self.gpus)
                self.implicit.begin_resume(saved)
            # Set last, so that a call after a failed read does not pass for a fresh start.
            self._has_read_checkpoint = True
        return self._resumption

    def _describe(self, name: str, value: Any, declaration: Declaration) -> StateNode:
        """Check a value against its declaration, and return its tree. Raises: UsageError."""
        comm = self.ranks.comm
        self.gpus.wait()  # a `state_dict` may read its tensors, as GradScaler's does
        is_reducer = declaration.spread == "a reducer"
        if is_reducer and not isinstance(value, GradientReducer):
            raise UsageError(
                f"{name}: expected a GradientReducer, as track got first, got "
                f"{type(value).__name__}"
            )
        # Such an object divides its state by its own ranks, but a checkpoint goes by the run's.
        own = value.comm if is_reducer or is_sharded_object(value) else comm
        if (own.rank, own.size) != (comm.rank, comm.size):
            raise UsageError(
                f"{name}: expected state of the run's ranks, got state of other ranks; give both "
                "the same comm"
            )
        if is_reducer:
            return kinds.describe(reducers.stored(value.save()), name)
        tree = kinds.describe(value, name)
        # A DTensor's placements already say how it is spread.
        if declaration.spread != "replicated" and dtensors.within(tree, name):
            raise UsageError(
                f"{name}: expected no sharded or per_rank around DTensors; track it as it is"
            )
        if declaration.axis is not None:
            structure.require_shardable(tree, name, declaration.axis)
        return tree

    def _on_host(self, name: str) -> StateNode:
        """Return the checked tree of a name's present value, with numpy arrays."""
        tree = self._tree(name)
        structure.require_restorable(tree, name, self._initial[name].structure)
        return on_host(self.gpus.with_slots(tree, name))

    def _tree(self, name: str) -> StateNode:
        return self._describe(name, self.values[name], self._declarations[name])

    def _trees(self, names: Collection[str]) -> dict[str, StateNode]:
        """Return the present trees of these names, sorted. Collective."""
        return self.ranks.on_all(lambda: {name: self._tree(name) for name in sorted(names)})

    def _digests_of(self, names: Collection[str]) -> dict[str, str]:
        """Return a digest of this rank's value of each of these names. Collective."""
        return {name: digest_of_tree(tree) for name, tree in self._trees(names).items()}

    def _find_nan(self, step: int, trees: dict[str, StateNode]) -> bool:
        """Return whether an array has a NaN on any rank, and warn if that is new. Collective.

        A NaN in this start's first capture is no sign of divergence: it may be a placeholder.
        """
        comm = self.ranks.comm
        path = votes.first(comm, self._local_nan_path(trees))
        if path and self._had_nan is False:
            self._warn(
                f"{path} has a NaN after step {step:,}, so training has probably diverged. Try a "
                "lower learning rate. The last checkpoint before this step is kept: to go back to "
                "it, pass its directory to hpcai.Run as resume=."
            )
        self._began_with_nan |= bool(path) and self._had_nan is None
        self._had_nan = bool(path)
        return self._had_nan

    def _local_nan_path(self, trees: dict[str, StateNode]) -> str:
        """Return the path of the first array in which this rank finds a NaN, or "".

        The replicas are known to be equal, so the ranks divide the search of a replicated array.
        """
        for name, tree in trees.items():
            is_replicated = self._declarations[name].spread == "replicated"
            distributed = dtensors.within(tree, name)
            for path, x in array_leaves(tree, name).items():
                # A DTensor is declared as replicated, but `x` is a shard that others do not have.
                if is_replicated and path not in distributed:
                    x = x.reshape(-1)[self.ranks.comm.chunk(x.size)]
                if _has_nan(x):
                    return path
        return ""

    def _require_replicated(
        self, by_name: dict[str, dict[str, str]], declarations: dict[str, Declaration], advice: str
    ) -> None:
        """Raise UsageError, on all ranks, if one of these digests differs between ranks.

        `by_name` has each name's digests by path. `advice` ends the message, and may contain
        "{name}". The digests of sharded state leave out what may differ, such as its values.
        Collective.
        """
        by_path = {
            path: digest
            for path_digests in by_name.values()
            for path, digest in path_digests.items()
        }
        difference = self.ranks.difference(by_path)
        if not difference:
            return
        # The message begins with the path that differs, as in "model[0]: ...".
        names = [name for name in by_name if difference.startswith((f"{name}[", f"{name}:"))]
        name = names[0] if names else "..."
        if declarations.get(name, Declaration()).spread == "sharded":
            advice = (
                "the parts of sharded state may differ only in their values, and in their "
                "length along its axis"
            )
        raise UsageError(f"{difference}; {advice.format(name=name)}")


def _digest(value: Any) -> str:
    """Return a digest of a value; "" if it cannot be tracked."""
    try:
        return implicit.digest_of(value)
    except UsageError:
        return ""


def _has_nan(x: Array) -> bool:
    """Return whether an array has a NaN. bfloat16 is named, since its `kind` is not "f"."""
    if not x.size or not (x.dtype.kind in "fc" or x.dtype == bfloat16):
        return False
    # `isnan` may warn of an invalid value when it meets a NaN in bfloat16.
    with np.errstate(invalid="ignore"):
        return bool(np.isnan(x).any())


def _as_declared(value: Any, known: Declaration | None) -> Declared:
    """Return a value with its declaration: the program's, else the one that its type implies.

    `known` is the name's earlier declaration, which a later object of that name need not repeat.
    """
    if isinstance(value, Declared):
        return value
    if is_sharded_object(value):
        return sharded(value, value.sharded_axis)
    if isinstance(value, GradientReducer):
        return Declared(value, Declaration("a reducer"))
    # Each rank has the state of other parameters.
    if kinds.is_zero_optimizer(value):
        return Declared(value, known or Declaration("per rank"))
    return Declared(value, known or Declaration("replicated"))


def _compared(name: str, tree: StateNode, declaration: Declaration) -> dict[str, str]:
    """Return the digests by which ranks compare a tree, without the values of their own parts."""
    shapes = {path: describe_array(x) for path, x in dtensors.within(tree, name).items()}
    return digests(tree, name, declaration.axis) | shapes


def _apply(name: str, restoration: Restoration) -> Any:
    """Restore a name and return its value. Errors of the program's code become CheckpointError."""
    try:
        return restoration.apply()
    except HpcaiError:
        raise
    except Exception as error:  # of the program's load_state_dict
        raise CheckpointError(
            f"{name} does not take its state from the checkpoint: {one_line(error)}"
        ) from error
