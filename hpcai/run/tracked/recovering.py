"""The copy of the tracked state to which the survivors of a failure return.

`Run.repeat` makes the copy before every step, since ranks may fail when a step has changed only
some of the state. To *rebind* a loader is to share its batches among the surviving ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from hpcai.comm import votes
from hpcai.common import log
from hpcai.errors import CheckpointError, DataError, RanksLost
from hpcai.run.tracked import arrays, dtensors, generators, kinds, merging
from hpcai.run.tracked.declarations import Declaration
from hpcai.run.tracked.gpus import RankGpus
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.tree import ARRAY, StateNode, digests, nodes, on_host

_RESUME = "start the job again to resume from its last checkpoint"


class StateCopy:
    """The tracked values at the start of a step, with the objects that held them.

    A recovery restores into those objects and not the present ones, which the failed step may have
    swapped or shared. `size` is the number of ranks at the start of the step.
    """

    def __init__(
        self,
        values: Mapping[str, Any],
        declarations: Mapping[str, Declaration],
        size: int,
        before: StateCopy | None,
    ):
        """Copy the values, into the arrays of the copy `before` where they fit. Not collective."""
        self.size = size
        self._declarations = declarations
        self._trees: dict[str, StateNode] = {}
        self._reducers: dict[str, Any] = {}
        self._loaders: list[Any] | None = None
        self._unbindable_path = ""  # the path of a loader that cannot be bound to other ranks
        self._put_back_generators = generators.keep(generators.global_ones(on_gpu=True).values())
        spares = {} if before is None else before._trees
        for name, value in values.items():
            if declarations[name].spread == "a reducer":
                value.remember()
                self._reducers[name] = value
            else:
                self._trees[name] = _copy_tree(kinds.describe(value, name), spares.get(name))
        # An optimizer skips a parameter without a gradient, but applies momentum and weight decay
        # for a zeroed one. A first step may set up gradients that the program keeps, as views of a
        # buffer, so only a later step shows that they may be dropped.
        trees = () if before is None else self._trees.values()
        self._without_gradient = [x for tree in trees for x in _parameters(tree) if x.grad is None]

    def restore(self, ranks: StateRanks, gpus: RankGpus) -> dict[str, Any]:
        """Return the values, restored and bound to these ranks.

        Collective. The copy stays as it is, since another failure during the recovery repeats this
        call with fewer ranks.

        Raises: RanksLost, on all ranks.
        """
        # Search only once: a shared loader is known by its number of ranks, which rebinding
        # changes.
        if self._loaders is None:
            self._loaders = self._find_loaders()
        # Perhaps only some ranks have found such a loader, but all ranks must raise.
        if unbindable_path := votes.first(ranks.comm, self._unbindable_path):
            raise RanksLost(
                f"{unbindable_path} cannot go on with other ranks; track an hpcai.data.loader of "
                f"the run's ranks; {_RESUME}"
            )
        try:
            trees = {name: self._for_survivors(name, ranks) for name in sorted(self._trees)}
            ranks.on_all(lambda: self._rebind_loaders(ranks))
        except (CheckpointError, DataError) as error:
            # RanksLost ends the job with the exit code that lets it resume from a checkpoint.
            raise RanksLost(f"the ranks that are left cannot go on: {error}") from None
        for reducer in self._reducers.values():
            reducer.recover(ranks.comm)
        self._put_back_generators()
        restored = {}
        for name, tree in trees.items():
            own = self._trees[name]
            restored[name] = kinds.restore(own, gpus.placed(tree, name, own))
        for parameter in self._without_gradient:
            parameter.grad = None
        gpus.end_resume()
        return self._reducers | restored

    def _rebind_loaders(self, ranks: StateRanks) -> None:
        for loader in self._loaders or ():
            loader.rebind(ranks.comm)

    def _find_loaders(self) -> list[Any]:
        """Return the loaders that all ranks share, and note one that cannot be rebound.

        A loader of one rank needs no change. A loader of only some ranks cannot be rebound, since
        nothing says which survivors should share it; nor can a DataLoader with its own sampler.
        `feed.ranks` are the ranks that share a loader's batches.
        """
        found = []
        for name, tree in self._trees.items():
            for path, node in nodes(tree, name):
                # A loader for PyTorch has a `state_dict`, and so is an OBJECT.
                if node.kind not in (kinds.LOADER, kinds.OBJECT):
                    continue
                loader = loader_within(node.source)
                if loader is None:
                    if arrays.is_subclass(type(node.source), "torch.utils.data", "DataLoader"):
                        self._unbindable_path = path
                elif loader.feed.ranks.size == self.size:
                    found.append(loader)
                elif loader.feed.ranks.size > 1:
                    self._unbindable_path = path
        return found

    def _for_survivors(self, name: str, ranks: StateRanks) -> StateNode:
        """Return a name's tree for the surviving ranks, merged by its rule. Collective."""
        tree = self._trees[name]
        spread, _, rule = self._declarations[name]
        # DTensors are declared as replicated, although a rank has only its shard.
        if dtensors.within(tree, name):
            spread = "sharded"
        # After a mere stall all ranks are still there, and nothing is lost. State under "reset"
        # needs nothing of the failed ranks, so each survivor keeps its own.
        if spread == "replicated" or ranks.size == self.size or rule == "reset":
            return tree
        if spread == "sharded":
            raise RanksLost(
                f"the ranks that failed had the only copy of their part of {name}; {_RESUME}"
            )
        # Generators need no rule: each survivor continues its own stream. The ranks vote, so that
        # all raise or none.
        if rule is None:
            if not votes.all_true(ranks.comm, merging.is_only_random(tree)):
                raise RanksLost(
                    f"the ranks that failed had their own {name}, and hpcai.per_rank got no "
                    f"merge; {_RESUME}"
                )
            return tree
        # Each survivor keeps its own summand, so there is nothing to merge.
        if rule == "sum":
            if ranks.rank == 0:
                log.warn(
                    f"The sum of {name} over the ranks lacks the values of the ranks that failed. "
                    "Training continues with that incomplete sum. If it must be exact, track a "
                    "total that each step updates with comm.allreduce()."
                )
            return tree
        if rule == "first":
            return merging.broadcast_first(ranks, tree)
        tree = on_host(tree)
        # Arrays that are equal on all ranks, such as a model's weights, need not be sent.
        common = ranks.common(digests(tree, name))
        return merging.allreduce_trees(ranks, rule, [tree], tree, name, common)


