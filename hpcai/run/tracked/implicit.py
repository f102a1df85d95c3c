"""State that checkpoints hold although no program names it, as far as the steps change it.

That is the libraries' global generators, the flags `requires_grad` and `training` of tracked
PyTorch objects, and gradients that accumulate over several steps. Each rank has its own, and also
its own history of replayed loaders.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from hpcai.comm import votes
from hpcai.common import log
from hpcai.common.log import advisory
from hpcai.run.tracked import arrays, dtensors, generators, gpus, kinds, merging
from hpcai.run.tracked.generators import CUDA, name_of_gpu
from hpcai.run.tracked.group import StateRanks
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
"""Its name in a checkpoint."""

MARK = "at "
"""The start of the keys under which it has the generators of earlier places."""

SEEDING = {"torch": "torch.manual_seed", "numpy": "np.random.seed", "random": "random.seed"}
SEEDING[CUDA] = SEEDING["torch"]

_NOTHING = StateNode("dict")

_FEWER_GPUS_WARNING = (
    "The checkpoint has the random generators of more GPUs than this rank sees, so dropout may "
    "draw other numbers than in an uninterrupted run. For a deterministic resume, use as many "
    "GPUs as before."
)


class ImplicitState:
    """Watches this state from the first loop on.

    It names a GPU's generator by the GPU's number. Checkpoints and other ranks get its slot.
    """

    def __init__(self, rank_gpus: gpus.RankGpus) -> None:
        self._gpus = rank_gpus
        self._given_to_all = ""  # the digest of a stream that all GPUs got (see `_set_generators`)
        self._seeds: dict[str, str] = {}  # a digest of each generator, as the program seeded it
        self.streams = _NOTHING  # the generators in the latest checkpoint
        self._streams_before = _NOTHING  # and at the end of the loop before this one
        self._marks: dict[Any, StateNode] = {}  # and at places within the open epochs
        self._tracked_ids: set[int] = set()  # generators that the program tracks itself
        self._first_flags: dict[str, bool] = {}
        self._changed_flags: set[str] = set()
        self._holders: dict[str, Any] = {}  # PyTorch's modules and leaf tensors, by path
        self._versions: list[tuple[Any, int]] = []
        self._alike: dict[str, str] = {}  # the digests of generators that all ranks seeded alike
        self.accumulates = False
        self.of_feeds: Callable[[], dict[str, Any]] = dict  # returns more members, by name

    def watch(self, trees: Mapping[str, StateNode], is_in_epoch: bool) -> None:
        """Note the state at the start of a loop. `trees` has the tracked names."""
        sources = {path: node.source for name in trees for path, node in nodes(trees[name], name)}
        self._tracked_ids = set(map(id, filter(generators.type_of, sources.values())))
        self._holders = dict(_holders(sources))
        self._flags()
        if not is_in_epoch:
            self._streams_before = self.streams
        self._versions = [(x, x._version) for x in self._tensors().values() if x.requires_grad]
        self._note_seeds()

    def after_early_step(self) -> None:
        """Note if the step has left gradients, but has changed none of their parameters."""
        unchanged = [x._version == version for x, version in self._versions if x.grad is not None]
        self.accumulates |= bool(unchanged) and all(unchanged)
        self._versions = [(x, x._version) for x, _ in self._versions]

    def drawn_alike(self, ranks: StateRanks, made: int) -> list[str]:
        """Return the generators from which all ranks have drawn alike in a start's second step.

        The first step may also shuffle. Collective if `made` is 1.
        """
        states = self._states()
        drawn = [name for name, state in self._alike.items() if states.get(name, state) != state]
        self._alike = {}
        if made == 1 and ranks.size > 1:
            # Uneven shares leave equally seeded generators in different states.
            alike = ranks.common(states | self._torch_seeds())
            self._alike = {name: state for name, state in states.items() if name in alike}
        return [name.partition(":")[0] for name in drawn]

    @advisory(dict)
    def _states(self) -> dict[str, str]:
        return self._by_slot({name: digest_of(one) for name, one in self._generators().items()})

    @advisory(dict)
    def _torch_seeds(self) -> dict[str, Any]:
        present = self._by_slot(self._generators())
        return {name: present[name].initial_seed() for name in present if "torch" in name}

    def tree(self, ranks: StateRanks) -> StateNode | None:
        """Return what a checkpoint holds, on the host; None if nothing has changed. Collective."""
        present = self._by_slot(self._generators())
        drawn = self._drawn()
        used = ranks.comm.allreduce_object(set(self._by_slot(drawn.members)), operator.or_)
        tensors = self._tensors() if self.accumulates else {}
        state = {
            "generators": {name: present[name] for name in present if name in used},
            "gpus": gpus.offsets(self._gpus_by_slot()),
            "flags": self._flags(),
            "accumulates": self.accumulates,
            "gradients": {
                path: x.grad for path, x in tensors.items() if not getattr(x.grad, "is_sparse", 1)
            },
        }
        state |= self.of_feeds()
        if not votes.any_true(ranks.comm, any(state.values())):
            return None
        tree = kinds.describe(state | {"seeds": self._by_slot(self._seeds)}, NAME)
        self.streams = drawn
        members = dict(tree.members)
        for key, streams in {"before": self._streams_before, **self._marks}.items():
            members[key] = streams._replace(members=self._by_slot(streams.members))
        return on_host(tree._replace(members=members))

    def begin_resume(self, saved: SavedState) -> None:
        """Read which GPUs the rank had. Collective."""
        if NAME in saved.index:
            offsets = saved.records(NAME)[0].tree.members.get("gpus", _NOTHING)
            self._gpus.saved_offsets = offsets.content or []

    def saved_member(self, saved: SavedState, name: str) -> Any:
        """Return a member that `of_feeds` gave for a checkpoint, or else {}. Collective."""
        members = saved.records(NAME)[0].tree.members if NAME in saved.index else {}
        return kinds.restore(None, members.get(name, _NOTHING))

    def mark(self, place: str, saved: SavedState | None) -> None:
        """Note the generators at an epoch's start, or at the end of a loop within it.

        A resume that passes this place gives its checkpoint, and they are first put back. So the
        code that follows draws the same numbers again, such as a shuffle or a fold's split. Only
        then it is collective.
        """
        key = f"{MARK}{place}"
        if saved is not None and NAME in saved.index:
            streams = saved.records(NAME)[0].tree.members.get(key, _NOTHING)
            self._set_generators(self._by_number(streams).members)
        self._marks[key] = self._drawn()

    def forget_marks(self, place: str) -> None:
        """Drop the marks of an epoch that has ended."""
        self._marks = {
            key: node for key, node in self._marks.items() if not key.startswith(f"{MARK}{place}")
        }

    def end_epochs(self) -> None:
        """Note the generators after `Run.epochs`, which a `break` ends without a checkpoint."""
        self.streams = self._drawn()

    def pass_loop(self, saved: SavedState) -> None:
        """Let the code after a finished loop draw as it did before the checkpoint's. Collective.

        So an epoch's shuffle comes again.
        """
        if NAME in saved.index:
            if self.streams is _NOTHING:
                self.streams = self._by_number(saved.records(NAME)[0].tree.members["before"])
            self._set_generators(self.streams.members)

    def restore(self, saved: SavedState, ranks: StateRanks, is_branch: bool) -> None:
        """Continue from a checkpoint. Collective.

        A branch keeps the generators that it has seeded anew, as the members of an ensemble do.
        """
        if NAME not in saved.index:
            return
        reference, records = saved.records(NAME)
        members = {
            key: node for key, node in reference.tree.members.items() if MARK not in str(key)
        }
        likes = {path_of(NAME, path): x for path, x in self._tensors().items()}
        distributed = dtensors.within(members["gradients"], NAME)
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

        saved_streams = members.pop("generators")
        streams = dict(self._by_number(saved_streams).members)
        if len(streams) < len(saved_streams.members) and ranks.rank == 0:
            log.warn(_FEWER_GPUS_WARNING)
        self.streams = self._by_number(reference.tree.members["generators"])
        self._streams_before = self._by_number(members.pop("before"))
        members["seeds"] = self._by_number(members["seeds"])
        state = kinds.restore(None, StateNode("dict", members=members))
        for name, seed in self._seeds.items() if is_branch else ():
            if state["seeds"].get(name) != seed:
                streams.pop(name, None)
        self._set_generators(streams)
        self.accumulates = state["accumulates"]
        flags, grads = (unwrapped(state[key]) | state[key] for key in ("flags", "gradients"))
        for path, holder in self._holders.items():
            if (flag := flags.get(path, flags.get(bare_path(path)))) is not None:
                setattr(holder, _flag_of(holder), flag)
                self._changed_flags.add(path)
            if (grad := grads.get(path, grads.get(bare_path(path)))) is not None:
                holder.grad = grad.to(holder.device)

    def _drawn(self) -> StateNode:
        """Return the state of the generators from which this rank has drawn."""
        return kinds.describe({name: self._generators()[name] for name in self._used()}, NAME)

    def _used(self) -> set[str]:
        digests = {name: digest_of(one) for name, one in self._generators().items()}
        used = {name for name in digests if digests[name] != self._seeds.get(name)}
        idle = {name for name in _of_gpus(used) if digests[name] == self._given_to_all}
        if idle and not _of_gpus(used - idle):  # one of them must keep that stream
            idle.discard(name_of_gpu(self._gpus.by_slot()[0]))
        return used - idle

    def _note_seeds(self) -> None:
        for name, generator in self._generators().items():
            self._seeds.setdefault(name, digest_of(generator))

    def _set_generators(self, streams: Mapping[Any, StateNode]) -> None:
        """Continue streams. If no tracked array shows the rank's only GPU, all get its stream."""
        on_gpus = _of_gpus(streams)
        is_for_all = len(on_gpus) == 1 and not self._gpus.own
        for name, generator in self._generators().items():
            if is_for_all and name.startswith(CUDA):
                kinds.restore(kinds.describe(generator, name), streams[on_gpus[0]])
                self._given_to_all = digest_of(generator)
            elif name in streams:
                kinds.restore(kinds.describe(generator, name), streams[name])

    def _gpus_by_slot(self) -> list[int]:
        numbers = range(len(generators.of_gpus()))
        used = self._used() if numbers else ()
        return self._gpus.by_slot(gpu for gpu in numbers if name_of_gpu(gpu) in used)

    def _by_slot(self, by_number: Mapping[Any, Any]) -> dict[Any, Any]:
        """Return generators' values under the names that a checkpoint has for them."""
        return _renamed(by_number, {gpu: slot for slot, gpu in enumerate(self._gpus_by_slot())})

    def _by_number(self, saved: StateNode) -> StateNode:
        """Return a checkpoint's dict of generators with the names that they have now."""
        if _of_gpus(saved.members) and not generators.of_gpus():
            gpus.start_cuda()
            self._note_seeds()
        # Up to version 0.5 a checkpoint has no offsets, and the current GPU's generator.
        known = self._gpus if self._gpus.saved_offsets else gpus.RankGpus()
        return saved._replace(members=_renamed(saved.members, dict(enumerate(known.by_slot()))))

    def _differing(self, former: list[StateNode], size: int, ranks: StateRanks) -> set[str]:
        """Return the generators that differed between the `size` former ranks. Collective.

        One rank cannot tell, so then the program's seeds decide.
        """
        pairs = set(self._by_slot(self._seeds).items())
        if size > 1:
            streams = [pair for tree in former for pair in tree.members.items()]
            pairs = {(str(name), digest_of_tree(tree)) for name, tree in streams}
        on_root = ranks.comm.broadcast_object(dict(pairs))
        differing = {name for name, digest in pairs if digest != on_root.get(name)}
        return ranks.comm.allreduce_object(differing, operator.or_)

    def _generators(self) -> dict[str, Any]:
        found = generators.global_ones(on_gpu=True)
        return {name: found[name] for name in found if id(found[name]) not in self._tracked_ids}

    def _tensors(self) -> dict[str, Any]:
        return {path: x for path, x in self._holders.items() if not kinds.is_module(x)}

    def _flags(self) -> dict[str, bool]:
        """Return the flags that have changed since they were first seen."""
        flags = {path: getattr(x, _flag_of(x)) for path, x in self._holders.items()}
        for path, flag in flags.items():
            if self._first_flags.setdefault(path, flag) != flag:
                self._changed_flags.add(path)
        return {path: flag for path, flag in flags.items() if path in self._changed_flags}


