"""State that checkpoints hold although no program names it, as far as the steps change it.

That is the libraries' global generators, the flags `requires_grad` and `training` of tracked
PyTorch objects, and gradients that accumulate over several steps. No `state_dict` has these, yet a
resume without them trains differently. Each rank has its own, and also its own history of replayed
loaders. live.py adds reducers and schedulers. What the steps have not changed is left to the
restarted program.

A *stream* is a generator's state, as a tree. A *holder* is a module or a leaf tensor, which has one
of the flags. A *place* names a loop within `Run.epochs`, or an epoch's start, and a *mark* is the
streams at a place. A *branch* is a new run that begins at another run's checkpoint. A *start* is
one launch of the program. A GPU's *slot* is 0 for the rank's first GPU, 1 for its second, and so
on. A *feed* gives a loop its batches (hpcai/run/loaders/), and stores its history by `of_feeds`.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from hpcai.comm import votes
from hpcai.common.log import advisory
from hpcai.run.tracked import arrays, dtensors, generators, gpus, kinds, merging
from hpcai.run.tracked.generators import CUDA, name_of_gpu
from hpcai.run.tracked.group import StateRanks
from hpcai.run.tracked.live import LiveState
from hpcai.run.tracked.reading import SavedState
from hpcai.run.tracked.tree import (
    StateNode,
    bare_path,
    digest_of_tree,
    nodes,
    on_host,
    path_of,
    unwrapped,
)

NAME = "(implicit)"
"""The name of this state in a checkpoint. It is no identifier, unlike the keywords of `track`.