def loader_within(value: Any) -> Any:
    """Return the loader that an object is, or wraps as hpcai.torch.data does; else None."""
    # A DataLoader has the wrapper as its `dataset`, and the wrapper has the `loader`.
    for holder in (value, getattr(value, "dataset", None)):
        loader = getattr(holder, "loader", holder)
        if kinds.KINDS[kinds.LOADER].matches(type(loader)):
            return loader
    return None


def _parameters(node: StateNode) -> Iterator[Any]:
    """Yield PyTorch's tensors whose gradients a restore of this tree zeroes."""
    source = node.source
    if kinds.is_module(source):
        yield from source.parameters()
    elif kinds.is_optimizer(source):
        yield from kinds.parameters_of(source)
    elif node.kind == ARRAY and node.library_name == "torch" and source.is_leaf:
        yield source
    else:
        for member in node.members.values():
            yield from _parameters(member)


def _copy_tree(node: StateNode, spare: StateNode | None) -> StateNode:
    """Return a tree with copies of the arrays, in the memory of `spare`'s where they fit.

    This runs in every step, so it avoids allocating the state again. Nodes keep their `source`, the
    object to restore into.
    """
    if node.kind == ARRAY:
        spare_array = spare.content if spare is not None and spare.kind == ARRAY else None
        copy = arrays.copy_array(node.content, spare_array)
        return StateNode(ARRAY, copy, node.members, node.source, node.traits)
    if not node.members:
        return node
    spares = {} if spare is None else spare.members
    members = {key: _copy_tree(member, spares.get(key)) for key, member in node.members.items()}
    return StateNode(node.kind, node.content, members, node.source)