def digest_of(value: Any) -> str:
    """Return a digest of a value, such as a random generator."""
    return digest_of_tree(kinds.describe(value, ""))


@advisory()
def warn_of_cupy(variables: Mapping[str, Any]) -> None:
    """Name cupy's generators, on any GPU, which a resume begins again."""
    if getattr(sys.modules.get("cupy.random._generator"), "_random_states", {}):
        log.warn(
            "cupy's global generator cannot be saved, so a resume draws other random numbers. "
            "Seed it in each step: cupy.random.seed(run.step * run.comm.size + run.comm.rank)."
        )
    classes = ("Generator", "RandomState")
    for name, value in variables.items():
        if type(value).__name__ in classes and type(value).__module__.startswith("cupy."):
            log.warn(
                f"cupy's generator {name} cannot be saved, so it repeats its random numbers after "
                "a resume. If the steps draw from it, create it in each step, as in "
                "cupy.random.default_rng(run.step * run.comm.size + run.comm.rank)."
            )


def _of_gpus(names: Iterable[Any]) -> list[str]:
    return [name for name in names if name.startswith(CUDA)]


def _renamed(by_name: Mapping[Any, Any], numbers: Mapping[int, int]) -> dict[Any, Any]:
    """Return generators' values with new numbers in the GPUs' names, and without other GPUs."""
    names = {name: name for name in by_name if not name.startswith(CUDA)}
    names |= {name_of_gpu(old): name_of_gpu(new) for old, new in numbers.items()}
    return {new: by_name[old] for old, new in names.items() if old in by_name}


def _flag_of(holder: Any) -> str:
    return "training" if kinds.is_module(holder) else "requires_grad"


def _holders(sources: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the modules and leaf tensors within tracked objects, with their paths."""
    for path, source in sources.items():
        if kinds.is_module(source):
            for key, member in (*source.named_modules(), *source.named_parameters()):
                yield f"{path}.{key}", member
        is_tensor = arrays.is_subclass(type(source), "torch", "Tensor")
        if is_tensor and source.is_leaf and "['state_dict']" not in path:
            yield path, source