A checkpoint lacks this name if no rank had anything to save (see `ImplicitState.tree`).
"""

MARK = "at "
"""Begins the key of a mark, from which a resume repeats the draws after a place (see `mark`)."""

SEEDING = {"torch": "torch.manual_seed", "numpy": "np.random.seed", "random": "random.seed"}
SEEDING[CUDA] = SEEDING["torch"]

_NOTHING = StateNode("dict")

_WRAPPERS = (
    ("torch.nn.parallel", "DistributedDataParallel"),
    ("torch.nn.parallel", "DataParallel"),
    ("torch._dynamo.eval_frame", "OptimizedModule"),
)
"""The classes whose names for their module `bare_path` removes."""


class ImplicitState:
    """Watches the implicit state from the first loop on.

    In memory a GPU's generator is named by the GPU's number. Checkpoints and messages to other
    ranks name it by its slot (see gpus.py), because numbers differ between ranks and starts.
    """

    def __init__(self, rank_gpus: gpus.RankGpus, warn: Callable[[str], None]) -> None:
        self._gpus = rank_gpus
        self._given_to_all = ""  # the digest of a stream that all GPUs got (see `_set_generators`)
        self._seeds: dict[str, str] = {}  # a digest of each generator, as the program seeded it
        self.streams = _NOTHING  # the generators in the latest checkpoint
        self.rewound: SavedState | None = None  # that of `TrackedState.rewind`
        self._streams_before = _NOTHING  # and at the end of the loop before this one
        self._marks: dict[Any, StateNode] = {}  # and at places within the open epochs
        self._tracked_ids: set[int] = set()  # generators that the program tracks itself
        self._first_flags: dict[str, bool] = {}
        self._changed_flags: set[str] = set()
        self._holders: dict[str, Any] = {}  # PyTorch's modules and leaf tensors, by path
        self._versions: list[tuple[Any, int]] = []  # PyTorch's count of each parameter's writes
        self._alike: dict[str, str] = {}  # the digests of generators that all ranks seeded alike
        self.accumulates = False
        self.live = LiveState(warn)
        self.of_feeds: Callable[[], dict[str, Any]] = dict  # returns more members, by name

    def watch(self, trees: Mapping[str, StateNode], is_in_epoch: bool) -> None:
        """Note the state at the start of a loop. `trees` has the tracked names.

        `is_in_epoch`: the loop lies within `Run.epochs`. Marks serve such loops, so
        `_streams_before` must stay at the end of the loop before the whole `Run.epochs`.
        """
        sources = {path: node.source for name in trees for path, node in nodes(trees[name], name)}
        self._tracked_ids = set(map(id, filter(generators.type_of, sources.values())))
        self._holders = dict(_holders(sources))
        # Record the flags of new holders, so that later changes show.
        self._flags()
        if not is_in_epoch:
            self._streams_before = self.streams
        # A frozen tensor gets no gradient, and `_version` raises for an inference tensor.
        self._versions = [(x, x._version) for x in self._tensors().values() if x.requires_grad]
        self._note_seeds()

    def after_early_step(self) -> None:
        """Note whether the step has left gradients, but has changed none of their parameters.

        That is gradient accumulation, and a checkpoint may fall between two updates. Other programs
        need no saved gradients, which are as large as the model.
        """
        unchanged = [x._version == version for x, version in self._versions if x.grad is not None]
        # The list is empty if the step has cleared all gradients, which is no accumulation. `|=`,
        # since the second step may be the one that updates.
        self.accumulates |= bool(unchanged) and all(unchanged)
        self._versions = [(x, x._version) for x, _ in self._versions]

    def drawn_alike(self, ranks: StateRanks, made: int) -> list[str]:
        """Return the generators from which all ranks have drawn alike in a start's second step.

        Such ranks get the same dropout masks. The first step proves nothing, since it may also
        shuffle the data, which all ranks should do alike. `made` counts this start's steps.
        Collective if `made` is 1.
        """
        states = self._states()
        # `_alike` was filled after the first step, so these have been used in the second.
        drawn = [name for name, state in self._alike.items() if states.get(name, state) != state]
        self._alike = {}
        # A single rank would always be found to draw like itself.
        if made == 1 and ranks.size > 1:
            # PyTorch's generators are compared by seed, since uneven shares of a batch leave
            # equally seeded generators in different states.
            alike = ranks.common(states | self._torch_seeds())
            self._alike = {name: state for name, state in states.items() if name in alike}
        # Drop a GPU's slot from the name, since the caller looks the name up in SEEDING.
        return [name.partition(":")[0] for name in drawn]

    @advisory(dict)
    def _states(self) -> dict[str, str]:
        """Return a digest of each generator, by slot so that ranks can compare them."""
        return self._by_slot({name: digest_of(one) for name, one in self._generators().items()})

    @advisory(dict)
    def _torch_seeds(self) -> dict[str, Any]:
        """Return the seeds of PyTorch's generators. numpy and `random` do not tell theirs."""
        present = self._by_slot(self._generators())
        return {name: present[name].initial_seed() for name in present if "torch" in name}

    def tree(self, ranks: StateRanks) -> StateNode | None:
        """Return what a checkpoint holds, on the host; None if nothing has changed. Collective."""
        present = self._by_slot(self._generators())
        drawn = self._drawn()
        # Every rank saves the generators that any rank has drawn from, since on another number of
        # ranks the record of rank 0 stands for all.
        used = ranks.comm.allreduce_object(set(self._by_slot(drawn.members)), operator.or_)
        tensors = self._tensors() if self.accumulates else {}
        gradients = {path: x.grad for path, x in tensors.items() if x.grad is not None}
        state = {
            "generators": {name: present[name] for name in present if name in used},
            "gpus": gpus.offsets(self._gpus_by_slot()),
            "flags": self._flags(),
            "live": self.live.state(ranks),
            "accumulates": self.accumulates,
            # A sparse gradient is stored dense, since the ranks' mean needs equal shapes.
            "gradients": {
                path: x.to_dense() if x.is_sparse else x for path, x in gradients.items()
            },
            "sparse": {path: x.sparse_dim() for path, x in gradients.items() if x.is_sparse},
        }
        state |= self.of_feeds()
        if not votes.any_true(ranks.comm, any(state.values())):
            return None
        # The seeds join only after the vote, since they are never empty. By them `restore` tells
        # whether a branch has seeded a generator anew.
        tree = kinds.describe(state | {"seeds": self._by_slot(self._seeds)}, NAME)
        self.streams = drawn
        members = dict(tree.members)
        for key, streams in {"before": self._streams_before, **self._marks}.items():
            members[key] = streams._replace(members=self._by_slot(streams.members))
        return on_host(tree._replace(members=members))

    def begin_resume(self, saved: SavedState) -> None:
        """Read which GPUs the rank had, before the first array is placed on one. Collective."""
        self._gpus.saved_offsets = self.saved_member(saved, "gpus") or []

    def saved_member(self, saved: SavedState, name: str) -> Any:
        """Return a checkpoint's member, such as one of `of_feeds`, or else {}. Collective."""
        return kinds.restore(None, _saved_tree(saved, name))

    def mark(self, place: str, saved: SavedState | None) -> None:
        """Note the generators at an epoch's start, or at the end of a loop within the epoch.

        A resume that passes this place gives its checkpoint as `saved`, and the generators are
        first set to the saved mark. So the code that follows draws the same numbers again, such as
        a shuffle or a fold's split. Collective only with `saved`.
        """
        key = f"{MARK}{place}"
        if saved is not None:
            self._set_generators(self._by_number(_saved_tree(saved, key)).members)
        self._marks[key] = self._drawn()

    def forget_marks(self, place: str) -> None:
        """Drop the marks of an epoch that has ended, since no resume runs its code again."""
        self._marks = {
            key: node for key, node in self._marks.items() if not key.startswith(f"{MARK}{place}")
        }

    def end_epochs(self) -> None:
        """Note the generators after `Run.epochs`, which a `break` ends without a checkpoint."""
        self.streams = self._drawn()

    def pass_loop(self, saved: SavedState) -> None:
        """Set the generators when a resume skips a finished loop. Collective.

        They get the streams from the end of the loop before the checkpoint's loop. So the code
        between those two loops, such as an epoch's shuffle, draws the same numbers again.
        """
        # Read at the first skipped loop only. The others get the same streams.
        if self.streams is _NOTHING:
            self.streams = self._by_number(_saved_tree(saved, "before"))
        streams = self.streams
        if self.rewound is not None:  # the code after an earlier loop has its own checkpoint
            streams = self._by_number(_saved_tree(self.rewound, "generators"))
        self._set_generators(streams.members)

    def restore(self, saved: SavedState, ranks: StateRanks, is_branch: bool) -> None:
        """Continue from a checkpoint. Collective.

        A branch keeps the generators that it has seeded anew, as the members of an ensemble do.
        """
        if NAME not in saved.index:
            return
        reference, records = saved.records(NAME)
        # The marks have served already, while the resume passed their places (see `mark`).
        members = {
            key: node for key, node in reference.tree.members.items() if MARK not in str(key)
        }
        live = members.pop("live", _NOTHING)
        trees = [record.tree.members.get("live", _NOTHING) for record in records]
        ranks.on_all(lambda: self.live.restore(ranks, saved.ranks, live, trees))
        likes = {path_of(NAME, path): x for path, x in self._tensors().items()}
        # A DTensor's gradient is stored once, as a full array, so it needs no mean.
        distributed = dtensors.within(members["gradients"], NAME)
        # Streams that were equal on all ranks continue, since the program may rely on that. The
        # others get a new seed for each rank. The mean of the accumulated gradients stays the same.
        if saved.ranks != ranks.size:
            former = [record.tree.members for record in records]
            differing = self._differing([own["generators"] for own in former], saved.ranks, ranks)
            streams = dict(members["generators"].members)
            for name in differing & streams.keys():
                occasion = f"step {saved.step} on {ranks.size}"
                streams[name] = merging.reseed(streams[name], name, occasion, ranks.rank)
            members["generators"] = StateNode("dict", members=streams)
            gradients = [own["gradients"] for own in former]
            like = members["gradients"]
            members["gradients"] = merging.allreduce_trees(
                ranks, "mean", gradients, like, NAME, distributed
            )
        members["gradients"] = dtensors.placed(members["gradients"], NAME, likes, saved)

        streams = dict(self._by_number(members.pop("generators")).members)
        self.streams = self._by_number(reference.tree.members["generators"])
        self._streams_before = self._by_number(members.pop("before"))
        members["seeds"] = self._by_number(members["seeds"])
        state = kinds.restore(None, StateNode("dict", members=members))
        for name, seed in self._seeds.items() if is_branch else ():
            if state["seeds"].get(name) != seed:
                streams.pop(name, None)
        self._set_generators(streams)
        self.accumulates = state["accumulates"]
        # Match also by bare paths: DDP or torch.compile may have been added or removed.
        flags, grads = (self._of_other_wrappers(state[key]) for key in ("flags", "gradients"))
        for path, holder in self._holders.items():
            if (flag := state["flags"].get(path, flags.get(bare_path(path)))) is not None:
                setattr(holder, _flag_of(holder), flag)
                # Later checkpoints must hold the flag too, even if this start began with it.
                self._changed_flags.add(path)
            if (grad := state["gradients"].get(path, grads.get(bare_path(path)))) is not None:
                # The gradient was restored on the CPU, and PyTorch refuses one on another device.
                holder.grad = grad.to(holder.device)
                if dims := unwrapped(state.get("sparse", {})).get(bare_path(path)):
                    holder.grad = holder.grad.to_sparse(dims)

    def _of_other_wrappers(self, saved: Mapping[str, Any]) -> dict[str, Any]:
        """Return, by bare path, the saved values whose holders may have another path now.

        A model may have an attribute `module` of its own. Its values must not reach the model's
        other members, which have the same bare paths.
        """
        same = {path for path, holder in self._holders.items() if not _is_wrapper(holder)}
        return unwrapped({path: value for path, value in saved.items() if path not in same})

    def _drawn(self) -> StateNode:
        """Return the state of the generators from which this rank has drawn."""
        return kinds.describe({name: self._generators()[name] for name in self._used()}, NAME)

    def _used(self) -> set[str]:
        """Return the generators whose state differs from the one that the program seeded.

        A GPU that has only received the stream for all GPUs (see `_set_generators`) does not count.
        Otherwise the next resume could not tell which GPU the rank draws from.
        """
        digests = {name: digest_of(one) for name, one in self._generators().items()}
        used = {name for name in digests if digests[name] != self._seeds.get(name)}
        idle = {name for name in _of_gpus(used) if digests[name] == self._given_to_all}
        if idle and not _of_gpus(used - idle):  # one of them must keep that stream
            idle.discard(name_of_gpu(self._gpus.by_slot()[0]))
        return used - idle

    def _note_seeds(self) -> None:
        """Record each generator's state when first seen. Those of GPUs appear only with CUDA."""
        for name, generator in self._generators().items():
            self._seeds.setdefault(name, digest_of(generator))

    def _set_generators(self, streams: Mapping[Any, StateNode]) -> None:
        """Continue the generators from these streams.

        If one GPU has a stream and no tracked array is on a GPU, nothing shows which GPU the rank
        will use in this start. Then all GPUs get that stream.
        """
        on_gpus = _of_gpus(streams)
        is_for_all = len(on_gpus) == 1 and not self._gpus.own
        for name, generator in self._generators().items():
            if is_for_all and name.startswith(CUDA):
                kinds.restore(kinds.describe(generator, name), streams[on_gpus[0]])
                self._given_to_all = digest_of(generator)
            elif name in streams:
                kinds.restore(kinds.describe(generator, name), streams[name])

    def _gpus_by_slot(self) -> list[int]:
        """Return the GPUs in slot order. One that was drawn from counts even without an array."""
        numbers = range(len(generators.of_gpus()))
        used = self._used() if numbers else ()
        return self._gpus.by_slot(gpu for gpu in numbers if name_of_gpu(gpu) in used)

    def _by_slot(self, by_number: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return generators' values under the names that a checkpoint has for them."""
        return _renamed(by_number, {gpu: slot for slot, gpu in enumerate(self._gpus_by_slot())})

    def _by_number(self, saved: StateNode) -> StateNode:
        """Return a checkpoint's dict of generators, renamed from slots to this start's GPUs."""
        if _of_gpus(saved.members) and not generators.of_gpus():
            # The program has not used CUDA yet, so there are no generators to restore into.
            gpus.start_cuda()
            self._note_seeds()
        # A checkpoint without offsets has only the generator of the GPU that was current. A new
        # RankGpus knows no arrays, so its slot 0 is the current GPU.
        known = self._gpus if self._gpus.saved_offsets else gpus.RankGpus()
        return saved._replace(members=_renamed(saved.members, dict(enumerate(known.by_slot()))))

    def _differing(self, former: list[StateNode], size: int, ranks: StateRanks) -> set[str]:
        """Return the generators that differed between the `size` former ranks. Collective.

        A checkpoint of one rank cannot show whether streams should differ. Then they do if the
        program has seeded the present ranks differently.
        """
        pairs = set(self._by_slot(self._seeds).items())
        if size > 1:
            streams = [pair for tree in former for pair in tree.members.items()]
            pairs = {(str(name), digest_of_tree(tree)) for name, tree in streams}
        on_root = ranks.comm.broadcast_object(dict(pairs))
        differing = {name for name, digest in pairs if digest != on_root.get(name)}
        return ranks.comm.allreduce_object(differing, operator.or_)

    def _generators(self) -> dict[str, Any]:
        """Return the global generators, except tracked ones, which their own name restores."""
        found = generators.global_ones(on_gpu=True)
        return {name: found[name] for name in found if id(found[name]) not in self._tracked_ids}

    def _tensors(self) -> dict[str, Any]:
        """Return the holders that can have a gradient."""
        return {path: x for path, x in self._holders.items() if not kinds.is_module(x)}

    def _flags(self) -> dict[str, bool]:
        """Return the flags that have changed since they were first seen.

        The other flags are left to the program. A flag stays listed if it changes back, since code
        that a resume runs again may set it otherwise.
        """
        flags = {path: getattr(x, _flag_of(x)) for path, x in self._holders.items()}
        for path, flag in flags.items():
            if self._first_flags.setdefault(path, flag) != flag:
                self._changed_flags.add(path)
        return {path: flag for path, flag in flags.items() if path in self._changed_flags}


def digest_of(value: Any) -> str:
    """Return a digest of a value, such as a random generator."""
    return digest_of_tree(kinds.describe(value, ""))


def _saved_tree(saved: SavedState, key: str) -> StateNode:
    """Return a member of a checkpoint's implicit state; an empty dict without one. Collective."""
    members = saved.records(NAME)[0].tree.members if NAME in saved.index else {}
    return members.get(key, _NOTHING)


def _of_gpus(names: Iterable[Any]) -> list[str]:
    return [name for name in names if name.startswith(CUDA)]


def _renamed(by_name: Mapping[Any, Any], numbers: Mapping[int, int]) -> dict[Any, Any]:
    """Return generators' values with new numbers in the GPUs' names, and without other GPUs.

    A GPU that `numbers` lacks is dropped, as when a rank sees fewer GPUs than its checkpoint had.
    """
    names = {name: name for name in by_name if not name.startswith(CUDA)}
    names |= {name_of_gpu(old): name_of_gpu(new) for old, new in numbers.items()}
    return {new: by_name[old] for old, new in names.items() if old in by_name}


def _is_wrapper(holder: Any) -> bool:
    return any(arrays.is_subclass(type(holder), module, name) for module, name in _WRAPPERS)


def _flag_of(holder: Any) -> str:
    return "training" if kinds.is_module(holder) else "requires_grad"


def _holders(sources: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the modules and leaf tensors within tracked objects, with their paths."""
    for path, source in sources.items():
        if kinds.is_module(source):
            for key, member in (*source.named_modules(), *source.named_parameters()):
                yield f"{path}.{key}", member
        is_tensor = arrays.is_subclass(type(source), "torch", "Tensor")
        # A state dict has detached aliases, which lack the parameters' flags and gradients. PyTorch
        # lets `requires_grad` be switched only on a leaf.
        if is_tensor and source.is_leaf and "['state_dict']" not in path:
            yield path, source
